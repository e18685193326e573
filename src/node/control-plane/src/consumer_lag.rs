//! Metrics for the changelog's named consumers and sinks, reported by the leader of the system shard.

use std::collections::HashSet;
use std::sync::Weak;

use tokio_util::sync::CancellationToken;

use crate::lifecycle::NodeLifecycle;
use crate::tuning::CONSUMER_LAG_INTERVAL;
use kvorum_client::sink::SinkReport;
use kvorum_context::leader_tasks::next_tick;
use kvorum_member::measurements::{LagHistory, LagSource, now_unix_ms};
use kvorum_platform::AlignedTimer;
use kvorum_replica::system_cache::SystemCache;
use kvorum_routing::calls::changes::LaggingConsumer;
use kvorum_types::Result;

/// Updates the metrics until the node stops.
pub async fn run(node: Weak<NodeLifecycle>, stopping: CancellationToken) {
    let mut timer = AlignedTimer::new(CONSUMER_LAG_INTERVAL);
    // The names of the consumers in the last report. If a consumer is missing from the next report, its
    // metrics are set to NaN.
    let mut reported = HashSet::new();
    let has_consumers = SystemCache::default();
    while let Some(node) = next_tick(&mut timer, &node, &stopping).await {
        let consumers = match consumers(&node, &has_consumers).await {
            Ok(consumers) => consumers,
            Err(error) => {
                tracing::debug!(%error, "can't read the lag of the consumers; retrying");
                Vec::new()
            }
        };
        if let Ok(member) = node.member() {
            for consumer in &consumers {
                report(&member.lag, consumer);
            }
        }

        let names: HashSet<String> = consumers
            .iter()
            .map(|consumer| consumer.record.name.clone())
            .collect();
        for name in reported.difference(&names) {
            set_lag(name, f64::NAN, f64::NAN);
            set_sink(name, None);
        }
        reported = names;
    }
}

/// Returns all consumers if this node leads the system shard, otherwise an empty list.
async fn consumers(
    node: &NodeLifecycle,
    has_consumers: &SystemCache<bool>,
) -> Result<Vec<LaggingConsumer>> {
    let Ok(member) = node.member() else {
        return Ok(Vec::new());
    };
    if !member.leads_system() {
        return Ok(Vec::new());
    }

    let client = node.client().await?;
    // Cache only whether there are any consumers. Their lag must always be read, because it also changes
    // without writes to the system shard.
    let has_any = async { Ok(!client.connection().consumers().await?.is_empty()) };
    if has_consumers.get(member.replicas(), has_any).await? {
        client.connection().consumers().await
    } else {
        Ok(Vec::new())
    }
}

fn report(history: &LagHistory, consumer: &LaggingConsumer) {
    let seconds = consumer.lag_ms.map_or(f64::NAN, |ms| ms as f64 / 1000.0);
    let entries = if consumer.truncated {
        // The consumer has missed changes that are no longer in the changelog.
        f64::INFINITY
    } else {
        consumer
            .lag_entries
            .map_or(f64::NAN, |entries| entries as f64)
    };

    let name = &consumer.record.name;
    let sink = consumer.record.sink.as_ref().map(SinkReport::from_proto);
    set_lag(name, seconds, entries);
    set_sink(name, sink);
    history.record(
        LagSource::Consumer(name.clone()),
        now_unix_ms(),
        seconds,
        entries,
    );
}

fn set_lag(name: &str, seconds: f64, entries: f64) {
    metrics::gauge!("kvorum_consumer_lag_seconds", "consumer" => name.to_owned()).set(seconds);
    metrics::gauge!("kvorum_consumer_lag_entries", "consumer" => name.to_owned()).set(entries);
}

/// Sets the metrics of a consumer's sink. Without a sink, they are NaN.
fn set_sink(name: &str, sink: Option<SinkReport>) {
    let mut up = f64::NAN;
    let mut error_code = f64::NAN;
    let mut dead_letters = f64::NAN;
    if let Some(sink) = sink {
        up = f64::from(sink.is_up());
        error_code = f64::from(
            sink.error
                .as_ref()
                .map_or(0, |error| error.kind.exit_code()),
        );
        dead_letters = sink.dead_letters as f64;
    }

    metrics::gauge!("kvorum_sink_up", "consumer" => name.to_owned()).set(up);
    metrics::gauge!("kvorum_sink_error_code", "consumer" => name.to_owned()).set(error_code);
    metrics::gauge!("kvorum_sink_dead_letters", "consumer" => name.to_owned()).set(dead_letters);
}
