//! Computes which values a read of a sum may return while additions are in progress.
//!
//! ```text
//! position  0    1    2    3    4    5
//! +5        [---------]                   finished before the read: included
//! -2                       [----------]   concurrent: may be included
//! read                          [--]      possible values: 3 to 5
//! ```

use crate::history::{ClientCall, OpType};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Addition {
    /// The position of the invocation in the history.
    pub start: usize,
    /// The position of the completion in the history; `usize::MAX` if the outcome is unknown.
    pub end: usize,
    /// The number that is added. It may be negative.
    pub delta: i64,
}

impl Addition {
    /// Returns the addition of a call, or `None` if the call failed and therefore added nothing.
    pub(crate) fn of(call: &ClientCall<'_>, delta: i64) -> Option<Self> {
        (call.outcome() != OpType::Fail).then_some(Addition {
            start: call.start,
            end: call.end,
            delta,
        })
    }
}

/// Computes the minimum and maximum value that a read of a sum may return. Each computation takes logarithmic
/// time.
#[derive(Debug)]
pub(crate) struct SumBounds {
    /// Additions that certainly took effect, by the position of their completion.
    ended: RunningSums,
    /// All additions that may have taken effect, by the position of their invocation.
    started: RunningSums,
}

/// The sums of all additions before each position in the history. Negative and positive deltas are summed
/// separately.
#[derive(Debug)]
struct RunningSums {
    positions: Vec<usize>,
    sums: Vec<(i64, i64)>,
}

impl RunningSums {
    fn new(mut events: Vec<(usize, i64)>) -> Self {
        events.sort_unstable();
        let mut sums = vec![(0, 0)];
        let mut sum = (0_i64, 0_i64);
        for (_, delta) in &events {
            sum = (
                sum.0.saturating_add(*delta.min(&0)),
                sum.1.saturating_add(*delta.max(&0)),
            );
            sums.push(sum);
        }
        RunningSums {
            positions: events.into_iter().map(|(position, _)| position).collect(),
            sums,
        }
    }

    /// Returns two sums over all additions before `position`: the sum of the negative deltas, and the sum of
    /// the positive deltas.
    fn before(&self, position: usize) -> (i64, i64) {
        self.sums[self.positions.partition_point(|at| *at < position)]
    }
}

impl SumBounds {
    pub(crate) fn new(additions: &[Addition]) -> Self {
        let certain = additions
            .iter()
            .filter(|addition| addition.end != usize::MAX);
        SumBounds {
            ended: RunningSums::new(
                certain
                    .map(|addition| (addition.end, addition.delta))
                    .collect(),
            ),
            started: RunningSums::new(
                additions
                    .iter()
                    .map(|addition| (addition.start, addition.delta))
                    .collect(),
            ),
        }
    }

    /// Returns the minimum and maximum sum that a read between positions `start` and `end` may return. The
    /// sum includes all additions that finished before `start`, and none that started after `end`. Additions
    /// that were in progress during the read may be included or not.
    pub(crate) fn range(&self, start: usize, end: usize) -> (i64, i64) {
        let certain = self.ended.before(start);
        let possible = self.started.before(end);
        (
            possible.0.saturating_add(certain.1),
            certain.0.saturating_add(possible.1),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finished_additions_are_included_and_concurrent_ones_may_be() {
        let finished = Addition {
            start: 0,
            end: 1,
            delta: 5,
        };
        let concurrent = Addition {
            start: 2,
            end: 5,
            delta: -2,
        };
        let unknown = Addition {
            start: 3,
            end: usize::MAX,
            delta: 10,
        };
        let bounds = SumBounds::new(&[finished, concurrent, unknown]);
        assert_eq!(bounds.range(0, 1), (0, 5));
        assert_eq!(bounds.range(2, 3), (3, 5));
        assert_eq!(bounds.range(4, 6), (3, 15));
        assert_eq!(bounds.range(6, 7), (3, 13));
    }
}
