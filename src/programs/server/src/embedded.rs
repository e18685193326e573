//! A single-node store in the process of another program, without a network port.

use std::path::Path;
use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::tuning::OPEN_TIMEOUT;
use crate::{FEATURES, server};
use kvorum_client::Client;
use kvorum_context::config::NodeConfig;
use kvorum_control_plane::lifecycle::NodeLifecycle;
use kvorum_gateway::{FileBudget, GatewayNode};
use kvorum_types::{Error, Result};

/// The address of the embedded node in its cluster map. Nothing listens at this address.
const ADDR: &str = "embedded:1";

/// A complete single-node store in this process.
///
/// It works like a cluster with one node, with the same durability and the same [`Client`]. The data
/// directory also has the same format: `kvorum serve` can later serve it, and `Embedded` can open the
/// directory of a single-node cluster.
///
/// ```no_run
/// # async fn example() -> kvorum::Result<()> {
/// let store = kvorum::Embedded::open("./my-data").await?;
/// let client = store.client();
/// client.put("colour", "blue").await?;
/// store.close().await
/// # }
/// ```
pub struct Embedded {
    pub(crate) core: Arc<NodeLifecycle>,
    gateway: Arc<dyn GatewayNode>,
    client: Client,
}

impl Embedded {
    /// Opens the store at `path`, or creates it if it does not exist. Requires a multi-threaded Tokio
    /// runtime.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the data directory is damaged; `Denied` if this release doesn't support its version, or if it
    /// belongs to a node with TLS; `Unavailable` if another process uses it or the store does not become ready in time.
    pub async fn open(path: impl AsRef<Path>) -> Result<Self> {
        Self::open_with(NodeConfig::new(path.as_ref())).await
    }

    /// Opens a store with the given configuration. The network settings in `config` are ignored.
    ///
    /// # Errors
    ///
    /// The errors of [`open`](Self::open).
    pub(crate) fn open_with(config: NodeConfig) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let core =
                server::open(config, FEATURES, ADDR.to_string(), FileBudget::current()).await?;
            wait_until_serving(&core).await?;
            let client = core.client().await?;
            Ok(Self {
                gateway: kvorum_grpc::GatewayHost::start(core.clone()),
                core,
                client,
            })
        })
    }

    /// Returns a client for the store. After the store is closed, all calls fail with `Unavailable`.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Flushes and closes the store. Its directory can then be opened again, by any process.
    ///
    /// If the store is dropped instead, it is closed in the background. Acknowledged writes are not lost in
    /// either case.
    ///
    /// # Errors
    ///
    /// Returns an error if the store can't be flushed, or `Unavailable` if it is still in use after 30
    /// seconds.
    pub async fn close(self) -> Result<()> {
        let core = self.core.clone();
        self.gateway.stopping().cancel();
        drop(self);
        core.close().await
    }
}

#[cfg(feature = "temporal")]
impl Embedded {
    /// Serves the port `name` of a feature on a free port of the loopback interface, until the store is closed.
    pub(crate) async fn serve_port(&self, name: &str) -> Result<std::net::SocketAddr> {
        const MAX_CONNECTIONS: usize = 256;
        let port = crate::port_of(FEATURES, name).ok_or_else(|| server::not_built_in(name))?;
        let (listener, addr) = server::bind_port(&self.core.config, name, "127.0.0.1:0").await?;
        let slots =
            kvorum_gateway::ConnectionLimiter::new(MAX_CONNECTIONS, Some(self.core.memory.clone()));
        let settings =
            kvorum_gateway::PortSettings::new(self.core.security.acceptor.clone(), slots);
        let stopping = &self.core.stopping;
        let served = server::serve_port(&self.core, &self.gateway, port, listener, settings);
        // Don't wait for workers to disconnect when the store is closed.
        kvorum_platform::task::spawn(stopping.clone().run_until_cancelled_owned(served));
        Ok(addr)
    }
}

impl Drop for Embedded {
    fn drop(&mut self) {
        self.core.stop_in_background();
    }
}

async fn wait_until_serving(core: &Arc<NodeLifecycle>) -> Result<()> {
    let deadline = Instant::now() + OPEN_TIMEOUT;
    for group in core.member()?.multiraft().groups() {
        let mut leadership = group.watch_leadership();
        let leads = leadership.wait_for(|now| now.token().is_some());
        if !matches!(tokio::time::timeout_at(deadline, leads).await, Ok(Ok(_))) {
            return Err(Error::unavailable(format!(
                "shard {} of the store is not ready after {} s. If this node belongs to a cluster with \
                 several nodes, start it with `kvorum serve`",
                group.id(),
                OPEN_TIMEOUT.as_secs()
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::select_all;
    use kvorum_types::ErrorKind;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_compaction_keeps_its_locks_if_its_caller_is_cancelled() {
        let directory = tempfile::tempdir().expect("a directory");
        let store = Embedded::open(directory.path()).await.expect("opened");
        let member = store.core.member().expect("a member");

        // A compaction can't end while this lock is held. So of two calls, one keeps running and the other is refused.
        let blocked = member.replica_changes.lock().await;
        let calls = [(); 2].map(|()| store.core.compact(None).boxed());
        let (refused, _, running) = select_all(calls).await;
        assert_eq!(refused.expect_err("refused").kind, ErrorKind::Conflict);

        drop(running);
        let next = tokio::time::timeout(OPEN_TIMEOUT, store.core.compact(None)).await;
        let next = next.expect("no second compaction begins");
        assert_eq!(next.expect_err("refused").kind, ErrorKind::Conflict);

        drop(blocked);
        drop(member);
        store.close().await.expect("closed");
    }
}
