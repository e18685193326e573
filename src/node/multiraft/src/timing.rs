//! Timeouts, intervals and log retention limits of Raft.

use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

use kvorum_types::{Error, Result};

/// Timeouts, intervals and log retention limits of Raft on this node. All nodes of a cluster must use the
/// same `election_max`. Nodes with different values refuse to connect to each other.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Timing {
    pub heartbeat: Duration,
    /// The shortest election timeout. When the heartbeats of a running node stop, a follower waits for `election_max`,
    /// then for a random time between `election_min` and `election_max`, and then campaigns. The failure of a whole node
    /// is detected sooner.
    pub election_min: Duration,
    /// The longest election timeout. For this time after a message from its leader, and after a restart, a
    /// follower neither votes nor campaigns. This only prevents needless elections.
    pub election_max: Duration,
    /// A leader that has lost its quorum alternately pauses and sends heartbeats, each for this duration.
    /// Must be at least twice `election_max`.
    pub quorum_loss_probe: Duration,
    /// A group hibernates when no client has used it for this long.
    pub hibernate_after: Duration,
    /// When the entries of all logs of the node together exceed this size in bytes, the oldest applied ones are purged
    /// until about a third of this size is left. Up to four times this size is kept for connected followers.
    pub log_keep_bytes: u64,
    /// When a log contains this many applied entries, the older half of them is purged.
    pub log_keep_entries: u64,
    /// When all logs of the node together have more entries than this, apart from those that other replicas have missed,
    /// each log is shortened by the same factor, until about a third of this number is left.
    pub log_keep_total_entries: u64,
    /// Applied entries older than this are purged even from a short log, so that a restart has little to
    /// read.
    pub log_keep_age: Duration,
    /// The maximum size of the entries that the node keeps beyond these limits, for replicas that are down or behind. A
    /// restart has to read all of them.
    pub log_backlog_bytes: u64,
    /// How often each log is checked against `log_keep_bytes`, `log_keep_entries` and `log_keep_age`.
    pub log_check_interval: Duration,
    /// The initial delay before a stopped replica is restarted. Doubles with each attempt, up to one minute.
    pub restart_min: Duration,
    /// The initial delay before reconnecting to a node.
    pub reconnect_min: Duration,
    /// The longest delay before reconnecting to a node.
    pub reconnect_max: Duration,
    /// A snapshot transfer is interrupted if it makes no progress for this long. It then waits at least as long for its
    /// receiver.
    pub snapshot_stall: Duration,
    /// The size of the ranges in which a small snapshot is sent. A large one has larger ranges.
    pub snapshot_range_bytes: u64,
    /// The size of the log that is kept for the receiver of a snapshot, unless the snapshot itself is larger.
    pub snapshot_log_bytes: u64,
    /// The maximum total rate at which this node sends snapshots, in bytes per second.
    pub snapshot_bytes_per_s: u64,
    /// The total size of the log caches of all replicas on the node, in bytes. Also limits the large entries that
    /// the node applies at a time, and those that are in flight to each other node.
    pub log_caches_bytes: u64,
    /// The memory for the index of the entries that the node keeps for replicas that are down or behind, in bytes.
    pub log_index_bytes: u64,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(250),
            election_min: Duration::from_millis(650),
            election_max: Duration::from_millis(1000),
            quorum_loss_probe: Duration::from_millis(2000),
            hibernate_after: Duration::from_secs(10),
            log_keep_bytes: 144 * 1024 * 1024,
            log_keep_entries: 20_000,
            log_keep_total_entries: 400_000,
            log_keep_age: Duration::from_secs(600),
            log_backlog_bytes: 8 * 1024 * 1024 * 1024,
            log_check_interval: Duration::from_secs(1),
            restart_min: Duration::from_millis(500),
            reconnect_min: Duration::from_millis(50),
            reconnect_max: Duration::from_secs(1),
            snapshot_stall: Duration::from_secs(30),
            snapshot_range_bytes: 1024 * 1024,
            snapshot_log_bytes: 1024 * 1024 * 1024,
            snapshot_bytes_per_s: 64 * 1024 * 1024,
            log_caches_bytes: 64 * 1024 * 1024,
            log_index_bytes: 128 * 1024 * 1024,
        }
    }
}

impl Timing {
    /// Short timeouts for tests on a single machine.
    pub fn fast() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(350),
            election_max: Duration::from_millis(600),
            quorum_loss_probe: Duration::from_millis(1200),
            log_check_interval: Duration::from_millis(200),
            restart_min: Duration::from_millis(50),
            reconnect_max: Duration::from_millis(200),
            ..Self::default()
        }
    }

    /// Scales all timeouts of elections and health checks, so that `election_max` becomes `timeout`.
    #[must_use]
    pub fn with_election_timeout(self, timeout: Duration) -> Self {
        let factor = timeout.div_duration_f64(self.election_max);
        let scale = |time: Duration| Duration::from_millis(time.mul_f64(factor).as_millis() as u64);
        Self {
            heartbeat: scale(self.heartbeat),
            election_min: scale(self.election_min),
            election_max: timeout,
            quorum_loss_probe: timeout * 2,
            ..self
        }
    }

    /// Returns how long a node may send no messages before it is suspected. A leader has then missed three heartbeats.
    pub(super) fn failure_timeout(&self) -> Duration {
        self.election_max.mul_f64(0.8)
    }

    /// Returns how long the replies to a heartbeat count as recent. This leaves time for a proposal to arrive, before
    /// openraft rejects proposals at `election_max`.
    pub(super) fn recent_reply_age(&self) -> Duration {
        self.election_max.mul_f64(0.8)
    }

    /// Returns how long a node may be silent, or a write may take, before a replica no longer counts as serving.
    pub fn health_limit(&self) -> Duration {
        self.election_max * 2
    }

    /// If the wall clock gets ahead of the monotonic clock by more than this, the machine is assumed to have
    /// been suspended.
    pub(super) fn clock_tolerance(&self) -> Duration {
        self.election_max / 20
    }

    /// Returns openraft's configuration. `elect` determines whether the replica may campaign from the start.
    pub(super) fn raft_config(&self, elect: bool) -> Result<Arc<Config>> {
        let ms = |duration: Duration| duration.as_millis() as u64;
        let config = Config {
            cluster_name: "kvorum".to_string(),
            heartbeat_interval: ms(self.heartbeat),
            // Shorter than the heartbeat interval. Otherwise, openraft could skip a heartbeat that is
            // slightly early.
            heartbeat_min_interval: Some(ms(self.heartbeat) / 2),
            election_timeout_min: ms(self.election_min),
            election_timeout_max: ms(self.election_max),
            // `hibernation::timers` does this instead.
            quorum_loss_probe_interval: None,
            enable_pre_vote: Some(true),
            enable_leader_restore: Some(false),
            allow_log_reversion: Some(false),
            enable_elect: elect,
            // The node's timer triggers the heartbeats of all groups.
            enable_tick: false,
            max_payload_entries: 1024,
            api_channel_size: Some(4096),
            // The log is purged by size and age in this crate, not by openraft.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            purge_batch_size: 256,
            install_snapshot_timeout: ms(self.snapshot_stall),
            ..Config::default()
        };
        match config.validate() {
            Ok(config) => Ok(Arc::new(config)),
            Err(error) => Err(Error::invalid(format!(
                "invalid Raft timing {self:?}: {error}"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_presets_are_valid_and_invalid_timing_is_rejected() {
        Timing::default().raft_config(true).expect("default timing");
        Timing::fast().raft_config(true).expect("fast timing");
        let wrong = Timing {
            election_min: Duration::from_millis(100),
            ..Timing::default()
        };
        assert!(
            wrong
                .raft_config(true)
                .expect_err("too short")
                .message
                .contains("invalid Raft timing")
        );
    }
}
