//! The connection to the Temporal server. All its calls only read.

use std::time::Duration;

use prost::Message;
use tokio::time::Instant;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::report::CopyResult;
use crate::tuning::{CALL_TIMEOUT, CONNECT_TIMEOUT, MAX_RESPONSE_BYTES, PAGE_ENTRIES};
use kvorum_pacing::Backoff;
use kvorum_temporal_workflow::api::enums::HistoryEventFilterType;
use kvorum_temporal_workflow::api::history::HistoryEvent;
use kvorum_temporal_workflow::api::workflow::WorkflowExecutionInfo;
use kvorum_temporal_workflow::api::{execution, service as rpc};
use kvorum_temporal_workflow::{ApiCode, ApiError, ApiResult, ignore_not_found};
use kvorum_tls::{Connector, TlsFiles};
use kvorum_types::{Error, Result};

/// The namespace of Temporal's own workflows.
const SYSTEM_NAMESPACE: &str = "temporal-system";

/// Cheap to clone.
#[derive(Clone)]
pub struct TemporalSource {
    channel: Channel,
    authorization: Option<AsciiMetadataValue>,
    pub(crate) namespace: String,
    pub(crate) retry_timeout: Duration,
}

/// The position in a paged list.
#[derive(Default)]
pub struct SourcePages {
    /// The token from the latest response.
    pub token: Vec<u8>,
    has_begun: bool,
}

impl SourcePages {
    /// Returns the token for the next request, or `None` after the last page.
    pub fn advance(&mut self) -> Option<Vec<u8>> {
        let is_first = !std::mem::replace(&mut self.has_begun, true);
        if !is_first && self.token.is_empty() {
            return None;
        }
        Some(std::mem::take(&mut self.token))
    }
}

impl TemporalSource {
    /// Connects to `address`. Later calls are retried for up to `retry_timeout`.
    pub async fn connect(
        address: &str,
        tls: Option<TlsFiles>,
        api_key: Option<String>,
        retry_timeout: Duration,
    ) -> Result<Self> {
        let authorization =
            api_key.map(|key| format!("Bearer {}", key.trim()).parse::<AsciiMetadataValue>());
        let authorization = authorization
            .transpose()
            .map_err(|_| Error::invalid("the API key contains invalid characters"))?;
        let endpoint = Connector::endpoint(address)?.connect_timeout(CONNECT_TIMEOUT);
        let channel = Connector::new(tls)?
            .connect(&endpoint)
            .await
            .map_err(|error| {
                Error::new(
                    error.kind,
                    format!("can't connect to Temporal at {address}: {}", error.message),
                )
            })?;
        Ok(Self {
            channel,
            authorization,
            namespace: String::new(),
            retry_timeout,
        })
    }

    pub(crate) fn in_namespace(&self, name: &str) -> Self {
        Self {
            namespace: name.to_owned(),
            ..self.clone()
        }
    }

    /// Makes the call to which the request belongs.
    pub(crate) async fn call<Q, R>(&self, request: Q) -> ApiResult<R>
    where
        Q: prost::Name + Clone + 'static,
        R: Message + Default + 'static,
    {
        // The name of the request's type determines the gRPC path.
        let service = if Q::PACKAGE.contains("operatorservice") {
            "OperatorService"
        } else {
            "WorkflowService"
        };
        let method = Q::NAME.trim_end_matches("Request");
        let path = PathAndQuery::try_from(format!("/{}.{service}/{method}", Q::PACKAGE))
            .map_err(|error| ApiError::invalid(error.to_string()))?;

        let until = Instant::now() + self.retry_timeout;
        let may_retry =
            |status: &Status| code_of(status) == ApiCode::Unavailable && Instant::now() < until;
        let response = Backoff::BACKGROUND
            .retry(|| self.attempt(path.clone(), request.clone()), may_retry)
            .await;
        response.map_err(|status| {
            ApiError::new(
                code_of(&status),
                format!("the call {method} to Temporal failed: {}", status.message()),
            )
        })
    }

    async fn attempt<Q, R>(&self, path: PathAndQuery, message: Q) -> Result<R, Status>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let mut request = Request::new(message);
        request.set_timeout(CALL_TIMEOUT);
        if let Some(authorization) = &self.authorization {
            request
                .metadata_mut()
                .insert("authorization", authorization.clone());
        }

        // Proxies route by this header.
        if let Ok(namespace) = self.namespace.parse::<AsciiMetadataValue>()
            && !namespace.is_empty()
        {
            request
                .metadata_mut()
                .insert("temporal-namespace", namespace);
        }

        let mut grpc = tonic::client::Grpc::new(self.channel.clone())
            .max_decoding_message_size(MAX_RESPONSE_BYTES);
        grpc.ready()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(grpc
            .unary(request, path, tonic_prost::ProstCodec::<Q, R>::default())
            .await?
            .into_inner())
    }

    pub(crate) async fn namespace_names(&self) -> CopyResult<Vec<String>> {
        let mut names = Vec::new();
        let mut pages = SourcePages::default();
        while let Some(next_page_token) = pages.advance() {
            let request = rpc::ListNamespacesRequest {
                page_size: PAGE_ENTRIES,
                next_page_token,
                ..Default::default()
            };
            let page: rpc::ListNamespacesResponse = self.call(request).await?;
            names.extend(
                page.namespaces
                    .into_iter()
                    .filter_map(|namespace| Some(namespace.namespace_info?.name)),
            );
            pages.token = page.next_page_token;
        }
        names.retain(|name| name != SYSTEM_NAMESPACE);
        Ok(names)
    }

    pub(crate) async fn visit_runs(
        &self,
        query: &str,
        mut visit: impl FnMut(&WorkflowExecutionInfo) -> Result<()>,
    ) -> CopyResult<()> {
        let mut pages = SourcePages::default();
        while let Some(next_page_token) = pages.advance() {
            let namespace = self.namespace.clone();
            let query = query.to_owned();
            let request = rpc::ListWorkflowExecutionsRequest {
                namespace,
                query,
                page_size: PAGE_ENTRIES,
                next_page_token,
            };
            let page: rpc::ListWorkflowExecutionsResponse = self.call(request).await?;
            for run in &page.executions {
                visit(run)?;
            }
            pages.token = page.next_page_token;
        }
        Ok(())
    }

    /// An empty run id stands for the latest run. Returns `None` if the run doesn't exist.
    pub(crate) async fn describe(&self, id: &str, run_id: &str) -> ApiResult<Option<SourceRun>> {
        let request = rpc::DescribeWorkflowExecutionRequest {
            namespace: self.namespace.clone(),
            execution: execution(id, run_id),
        };
        let description: Option<rpc::DescribeWorkflowExecutionResponse> =
            ignore_not_found(self.call(request).await)?;
        Ok(description.map(|description| {
            let info = description
                .workflow_execution_info
                .clone()
                .unwrap_or_default();
            let run_id = info.execution.clone().unwrap_or_default().run_id;
            SourceRun {
                workflow_id: id.to_owned(),
                run_id,
                info,
                description,
            }
        }))
    }

    /// Returns the next page of the events that the run had when it was described.
    pub(crate) async fn events(
        &self,
        run: &SourceRun,
        filter: HistoryEventFilterType,
        pages: &mut SourcePages,
    ) -> ApiResult<Option<Vec<HistoryEvent>>> {
        let Some(next_page_token) = pages.advance() else {
            return Ok(None);
        };

        let request = rpc::GetWorkflowExecutionHistoryRequest {
            namespace: self.namespace.clone(),
            execution: run.info.execution.clone(),
            maximum_page_size: PAGE_ENTRIES,
            history_event_filter_type: filter.into(),
            next_page_token,
            skip_archival: true,
            ..Default::default()
        };
        let page: rpc::GetWorkflowExecutionHistoryResponse = self.call(request).await?;
        pages.token = page.next_page_token;
        let mut events = page.history.unwrap_or_default().events;

        // Later events are newer than the description, or belong to a workflow task that Temporal hasn't stored.
        events.retain(|event| event.event_id <= run.info.history_length);
        Ok(Some(events))
    }

    /// Returns the first event that passes a filter.
    pub(crate) async fn event(
        &self,
        run: &SourceRun,
        filter: HistoryEventFilterType,
    ) -> ApiResult<Option<HistoryEvent>> {
        let mut pages = SourcePages::default();
        let first_page = self.events(run, filter, &mut pages).await?;
        Ok(first_page.unwrap_or_default().into_iter().next())
    }
}

/// A run of the source at one moment.
#[derive(Default)]
pub struct SourceRun {
    pub workflow_id: String,
    pub run_id: String,
    pub info: WorkflowExecutionInfo,
    pub description: rpc::DescribeWorkflowExecutionResponse,
}

/// Classifies an error of the source. Calls that fail with `Unavailable` are retried.
fn code_of(status: &Status) -> ApiCode {
    match status.code() {
        Code::NotFound => ApiCode::NotFound,
        Code::Unimplemented => ApiCode::Unimplemented,
        Code::PermissionDenied | Code::Unauthenticated => ApiCode::PermissionDenied,
        // tonic reports an oversized response as `OutOfRange`.
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange | Code::DataLoss => {
            ApiCode::InvalidArgument
        }
        Code::Internal if status.message().contains("failed to decode") => ApiCode::InvalidArgument,
        _ => ApiCode::Unavailable,
    }
}
