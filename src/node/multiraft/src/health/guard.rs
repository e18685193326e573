//! Checks the messages of leaders against two assumptions of Raft, which openraft checks only with debug assertions:
//! a follower keeps the entries that it has acknowledged, and a leader has all committed entries.
//!
//! Only lost or copied data can break them. A replica that has committed an entry which its leader lacks has *forked*.
//!
//! A violation *quarantines* the node: it stops all its replicas.
//!
//! ```text
//! when                                  method                  purpose
//! before Raft sees an append request    check_append            detects a fork; enforces the disk budget
//! at the first request of a stream      has_other_entry         keeps the evidence of a possible fork
//! after Raft has rejected a heartbeat   report_missing_entry    reports the loss of an acknowledged entry
//! before a snapshot is installed        check_snapshot          detects a fork
//! before a replica is deleted           check_removal           detects a fork
//! after these two checks                save_before_…           saves entries that may have been committed
//! regularly                             note_commit             stores the commit index for checks after a crash
//! ```
//!
//! An append request names entries of the leader's log, which can be compared with this replica's. A snapshot or a removal
//! has a *lineage* instead: the first entry of each recent leader in the sender's log. It shows which leader wrote each
//! index. `lineage.excludes(own, last)` is true if this proves that the log, known up to `last`, can't contain `own`.

use std::sync::atomic::Ordering;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::AppendEntriesRequest;

use super::damage::{DamageKind, NodeDamage};
use crate::{AppliedRecord, Group, LogId, RemovalVote, TypeConfig, Vote};
use kvorum_disk_policy::DiskPressure;
use kvorum_raft_log::LogChange;
use kvorum_types::{Error, Result};

impl Group {
    /// Checks an append request before Raft sees it.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the request would undo a committed entry. The node is then quarantined. Also
    /// `Unavailable` if its entries don't fit on the disk.
    pub(crate) fn check_append(&self, request: &AppendEntriesRequest<TypeConfig>) -> Result<()> {
        self.env.check_quarantine()?;
        let committed = self.last_committed();
        // A former leader may lack committed entries. Raft rejects its requests.
        if self.is_former_leader(request.vote) {
            return Ok(());
        }
        if let Some(committed) = committed {
            self.check_keeps_committed(committed, request)?;
        }

        let leader_commit = request.leader_commit.map_or(0, |log_id| log_id.index);
        self.progress
            .leader_commit
            .fetch_max(leader_commit, Ordering::Relaxed);
        self.take_disk_space(request, leader_commit)
    }

    /// Takes the space for the entries of a request from the disk budget.
    fn take_disk_space(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
        leader_commit: u64,
    ) -> Result<()> {
        // A full disk takes only deletions, unless the group needs this replica for its majority.
        let takes_only_deletions = !request.entries.is_empty()
            && self.env.disk_budget.pressure() == DiskPressure::Exhausted
            && self.has_majority_among(&self.env.healthier_nodes());
        if takes_only_deletions {
            if self.env.disk_budget.admit_deletions(&request.entries) {
                return Ok(());
            }
            return Err(Error::unavailable(format!(
                "the disk of node {} is full, and shard {} has a majority without it: free or add disk space",
                self.node(),
                self.id()
            )));
        }
        self.env.disk_budget.admit(&request.entries, leader_commit)
    }

    /// Quarantines the node if `request` names an entry that can't be in the same log as `committed`.
    fn check_keeps_committed(
        &self,
        committed: LogId,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<()> {
        let core = self.core();
        let is_conflict = |other: &LogId| {
            contradict(&committed, other)
                || replaces_committed(&committed, other, |index| core.log.id_at(index))
        };
        // The request shows that the leader's log has these entries.
        let mut in_leader_log = request
            .prev_log_id
            .into_iter()
            .chain(request.leader_commit)
            .chain(request.entries.iter().map(|entry| entry.log_id));
        let Some(other) = in_leader_log.find(is_conflict) else {
            return Ok(());
        };

        let evidence = format!(
            "it has committed entry {committed} of shard {}, but the leader, node {}, has entry {other} instead",
            self.id(),
            request.vote.leader_id.node_id
        );
        self.quarantine(DamageKind::Forked, evidence.clone());
        Err(Error::unavailable(evidence))
    }

    /// Checks a snapshot before it replaces the rows of this replica.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the snapshot would undo a committed entry. The node is then quarantined. `Corrupt` if the shard is
    /// disputed.
    pub(crate) fn check_snapshot(&self, sender: Vote, snapshot: &AppliedRecord) -> Result<()> {
        self.env.check_quarantine()?;
        self.replica().check_undisputed()?;
        // Raft rejects the snapshot of a former leader.
        if self.is_former_leader(sender) {
            return Ok(());
        }
        if let Some(own) = self.last_committed()
            && let Some(last) = snapshot.last_log_id
            && snapshot.lineage.excludes(own, last)
        {
            return Err(self.report_fork(own, sender));
        }
        Ok(())
    }

    /// Saves the entries that a snapshot replaces, and doesn't contain.
    pub(crate) async fn save_before_snapshot(
        &self,
        sender: Vote,
        snapshot: &AppliedRecord,
    ) -> Result<()> {
        let Some(last) = snapshot.last_log_id else {
            return Ok(());
        };
        if self.is_former_leader(sender) {
            return Ok(());
        }
        let is_missing = |own| snapshot.lineage.excludes(own, last);
        self.core().log.save_discarded(is_missing).await
    }

    /// Saves the entries of this stopped replica that `leader` doesn't have.
    pub(crate) async fn save_before_removal(&self, leader: &RemovalVote) -> Result<()> {
        let is_missing = |own: LogId| match leader.last_applied {
            // The leader has its own entries, even if it has not applied them yet.
            Some(last) if own.index > last.index => own.leader_id != last.leader_id,
            Some(last) => leader.lineage.excludes(own, last),
            None => true,
        };
        self.core().log.save_discarded(is_missing).await
    }

    /// Checks that the group has all entries of this replica, before the replica is deleted. `committed` is the result
    /// of [`last_committed`](Self::last_committed) before the leader was asked.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the leader lacks a committed entry. The node is then quarantined. `Corrupt` if the shard is
    /// disputed.
    pub(crate) async fn check_removal(
        &self,
        committed: Option<LogId>,
        leader: &RemovalVote,
    ) -> Result<()> {
        self.replica().check_undisputed()?;
        self.check_common_entry(leader.common_entry, leader.vote.leader_id.node_id)
            .await?;

        let Some(own) = committed else {
            return Ok(());
        };
        let leader_has_entry = match leader.last_applied {
            Some(last) => own.index <= last.index && !leader.lineage.excludes(own, last),
            None => false,
        };
        if !leader_has_entry {
            return Err(self.report_fork(own, leader.vote));
        }
        Ok(())
    }

    /// Returns the last entry of this replica that is known to be committed.
    pub(crate) fn last_committed(&self) -> Option<LogId> {
        let core = self.core();
        let last_applied = core.replica.applied().last_log_id;
        last_applied.max(core.committed_at_start)
    }

    pub(super) fn is_former_leader(&self, sender: Vote) -> bool {
        let own_vote = self.core().log.state.lock().vote;
        own_vote.is_some_and(|vote| sender.leader_id < vote.leader_id)
    }

    fn report_fork(&self, committed: LogId, leader: Vote) -> Error {
        let evidence = format!(
            "it has committed entry {committed} of shard {}, but the leader, node {}, doesn't have it",
            self.id(),
            leader.leader_id.node_id
        );
        self.quarantine(DamageKind::Forked, evidence.clone());
        Error::unavailable(evidence)
    }

    /// Whether this replica has a different, unapplied entry at the index of `probed`. That is the entry which, according
    /// to the leader's first request on a stream, precedes the entries that it sends.
    ///
    /// If so, openraft would truncate the log, so the caller replaces the request with one that deletes nothing. The
    /// leader's search for the last common entry may still reveal a fork, and these entries may be the only copies.
    pub(crate) fn has_other_entry(&self, probed: LogId) -> bool {
        let core = self.core();
        let Some(own) = core.log.id_at(probed.index) else {
            return false;
        };
        let last_applied = core.replica.applied().last_log_id;
        let is_applied = last_applied.is_some_and(|applied| applied.index >= probed.index);
        own != probed && !is_applied
    }

    /// Quarantines the node because this replica lacks `acknowledged`, which it has confirmed to its leader.
    pub(crate) fn report_missing_entry(&self, acknowledged: LogId) {
        let evidence = format!(
            "it has acknowledged entry {acknowledged} of shard {}, but doesn't have it",
            self.id()
        );
        self.quarantine(DamageKind::LostState, evidence);
    }

    pub(super) fn quarantine(&self, kind: DamageKind, evidence: String) {
        self.replica().close();
        self.env.rollback_detector().report(NodeDamage {
            kind,
            evidence,
            is_quarantined: true,
        });
    }

    /// Writes to the log, without a sync, how far the group is known to have committed. Applied rows stay in memory for a
    /// while, so after `kill -9` only this record shows which entries were acknowledged. Returns whether it wrote.
    pub(crate) fn note_commit(&self) -> bool {
        let core = self.core();
        let metrics = core.metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let Some(upto) = metrics.local_committed else {
            return false;
        };
        // After a restart, Raft begins with the applied entry, which must not replace a later note.
        if membership.voter_ids().count() <= 1 || Some(upto) <= core.committed_at_start {
            return false;
        }

        let noted_before = self
            .progress
            .noted_commit
            .fetch_max(upto.index, Ordering::Relaxed);
        if noted_before >= upto.index {
            return false;
        }
        self.env.writer.write_ordered(LogChange::Commit {
            group: self.id(),
            upto,
        });
        true
    }
}

/// Whether no log can contain both entries, because the ids of leaders never decrease along a log.
pub(super) fn contradict(a: &LogId, b: &LogId) -> bool {
    let leader_decreases =
        |from: &LogId, to: &LogId| from.index <= to.index && from.leader_id > to.leader_id;
    leader_decreases(a, b) || leader_decreases(b, a)
}

/// Whether `other`, an entry in the leader's log, differs from the entry that this replica has committed at that index.
/// `committed` is this replica's last committed entry, and `id_at` looks up its log.
///
/// This covers the case that [`contradict`] can't see, because the two ids could be in one log. For example:
///
/// ```text
/// index           5        6        7
/// this replica    term 1   term 3   term 3 (`committed`)
/// the leader      term 1   term 2 (`other`)
/// ```
fn replaces_committed(
    committed: &LogId,
    other: &LogId,
    id_at: impl Fn(u64) -> Option<LogId>,
) -> bool {
    let is_earlier = other.index < committed.index && other.leader_id < committed.leader_id;
    if !is_earlier {
        return false;
    }

    // If the log contains `committed`, all earlier entries in it are committed, too. If it doesn't, `committed` may come
    // from a snapshot, and the log may still have older entries that were never committed. Such a log proves nothing.
    if id_at(committed.index) != Some(*committed) {
        return false;
    }
    id_at(other.index).is_some_and(|own| own != *other)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LeaderId;
    use kvorum_types::NodeId;

    #[test]
    fn a_newer_leader_must_not_own_a_committed_index() {
        let id = |term, index| {
            LogId::new(
                LeaderId {
                    term,
                    node_id: NodeId(1),
                },
                index,
            )
        };
        let committed = id(2, 10);
        for other in [id(1, 9), id(2, 9), id(2, 10), id(2, 11), id(3, 11)] {
            assert!(!contradict(&committed, &other), "{other}");
        }
        for other in [id(3, 9), id(3, 10), id(1, 10), id(1, 11)] {
            assert!(contradict(&committed, &other), "{other}");
        }
    }

    #[test]
    fn an_entry_of_an_earlier_leader_must_not_replace_a_committed_one() {
        let id = |term, index| {
            LogId::new(
                LeaderId {
                    term,
                    node_id: kvorum_types::NodeId(1),
                },
                index,
            )
        };
        let log = [id(1, 5), id(3, 6), id(3, 7)];
        let id_at = |index: u64| log.into_iter().find(|entry| entry.index == index);
        assert!(!contradict(&id(3, 7), &id(2, 6)));
        assert!(replaces_committed(&id(3, 7), &id(2, 6), id_at));
        assert!(
            !replaces_committed(&id(3, 7), &id(1, 5), id_at),
            "the same entry"
        );
        assert!(!replaces_committed(&id(3, 7), &id(1, 4), id_at), "purged");
        assert!(
            !replaces_committed(&id(1, 5), &id(2, 6), id_at),
            "not committed"
        );
        assert!(
            !replaces_committed(&id(4, 9), &id(2, 6), id_at),
            "a snapshot has replaced the log"
        );
    }
}
