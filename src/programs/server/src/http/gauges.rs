//! Gauges that are computed from the node's status and its runtime each time the metrics are requested.

#![allow(
    clippy::cast_precision_loss,
    reason = "a gauge is a float; indexes stay far below 2^53"
)]

use metrics::gauge;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};

use super::help;
use kvorum_health::ProblemKind;
use kvorum_platform::usage;
use kvorum_protocol::v1::{GetStatusReply, ReplicaStatus};

/// Returns all metrics in Prometheus format. `status` is `None` while the node starts. Gauges whose value is NaN are
/// unknown, and are left out.
pub fn render(recorded: &PrometheusHandle, status: Option<&GetStatusReply>) -> String {
    // A recorder never forgets a series. With a new one, the gauges of removed replicas disappear.
    let current = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&current, || {
        help::describe_gauges();
        match status {
            Some(status) => set(status),
            None => gauge!("kvorum_ready").set(0),
        }
    });
    let text = recorded.render() + &current.handle().render() + &process_metrics();
    text.split_inclusive('\n')
        .filter(|line| !line.ends_with(" NaN\n"))
        .collect()
}

/// Renders the standard `process_*` metrics. They bypass the recorder, whose counters can't hold fractions of a second.
fn process_metrics() -> String {
    let mut text = String::new();
    if let Some(time) = usage::cpu_time() {
        let help = "User and system CPU time of the process.";
        text += &series(
            "process_cpu_seconds_total",
            "counter",
            help,
            time.as_secs_f64(),
        );
    }
    if let Some(bytes) = usage::resident_bytes() {
        let help = "Resident memory of the process.";
        text += &series("process_resident_memory_bytes", "gauge", help, bytes as f64);
    }
    text
}

fn series(name: &str, kind: &str, help: &str, value: f64) -> String {
    format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n")
}

fn set(status: &GetStatusReply) {
    gauge!("kvorum_ready").set(f64::from(u8::from(status.is_ready())));
    for kind in ProblemKind::ALL {
        let count = status
            .problems
            .iter()
            .filter(|problem| problem.kind == kind.name())
            .count();
        gauge!("kvorum_problems", "kind" => kind.name()).set(count as f64);
    }
    gauge!("kvorum_tolerated_failures").set(status.tolerated_failures.map_or(f64::NAN, f64::from));
    gauge!("kvorum_safe_to_stop").set(status.safe_to_stop.map_or(f64::NAN, f64::from));
    gauge!("kvorum_backup_age_seconds").set(or_nan(status.backup_age_ms) / 1000.0);

    gauge!("kvorum_uptime_seconds").set(status.uptime_s as f64);
    gauge!("kvorum_store_bytes").set(status.store_bytes as f64);
    gauge!("kvorum_disk_free_bytes").set(or_nan(status.disk_free_bytes));
    gauge!("kvorum_disk_size_bytes").set(or_nan(status.disk_total_bytes));
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        gauge!("kvorum_async_tasks").set(runtime.metrics().num_alive_tasks() as f64);
    }

    gauge!("kvorum_replicas").set(status.replicas.len() as f64);
    let led = status
        .replicas
        .iter()
        .filter(|replica| replica.role == "leader")
        .count();
    gauge!("kvorum_shards_led").set(led as f64);
    let hibernating = status
        .replicas
        .iter()
        .filter(|replica| replica.hibernating)
        .count();
    gauge!("kvorum_replicas_hibernating").set(hibernating as f64);
    status.replicas.iter().for_each(set_replica);
}

fn set_replica(replica: &ReplicaStatus) {
    let shard = replica
        .shard
        .as_ref()
        .map_or(0, |shard| shard.id)
        .to_string();
    let numbers = [
        (
            "kvorum_replica_is_leader",
            u64::from(replica.role == "leader"),
        ),
        (
            "kvorum_replica_stopped",
            u64::from(!replica.fault.is_empty()),
        ),
        ("kvorum_replica_term", replica.term),
        ("kvorum_replica_first_log_index", replica.first_log_index),
        ("kvorum_replica_last_log_index", replica.last_log_index),
        ("kvorum_replica_applied_index", replica.applied_index),
        ("kvorum_replica_closed_timestamp", replica.closed_ts),
        ("kvorum_replica_safe_point_timestamp", replica.safe_point_ts),
        ("kvorum_replica_locks", replica.locks + replica.held_locks),
        ("kvorum_replica_lock_waiters", replica.lock_waiters),
    ];
    for (name, number) in numbers {
        gauge!(name, "shard" => shard.clone()).set(number as f64);
    }
    let lag_s = or_nan(replica.closed_age_ms) / 1000.0;
    gauge!("kvorum_replica_closed_timestamp_age_seconds", "shard" => shard).set(lag_s);
}

/// Converts a value for a gauge, in which NaN means unknown.
fn or_nan(value: Option<u64>) -> f64 {
    value.map_or(f64::NAN, |value| value as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_values_are_left_out() {
        let recorded = PrometheusBuilder::new().build_recorder().handle();
        let status = GetStatusReply {
            disk_free_bytes: Some(0),
            ..Default::default()
        };
        let text = render(&recorded, Some(&status));
        assert!(
            text.contains("\nkvorum_disk_free_bytes 0\n")
                && !text.contains("\nkvorum_disk_size_bytes"),
            "{text}"
        );
        let text = render(&recorded, None);
        assert!(
            text.contains("\nkvorum_ready 0\n") && !text.contains("kvorum_store_bytes"),
            "{text}"
        );
    }

    #[tokio::test]
    async fn gauges_show_the_status_and_have_help_texts() {
        let recorder = PrometheusBuilder::new().build_recorder();
        let replica = ReplicaStatus {
            role: "leader".to_owned(),
            leader: 1,
            applied_index: 7,
            ..Default::default()
        };
        let status = GetStatusReply {
            state: "serving".to_owned(),
            replicas: vec![replica],
            ..Default::default()
        };
        let _task = tokio::spawn(std::future::pending::<()>());
        let text = render(&recorder.handle(), Some(&status));
        for line in text.lines() {
            if let Some(gauge) = line
                .strip_prefix("# TYPE ")
                .and_then(|rest| rest.strip_suffix(" gauge"))
            {
                assert!(
                    text.contains(&format!("# HELP {gauge} ")),
                    "{gauge} has no help text"
                );
            }
        }
        assert!(
            text.contains("kvorum_ready 1") && text.contains("kvorum_shards_led 1"),
            "{text}"
        );
        assert!(text.contains("kvorum_async_tasks 1\n"), "{text}");
        assert!(
            text.contains("kvorum_replica_applied_index{shard=\"0\"} 7"),
            "{text}"
        );
    }
}
