//! Protected timestamps: long work keeps the history that it needs, beyond the retention.
//!
//! As with CockroachDB's [protected timestamps], a record in the system keyspace holds back garbage collection. Here, a
//! protection applies to all shards, expires unless it is renewed, and is revoked if a node lacks the space for it.
//!
//! ```text
//!            backup/1-full       schedule/1        retention        now
//! ---deleted------|------------------|-----------------|-------------|
//!                 ^ no shard truncates its history beyond the oldest active protection
//! ```
//!
//! A *schedule* takes backups continuously. If its protection expires or is revoked, shards may delete changes that it
//! has not copied yet. Its backups then have a *gap*, which ends with its next full backup.
//!
//! Requests can be delayed, reordered and repeated. So none of them moves a protection back, shortens it, or replaces a
//! recorded gap with an older one.
//!
//! [protected timestamps]: https://www.cockroachlabs.com/docs/stable/architecture/storage-layer#protected-timestamps

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use kvorum_types::{Error, Result, Timestamp};

/// Each kind has its own limit, so that sinks and indexes can't prevent a backup.
const MAX_PER_KIND: usize = 256;
const MAX_OWNER_BYTES: usize = 128;
/// How long a gap is reported after its schedule has continued.
const GAP_REPORT_MS: u64 = 24 * 60 * 60 * 1000;

kvorum_types::named_enum! {
    /// The first part of an owner, such as `sink/orders`.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub enum OwnerKind {
        Backup = "backup",
        Schedule = "schedule",
        Index = "index",
        Sink = "sink",
    }
}

impl OwnerKind {
    /// Returns `None` if the owner is malformed.
    pub fn of(owner: &str) -> Option<Self> {
        if owner.len() > MAX_OWNER_BYTES || !owner.bytes().all(|byte| byte.is_ascii_graphic()) {
            return None;
        }
        Self::from_name(owner.split_once('/')?.0)
    }

    /// Returns the owner of this kind with the given name.
    pub fn owner(self, name: &str) -> String {
        format!("{}/{name}", self.name())
    }
}

kvorum_types::named_enum! {
    /// Only an active protection keeps history.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub enum ProtectionState {
        Active = "active",
        Expired = "expired",
        Revoked = "revoked",
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Protection {
    /// The snapshot at this timestamp and all later changes are kept.
    pub ts: Timestamp,
    pub expires: Timestamp,
    is_revoked: bool,
    gap: Option<RecordedGap>,
}

impl Protection {
    pub fn state(&self, now: Timestamp) -> ProtectionState {
        if self.is_revoked {
            ProtectionState::Revoked
        } else if self.expires <= now {
            ProtectionState::Expired
        } else {
            ProtectionState::Active
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct RecordedGap {
    after: Timestamp,
    before: Timestamp,
    recorded: Timestamp,
}

/// A time that the backups of a schedule don't cover, and never will.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScheduleGap {
    pub owner: String,
    pub after: Timestamp,
    /// `None` until the schedule has completed another full backup.
    pub before: Option<Timestamp>,
}

/// All protections of a cluster, by owner.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ProtectedTimestamps(BTreeMap<String, Protection>);

kvorum_types::stored!(ProtectedTimestamps);

impl ProtectedTimestamps {
    pub fn by_owner(&self) -> &BTreeMap<String, Protection> {
        &self.0
    }

    /// Creates a protection at `ts`. An active protection keeps its timestamp, and is only extended. An inactive one is
    /// [advanced](Self::advance).
    ///
    /// # Errors
    ///
    /// `Invalid` if the owner is malformed. `Unavailable` if its kind has too many protections.
    pub fn protect(
        &mut self,
        owner: &str,
        ts: Timestamp,
        expires: Timestamp,
        now: Timestamp,
    ) -> Result<()> {
        let Some(kind) = OwnerKind::of(owner) else {
            return Err(Error::invalid(format!(
                "the owner of a protection must have at most {MAX_OWNER_BYTES} printable characters, and begin with \
                 backup/, schedule/, index/ or sink/. Nothing was changed"
            )));
        };
        if let Some(old) = self.0.get(owner) {
            let is_active = old.state(now) == ProtectionState::Active;
            let new_ts = if is_active { old.ts } else { ts };
            self.advance(owner, new_ts, expires);
            return Ok(());
        }

        let others = self
            .0
            .keys()
            .filter(|other| OwnerKind::of(other) == Some(kind));
        if others.count() >= MAX_PER_KIND {
            return Err(Error::unavailable(format!(
                "the cluster already has {MAX_PER_KIND} protected timestamps of the kind {}, which is the limit. Nothing \
                 was changed: retry later, or release some with `kvorum cluster protections --release`",
                kind.name()
            )));
        }
        self.0.insert(
            owner.to_owned(),
            Protection {
                ts,
                expires,
                is_revoked: false,
                gap: None,
            },
        );
        Ok(())
    }

    /// Extends a protection to `expires` and moves it forward to `ts`, if it exists. A revoked one becomes active only if it
    /// moves forward.
    pub fn advance(&mut self, owner: &str, ts: Timestamp, expires: Timestamp) {
        let Some(protection) = self.0.get_mut(owner) else {
            return;
        };
        protection.expires = protection.expires.max(expires);
        if ts > protection.ts {
            protection.ts = ts;
            protection.is_revoked = false;
        }
    }

    /// Records that the backups of a schedule omit the time between `after` and `before`, unless this gap or a later one is
    /// already recorded.
    pub fn record_gap(&mut self, owner: &str, after: Timestamp, before: Timestamp, now: Timestamp) {
        let Some(protection) = self.0.get_mut(owner) else {
            return;
        };
        if protection.gap.is_none_or(|known| known.before < before) {
            protection.gap = Some(RecordedGap {
                after,
                before,
                recorded: now,
            });
        }
    }

    /// Deletes a protection, unless later work of the same owner has moved it past `through`.
    pub fn release(&mut self, owner: &str, through: Timestamp) {
        if self
            .0
            .get(owner)
            .is_some_and(|protection| protection.ts <= through)
        {
            self.0.remove(owner);
        }
    }

    /// Revokes all protections at or before a timestamp.
    pub fn revoke(&mut self, through: Timestamp) {
        for protection in self
            .0
            .values_mut()
            .filter(|protection| protection.ts <= through)
        {
            protection.is_revoked = true;
        }
    }

    /// Deletes the expired protections. Those of schedules stay, so that their gaps are reported.
    pub fn remove_expired(&mut self, now: Timestamp) {
        self.0
            .retain(|owner, protection| protection.expires > now || is_schedule(owner));
    }

    /// Returns the timestamp of the oldest active protection.
    pub fn oldest(&self, now: Timestamp) -> Option<Timestamp> {
        let active = self
            .0
            .values()
            .filter(|protection| protection.state(now) == ProtectionState::Active);
        active.map(|protection| protection.ts).min()
    }

    /// Returns the gaps to report, given that a shard has truncated its changelog up to `truncated`. There are two kinds:
    ///
    /// - An open gap: changes after the schedule's protected timestamp have been deleted, so it can't continue from there.
    /// - A closed gap, which the schedule has recorded itself. It is reported for a day after that.
    pub fn gaps(&self, truncated: Timestamp, now: Timestamp) -> Vec<ScheduleGap> {
        let mut gaps = Vec::new();
        for (owner, protection) in self.0.iter().filter(|(owner, _)| is_schedule(owner)) {
            if protection.ts < truncated {
                gaps.push(ScheduleGap {
                    owner: owner.clone(),
                    after: protection.ts,
                    before: None,
                });
            } else if let Some(gap) = protection.gap
                && now.ms() < gap.recorded.ms() + GAP_REPORT_MS
            {
                gaps.push(ScheduleGap {
                    owner: owner.clone(),
                    after: gap.after,
                    before: Some(gap.before),
                });
            }
        }
        gaps
    }
}

fn is_schedule(owner: &str) -> bool {
    OwnerKind::of(owner) == Some(OwnerKind::Schedule)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::ErrorKind;

    const NOW: Timestamp = Timestamp(50);
    const EXPIRY: Timestamp = Timestamp(100);

    fn protected_at_10(owner: &str) -> ProtectedTimestamps {
        let mut all = ProtectedTimestamps::default();
        all.protect(owner, Timestamp(10), EXPIRY, NOW).unwrap();
        all
    }

    #[test]
    fn the_requests_of_a_stalled_owner_expose_no_history() {
        let mut all = protected_at_10("index/a");
        all.protect("index/a", Timestamp(20), NOW, NOW).unwrap();
        all.advance("index/a", Timestamp(5), EXPIRY);
        all.release("index/a", Timestamp(9));
        assert_eq!(all, protected_at_10("index/a"));
        all.release("index/a", Timestamp(10));
        all.advance("index/a", Timestamp(10), EXPIRY);
        assert_eq!(all.oldest(NOW), None);
    }

    /// The requests of an owner's earlier work, which ended at the timestamp 8.
    const DELAYED_REQUESTS: [fn(&mut ProtectedTimestamps, &str); 5] = [
        |all, owner| {
            all.protect(owner, Timestamp(5), Timestamp(60), NOW)
                .unwrap()
        },
        |all, owner| all.advance(owner, Timestamp(8), Timestamp(60)),
        |all, owner| all.record_gap(owner, Timestamp(1), Timestamp(5), Timestamp(55)),
        |all, owner| all.release(owner, Timestamp(8)),
        |all, _| all.revoke(Timestamp(8)),
    ];

    #[test]
    fn no_delayed_request_of_earlier_work_changes_a_protection() {
        for kind in OwnerKind::ALL {
            for is_revoked in [false, true] {
                let owner = kind.owner("a");
                let mut expected = protected_at_10(&owner);
                expected.record_gap(&owner, Timestamp(8), Timestamp(10), NOW);
                if is_revoked {
                    expected.revoke(Timestamp(10));
                }

                // No single request changes anything, so no sequence of them does.
                for (number, request) in DELAYED_REQUESTS.iter().enumerate() {
                    let mut all = expected.clone();
                    request(&mut all, &owner);
                    assert_eq!(all, expected, "request {number}");
                }
            }
        }
    }

    #[test]
    fn a_repeated_report_of_a_gap_does_not_prolong_its_warning() {
        let mut all = protected_at_10("schedule/a");
        all.record_gap("schedule/a", Timestamp(8), Timestamp(10), NOW);
        let expected = all.clone();
        all.record_gap("schedule/a", Timestamp(8), Timestamp(10), EXPIRY);
        assert_eq!(all, expected);
    }

    #[test]
    fn new_work_reactivates_a_revoked_protection() {
        let mut all = protected_at_10("backup/a");
        all.revoke(Timestamp(10));
        all.protect("backup/a", Timestamp(20), EXPIRY, NOW).unwrap();
        assert_eq!(all.oldest(NOW), Some(Timestamp(20)));
    }

    #[test]
    fn every_kind_ends_with_its_expiry_or_a_revocation() {
        for kind in OwnerKind::ALL {
            let owner = kind.owner("a");
            let mut all = protected_at_10(&owner);
            assert_eq!(all.oldest(EXPIRY), None);
            all.revoke(Timestamp(9));
            assert_eq!(all.oldest(NOW), Some(Timestamp(10)));
            all.revoke(Timestamp(10));
            all.advance(&owner, Timestamp(10), EXPIRY);
            assert_eq!(all.oldest(NOW), None);
            all.advance(&owner, Timestamp(11), EXPIRY);
            assert_eq!(all.oldest(NOW), Some(Timestamp(11)));
            all.remove_expired(EXPIRY);
            assert_eq!(
                all.by_owner().contains_key(&owner),
                kind == OwnerKind::Schedule
            );
        }
    }

    #[test]
    fn a_gap_is_reported_from_the_loss_until_a_day_after_the_next_full_backup() {
        let mut all = protected_at_10("schedule/a");
        assert_eq!(all.gaps(Timestamp(10), EXPIRY), []);
        assert_eq!(all.gaps(Timestamp(11), NOW)[0].before, None);
        all.advance("schedule/a", Timestamp(40), EXPIRY);
        all.record_gap("schedule/a", Timestamp(10), Timestamp(40), NOW);
        assert_eq!(all.gaps(Timestamp(11), NOW)[0].before, Some(Timestamp(40)));
        assert_eq!(
            all.gaps(Timestamp(11), Timestamp::from_ms(GAP_REPORT_MS)),
            []
        );
    }

    #[test]
    fn owners_are_limited_in_size_and_for_each_kind_in_number() {
        let mut all = ProtectedTimestamps::default();
        let mut protect = |owner: &str| {
            all.protect(owner, NOW, EXPIRY, NOW)
                .map_err(|error| error.kind)
        };
        for number in 0..MAX_PER_KIND {
            assert_eq!(protect(&format!("sink/{number}")), Ok(()));
        }
        assert_eq!(protect("sink/more"), Err(ErrorKind::Unavailable));
        assert_eq!(protect("backup/a"), Ok(()));
        for malformed in ["", "backup", "other/a", "index/\n", &"index/".repeat(30)] {
            assert_eq!(protect(malformed), Err(ErrorKind::Invalid));
        }
    }
}
