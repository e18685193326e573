//! The metrics by namespace, queue and type.
//!
//! A *series* is a metric with one combination of labels. Users choose these names, and the recorder never forgets a
//! series. So a node keeps the labels of only the first 500 combinations. Further ones are added up by namespace, and
//! finally for all namespaces, under the label `(other)`.

use std::collections::HashMap;

use metrics::{Counter, Gauge, Histogram};
use parking_lot::Mutex;

use kvorum_process_driver::TaskStats;
use kvorum_temporal_visibility::status_name;
use kvorum_temporal_workflow::api::enums::{TaskQueueType, WorkflowExecutionStatus as Status};
use kvorum_temporal_workflow::observation::{MetricEvent, MetricLabels};

const MAX_EXACT_SERIES: usize = 500;
const MAX_NAMESPACE_SERIES: usize = 100;
const MAX_LABEL_BYTES: usize = 255;
pub const OTHER_LABEL: &str = "(other)";
const CLOSE_STATUSES: [Status; 6] = [
    Status::Completed,
    Status::Failed,
    Status::Canceled,
    Status::Terminated,
    Status::ContinuedAsNew,
    Status::TimedOut,
];

/// Returns the series that counts for `labels`, and registers it if necessary.
fn series_of<S>(
    all: &mut HashMap<MetricLabels, S>,
    mut labels: MetricLabels,
    register: fn(&MetricLabels) -> S,
) -> &mut S {
    let is_long = labels.queue.len().max(labels.type_name.len()) > MAX_LABEL_BYTES;
    if is_long || (all.len() >= MAX_EXACT_SERIES && !all.contains_key(&labels)) {
        labels.queue = OTHER_LABEL.to_owned();
        labels.type_name = OTHER_LABEL.to_owned();
        if all.len() >= MAX_EXACT_SERIES + MAX_NAMESPACE_SERIES && !all.contains_key(&labels) {
            OTHER_LABEL.clone_into(&mut labels.namespace);
        }
    }
    all.entry(labels).or_insert_with_key(register)
}

fn kind_name(kind: TaskQueueType) -> &'static str {
    match kind {
        TaskQueueType::Workflow => "workflow",
        TaskQueueType::Activity => "activity",
        TaskQueueType::Nexus => "nexus",
        TaskQueueType::Unspecified => OTHER_LABEL,
    }
}

/// All of these are registered when the first task starts, so that `rate()` sees the first failure after that.
struct TaskSeries {
    wait: Histogram,
    timer_delay: Histogram,
    failures: Counter,
    closed: Vec<(Status, Counter)>,
}

impl TaskSeries {
    fn register(labels: &MetricLabels) -> Self {
        let MetricLabels {
            namespace,
            queue,
            kind,
            type_name,
        } = labels;

        // Only workflows have runs that close.
        let statuses: &[_] = if *kind == TaskQueueType::Workflow {
            &CLOSE_STATUSES
        } else {
            &[]
        };
        let closed = |status| {
            metrics::counter!("kvorum_workflow_runs_closed_total", "namespace" => namespace.clone(),
                "queue" => queue.clone(), "type" => type_name.clone(), "status" => status_name(status))
        };
        Self {
            closed: statuses
                .iter()
                .map(|&status| (status, closed(status)))
                .collect(),
            wait: metrics::histogram!("kvorum_workflow_task_wait_seconds", "namespace" => namespace.clone(),
                "queue" => queue.clone(), "kind" => kind_name(*kind)),
            timer_delay: metrics::histogram!("kvorum_workflow_timer_delay_seconds", "namespace" => namespace.clone()),
            failures: metrics::counter!("kvorum_workflow_task_failures_total", "namespace" => namespace.clone(),
                "queue" => queue.clone(), "kind" => kind_name(*kind), "type" => type_name.clone()),
        }
    }
}

struct BacklogSeries {
    tasks: Gauge,
    age: Gauge,
    /// The sum over the shards while `set_backlogs` runs, and otherwise `None`.
    sum: Option<TaskStats>,
}

impl BacklogSeries {
    fn register(labels: &MetricLabels) -> Self {
        let MetricLabels {
            namespace,
            queue,
            kind,
            ..
        } = labels;
        Self {
            tasks: metrics::gauge!("kvorum_workflow_backlog_tasks", "namespace" => namespace.clone(),
                "queue" => queue.clone(), "kind" => kind_name(*kind)),
            age: metrics::gauge!("kvorum_workflow_backlog_age_seconds", "namespace" => namespace.clone(),
                "queue" => queue.clone(), "kind" => kind_name(*kind)),
            sum: None,
        }
    }
}

/// Shared by the engines of a node.
#[derive(Default)]
pub struct WorkflowMetrics {
    work: Mutex<HashMap<MetricLabels, TaskSeries>>,
    backlogs: Mutex<HashMap<MetricLabels, BacklogSeries>>,
}

impl WorkflowMetrics {
    pub fn record(&self, observations: Vec<(MetricLabels, MetricEvent)>) {
        for (labels, observation) in observations {
            let mut work = self.work.lock();
            let series = series_of(&mut work, labels, TaskSeries::register);
            match observation {
                MetricEvent::TaskStarted { wait_ms } => series.wait.record(wait_ms as f64 / 1000.0),
                MetricEvent::TimerFired { delay_ms } => {
                    series.timer_delay.record(delay_ms as f64 / 1000.0)
                }
                MetricEvent::TaskFailed => series.failures.increment(1),
                MetricEvent::RunClosed(status) => {
                    if let Some((_, runs)) = series.closed.iter().find(|(own, _)| *own == status) {
                        runs.increment(1);
                    }
                }
            }
        }
    }

    /// Replaces all gauges with the backlogs of the shards that this node leads.
    pub fn set_backlogs(&self, backlogs: Vec<(MetricLabels, TaskStats)>, now_ms: u64) {
        let mut all = self.backlogs.lock();
        for (labels, stats) in backlogs {
            // Queues that never have a backlog must not use up the series.
            if stats.count > 0 || all.contains_key(&labels) {
                let series = series_of(&mut all, labels, BacklogSeries::register);
                series.sum.get_or_insert_default().add(stats);
            }
        }

        for series in all.values_mut() {
            // A gauge with the value NaN is not exported.
            let sum = series.sum.take();
            series
                .tasks
                .set(sum.map_or(f64::NAN, |sum| sum.count as f64));
            series
                .age
                .set(sum.map_or(f64::NAN, |sum| sum.age_ms(now_ms) as f64 / 1000.0));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_series_is_bounded_and_nothing_is_lost() {
        let labels = |namespace: &str, name: &str| MetricLabels {
            namespace: namespace.to_owned(),
            queue: name.to_owned(),
            kind: TaskQueueType::Activity,
            type_name: name.to_owned(),
        };
        let mut all = HashMap::new();
        for number in (0..1_000).chain(0..1_000) {
            *series_of(&mut all, labels(&number.to_string(), "q"), |_| 0) += 1;
        }
        let counts = [("0", "q"), ("500", OTHER_LABEL), (OTHER_LABEL, OTHER_LABEL)]
            .map(|it| all[&labels(it.0, it.1)]);
        assert_eq!((all.len(), counts), (601, [2, 2, 800]));
    }
}
