//! The budget for hedged reads, and the delay before they are sent. A hedged read is a copy of a read that
//! goes to a second replica if the first replica is slow.
//!
//! Hedged requests are from [The Tail at Scale] (Dean and Barroso, CACM 2013), as is the automatic delay:
//! the 95th percentile of the latency. We add a budget, which limits the extra load when all replicas become
//! slow.
//!
//! With a budget of 5 %, every read adds a credit of 5, and a hedged read costs 100. So in the long run, at
//! most one in 20 reads is hedged. Unused credit accumulates up to 1000, which is enough for 10 hedged reads
//! at once.
//!
//! [The Tail at Scale]: https://doi.org/10.1145/2408776.2408794

use std::time::Duration;

use crate::tuning::{AUTO_HEDGE_PERCENT, HALVE_AFTER, MAX_CREDIT_PERCENT, MIN_HEDGE_REPLIES};

/// The number of histogram buckets for each doubling of the latency. With 4 buckets, the upper end of a
/// bucket is at most 25 % above its lower end.
const BUCKETS_PER_OCTAVE: u64 = 4;
const BUCKETS: usize = 160;

/// Decides when a hedged read is sent. Call [`read_started`](Self::read_started) for each read. If there is
/// no reply after the time that [`wait_us`](Self::wait_us) returns, call [`try_spend`](Self::try_spend). If
/// that returns `true`, send a hedged read. When the read has ended, call [`read_ended`](Self::read_ended).
#[derive(Clone, Debug)]
pub struct HedgeBudget {
    after: HedgeAfter,
    /// The maximum percentage of reads that are hedged in the long run.
    budget_percent: u32,
    /// The credit for hedged reads. Each read adds `budget_percent` to it, and each hedged read costs 100.
    credit_percent: u64,
    /// A histogram of the recent latencies: the number of latencies in each bucket.
    counts: Vec<u64>,
    total: u64,
    auto_us: Option<u64>,
}

impl HedgeBudget {
    pub fn new(after: HedgeAfter, budget_percent: u32) -> Self {
        Self {
            after,
            budget_percent,
            credit_percent: 0,
            counts: vec![0; BUCKETS],
            total: 0,
            auto_us: None,
        }
    }

    /// Adds the credit that one read earns. This credit pays for hedged reads.
    pub fn read_started(&mut self) {
        let earned = u64::from(self.budget_percent.min(100));
        self.credit_percent = (self.credit_percent + earned).min(MAX_CREDIT_PERCENT);
    }

    /// Records the time from the start of a read to its first reply.
    pub fn read_ended(&mut self, latency_us: u64) {
        if self.after != HedgeAfter::Auto {
            return;
        }
        self.counts[bucket(latency_us)] += 1;
        self.total += 1;
        if self.total >= HALVE_AFTER {
            for count in &mut self.counts {
                *count /= 2;
            }
            self.total = self.counts.iter().sum();
        }

        // Computing the percentile is expensive, so do it only once for every `MIN_HEDGE_REPLIES` replies.
        if self.total.is_multiple_of(MIN_HEDGE_REPLIES) || self.auto_us.is_none() {
            self.auto_us = self.percentile_us();
        }
    }

    /// Returns how long to wait for a reply before a hedged read is sent. Returns `None` if no hedged read is
    /// allowed, because there is not enough credit, or because too few latencies are known.
    pub fn wait_us(&self) -> Option<u64> {
        if self.credit_percent < 100 {
            return None;
        }
        match self.after {
            HedgeAfter::Fixed(wait) => Some(u64::try_from(wait.as_micros()).unwrap_or(u64::MAX)),
            HedgeAfter::Auto => self.auto_us,
        }
    }

    /// Spends the credit for one hedged read. Returns `false` if there is not enough credit.
    pub fn try_spend(&mut self) -> bool {
        let Some(left) = self.credit_percent.checked_sub(100) else {
            return false;
        };
        self.credit_percent = left;
        true
    }

    fn percentile_us(&self) -> Option<u64> {
        if self.total < MIN_HEDGE_REPLIES {
            return None;
        }
        let mut below: u64 = 0;
        for (bucket, count) in self.counts.iter().enumerate() {
            below += count;
            if below * 100 >= self.total * AUTO_HEDGE_PERCENT {
                return Some(upper_us(bucket));
            }
        }
        None
    }
}

/// Returns the histogram bucket of a latency. The highest bit selects the doubling (*octave*), and the next two bits
/// select one of its four buckets. So the buckets begin at 4, 5, 6, 7, 8, 10, 12, 14, 16, 20 µs, and so on.
fn bucket(latency_us: u64) -> usize {
    let latency_us = latency_us.max(BUCKETS_PER_OCTAVE);
    let octave = u64::from(latency_us.ilog2());
    let step = (latency_us >> (octave - 2)) - BUCKETS_PER_OCTAVE;
    usize::try_from((octave - 2) * BUCKETS_PER_OCTAVE + step)
        .unwrap_or(BUCKETS)
        .min(BUCKETS - 1)
}

/// Returns the latency at the upper end of a histogram bucket.
fn upper_us(bucket: usize) -> u64 {
    let next = bucket as u64 + 1;
    (BUCKETS_PER_OCTAVE + next % BUCKETS_PER_OCTAVE) << (next / BUCKETS_PER_OCTAVE)
}

/// How long to wait for a reply before a read is also sent to a second replica; see
/// `ClientBuilder::hedge`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HedgeAfter {
    /// The 95th percentile of the latencies of this client's recent reads.
    Auto,
    /// A fixed time.
    Fixed(Duration),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(after: HedgeAfter, budget_percent: u32) -> HedgeBudget {
        HedgeBudget::new(after, budget_percent)
    }

    #[test]
    fn latencies_are_in_the_right_bucket() {
        for latency_us in (0..2000).chain([1 << 20, 123_456_789]) {
            let bucket = bucket(latency_us);
            assert!(latency_us < upper_us(bucket), "{latency_us}");
            assert!(
                bucket == 0 || latency_us >= upper_us(bucket - 1),
                "{latency_us}"
            );
            assert!(
                upper_us(bucket) <= latency_us.max(BUCKETS_PER_OCTAVE) * 5 / 4 + 1,
                "{latency_us}"
            );
        }
        assert_eq!(bucket(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn twenty_reads_with_a_budget_of_five_percent_allow_one_copy() {
        let mut budget = budget(HedgeAfter::Fixed(Duration::from_micros(700)), 5);
        for _ in 0..19 {
            budget.read_started();
            assert_eq!(budget.wait_us(), None);
            assert!(!budget.try_spend());
        }
        budget.read_started();
        assert_eq!(budget.wait_us(), Some(700));
        assert!(budget.try_spend());
        assert!(!budget.try_spend());
    }

    #[test]
    fn at_most_ten_copies_can_accumulate() {
        let mut rich = budget(HedgeAfter::Fixed(Duration::from_micros(1)), 50);
        let mut poor = budget(HedgeAfter::Fixed(Duration::from_micros(1)), 0);
        for _ in 0..10_000 {
            rich.read_started();
            poor.read_started();
        }
        let attempts = (0..100).map(|_| rich.try_spend());
        assert_eq!(attempts.filter(|is_spent| *is_spent).count(), 10);
        assert_eq!((poor.wait_us(), poor.try_spend()), (None, false));
    }

    #[test]
    fn the_automatic_delay_is_the_95th_percentile_of_recent_latencies() {
        let mut budget = budget(HedgeAfter::Auto, 100);
        budget.read_started();
        for n in 0..63 {
            budget.read_ended(if n % 10 == 0 { 10_000 } else { 1_000 });
            assert_eq!(budget.wait_us(), None);
        }
        budget.read_ended(1_000);
        let wait_us = budget.wait_us().unwrap();
        assert!((10_000..=12_500).contains(&wait_us), "{wait_us}");
        for n in 0..4_096 {
            budget.read_ended(if n % 50 == 0 { 10_000 } else { 1_000 });
        }
        let wait_us = budget.wait_us().unwrap();
        assert!((1_000..=1_250).contains(&wait_us), "{wait_us}");
    }
}
