//! The call with which a console collects the measurements of each node.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use kvorum_console::{NodeSample, ProblemSample, ReplicaSample, SampleRequest};
use kvorum_control_plane::placement::redundancy;
use kvorum_control_plane::status;
use kvorum_member::measurements::now_unix_ms;
use kvorum_member::tuning::TRAFFIC_INTERVAL_MS;
use kvorum_multiraft::{Group, Role};
use kvorum_platform::{AlignedTimer, usage};
use kvorum_replica::peer_call::{CallHandlers, PeerCall, PeerCallClass};
use kvorum_requests::{Feature, FeatureContext};
use kvorum_types::Result;

/// Every node can answer.
pub const CALL: PeerCall<SampleRequest, NodeSample> =
    PeerCall::of_feature(30, "Sample", PeerCallClass::Maintenance);

kvorum_replica::peer_calls!(CALL);

pub struct ConsoleFeature(Arc<NodeSampler>);

struct NodeSampler {
    node: Arc<FeatureContext>,
    cpu_cores: watch::Sender<Option<f64>>,
}

impl Feature for ConsoleFeature {
    fn new(node: Arc<FeatureContext>) -> Self {
        Self(Arc::new(NodeSampler {
            node,
            cpu_cores: watch::Sender::new(None),
        }))
    }

    fn name(&self) -> &'static str {
        "console"
    }

    fn add_peer_calls(&self, handlers: &mut CallHandlers) {
        handlers.add(CALL, &self.0, answer);
    }

    fn run(&self, stopping: CancellationToken) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut timer = AlignedTimer::new(Duration::from_millis(TRAFFIC_INTERVAL_MS));
            let mut last: Option<(Instant, Duration)> = None;
            while stopping.run_until_cancelled(timer.tick()).await.is_some() {
                let Some(used) = usage::cpu_time() else {
                    return;
                };
                let measured_at = Instant::now();
                // The number of busy cores is the CPU time per elapsed time, so it needs two measurements.
                if let Some((since, used_before)) = last {
                    let cores = used
                        .saturating_sub(used_before)
                        .div_duration_f64(since.elapsed());
                    self.0.cpu_cores.send_replace(Some(cores));
                }
                last = Some((measured_at, used));
            }
        })
    }
}

async fn answer(sampler: Arc<NodeSampler>, request: SampleRequest) -> Result<NodeSample> {
    let FeatureContext {
        member,
        security,
        config,
        ..
    } = &*sampler.node;
    let warnings = security.problems(kvorum_platform::wall_time());
    let mut sample = NodeSample {
        problems: status::problems(member)
            .into_iter()
            .chain(warnings)
            .map(ProblemSample::from)
            .collect(),
        tolerated_failures: redundancy::tolerated_failures(member),
        stop_check: redundancy::check_stop(member),
        backup_age_ms: status::backup_age_ms(member),
        cpu_cores: *sampler.cpu_cores.borrow(),
        memory_bytes: usage::resident_bytes(),
        memory_limit_bytes: config.memory_mib.saturating_mul(1 << 20),
        uptime_s: member.uptime().as_secs(),
        ..NodeSample::default()
    };
    match request {
        SampleRequest::Traffic(since_unix_ms) => {
            sample.traffic = member.traffic.since(now_unix_ms(), since_unix_ms)
        }
        SampleRequest::Lag(since_unix_ms) => sample.lag = member.lag.since(since_unix_ms),
        SampleRequest::Replicas => {
            sample.replicas = member
                .multiraft()
                .active_groups()
                .iter()
                .filter_map(|group| progress(group))
                .collect()
        }
    }
    Ok(sample)
}

/// Returns the id of a shard and the state of its replica, or `None` if it is healthy and hibernates.
fn progress(group: &Group) -> Option<(u64, ReplicaSample)> {
    let status = group.status();
    let fault = (status.role == Role::Stopped).then_some(status.fault);
    if status.is_hibernating && fault.is_none() {
        return None;
    }
    let sample = ReplicaSample {
        applied_index: status.applied_index,
        fault,
    };
    Some((group.id().0, sample))
}
