//! Decides when the next batch begins.
//!
//! A log entry costs much more CPU time than a command. So while the replicas work on one batch, the sequencer collects
//! commands for the next one. Time on the network is not work, and is therefore no reason to wait:
//!
//! ```text
//! near replicas      ████████                distant replicas   ██──────────██         █ CPU and disk
//!                            ████████                             ██──────────██       ─ network
//!                                    ████████                       ██──────────██
//! ```

use std::time::Duration;

use tokio::time::Instant;

use super::in_flight::Pipeline;
use crate::tuning;

/// The limits for the batches of a shard. They depend on the distance of its replicas.
#[derive(Clone, Copy)]
pub struct BatchPacing {
    /// The part of a batch's duration that is not work.
    network_delay: Duration,
    max_batches: usize,
    /// The minimum time between two batches in flight, unless the second one has enough commands.
    min_spacing: Duration,
}

impl BatchPacing {
    /// With a spacing of 2 ms, 16 clients formed two groups, and each put needed a third more CPU time.
    const NEAR: Self = Self {
        network_delay: Duration::ZERO,
        max_batches: 4,
        min_spacing: Duration::from_millis(10),
    };

    /// `round_trip` is the network delay to a majority of the replicas, if it is known.
    pub fn new(round_trip: Option<Duration>) -> Self {
        Self::with_round_trips(round_trip, 1)
    }

    /// Like [`new`](Self::new), for batches that need `count` round trips in a row.
    pub fn with_round_trips(round_trip: Option<Duration>, count: u32) -> Self {
        match round_trip {
            Some(round_trip) if round_trip >= tuning::DISTANT_ROUND_TRIP => Self {
                network_delay: round_trip * count,
                max_batches: (2 * tuning::BATCHES_PER_ROUND_TRIP * count) as usize,
                min_spacing: round_trip / tuning::BATCHES_PER_ROUND_TRIP,
            },
            _ => Self::NEAR,
        }
    }

    /// Returns the time at which a batch of `waiting` commands should begin, or `None` if a batch in flight must end first.
    /// `previous` is the time at which the newest batch in flight began.
    pub fn start_time(
        &self,
        pipeline: &Pipeline,
        waiting: usize,
        previous: Option<Instant>,
        now: Instant,
    ) -> Option<Instant> {
        if pipeline.is_broken
            || pipeline.batches >= self.max_batches
            || pipeline.size_bytes >= tuning::MAX_IN_FLIGHT_BYTES
        {
            return None;
        }
        let Some(previous) = previous else {
            return Some(now);
        };
        if waiting >= tuning::ENOUGH_COMMANDS {
            return Some(now);
        }

        // Collect commands while the replicas do the first half of their work on the previous batch.
        let work = pipeline.last_duration.saturating_sub(self.network_delay);
        Some(previous + self.min_spacing.max(work / 2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tuning::ENOUGH_COMMANDS;

    /// Returns how long commands wait, if the last batch took `duration_ms`.
    fn wait_ms(
        round_trip_ms: u64,
        duration_ms: u64,
        batches: usize,
        waiting: usize,
    ) -> Option<u128> {
        let now = Instant::now();
        let last_duration = Duration::from_millis(duration_ms);
        let pipeline = Pipeline {
            batches,
            last_duration,
            ..Pipeline::default()
        };
        let pacing = BatchPacing::new(Some(Duration::from_millis(round_trip_ms)));
        let start = pacing.start_time(&pipeline, waiting, (batches > 0).then_some(now), now);
        start.map(|start| (start - now).as_millis())
    }

    #[test]
    fn commands_wait_for_work_but_not_for_the_network() {
        let in_flight = [0, 1, 4, 32];
        assert_eq!(
            in_flight.map(|batches| wait_ms(0, 33, batches, 1)),
            [Some(0), Some(16), None, None]
        );
        assert_eq!(
            in_flight.map(|batches| wait_ms(32, 33, batches, 1)),
            [Some(0), Some(2), Some(2), None]
        );
        assert_eq!(
            wait_ms(32, 72, 1, 1),
            Some(20),
            "distant replicas can be busy too"
        );
    }

    #[test]
    fn a_large_batch_waits_only_for_a_full_pipeline() {
        assert_eq!(
            [3, 4].map(|batches| wait_ms(0, 33, batches, ENOUGH_COMMANDS)),
            [Some(0), None]
        );
    }
}
