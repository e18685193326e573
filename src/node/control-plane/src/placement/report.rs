//! The report with which a node answers the placement driver.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Placement;
use super::calls::{NodeReport, ReportRequest, ShardReport};
use kvorum_member::measurements::now_unix_ms;
use kvorum_member::member::Member;
use kvorum_placement::PlacementAction;
use kvorum_platform::task::run_blocking;
use kvorum_rows::mvcc;
use kvorum_types::{Result, ShardDescriptor};

/// Blocks while the changes are synced.
fn update_peers(member: &Member, ReportRequest { nodes, removed }: &ReportRequest) -> Result<()> {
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
    let Placement {
        member,
        changes,
        config,
        ..
    } = &*placement;
    let updated = Arc::clone(member);
    run_blocking("storing the other nodes", move || {
        update_peers(&updated, &request)
    })
    .await?;
    let table_bytes = member.multiraft().store_bytes();
    // The log counts in whole MiB, so that a few entries don't decide which node receives a replica.
    let store_bytes = table_bytes + (member.multiraft().log_bytes() >> 20 << 20);
    // The data can grow by the space that writes may use, but at most to the configured limit.
    let usable = member
        .disk
        .own()
        .usage
        .map(|usage| usage.spare_bytes().saturating_sub(usage.limit_bytes()));
    let by_disk = usable.map(|usable| usable.saturating_add(store_bytes).max(1));
    let capacity_bytes = by_disk.into_iter().chain(config.max_disk_bytes).min();
    let mut sizes = BTreeMap::new();
    let led = member.multiraft().groups().into_iter().filter_map(|group| {
        let state = group.state();
        let size_bytes = mvcc::approximate_bytes(&**group.engine(), state.stored_range());
        sizes.insert((group.id(), state.descriptor.epoch), size_bytes);
        group
            .leadership()
            .token()
            .is_some()
            .then_some((group, state, size_bytes))
    });
    let led = led.map(|(group, state, size_bytes)| {
        let members = group.members();
        let descriptor = ShardDescriptor {
            range: state.stored_range().clone(),
            ..state.descriptor.clone()
        };
        // An idle node receives no timestamps.
        let now_ms = member.timestamps.newest_seen().unix_ms().max(now_unix_ms());
        let replica = member.replicas().of(group.id());
        let load = replica
            .map(|replica| changes.load(&replica))
            .unwrap_or_default();
        ShardReport {
            old_bytes: match state.changes.size_bytes.min(config.changelog.size_bytes) {
                // Measuring takes time, and matters only for a large history.
                written_bytes if written_bytes < 1 << 20 => written_bytes.min(table_bytes),
                written_bytes => state
                    .spans()
                    .history_bytes(&**group.engine(), state.safe_point)
                    .min(written_bytes),
            },
            can_split: changes.can_split(group.id(), size_bytes),
            descriptor,
            term: group.status().term,
            voters: members.voters,
            learners: members.learners,
            is_joint: members.is_joint,
            is_changing: changes.running(group.id()).is_some() || state.frozen.is_some(),
            is_start_fixed: state.is_start_fixed,
            end_age_ms: now_ms.saturating_sub(state.end_since.unix_ms()),
            load,
            is_splitting: matches!(
                changes.running(group.id()),
                Some(PlacementAction::Split | PlacementAction::SplitData { .. })
            ),
            failed: changes.failed(group.id()),
            copies: group.copies(),
            last_error: changes.last_error(group.id()),
        }
    });
    let led = led.collect();
    let max_version = member.multiraft().version().supported().max;
    let all = member.multiraft().all_groups();
    let replicas = all.iter().map(|group| group.id()).collect();
    let diverged = all
        .iter()
        .filter(|group| group.replica().has_diverged())
        .map(|group| group.id())
        .collect();
    let serving = member.multiraft().serving_shards();
    let is_damaged = member.multiraft().damage().is_some();
    Ok(NodeReport {
        store_bytes,
        capacity_bytes,
        max_version,
        replicas,
        diverged,
        crowded: all
            .iter()
            .filter(|group| group.is_crowded())
            .map(|group| group.id())
            .collect(),
        serving,
        is_damaged,
        sizes,
        led,
    })
}
