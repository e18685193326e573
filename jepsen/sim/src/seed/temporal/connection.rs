//! Calls of Temporal's API, and the payloads of the workload.

use std::time::Duration;

use kvorum_temporal_workflow::api::common::{Payload, Payloads};
use kvorum_tls::Connector;
use prost::{Message, Name};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

pub const NAMESPACE: &str = "default";
pub const QUEUE: &str = "jepsen";

#[derive(Clone)]
pub struct TemporalNodes {
    channels: Vec<Channel>,
    deadline: Duration,
}

impl TemporalNodes {
    pub fn new(addresses: &[String], deadline: Duration) -> Self {
        let endpoints = addresses
            .iter()
            .filter_map(|address| Connector::endpoint(address).ok());
        let channels = endpoints
            .map(|endpoint| Connector::default().connect_lazy(&endpoint.connect_timeout(deadline)));
        Self {
            channels: channels.collect(),
            deadline,
        }
    }

    /// Sends a request to a random node. The type of the request determines the method.
    pub async fn call<Q: Name + 'static, R: Message + Default + 'static>(
        &self,
        message: Q,
    ) -> Result<R, Status> {
        let path = format!(
            "/{}.WorkflowService/{}",
            Q::PACKAGE,
            Q::NAME.trim_end_matches("Request")
        );
        let path = path
            .parse()
            .map_err(|_| Status::internal(format!("{path} is not a path")))?;
        let mut node = Grpc::new(self.channels[rand::random_range(0..self.channels.len())].clone());
        let mut request = Request::new(message);
        request.set_timeout(self.deadline);
        let call = async {
            node.ready()
                .await
                .map_err(|error| Status::unavailable(error.to_string()))?;
            node.unary(request, path, ProstCodec::<Q, R>::default())
                .await
        };
        let reply = tokio::time::timeout(self.deadline, call).await;
        Ok(reply
            .map_err(|_| Status::deadline_exceeded("no reply before the deadline"))??
            .into_inner())
    }

    /// Like [`call`](Self::call), but sends the same request again if a node is unavailable, as the SDKs do.
    pub async fn retry<Q: Name + Clone + 'static, R: Message + Default + 'static>(
        &self,
        message: Q,
    ) -> Result<R, Status> {
        match self.call(message.clone()).await {
            Err(first)
                if matches!(
                    first.code(),
                    tonic::Code::Unavailable | tonic::Code::Unknown
                ) =>
            {
                // A refusal of the second attempt says nothing about the effect of the first one.
                self.call(message).await.map_err(|_| first)
            }
            result => result,
        }
    }
}

pub fn encode(value: impl Into<Value>) -> Option<Payloads> {
    Some(Payloads {
        payloads: vec![Payload {
            data: value.into().to_string().into(),
            ..Default::default()
        }],
    })
}

/// Returns the default value for a missing or damaged payload. The checker then finds a wrong result.
pub fn decode<T: DeserializeOwned + Default>(payloads: &Option<Payloads>) -> T {
    let first = payloads
        .as_ref()
        .and_then(|payloads| payloads.payloads.first());
    first
        .and_then(|payload| serde_json::from_slice(&payload.data).ok())
        .unwrap_or_default()
}
