//! Limits how many bytes a caller can add to a file of the audit log.

use std::collections::{BTreeMap, HashMap};
use std::time::Instant;

use crate::tuning::{MAX_AUDIT_CALLERS, MAX_SUMMARY_CALLERS};
use kvorum_pacing::RateLimiter;

const OTHERS: &str = "others";

/// A number of bytes that can be written at once, and the rate at which it grows back.
#[derive(Clone, Copy)]
pub(crate) struct ByteRate {
    pub(crate) burst_bytes: u32,
    pub(crate) bytes_per_s: u32,
}

impl ByteRate {
    fn limiter(self) -> RateLimiter {
        RateLimiter::new(self.bytes_per_s.into(), self.burst_bytes)
    }
}

/// The budgets for one file: one for each caller, and one for all callers together.
pub(super) struct AuditBudgets {
    caller_rate: ByteRate,
    callers: HashMap<String, RateLimiter>,
    total: RateLimiter,
    /// The number of entries over budget since the last summary, by caller.
    refused: BTreeMap<String, u64>,
}

impl AuditBudgets {
    pub(super) fn new(caller_rate: ByteRate, total_rate: ByteRate) -> Self {
        Self {
            caller_rate,
            callers: HashMap::new(),
            total: total_rate.limiter(),
            refused: BTreeMap::new(),
        }
    }

    /// Takes the size of an entry from the budgets. If they don't suffice, counts the entry and returns false.
    pub(super) fn take(&mut self, caller: &str, size_bytes: usize, now: Instant) -> bool {
        let size_bytes = u32::try_from(size_bytes).unwrap_or(u32::MAX);
        let has_own = self.callers.len() < MAX_AUDIT_CALLERS || self.callers.contains_key(caller);
        let name = if has_own { caller } else { OTHERS };
        let own_budget = self
            .callers
            .entry(name.to_owned())
            .or_insert_with(|| self.caller_rate.limiter());

        // An entry must be taken from both budgets or from neither. So only check the caller's budget at first, and take
        // from it after the total has accepted the entry.
        let fits_own_budget = own_budget.check(size_bytes, now).is_ok();
        if fits_own_budget {
            let taken_from_total = self.total.take(size_bytes, now);
            if taken_from_total.is_ok() {
                // Unlike `take`, `reserve` can't fail.
                own_budget.reserve(size_bytes, now);
                return true;
            }
        }

        // Count the refused entry for the next summary.
        let is_named =
            self.refused.len() < MAX_SUMMARY_CALLERS || self.refused.contains_key(caller);
        let name = if is_named { caller } else { OTHERS };
        *self.refused.entry(name.to_owned()).or_default() += 1;
        false
    }

    /// Returns the number of entries over budget since the last call, by caller. Also forgets idle callers.
    pub(super) fn summarise(&mut self, now: Instant) -> BTreeMap<String, u64> {
        // A budget that has grown back completely is the same as a new one.
        self.callers
            .retain(|_, bucket| !bucket.fill_time(now).is_zero());
        std::mem::take(&mut self.refused)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_caller_uses_only_its_own_budget_and_many_callers_only_the_total() {
        let rate = |burst_bytes, bytes_per_s| ByteRate {
            burst_bytes,
            bytes_per_s,
        };
        let mut budgets = AuditBudgets::new(rate(100, 10), rate(1000, 20));
        let now = Instant::now();
        let taken = (0..50).map(|_| usize::from(budgets.take("eve", 10, now)));
        assert_eq!(taken.sum::<usize>(), 10);
        assert!(budgets.take("ada", 10, now));
        assert_eq!(
            budgets.summarise(now),
            BTreeMap::from([("eve".to_owned(), 40)])
        );
        assert_eq!(
            (0..10_000)
                .filter(|n| budgets.take(&n.to_string(), 10, now))
                .count(),
            89
        );
        assert_eq!(budgets.callers.len(), MAX_AUDIT_CALLERS + 1);
        let later = now + Duration::from_secs(60);
        assert_eq!(budgets.summarise(later).len(), MAX_SUMMARY_CALLERS + 1);
        assert!(budgets.callers.is_empty() && budgets.take("eve", 10, later));
    }
}
