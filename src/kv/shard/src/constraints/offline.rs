//! Takes the keys of an unfinished restore or import offline.
//!
//! The access is part of the shard's replicated state, so every replica enforces it at the timestamp of each read and
//! command. The restore sets it in all shards of its range before it writes a row, and again after the last one:
//!
//! ```text
//! timestamp        10: Offline          20: Online
//! a command        executed  | refused            | executed
//! a read at 15               | `Unavailable`      | `TooOld`, because that snapshot has only some of the rows
//! ```
//!
//! So a shard keeps each *past period* in which keys were offline, until its safe point has passed it.
//!
//! Each request has an *epoch*: the commit timestamp with which its command has last confirmed that it owns the
//! restore's record. A shard refuses a request that is older than one that it has applied. So the delayed request of a
//! stalled command neither exposes incomplete keys, nor takes complete ones offline.
//!
//! Unlike the constraints of features, these cover only keys of their own shard.

use bytes::Bytes;

use super::{InstalledConstraint, MAX_CONSTRAINTS, WriteConstraints};
use crate::ShardState;
use kvorum_types::RangeAccess::{Offline, Online};
use kvorum_types::{
    ConstraintStage, Error, ErrorKind, KeyRange, Operation, Refusal, RestoreStage, Result,
    Timestamp, TxnPart, WriteConstraint,
};

/// A shard stores its state with each write. So beyond this number, the oldest past periods are joined.
const MAX_PAST_PERIODS: usize = 32;

impl InstalledConstraint {
    fn restore_stage(&self) -> Option<RestoreStage> {
        match self.constraint.stage {
            ConstraintStage::Restore(stage) => Some(stage),
            _ => None,
        }
    }

    fn is_past_period(&self) -> bool {
        self.restore_stage()
            .is_some_and(|stage| stage.access == Online)
    }

    /// Returns the record of a period from `start` until `end`, in which `range` was offline.
    fn past_period(range: KeyRange, epoch: Timestamp, start: Timestamp, end: Timestamp) -> Self {
        let stage = RestoreStage {
            access: Online,
            epoch,
            offline_since: start,
        };
        Self {
            constraint: WriteConstraint {
                rule: Bytes::new(),
                range,
                stage: ConstraintStage::Restore(stage),
            },
            since: end,
        }
    }
}

impl WriteConstraints {
    fn restores(&self) -> impl Iterator<Item = (&InstalledConstraint, RestoreStage)> {
        let installed = self.0.iter();
        installed.filter_map(|installed| Some((installed, installed.restore_stage()?)))
    }

    /// Returns the constraints of the restores that have not ended.
    pub fn unfinished_restores(&self) -> impl Iterator<Item = &WriteConstraint> {
        self.restores()
            .filter(|(_, stage)| stage.access != Online)
            .map(|(installed, _)| &installed.constraint)
    }

    /// Returns whether keys have gone offline at or before `at`, and still are. `overlaps` returns whether a range
    /// contains any of the keys.
    pub fn is_offline(&self, at: Timestamp, overlaps: impl Fn(&KeyRange) -> bool) -> bool {
        self.restores().any(|(installed, stage)| {
            stage.access == Offline
                && installed.since <= at
                && overlaps(&installed.constraint.range)
        })
    }

    /// Checks that keys were online at the timestamp `at`. `overlaps` returns whether a range contains any of them.
    ///
    /// # Errors
    ///
    /// `Unavailable` if they are still offline. `TooOld` if they were offline at `at`.
    pub fn check_online(&self, at: Timestamp, overlaps: impl Fn(&KeyRange) -> bool) -> Result<()> {
        if self.is_offline(at, &overlaps) {
            return Err(Error::offline());
        }
        let periods = || {
            self.restores()
                .filter(|(installed, stage)| {
                    stage.access == Online && overlaps(&installed.constraint.range)
                })
                .map(|(installed, stage)| stage.offline_since..installed.since)
        };
        if !periods().any(|period| period.contains(&at)) {
            return Ok(());
        }
        let message = format!(
            "the data was incomplete at {at}, because a restore or an import was unfinished: read it again at a newer \
             timestamp"
        );
        Err(Error {
            oldest: periods().map(|period| period.end).max(),
            ..Error::new(ErrorKind::TooOld, message)
        })
    }

    /// Returns whether a restore keeps a command of a client from using its keys.
    pub(crate) fn refuses_command(&self, operation: &Operation) -> bool {
        let is_of_client = matches!(
            operation,
            Operation::Put { .. }
                | Operation::Delete { .. }
                | Operation::CompareAndSwap { .. }
                | Operation::Add { .. }
                | Operation::Batch { .. }
        );
        is_of_client
            && self.unfinished_restores().any(|constraint| {
                let keys = operation.keys();
                keys.iter().any(|key| constraint.range.contains(key))
            })
    }

    /// Returns whether a restore keeps a transaction from using its keys.
    pub(crate) fn refuses_txn(&self, part: &TxnPart) -> bool {
        if part.includes_offline {
            return false;
        }
        let overlaps = |range: &KeyRange, others: &[KeyRange]| {
            others.iter().any(|other| other.intersect(range).is_some())
        };
        let writes = |range: &KeyRange| {
            part.writes.iter().any(|write| range.contains(write.key()))
                || overlaps(range, &part.deletions)
        };
        let reads = |range: &KeyRange| {
            part.reads.iter().any(|key| range.contains(key)) || overlaps(range, &part.ranges)
        };
        let mut unfinished = self.unfinished_restores();
        unfinished.any(|constraint| writes(&constraint.range))
            || self.is_offline(Timestamp::MAX, reads)
    }

    /// Sets the access to `range` for the restore whose record has the key `record`. Returns since when it applies.
    pub(crate) fn set_access(
        &mut self,
        record: &Bytes,
        range: &KeyRange,
        wanted: RestoreStage,
        now: Timestamp,
    ) -> Result<Timestamp, Refusal> {
        let overlaps =
            |installed: &InstalledConstraint| installed.constraint.range.intersect(range).is_some();
        let is_own = |installed: &InstalledConstraint| {
            !installed.is_rule() && installed.constraint.rule == record && overlaps(installed)
        };

        // A past period doesn't name its restore. Going online is harmless after any of them.
        let is_superseded = self.restores().any(|(installed, stage)| {
            let has_ended = stage.access == Online && overlaps(installed);
            stage.epoch > wanted.epoch
                && (is_own(installed) || (has_ended && wanted.access != Online))
        });
        if is_superseded {
            let age_ms = now.ms().saturating_sub(wanted.epoch.ms());
            return Err(Refusal::TooOld { age_ms });
        }

        // A repeated request changes nothing. A joined period proves nothing while the restore has a constraint here.
        let has_own = self.0.iter().any(is_own);
        let first_attempt = self.restores().find(|(installed, stage)| {
            (stage.access, stage.epoch) == (wanted.access, wanted.epoch)
                && installed.constraint.range.covers(range)
                && is_own(installed) == has_own
        });
        if let Some((installed, _)) = first_attempt {
            return Ok(installed.since);
        }
        let remains =
            |other: &&WriteConstraint| other.rule != record || !range.covers(&other.range);
        let others = self.unfinished_restores().filter(remains).count();
        if wanted.access != Online && others >= MAX_CONSTRAINTS {
            return Err(Refusal::TooManyConstraints);
        }

        // End the previous access.
        let period =
            |range, start| InstalledConstraint::past_period(range, wanted.epoch, start, now);
        let ended: Vec<_> = self
            .0
            .extract_if(.., |installed| is_own(installed))
            .collect();
        let mut is_epoch_recorded = false;
        for installed in ended {
            if installed
                .restore_stage()
                .is_some_and(|stage| stage.access == Offline)
            {
                is_epoch_recorded |= installed.constraint.range.covers(range);
                self.0
                    .push(period(installed.constraint.range, installed.since));
            }
        }

        if wanted.access != Online {
            let constraint = WriteConstraint {
                rule: record.clone(),
                range: range.clone(),
                stage: ConstraintStage::Restore(wanted),
            };
            self.0.push(InstalledConstraint {
                constraint,
                since: now,
            });
        } else if !is_epoch_recorded {
            // This empty period refuses a delayed request to go offline.
            self.0.push(period(range.clone(), now));
        }
        self.join_oldest_periods();
        Ok(now)
    }

    /// Removes the past periods that no read can reach any more.
    pub(crate) fn forget_periods(&mut self, safe_point: Timestamp) {
        self.0
            .retain(|installed| !installed.is_past_period() || installed.since > safe_point);
    }

    pub(super) fn absorb_restores(&mut self, other: &Self) {
        self.0
            .extend(other.restores().map(|(installed, _)| installed.clone()));
        self.join_oldest_periods();
    }

    /// Replaces the oldest past periods with one that contains all their keys and timestamps.
    fn join_oldest_periods(&mut self) {
        let mut periods: Vec<_> = self
            .0
            .extract_if(.., |installed| installed.is_past_period())
            .collect();
        periods.sort_by_key(|period| std::cmp::Reverse(period.since));
        while periods.len() > MAX_PAST_PERIODS
            && let (Some(older), Some(newer)) = (periods.pop(), periods.pop())
            && let (Some(first), Some(second)) = (older.restore_stage(), newer.restore_stage())
        {
            let (a, b) = (older.constraint.range, newer.constraint.range);
            let end = a.end.zip(b.end).map(|(a, b)| a.max(b));
            periods.push(InstalledConstraint::past_period(
                KeyRange::new(a.start.min(b.start), end),
                first.epoch.max(second.epoch),
                first.offline_since.min(second.offline_since),
                newer.since,
            ));
        }
        self.0.extend(periods);
    }
}

impl ShardState {
    /// Restricts the constraints of restores to the shard's range, after it has shrunk.
    pub(crate) fn clip_restores(&mut self) {
        let shard = &self.descriptor.range;
        self.constraints.0.retain_mut(|installed| {
            if installed.is_rule() {
                return true;
            }
            let range = &mut installed.constraint.range;
            range.intersect(shard).map(|part| *range = part).is_some()
        });
    }

    /// Gives a shard of a recovered cluster its part of the constraint of an unfinished restore.
    pub fn recover_restore(&mut self, constraint: &WriteConstraint) {
        self.constraints.0.push(InstalledConstraint {
            constraint: constraint.clone(),
            since: self.closed,
        });
        self.clip_restores();
    }
}
