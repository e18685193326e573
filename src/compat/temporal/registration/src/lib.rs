//! Adds Temporal's API to a node, its workflows to the console, and `--from-temporal` to `kvorum import`. The rest of
//! kvorum uses only [`REGISTRATION`].

mod metrics;
#[doc(hidden)] // Public for the fuzzer.
pub mod workflow_events;
mod workflows;

#[cfg(feature = "command")]
use kvorum_command::feature::ImportEntry;
use kvorum_registration::{FeaturePort, Registration, endpoints};
use kvorum_temporal_server::{TemporalApi, WorkflowFeature};

/// All parts of this feature.
pub const REGISTRATION: Registration = Registration {
    port: Some(FeaturePort {
        name: "temporal",
        handler: |node| TemporalApi::new(node).port(),
    }),
    describe_metrics: metrics::describe,
    histogram_buckets: &[metrics::WAIT_BUCKETS],
    console_endpoints: endpoints! {
        GET "workflows" ["namespace", "query", "limit", "page"] ANY_GRANT workflows::list;
        GET "workflow" ["namespace", "id", "run", "known_events", "page"] ANY_GRANT workflows::get;
        POST "workflow" [] ANY_GRANT workflows::control;
    },
    #[cfg(feature = "command")]
    import_sources: &[ImportEntry::of::<kvorum_temporal_import::TemporalSourceArgs>()],
    ..Registration::of::<WorkflowFeature>()
};
