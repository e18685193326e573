//! The state of the Temporal API of a node, and the context of one call.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::matching::TaskMatcher;
use crate::calls::WorkflowCall;
use crate::router::EngineRouter;
use crate::tuning::DEADLINE_MARGIN;
use kvorum_access::{AccessLevel, GrantScope};
use kvorum_gateway::{AdmittedCall, CallRoute, GatewayNode, UserPermissions, lacks};
use kvorum_protocol::convert::printable;
use kvorum_temporal_workflow::api::common::WorkflowExecution;
use kvorum_temporal_workflow::machine::no_activity;
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::token::WorkerToken;
use kvorum_temporal_workflow::{ApiCode, ApiError, ApiResult, ExecutionKind, ObjectName, checks};
use kvorum_types::Error;

/// The permission that a call needs for its namespace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NamespaceAccess {
    Read,
    Write,
    Admin,
    /// Only administrators of the cluster may make the call.
    Cluster,
}

/// The Temporal API of a node.
pub struct TemporalApi {
    pub(crate) node: Arc<dyn GatewayNode>,
    pub(super) matcher: Arc<TaskMatcher>,
    router: OnceCell<EngineRouter>,
}

impl TemporalApi {
    /// Creates the API. Waiting calls end when the node stops.
    pub fn new(node: Arc<dyn GatewayNode>) -> Arc<Self> {
        Arc::new(Self {
            node,
            matcher: Arc::default(),
            router: OnceCell::new(),
        })
    }

    pub(crate) async fn router(&self) -> ApiResult<&EngineRouter> {
        self.router
            .get_or_try_init(|| async { Ok(EngineRouter::new(self.node.client().await?)) })
            .await
    }
}

/// A response that an engine has returned as a `Proto`. It is passed on without being decoded.
#[derive(serde::Deserialize)]
pub struct Encoded(pub bytes::Bytes);

pub struct TemporalCall {
    pub api: Arc<TemporalApi>,
    pub admitted: Arc<AdmittedCall>,
    /// Use it only after [`authorize`](Self::authorize) or [`namespace`](Self::namespace).
    pub router: EngineRouter,
    /// The permission that the call needs.
    pub access: NamespaceAccess,
    /// The namespace for which the call was authorized.
    pub subject: OnceLock<String>,
}

impl TemporalCall {
    /// Checks the caller's current permissions, and writes a denial to the audit log.
    pub async fn check(&self, access: NamespaceAccess, namespace: &str) -> ApiResult<()> {
        let check = |user: &UserPermissions| {
            let level = match access {
                NamespaceAccess::Read => AccessLevel::Read,
                NamespaceAccess::Write => AccessLevel::Write,
                NamespaceAccess::Admin => AccessLevel::Admin,
                NamespaceAccess::Cluster => {
                    return CallRoute::ADMIN
                        .rule
                        .check(&self.admitted.caller.principal, user);
                }
            };
            if user
                .permissions
                .allows(level, GrantScope::Namespace, namespace)
            {
                return Ok(());
            }
            Err(lacks(
                user,
                level,
                &format!("the namespace {}", printable(namespace.as_bytes())),
            ))
        };
        Ok(self.admitted.check(&check).await.map_err(Error::from)?)
    }

    /// Whether the caller may read a namespace. Writes nothing to the audit log.
    pub fn may_read(&self, namespace: &str) -> bool {
        self.admitted
            .user
            .permissions
            .allows(AccessLevel::Read, GrantScope::Namespace, namespace)
    }

    /// Checks that the caller may make this call for a namespace, which doesn't have to exist.
    pub async fn authorize(&self, namespace: &str) -> ApiResult<()> {
        self.check(self.access, namespace).await?;
        self.subject.get_or_init(|| namespace.to_owned());
        Ok(())
    }

    /// Checks that the caller may make this call for a namespace, and returns the namespace.
    pub async fn namespace(&self, name: &str) -> ApiResult<Arc<Namespace>> {
        self.authorize(name).await?;
        self.router.namespace(name).await
    }

    /// Like [`namespace`](Self::namespace), but doesn't use the cache.
    pub async fn current_namespace(&self, name: &str) -> ApiResult<Arc<Namespace>> {
        self.authorize(name).await?;
        self.router.current_namespace(name).await
    }

    /// Like [`namespace`](Self::namespace), for a call that refers to a workflow.
    pub async fn workflow(
        &self,
        namespace: &str,
        execution: &Option<WorkflowExecution>,
    ) -> ApiResult<ObjectName> {
        self.namespace(namespace).await?;

        let Some(execution) = execution else {
            return Err(ApiError::invalid("Execution is not set on request."));
        };
        checks::id("WorkflowId", &execution.workflow_id)?;
        checks::run_id(&execution.run_id)?;
        Ok(ObjectName::new(namespace, &execution.workflow_id))
    }

    /// Like [`workflow`](Self::workflow), for a call that refers to an activity. It is standalone if it has no workflow id.
    pub async fn activity(
        &self,
        namespace: &str,
        workflow_id: &str,
        run_id: &str,
        activity_id: &str,
    ) -> ApiResult<ObjectName> {
        self.namespace(namespace).await?;
        checks::id("ActivityId", activity_id)?;
        checks::run_id(run_id)?;
        if workflow_id.is_empty() {
            return Ok(ObjectName::new(
                namespace,
                &ExecutionKind::Activity.stored_id(activity_id),
            ));
        }
        checks::id("WorkflowId", workflow_id)?;
        Ok(ObjectName::new(namespace, workflow_id))
    }

    /// Like [`namespace`](Self::namespace), for a call with a task token. `namespace` may be empty.
    pub async fn token(
        &self,
        namespace: &str,
        token: &[u8],
    ) -> ApiResult<(WorkerToken, Arc<Namespace>)> {
        if !namespace.is_empty() {
            self.authorize(namespace).await?;
        }
        let token = WorkerToken::decode(token, namespace)?;
        let namespace = self.namespace(&token.workflow.namespace).await?;
        Ok((token, namespace))
    }

    /// Sends a call to the shard of a workflow. For a standalone activity, `NotFound` names the activity instead.
    pub async fn send<R: DeserializeOwned>(
        &self,
        name: &ObjectName,
        call: WorkflowCall,
    ) -> ApiResult<R> {
        self.router
            .workflow(name, call)
            .await
            .map_err(|error| match (error.code, name.kind()) {
                (ApiCode::NotFound, ExecutionKind::Activity) => no_activity(name),
                _ => error,
            })
    }

    /// Returns how long the call may wait for something, in milliseconds.
    pub fn wait_ms(&self, max: Duration) -> u64 {
        let deadline = self.admitted.head.deadline;
        let left = deadline.map_or(Duration::MAX, |deadline| {
            deadline.saturating_duration_since(Instant::now())
        });
        // With a short deadline, wait until the client gives up. It would otherwise repeat the call without a pause.
        let wait = if left > 2 * DEADLINE_MARGIN {
            left - DEADLINE_MARGIN
        } else {
            left + DEADLINE_MARGIN
        };
        wait.min(max).as_millis() as u64
    }
}

/// Gives a request a random id if it has none, so that this node's own retries take effect at most once.
pub fn ensure_id(what: &str, id: &mut String) -> ApiResult<()> {
    if id.is_empty() {
        *id = format!("{:032x}", kvorum_platform::random::<u128>());
    }
    checks::length(what, id)
}
