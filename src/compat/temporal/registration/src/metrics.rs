//! The help texts and the buckets of this feature's metrics.

use metrics::{describe_counter, describe_gauge, describe_histogram};
use tonic::Code;

use kvorum_registration::HistogramBuckets;

/// Tasks of workflows can wait much longer than requests.
pub const WAIT_BUCKETS: HistogramBuckets = HistogramBuckets {
    prefix: "kvorum_workflow_",
    bounds: &[
        0.005, 0.025, 0.1, 0.25, 1.0, 5.0, 15.0, 60.0, 300.0, 900.0, 3_600.0,
    ],
};

pub fn describe() {
    describe_histogram!(
        "kvorum_workflow_task_wait_seconds",
        "Time for which the tasks of workflows were ready before a worker got them."
    );
    describe_histogram!(
        "kvorum_workflow_timer_delay_seconds",
        "Time by which the timers, timeouts and retries of workflows were late."
    );
    describe_gauge!(
        "kvorum_workflow_backlog_tasks",
        "Number of tasks that wait for a worker, in the shards that this node leads."
    );
    describe_gauge!(
        "kvorum_workflow_backlog_age_seconds",
        "Time for which the oldest task of the backlog has waited."
    );
    describe_gauge!(
        "kvorum_workflows_in_memory",
        "Number of Temporal workflows that this node has in memory."
    );
    describe_gauge!(
        "kvorum_workflow_timers",
        "Number of timers of workflows and schedules in memory. More may be on disk."
    );
    describe_gauge!(
        "kvorum_workflow_tasks_ready",
        "Number of ready workflow tasks, activities and queries in memory. More may be on disk."
    );
    describe_counter!(
        "kvorum_temporal_calls_total",
        "Number of calls of the Temporal API, by gRPC code."
    );
    describe_counter!(
        "kvorum_workflow_list_rows_read_total",
        "Number of rows that lists and counts of workflows, and their indexer, have read. A read that finds nothing counts as one row."
    );
    describe_counter!(
        "kvorum_workflow_runs_closed_total",
        "Number of workflow runs that have closed."
    );
    describe_counter!(
        "kvorum_workflow_task_failures_total",
        "Number of attempts of workflow tasks, activities and Nexus requests that failed or timed out."
    );

    // The labels of the other metrics are names that users choose, so their series can't exist from the start.
    for number in 0..=Code::Unauthenticated as i32 {
        let code = format!("{:?}", Code::from_i32(number));
        metrics::counter!("kvorum_temporal_calls_total", "code" => code).increment(0);
    }
}
