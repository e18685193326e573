//! Applies the extreme settings of a seed.

use std::time::Duration;

use kvorum_context::config::NodeConfig;
use kvorum_protocol::v1::PlacementSettings;
use kvorum_sim::plan::ExtremeSettings;
use kvorum_sim_hosts::{DiskBehavior, tune};

/// The lowest limit that a cluster accepts. For smaller shards, the disks exaggerate the size of their rows.
/// The size of the smallest slice follows this limit, so these seeds also balance their nodes by data.
const MIN_SHARD_BYTES: u64 = 1 << 20;

/// Changes limits that are constants in a real node.
pub fn tune_limits(settings: &ExtremeSettings) {
    for (name, value) in [
        ("log_segment_bytes", settings.log_segment_bytes),
        ("snapshot_chunk_bytes", settings.snapshot_chunk_bytes),
        ("log_caches_bytes", settings.log_caches_bytes),
        // As in a real node, the index gets twice as much as the caches.
        (
            "log_index_bytes",
            settings.log_caches_bytes.map(|bytes| 2 * bytes),
        ),
        ("command_read_rows", settings.command_read_rows),
        ("command_range_rows", settings.command_range_rows),
        ("command_release_bytes", settings.command_release_bytes),
    ] {
        if let Some(value) = value {
            tune(name, value);
        }
    }
}

pub fn placement(settings: &ExtremeSettings) -> PlacementSettings {
    PlacementSettings {
        grace_ms: settings.grace_ms,
        max_shard_bytes: settings.max_shard_bytes.map(|_| MIN_SHARD_BYTES),
        ..Default::default()
    }
}

pub fn configure(settings: &ExtremeSettings, config: &mut NodeConfig) {
    let timing = &mut config.timing;
    // Even the snapshots of a light load have several ranges. With the shortest logs, some of these are unchanged.
    timing.snapshot_range_bytes = if matches!(settings.log_keep_entries, Some(..=10)) {
        256
    } else {
        2048
    };
    replace(
        &mut timing.snapshot_range_bytes,
        settings.snapshot_range_bytes,
    );
    // With a short log, absent replicas should also need snapshots.
    replace(&mut timing.log_backlog_bytes, settings.log_keep_bytes);
    replace(
        &mut timing.log_backlog_bytes,
        settings.log_keep_entries.map(|entries| 200 * entries),
    );
    replace(
        &mut timing.hibernate_after,
        settings.hibernate_after_ms.map(Duration::from_millis),
    );
    replace(&mut timing.log_keep_entries, settings.log_keep_entries);
    replace(&mut timing.log_keep_bytes, settings.log_keep_bytes);
    replace(
        &mut timing.snapshot_bytes_per_s,
        settings.snapshot_bytes_per_s,
    );
    replace(&mut config.changelog.size_bytes, settings.changelog_bytes);
    config.changelog.protected_bytes = settings.changelog_bytes;
    replace(
        &mut config.changelog.time,
        settings.changelog_retention_s.map(Duration::from_secs),
    );
    replace(
        &mut config.compare_interval,
        settings.compare_interval_ms.map(Duration::from_millis),
    );
    replace(
        &mut config.max_requests,
        settings.max_requests.map(|count| count as u32),
    );
}

/// Returns the behaviour of a disk without faults.
pub fn disk(settings: &ExtremeSettings) -> DiskBehavior {
    let mut disk = DiskBehavior::default();
    replace(
        &mut disk.max_latency,
        settings.disk_latency_ms.map(Duration::from_millis),
    );
    replace(
        &mut disk.write_back_bytes,
        settings.write_back_bytes.map(|bytes| bytes as usize),
    );
    replace(
        &mut disk.size_factor,
        settings
            .max_shard_bytes
            .map(|bytes| MIN_SHARD_BYTES / bytes),
    );
    disk
}

fn replace<T>(setting: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *setting = value;
    }
}
