//! The consumers of sinks. Each stores the last report of the sink's active process, which also serves as a lease.
//!
//! A *sink* copies changes to another system, its *target*. Several processes may run the same sink, but only one is
//! active. Its *lease* lasts `lease_ms` from its last report, whose time is stored in the consumer's field
//! `acknowledged`. Until then, another process can open the consumer only with `reset`, which also starts the sink
//! over.
//!
//! Some targets can't store how far they have been written. The report then has this position, the *checkpoint*, and
//! the state of the target at that position, the *receipt*.

use bytes::Bytes;
use prost::Message;

use super::ConsumerState;
use kvorum_changelog::Cursor;
use kvorum_client::sink::SinkState;
use kvorum_protocol::v1;
use kvorum_types::{Error, KeyRange, Result, Timestamp};

const MAX_REPORT_BYTES: usize = 16 * 1024;

impl ConsumerState {
    pub(super) fn sink_report(&self) -> Result<Option<v1::SinkReport>> {
        let Some(encoded) = self.sink.clone() else {
            return Ok(None);
        };
        let report = v1::SinkReport::decode(encoded).map_err(|error| {
            Error::corrupt(format!("the stored report of a sink is damaged: {error}"))
        })?;
        Ok(Some(report))
    }

    /// Keeps sinks and other consumers from moving each other's positions.
    pub(super) fn check_kind(&self, name: &str, is_sink: bool) -> Result<()> {
        if self.sink.is_some() == is_sink {
            return Ok(());
        }
        let belongs = if is_sink { "doesn't belong" } else { "belongs" };
        Err(Error::invalid(format!(
            "consumer {name} {belongs} to a sink, so nothing was done: choose another name"
        )))
    }

    /// Opens the consumer of a sink, and stores the first `report` of the opening process. Returns `old` unchanged for
    /// a retry, or if another process holds the lease and `reset` is not set.
    ///
    /// `now` is a new timestamp, and can be ahead of the oracle's clock. Leases are measured with `clock`, the time of
    /// that clock, so that they don't end early.
    pub(super) fn open_sink(
        old: Option<Self>,
        open: &v1::OpenConsumer,
        report: &v1::SinkReport,
        ranges: &[KeyRange],
        now: Timestamp,
        clock: Timestamp,
    ) -> Result<Self> {
        let mut report = v1::SinkReport {
            replaced_until_ts: 0,
            ..report.clone()
        };
        if let Some(old) = &old
            && let Some(last) = old.sink_report()?
        {
            // `opening` is a random id of the call that has opened the consumer. A call without one never counts as a
            // retry.
            let is_retry = !open.opening.is_empty() && old.opening == open.opening;
            let other_lease_end =
                if last.process != report.process && has_lease(&last, old.acknowledged, clock) {
                    Some(lease_end(&last, old.acknowledged))
                } else {
                    None
                };
            let is_locked_out = other_lease_end.is_some() && !open.reset;
            if is_retry || is_locked_out {
                return Ok(old.clone());
            }
            carry_over(&mut report, last, open, other_lease_end);
        }
        Self::open(old, open, ranges, now).with_report(&report, clock)
    }

    /// Stores a report from the active process. A sink's cursor only serves to show its lag, so it may move backwards,
    /// for example if the target was restored from a backup.
    pub(super) fn report(
        self,
        report: &v1::SinkReport,
        cursor: &Bytes,
        now: Timestamp,
    ) -> Result<Self> {
        if !cursor.is_empty() {
            super::check_not_future(&Cursor::decode(cursor)?, now)?;
        }

        // Ignore a report that is repeated, or arrives after a later one.
        let last = self.sink_report()?;
        if let Some(last) = &last
            && last.sequence >= report.sequence
        {
            return Ok(self);
        }

        // Only the node sets this field.
        let replaced_until_ts = last.map_or(0, |last| last.replaced_until_ts);
        let report = v1::SinkReport {
            replaced_until_ts,
            ..report.clone()
        };
        let moved = Self {
            cursor: cursor.clone(),
            ..self
        };
        moved.with_report(&report, now)
    }

    /// Validates and stores a report. Its lease begins at `now`.
    fn with_report(self, report: &v1::SinkReport, now: Timestamp) -> Result<Self> {
        if SinkState::from_name(&report.state).is_none() {
            let known = SinkState::ALL.map(SinkState::name).join(", ");
            return Err(Error::invalid(format!(
                "unknown state {:?} of a sink; expected one of: {known}",
                report.state
            )));
        }

        let size_bytes = report.encoded_len();
        if size_bytes > MAX_REPORT_BYTES {
            return Err(Error::invalid(format!(
                "the report of the sink has {size_bytes} bytes, but the limit is {MAX_REPORT_BYTES}: shorten its texts and its receipt"
            )));
        }
        Ok(Self {
            sink: Some(report.encode_to_vec().into()),
            acknowledged: now,
            ..self
        })
    }
}

/// Copies the fields that outlast a process from `last`, the stored report, to `first`, the first report of the process
/// that opens the consumer. `revoked_lease_end` is the end of another process's lease, if a reset takes one away.
fn carry_over(
    first: &mut v1::SinkReport,
    last: v1::SinkReport,
    open: &v1::OpenConsumer,
    revoked_lease_end: Option<Timestamp>,
) {
    // A process that loses its lease to a reset doesn't know that yet, and may keep sending events until the lease
    // would have ended. `replaced_until_ts` tells the opening process, and all later ones, how long that can be.
    first.replaced_until_ts = last.replaced_until_ts;
    if let Some(end) = revoked_lease_end {
        first.replaced_until_ts = first.replaced_until_ts.max(end.0);
    }

    // Keep the checkpoint even after a reset. The opening process may fail before it has cleared the target. Without
    // the checkpoint, the next process wouldn't know that the target has old rows, and would miss deletions.
    first.checkpoint = last.checkpoint;
    first.receipt = last.receipt;

    // A reset starts the sink over, so it doesn't keep the progress so far.
    if !open.reset {
        first.snapshot_rows = last.snapshot_rows;
        first.dead_letters = last.dead_letters;
    }
}

/// Whether the lease of a report that was stored at the time `reported` still lasts at `now`.
fn has_lease(report: &v1::SinkReport, reported: Timestamp, now: Timestamp) -> bool {
    // A process releases its lease by reporting a length of 0. That must count at once, even if `reported` is after `now`.
    report.lease_ms > 0 && now < lease_end(report, reported)
}

fn lease_end(report: &v1::SinkReport, reported: Timestamp) -> Timestamp {
    Timestamp::from_ms(reported.ms() + u64::from(report.lease_ms))
}

/// Replaces the states of sinks whose processes have disappeared without a final report.
pub(super) fn mark_unreachable(records: &mut [v1::ConsumerRecord], now: Timestamp) {
    for record in records {
        if let Some(report) = &mut record.sink
            && report.lease_ms > 0
            && !has_lease(report, Timestamp(record.acknowledged_ts), now)
        {
            report.state = SinkState::Unreachable.name().to_owned();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Timestamp {
        Timestamp(ms << Timestamp::LOGICAL_BITS)
    }

    fn open(old: Option<&ConsumerState>, process: u64, reset: bool, ms: u64) -> ConsumerState {
        let report = v1::SinkReport {
            process,
            lease_ms: 100,
            state: "starting".into(),
            ..Default::default()
        };
        let open = v1::OpenConsumer {
            reset,
            ..Default::default()
        };
        ConsumerState::open_sink(old.cloned(), &open, &report, &[], at(ms), at(ms)).unwrap()
    }

    fn report(old: ConsumerState, sequence: u64, lease_ms: u32, ms: u64) -> ConsumerState {
        let checkpoint = sequence.to_string().into();
        let report = v1::SinkReport {
            process: 1,
            state: "retrying".into(),
            sequence,
            lease_ms,
            checkpoint,
            ..Default::default()
        };
        old.report(&report, &Bytes::new(), at(ms)).unwrap()
    }

    #[test]
    fn every_successor_learns_when_a_replaced_lease_ends() {
        let until = |state: &ConsumerState| {
            Timestamp(state.sink_report().unwrap().unwrap().replaced_until_ts)
        };
        let held = open(None, 1, false, 10);
        let replaced = open(Some(&held), 2, true, 20);
        let released = report(replaced.clone(), 1, 0, 30);
        for state in [
            replaced,
            open(Some(&released), 3, false, 40),
            open(Some(&released), 3, true, 40),
        ] {
            assert_eq!(until(&state), at(110));
        }
        assert_eq!(
            until(&open(Some(&report(held, 1, 0, 15)), 2, true, 20)),
            Timestamp::ZERO
        );
    }

    #[test]
    fn a_sink_changes_its_process_only_after_an_expiry_a_release_or_a_reset() {
        let held = report(open(None, 1, false, 10), 2, 100, 50);
        assert_eq!(
            report(held.clone(), 1, 100, 60),
            held,
            "a delayed report is ignored"
        );
        assert_eq!(open(Some(&held), 2, false, 149), held);
        let released = report(held.clone(), 3, 0, 60);
        for (old, reset, ms, checkpoint) in [
            (&held, false, 150, "2"),
            (&released, false, 60, "3"),
            (&released, false, 55, "3"),
            (&held, true, 60, "2"),
        ] {
            let new = open(Some(old), 2, reset, ms);
            let report = new.sink_report().unwrap().unwrap();
            assert_eq!(
                (report.process, report.checkpoint),
                (2, Bytes::from(checkpoint))
            );
            assert!(new.check_epoch("s", old.epoch).is_err());
        }
        for (state, ms, shown) in [
            (&held, 149, "retrying"),
            (&held, 150, "unreachable"),
            (&released, 999, "retrying"),
        ] {
            let mut records = [state.to_proto("s").unwrap()];
            mark_unreachable(&mut records, at(ms));
            assert_eq!(records[0].sink.as_ref().unwrap().state, shown);
        }
    }
}
