//! Bootstrapping a cluster whose nodes have just been started.

use std::io;
use std::time::Duration;

use kvorum_protocol::v1::cluster_client::ClusterClient;
use kvorum_protocol::v1::{GetStatusRequest, InitRequest};
use tokio::time::Instant;
use tonic::transport::Endpoint;

use crate::tuning::{INIT_CALL_TIMEOUT, POLL_INTERVAL};

/// The result of [`bootstrap`]. The cluster exists in both cases.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bootstrap {
    /// The call has succeeded.
    Complete,
    /// The call has failed late, for example with a timeout. The cluster may lack leaders, and the placement
    /// settings of the request.
    Interrupted,
}

/// Sends `request` to the first of its nodes, without TLS, and retries until the cluster exists. Returns the
/// last error after `timeout`.
pub async fn bootstrap(request: InitRequest, timeout: Duration) -> io::Result<Bootstrap> {
    let first = request
        .nodes
        .first()
        .ok_or_else(|| io::Error::other("a cluster needs at least one node"))?;
    let endpoint = Endpoint::from_shared(format!("http://{first}")).map_err(io::Error::other)?;
    let mut service = ClusterClient::new(
        endpoint
            .connect_timeout(INIT_CALL_TIMEOUT)
            .timeout(INIT_CALL_TIMEOUT)
            .connect_lazy(),
    );
    let deadline = Instant::now() + timeout;
    loop {
        let mut call = tonic::Request::new(request.clone());
        call.set_timeout(timeout);
        let Err(error) = service.init(call).await else {
            return Ok(Bootstrap::Complete);
        };
        let status = service.get_status(GetStatusRequest {}).await;
        if status.is_ok_and(|status| !status.get_ref().cluster_id.is_empty()) {
            return Ok(Bootstrap::Interrupted);
        }
        if Instant::now() >= deadline {
            return Err(io::Error::other(format!(
                "can't bootstrap the cluster within {timeout:?}: {error}"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
