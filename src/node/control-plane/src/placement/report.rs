//! The report with which a node answers the placement driver: its disk, its replicas, and the shards that it leads.
//!
//! The request lists all nodes of the cluster, so it also keeps this node's address book up to date.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Placement;
use super::calls::{NodeReport, ReportRequest, ShardReport};
use kvorum_member::Member;
use kvorum_member::measurements::now_unix_ms;
use kvorum_multiraft::Group;
use kvorum_placement::PlacementAction;
use kvorum_platform::task::run_blocking;
use kvorum_rows::mvcc;
use kvorum_shard::ShardState;
use kvorum_types::{Result, ShardDescriptor};

const MIB: u64 = 1 << 20;

/// Updates the address book. Blocks while the changes are synced.
fn update_peers(member: &Member, request: &ReportRequest) -> Result<()> {
    let ReportRequest { nodes, removed } = request;
    for node in member.multiraft().peers().forget(removed)? {
        tracing::info!(%node, "a node was removed from the cluster");
    }
    for node in nodes.iter().filter(|node| !removed.contains(&node.id)) {
        if let Err(error) = member.multiraft().add_peer(node) {
            tracing::debug!(node = %node.id, %error, "can't update the record of a node");
        }
    }
    if removed.contains(&member.record.id) {
        member.set_removed();
    }
    Ok(())
}

/// Answers a request for a report. Also updates this node's list of the other nodes.
pub async fn report(placement: Arc<Placement>, request: ReportRequest) -> Result<NodeReport> {
    let member = Arc::clone(&placement.member);
    run_blocking("storing the other nodes", move || {
        update_peers(&member, &request)
    })
    .await?;
    Ok(placement.node_report())
}

impl Placement {
    fn node_report(&self) -> NodeReport {
        let multiraft = self.member.multiraft();
        // The log counts in whole MiB, so that a few entries don't decide which node receives a replica.
        let table_bytes = multiraft.store_bytes();
        let store_bytes = table_bytes + multiraft.log_bytes() / MIB * MIB;

        let mut sizes = BTreeMap::new();
        let mut led = Vec::new();
        for group in multiraft.groups() {
            let state = group.state();
            let size_bytes = mvcc::approximate_bytes(&**group.engine(), state.stored_range());
            sizes.insert((group.id(), state.descriptor.epoch), size_bytes);
            if group.leadership().token().is_some() {
                led.push(self.shard_report(&group, &state, size_bytes, table_bytes));
            }
        }

        // These lists include the replicas that have no data yet.
        let all = multiraft.all_groups();
        let shards_where = |is_listed: fn(&Group) -> bool| {
            all.iter()
                .filter(|group| is_listed(group))
                .map(|group| group.id())
                .collect()
        };
        NodeReport {
            store_bytes,
            capacity_bytes: self.capacity_bytes(store_bytes),
            max_version: multiraft.version().supported().max,
            replicas: shards_where(|_| true),
            diverged: shards_where(|group| group.replica().has_diverged()),
            crowded: shards_where(Group::is_crowded),
            serving: multiraft.serving_shards(),
            is_damaged: multiraft.damage().is_some(),
            sizes,
            led,
        }
    }

    /// Returns the size to which this node's data can grow from `store_bytes`, but at most the configured limit. Returns
    /// `None` if there is neither such a limit nor a measurement of the disk.
    fn capacity_bytes(&self, store_bytes: u64) -> Option<u64> {
        let Some(usage) = self.member.disk.own().usage else {
            return self.config.max_disk_bytes;
        };

        let by_disk = usage.writable_bytes().saturating_add(store_bytes).max(1);
        Some(by_disk.min(self.config.max_disk_bytes.unwrap_or(u64::MAX)))
    }

    /// Describes a shard that this node leads. `size_bytes` is its size, and `table_bytes` that of the whole store.
    fn shard_report(
        &self,
        group: &Group,
        state: &ShardState,
        size_bytes: u64,
        table_bytes: u64,
    ) -> ShardReport {
        let shard = group.id();
        let members = group.members();
        let running = self.changes.running(shard);
        let replica = self.member.replicas().of(shard);
        let load = replica.map(|replica| self.changes.load(&replica));

        // An idle node receives no timestamps, so also use its own clock.
        let newest_timestamp = self.member.timestamps.newest_seen();
        let now_ms = newest_timestamp.unix_ms().max(now_unix_ms());

        // The size of the shard's old versions is not known, so report the smaller of two upper bounds:
        //
        // - `written_bytes`: the size of the shard's changes, at most the size to which the changelog is limited.
        // - `stored_bytes`: the disk space of the shard's histories, which contain the old versions. Measuring it takes
        //   time. If the first bound is small anyway, the size of the whole store is used instead.
        let written_bytes = state
            .changes
            .size_bytes
            .min(self.config.changelog.size_bytes);
        let stored_bytes = if written_bytes < MIB {
            table_bytes
        } else {
            state
                .spans()
                .history_bytes(&**group.engine(), state.safe_point)
        };

        ShardReport {
            descriptor: ShardDescriptor {
                range: state.stored_range().clone(),
                ..state.descriptor.clone()
            },
            term: group.status().term,
            voters: members.voters,
            learners: members.learners,
            is_joint: members.is_joint,
            is_changing: running.is_some() || state.frozen.is_some(),
            is_splitting: matches!(
                running,
                Some(PlacementAction::Split | PlacementAction::SplitData { .. })
            ),
            failed: self.changes.failed(shard),
            last_error: self.changes.last_error(shard),
            old_bytes: written_bytes.min(stored_bytes),
            can_split: self.changes.can_split(shard, size_bytes),
            is_start_fixed: state.is_start_fixed,
            end_age_ms: now_ms.saturating_sub(state.end_since.unix_ms()),
            load: load.unwrap_or_default(),
            copies: group.copies(),
        }
    }
}
