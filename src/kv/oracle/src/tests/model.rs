//! Random histories: leaders allocate timestamps, raise the ceiling (the upper limit for timestamps) and
//! crash, while their clocks jump.

use proptest::prelude::*;

use crate::tuning::MAX_CLOCK_JUMP_MS;
use crate::{Oracle, PhysicalClock, PhysicalMs};
use kvorum_types::Timestamp;

#[derive(Clone, Debug)]
enum OracleEvent {
    /// Sets the leader's clock.
    Now(u64),
    Allocate(u64),
    /// The leader proposes a higher ceiling if the current one must be raised.
    Propose,
    /// The oldest proposal is applied. `notified` is whether the leader learns about it.
    Apply {
        notified: bool,
    },
    /// The leader crashes, and a new one takes over. Of the pending proposals, only the first `kept` are in
    /// the new leader's log.
    Crash {
        kept: usize,
    },
}

fn event() -> impl Strategy<Value = OracleEvent> {
    let top = Timestamp::MAX.ms();
    let now = prop_oneof![6 => 0..60_000u64, 1 => top - 10..top + 10, 1 => any::<u64>()];
    let count = prop_oneof![8 => 0..5000u64, 1 => 0..40_000_000u64, 1 => any::<u64>()];
    prop_oneof![
        3 => now.prop_map(OracleEvent::Now),
        4 => count.prop_map(OracleEvent::Allocate),
        3 => Just(OracleEvent::Propose),
        3 => any::<bool>().prop_map(|notified| OracleEvent::Apply { notified }),
        1 => (0..3usize).prop_map(|kept| OracleEvent::Crash { kept }),
    ]
}

proptest! {
    #[test]
    fn timestamps_are_unique_and_below_the_ceiling_across_leaders(
        events in proptest::collection::vec(event(), 0..200),
    ) {
        // The ceiling in the log, and the proposals that are not applied yet.
        let mut replicated = Timestamp::ZERO;
        let mut proposed: Vec<Timestamp> = Vec::new();
        let mut oracle = Oracle::new(replicated);
        let mut now = PhysicalMs(0);
        let mut last = None;
        for event in events {
            match event {
                OracleEvent::Now(ms) => now = PhysicalMs(ms),
                OracleEvent::Allocate(count) => {
                    let before = oracle.clone();
                    match oracle.allocate(now, count) {
                        Ok(first) if count > 0 => {
                            prop_assert!(last.is_none_or(|last| first > last));
                            let end = first.plus(count - 1);
                            prop_assert_eq!(oracle.last(), end);
                            prop_assert!(end <= replicated && end < Timestamp::MAX);
                            last = Some(end);
                        }
                        Ok(_) => prop_assert_eq!(oracle.last(), before.last()),
                        Err(need) => {
                            prop_assert_eq!(oracle.last(), before.last());
                            let at_limit = need.at_least.plus(1) == Timestamp::MAX;
                            prop_assert!(need.at_least > oracle.ceiling() || at_limit);
                        }
                    }
                }
                OracleEvent::Propose => {
                    if let Some(to) = oracle.next_ceiling(now) {
                        prop_assert!(to > oracle.ceiling() && to < Timestamp::MAX);
                        proposed.push(to);
                    }
                }
                OracleEvent::Apply { notified } => {
                    if !proposed.is_empty() {
                        let to = proposed.remove(0);
                        replicated = replicated.max(to);
                        if notified {
                            oracle.raise_ceiling(to);
                        }
                    }
                }
                OracleEvent::Crash { kept } => {
                    for to in proposed.drain(..).take(kept) {
                        replicated = replicated.max(to);
                    }
                    oracle = Oracle::new(replicated);
                }
            }
        }
    }

    #[test]
    fn allocation_succeeds_after_the_required_raise(
        now in 0..100_000u64,
        ceiling in 0..100_000u64,
        count in 1..50_000_000u64,
    ) {
        let now = PhysicalMs(now);
        let mut oracle = Oracle::new(Timestamp::from_ms(ceiling));
        if let Err(need) = oracle.allocate(now, count) {
            let to = oracle.next_ceiling(now).expect("a raise is due");
            prop_assert!(to >= need.at_least);
            oracle.raise_ceiling(to);
            prop_assert!(oracle.allocate(now, count).is_ok());
        }
    }

    #[test]
    fn physical_time_follows_monotonic_time_and_ignores_large_jumps(
        readings in proptest::collection::vec((0..30_000_000u64, 0..100_000u64), 1..50),
    ) {
        let mut mono = 1000;
        let mut clock = PhysicalClock::new(Timestamp::UNIX_OFFSET_MS + 5000, mono);
        let start = (5000, mono);
        let mut last = (5000, mono);
        for (wall, passed) in readings {
            mono += passed;
            let now = clock.read(Timestamp::UNIX_OFFSET_MS + wall, mono).now.0;
            prop_assert!(now >= start.0 + (mono - start.1), "the clock is not behind monotonic time");
            let expected = (last.0 + (mono - last.1)).max(start.0 + (mono - start.1));
            prop_assert!(now <= expected + MAX_CLOCK_JUMP_MS, "large jumps are ignored");
            prop_assert!(wall > expected + MAX_CLOCK_JUMP_MS || now >= wall, "small jumps are accepted");
            last = (now, mono);
        }
    }
}
