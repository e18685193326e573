//! Runs the rounds that free space on a full disk. [`kvorum_disk_policy::reclaim`] explains their steps.

use std::sync::{Arc, Weak};

use futures::StreamExt;
use tokio::time::{Instant, sleep};

use super::lagging_replicas::LaggingReplicas;
use crate::maintenance::compaction::Compactor;
use crate::tuning::{CONCURRENT_RECLAIM_CALLS, RECLAIM_CALL_TIMEOUT};
use kvorum_disk_policy::reclaim::{self, ReplicaSet, Sweep, Urgency};
use kvorum_disk_policy::tuning::{RECLAIM_FOLLOW_UP, RECLAIM_GRACE, RECLAIM_PAUSE};
use kvorum_disk_policy::writes::is_majority;
use kvorum_disk_policy::{DiskUsage, LocalDisk};
use kvorum_member::Member;
use kvorum_multiraft::Group;
use kvorum_replica::peer_call::{CallKind, PeerCall};
use kvorum_rows::engine::Engine;
use kvorum_rows::mvcc::{self, OldVersions};
use kvorum_rows::shard_history;
use kvorum_types::{Error, KeyRange, Operation, Result, ShardId, Timestamp};

/// Asks the leader of a shard to discard its history.
pub const CALL: PeerCall<DiscardRequest, u64> = PeerCall::new(CallKind::DiscardVersions);

kvorum_replica::peer_calls!(CALL);

/// The request of [`CALL`].
#[derive(serde::Serialize, serde::Deserialize)]
pub struct DiscardRequest {
    shard: ShardId,
    /// The new safe point.
    through: Timestamp,
}

/// Handles [`CALL`]. Returns a log index at which the history has been discarded.
pub async fn answer(member: Arc<Member>, request: DiscardRequest) -> Result<u64> {
    let DiscardRequest { shard, through } = request;
    let replica = member.replica(shard)?;
    let id = member.new_request_id().await?;
    let advance = Operation::AdvanceSafePoint {
        safe_point: through,
        truncated: through,
        is_urgent: true,
    };
    replica
        .execute(id, &advance, Instant::now() + RECLAIM_CALL_TIMEOUT)
        .await?;
    Ok(replica.group().replica().applied().index())
}

/// Runs rounds whenever the disk is low on space or full, and during a follow-up, until the member is dropped.
pub async fn run(member: Weak<Member>, compactor: Arc<Compactor>) {
    let mut reclaimer = DiskReclaimer {
        compactor,
        sweep: Sweep::default(),
        freed: Vec::new(),
        lagging: LaggingReplicas::default(),
        is_left_behind: false,
        follow_up_until: Instant::now(),
    };
    let Some(mut disk) = member.upgrade().map(|member| member.disk.own.subscribe()) else {
        return;
    };
    loop {
        let is_closed = disk
            .wait_for(|disk| reclaimer.urgency(*disk).needs_round())
            .await
            .is_err();
        if is_closed {
            return;
        }
        let Some(member) = member.upgrade() else {
            return;
        };
        if let Err(error) = reclaimer.round(&member).await {
            tracing::warn!(%error, "can't free disk space; retrying");
        }

        // Deletions need space too, for their log entries and tombstones. On a full disk, they may use only a part of the
        // space that the last round has left, and are then paused until the end of the next one. This includes a round
        // that has failed, because its discard may be waiting behind a paused entry.
        let is_left_behind = std::mem::take(&mut reclaimer.is_left_behind);
        member.disk.own.send_modify(|disk: &mut LocalDisk| {
            disk.is_left_behind = is_left_behind;
            disk.reset_baseline();
        });
        sleep(RECLAIM_PAUSE).await;
        if !reclaimer.urgency(member.disk.own()).may_sweep() {
            reclaimer.sweep = Sweep::default();
            reclaimer.lagging.forget_counts();
        }
    }
}

/// The old versions of one replica.
struct ReplicaHistory {
    group: Arc<Group>,
    versions: OldVersions,
}

struct DiskReclaimer {
    compactor: Arc<Compactor>,
    sweep: Sweep,
    /// The expired versions that a round has last tried to free.
    freed: Vec<OldVersions>,
    lagging: LaggingReplicas,
    /// See [`LocalDisk::is_left_behind`]. This is the result of the last round.
    is_left_behind: bool,
    /// See [`RECLAIM_FOLLOW_UP`].
    follow_up_until: Instant,
}

impl DiskReclaimer {
    /// Frees space once.
    async fn round(&mut self, member: &Member) -> Result<()> {
        if self.urgency(member.disk.own()).is_short() {
            shrink_log(member).await?;
        }

        let mut groups = member.multiraft().groups();
        groups.sort_by_cached_key(|group| group.state().stored_range().start.clone());
        let ranges: Vec<KeyRange> = groups
            .iter()
            .map(|group| group.state().stored_range().clone())
            .collect();
        self.lagging.check(member, &groups).await;
        let Some(usage) = self.usage_if_short(member) else {
            return self.continue_sweep(member, &ranges).await;
        };

        // Expired versions need no grace. If they are the same as last time, a read or a snapshot is keeping them.
        let expired = self.find_expired(&groups).await?;
        let expired_bytes: u64 = expired.iter().map(|versions| versions.size_bytes).sum();
        if reclaim::is_worth_freeing(expired_bytes) && expired != self.freed {
            self.free(member, &expired).await?;
            self.freed = expired;
            return shrink_log(member).await;
        }

        // Find the history that may be discarded. If there is too little, compact instead.
        let began = Instant::now();
        let mut histories = self.find_histories(groups, &ranges).await?;
        self.retain_expendable(member, usage, &ranges, &mut histories)
            .await?;
        if !is_worth_discarding(usage, &histories) {
            sleep(reclaim::pause_after_search(began.elapsed())).await;
            return self.continue_sweep(member, &ranges).await;
        }

        // Let readers finish with the old versions. Then decide again, because the first decision may have been too eager:
        // a node that has just started doesn't know yet which other nodes have space, and so finds no majority with space.
        sleep(RECLAIM_GRACE).await;
        shrink_log(member).await?;
        self.retain_expendable(member, usage, &ranges, &mut histories)
            .await?;
        if !is_worth_discarding(usage, &histories) {
            return Ok(());
        }

        // Discard the history, unless the disk has enough space by now.
        if self.urgency(member.disk.own()).begins_follow_up() {
            self.follow_up_until = Instant::now() + RECLAIM_FOLLOW_UP;
        }
        if self.usage_if_short(member).is_some() {
            self.discard(member, histories).await?;
        }
        shrink_log(member).await
    }

    /// Keeps only the histories that may be discarded. All replicas would lose them, so there must be a good reason.
    async fn retain_expendable(
        &self,
        member: &Member,
        usage: DiskUsage,
        ranges: &[KeyRange],
        histories: &mut Vec<ReplicaHistory>,
    ) -> Result<()> {
        let urgency = self.urgency(member.disk.own());
        histories.retain(|history| {
            urgency.may_include_shard(|| self.lagging.has_lost_replica(&history.group))
        });

        // All may be discarded shortly after an earlier discard, or if the versions of deleted keys would free enough space.
        if self.is_following_up() || self.can_deletions_free_disk(usage, ranges).await? {
            return Ok(());
        }

        // Otherwise, only those of the shards that refuse writes, because they lack a majority with space.
        let with_space = member.disk.nodes_with_space(member.multiraft());
        histories.retain(|history| !is_majority(&with_space, &history.group.state().descriptor));
        Ok(())
    }

    fn is_following_up(&self) -> bool {
        Instant::now() < self.follow_up_until
    }

    fn urgency(&self, disk: LocalDisk) -> Urgency {
        Urgency {
            level: disk.level,
            is_following_up: self.is_following_up(),
        }
    }

    /// Returns the versions that `groups` still store, although their safe points have passed them.
    async fn find_expired(&self, groups: &[Arc<Group>]) -> Result<Vec<OldVersions>> {
        let states: Vec<_> = groups.iter().map(|group| group.state()).collect();
        let search = move |engine: &dyn Engine| {
            let view = engine.view();
            let mut expired = Vec::new();
            for state in states {
                let shard = state.descriptor.id;
                expired.extend(mvcc::expired_versions(&*view, shard, state.safe_point)?);
            }
            Ok(expired)
        };
        self.compactor.on_engine(search).await
    }

    /// Returns those of `groups` that have old versions. `ranges` are their keys, in ascending order.
    async fn find_histories(
        &self,
        groups: Vec<Arc<Group>>,
        ranges: &[KeyRange],
    ) -> Result<Vec<ReplicaHistory>> {
        let ranges = ranges.to_vec();
        let search = move |engine: &dyn Engine| mvcc::old_versions(&*engine.view(), &ranges);
        let versions_by_group = self.compactor.on_engine(search).await?;

        let mut histories = Vec::new();
        for (group, versions) in groups.into_iter().zip(versions_by_group) {
            if let Some(versions) = versions {
                histories.push(ReplicaHistory { group, versions });
            }
        }
        Ok(histories)
    }

    async fn can_deletions_free_disk(&self, usage: DiskUsage, ranges: &[KeyRange]) -> Result<bool> {
        let ranges = ranges.to_vec();
        let measure = move |engine: &dyn Engine| mvcc::deleted_bytes(&*engine.view(), &ranges);
        let deleted_bytes = self.compactor.on_engine(measure).await?;
        Ok(usage.can_deletions_free_disk(deleted_bytes))
    }

    /// Returns the usage of the disk, or `None` if no history may be discarded.
    fn usage_if_short(&self, member: &Member) -> Option<DiskUsage> {
        let has_lost_replica = || {
            let groups = member.multiraft().groups();
            groups
                .iter()
                .any(|group| self.lagging.has_lost_replica(group))
        };
        let own = member.disk.own();
        if !self.urgency(own).may_discard(has_lost_replica) {
            return None;
        }
        own.usage
    }

    /// Has the leaders discard the old versions, and frees their space on this node.
    async fn discard(&mut self, member: &Member, histories: Vec<ReplicaHistory>) -> Result<()> {
        tracing::warn!(
            shards = histories.len(),
            "discarding old versions and changes early, to free disk space"
        );
        let calls: Vec<_> = histories
            .iter()
            .map(|history| ask_leader(member, &history.group, history.versions.newest))
            .collect();
        let results: Vec<_> = futures::stream::iter(calls)
            .buffer_unordered(CONCURRENT_RECLAIM_CALLS)
            .collect()
            .await;

        // Free the space even if some leaders have failed, and report their errors afterwards. But don't compact versions
        // that are still needed: this would copy all of them, and could use up the disk.
        let discarded: Vec<_> = histories
            .into_iter()
            .filter(|history| history.group.state().safe_point >= history.versions.newest)
            .map(|history| history.versions)
            .collect();
        if !discarded.is_empty() {
            self.free(member, &discarded).await?;
        }
        let applied: Vec<bool> = results.into_iter().collect::<Result<_>>()?;
        self.is_left_behind = applied.contains(&false);
        Ok(())
    }

    /// Removes expired versions from the history, and from the files of their keys.
    async fn free(&self, member: &Member, expired: &[OldVersions]) -> Result<()> {
        self.compactor.publish(member).await?;
        self.compactor.on_engine(|engine| engine.flush()).await?;
        for family in shard_history::FAMILIES {
            self.compactor.compact(family, KeyRange::all()).await?;
        }
        for versions in expired {
            self.compactor
                .compact_keys(&member.disk, &versions.span, versions.size_bytes)
                .await?;
        }
        Ok(())
    }

    /// Compacts the next part of the store.
    async fn continue_sweep(&mut self, member: &Member, ranges: &[KeyRange]) -> Result<()> {
        if !self.urgency(member.disk.own()).may_sweep() {
            return Ok(());
        }
        let replicas = ReplicaSet {
            count: ranges.len(),
            snapshot_installations: member.multiraft().snapshot_installations(),
        };
        let deleted_now: u64 = member
            .multiraft()
            .groups()
            .iter()
            .map(|group| group.state().garbage.deleted_bytes)
            .sum();
        let Some(part) = self.sweep.next_part(replicas, deleted_now, ranges) else {
            return Ok(());
        };
        self.compactor
            .compact_keys(&member.disk, &part, 0)
            .await
            .map(drop)
    }
}

fn is_worth_discarding(usage: DiskUsage, histories: &[ReplicaHistory]) -> bool {
    let sizes = histories.iter().map(|history| history.versions.size_bytes);
    usage.is_worth_discarding(sizes.sum())
}

/// Shrinks the Raft log if it is large compared with the space that is left.
async fn shrink_log(member: &Member) -> Result<()> {
    let multiraft = member.multiraft();
    let Some(shrink) = reclaim::log_shrink(member.disk.own(), multiraft.log_bytes()) else {
        return Ok(());
    };
    if let Some(max_bytes) = shrink.max_copy_log_bytes {
        multiraft.release_log_of_copies(max_bytes);
    }
    multiraft
        .shrink_log(multiraft.groups(), shrink.max_copied_bytes)
        .await?;

    // The next step needs the new free space. Wait for two measurements, because the first may have begun too early.
    let mut measurements = member.disk.own.subscribe();
    for _ in 0..2 {
        measurements
            .changed()
            .await
            .map_err(|_| Error::unavailable("the node is shutting down"))?;
    }
    Ok(())
}

/// Has the leader discard the history of a shard, and returns whether this node's replica has applied that in time.
async fn ask_leader(member: &Member, group: &Group, through: Timestamp) -> Result<bool> {
    if group.state().safe_point >= through {
        return Ok(true);
    }
    let shard = group.id();
    let leader = group
        .leadership()
        .other_leader()
        .unwrap_or(member.record.id);
    let request = DiscardRequest { shard, through };
    let index = CALL
        .send(member.multiraft(), leader, &request, RECLAIM_CALL_TIMEOUT)
        .await?;
    let applied =
        tokio::time::timeout(RECLAIM_CALL_TIMEOUT, group.replica().wait_applied(index)).await;
    if applied.is_err() {
        tracing::warn!(%shard, "can't discard old versions, because this node's replica is behind its leader");
    }
    Ok(applied.is_ok())
}
