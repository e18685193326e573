//! Implements [`GatewayNode`], the interface through which the ports in [`kvorum_gateway`] reach this node. Most methods
//! only pass the call on to the `NodeLifecycle`, or to the *member*: the part of a node that exists once it is in a cluster.

use std::sync::{Arc, Weak};
use std::time::Instant;

use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use crate::services::access::AccessService;
use crate::tuning::MEMORY_CHECK_INTERVAL;
use kvorum_client::Client;
use kvorum_context::memory_budget::MemoryBudget;
use kvorum_control_plane::lifecycle::NodeLifecycle;
use kvorum_control_plane::status;
use kvorum_gateway::audit::AuditLog;
use kvorum_gateway::{
    AdmittedCall, CallLimits, Caller, GatewayNode, InFlightResponses, Principal, QuotaPermit,
    RulesFreshness, UserPermissions,
};
use kvorum_memory::{MemoryLimit, Purpose};
use kvorum_platform::{AlignedTimer, task};
use kvorum_protocol::v1;
use kvorum_types::{ClusterId, Result};

/// The state that all ports of a node share.
pub struct GatewayHost {
    core: Arc<NodeLifecycle>,
    access: AccessService,
    call_limits: CallLimits,
    responses: Arc<InFlightResponses>,
}

impl GatewayHost {
    pub fn start(core: Arc<NodeLifecycle>) -> Arc<dyn GatewayNode> {
        let responses = Arc::<InFlightResponses>::default();
        task::spawn(watch_memory(Arc::downgrade(&core), responses.clone()));
        let call_limits = CallLimits::new(core.config.max_requests);
        Arc::new(Self {
            access: AccessService::new(core.clone()),
            core,
            call_limits,
            responses,
        })
    }
}

impl GatewayNode for GatewayHost {
    fn uses_tls(&self) -> bool {
        self.core.security.uses_tls()
    }

    fn is_node_name(&self, name: &str) -> bool {
        self.core.security.is_node_name(name)
    }

    fn cluster(&self) -> Result<ClusterId> {
        Ok(self.core.member()?.cluster)
    }

    fn check_no_foreign_cluster(&self) -> Result<()> {
        match self.core.member() {
            Ok(member) => member.check_no_foreign_cluster(),
            // The node doesn't belong to a cluster yet.
            Err(_) => Ok(()),
        }
    }

    fn status(&self) -> v1::GetStatusReply {
        self.core.status()
    }

    fn is_ready(&self) -> bool {
        self.core
            .member()
            .is_ok_and(|member| status::is_serving(&member))
    }

    fn stopping(&self) -> &CancellationToken {
        &self.core.stopping
    }

    fn memory(&self) -> &MemoryLimit {
        &self.core.memory
    }

    fn responses(&self) -> &InFlightResponses {
        &self.responses
    }

    fn call_limits(&self) -> &CallLimits {
        &self.call_limits
    }

    fn audit(&self) -> &AuditLog {
        &self.core.security.audit
    }

    fn authenticate<'a>(
        &'a self,
        token: &'a str,
        freshness: RulesFreshness,
    ) -> BoxFuture<'a, Result<Principal>> {
        Box::pin(async move {
            let admission = self.core.admission()?;
            admission.rules.authenticate(token, freshness).await
        })
    }

    fn rights<'a>(
        &'a self,
        principal: &'a Principal,
        freshness: RulesFreshness,
    ) -> BoxFuture<'a, Result<Arc<UserPermissions>>> {
        Box::pin(async move {
            match principal {
                Principal::User { .. } => {
                    let admission = self.core.admission()?;
                    admission.rules.rights(principal, freshness).await
                }
                // Without TLS, every caller is anonymous and has full access. With TLS, the gateway rejects a caller
                // without credentials before it asks for its rights. It may only log in, or use a public route.
                Principal::Anonymous | Principal::Node | Principal::Root => {
                    Ok(UserPermissions::root())
                }
            }
        })
    }

    fn count_connection(&self, user: &UserPermissions) -> Result<QuotaPermit> {
        self.core.admission()?.quotas.open_connection(user)
    }

    fn count_request(&self, user: &UserPermissions) -> Result<()> {
        self.core.admission()?.quotas.count_request(user)
    }

    fn client(&self) -> BoxFuture<'_, Result<Client>> {
        Box::pin(self.core.client())
    }

    fn client_of<'a>(&'a self, account: &'a str) -> BoxFuture<'a, Result<Client>> {
        Box::pin(self.core.client_of(account))
    }

    fn log_in<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::LoginRequest,
    ) -> BoxFuture<'a, Result<v1::LoginReply>> {
        Box::pin(self.access.log_in(caller, request))
    }

    fn log_out<'a>(&'a self, call: &'a AdmittedCall) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.access.log_out(call))
    }

    fn list_access(&self) -> BoxFuture<'_, Result<v1::ListAccessReply>> {
        Box::pin(self.access.list())
    }

    fn change_access<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::ChangeAccessRequest,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.access.change(caller, request))
    }
}

/// Cancels unread responses, and publishes the metrics of the memory, until the node stops.
#[allow(
    clippy::cast_precision_loss,
    reason = "a gauge is a float; sizes stay far below 2^53"
)]
async fn watch_memory(core: Weak<NodeLifecycle>, responses: Arc<InFlightResponses>) {
    let mut timer = AlignedTimer::new(MEMORY_CHECK_INTERVAL);
    while let Some(core) = core.upgrade()
        && !core.stopping.is_cancelled()
    {
        let memory = &core.memory;
        let budget = MemoryBudget::new(core.config.memory_mib);
        let cancelled =
            responses.cancel_unread(Instant::now(), memory.node_account().is_memory_short());
        metrics::counter!("kvorum_unread_responses_total").increment(cancelled);
        metrics::gauge!("kvorum_memory_limit_bytes").set(budget.limit_bytes as f64);
        for (part, size_bytes) in budget.parts() {
            metrics::gauge!("kvorum_memory_budget_bytes", "part" => part).set(size_bytes as f64);
        }
        for purpose in Purpose::ALL {
            let used_bytes = memory.used_bytes(purpose);
            metrics::gauge!("kvorum_memory_used_bytes", "purpose" => purpose.name())
                .set(used_bytes as f64);
        }

        // This task must not keep the node alive while it waits.
        drop(core);
        timer.tick().await;
    }
}
