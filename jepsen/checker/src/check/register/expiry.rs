//! Values with a time to live. They must exist until their expiry, and not after it.
//!
//! Only the cluster's timestamps decide about an expiry, so the checks also hold while clocks are wrong. A linearizable
//! read has no timestamp, but the writes of all keys show how far the timestamps had come:
//!
//! ```text
//! write a = -4   |-- at 100 --|                      expires at 120
//! write b = 5                     |-- at 115 --|     at this invocation, 120 had not been reached
//! read a         any that completes before ^ must find -4, or a later value
//! ```

use super::show;
use crate::check::result::Findings;
use crate::history::{ClientCall, Function, OpType, OpValue};

pub(super) const EARLY_EXPIRY: &str = "early-expiry";
pub(super) const LATE_EXPIRY: &str = "late-expiry";

/// A timestamp without these bits is in milliseconds.
const LOGICAL_BITS: u32 = 12;
/// About as long as a value stays in a register, so that some expire and others are replaced.
const SHORT_TTL_MS: u64 = 20;
/// Longer than a run, so that these values must survive its faults.
const LONG_TTL_MS: u64 = 3_600_000;

/// Returns the time to live with which a value is written. Negative values have one.
pub const fn ttl_ms(value: i64) -> Option<u64> {
    if value >= 0 {
        None
    } else if value % 4 == 0 {
        Some(SHORT_TTL_MS)
    } else {
        Some(LONG_TTL_MS)
    }
}

/// A position in the history, and the milliseconds of a timestamp.
#[derive(Clone, Copy)]
struct Moment {
    position: usize,
    ms: u64,
}

/// The cluster's time, as the acknowledged writes reveal it. A write obtains its timestamp after its invocation, and
/// before its completion.
pub(super) struct ClusterClock {
    /// The completions in their order, each with the highest timestamp so far.
    reached: Vec<Moment>,
    /// The timestamps in their order, each with the last invocation of a write with this or a lower one.
    not_passed: Vec<Moment>,
}

impl ClusterClock {
    pub fn new<'a, 'h: 'a>(calls: impl Iterator<Item = &'a ClientCall<'h>>) -> Self {
        let mut reached = Vec::new();
        let mut not_passed = Vec::new();
        for call in calls {
            if written_value(call).is_some()
                && let Some(ms) = timestamp_ms(call)
            {
                let at = |position| Moment { position, ms };
                reached.push(at(call.end));
                not_passed.push(at(call.start));
            }
        }

        reached.sort_by_key(|moment| moment.position);
        let mut highest_ms = 0;
        for moment in &mut reached {
            highest_ms = highest_ms.max(moment.ms);
            moment.ms = highest_ms;
        }

        not_passed.sort_by_key(|moment| moment.ms);
        let mut last_position = 0;
        for moment in &mut not_passed {
            last_position = last_position.max(moment.position);
            moment.position = last_position;
        }
        Self {
            reached,
            not_passed,
        }
    }

    /// Returns the position in the history before which the value of a write can't have expired, or `None` if it never
    /// expires.
    pub fn expires_after(&self, write: &ClientCall<'_>) -> Option<usize> {
        let expiry_ms = self.min_expiry_ms(write)?;
        let earlier = self
            .not_passed
            .partition_point(|moment| moment.ms < expiry_ms);
        let last = self.not_passed[..earlier].last();
        Some(last.map_or(write.start, |moment| moment.position.max(write.start)))
    }

    /// Returns the expiry of a written value, or a lower bound if the write was not acknowledged.
    fn min_expiry_ms(&self, write: &ClientCall<'_>) -> Option<u64> {
        let ttl_ms = ttl_ms(written_value(write)?)?;
        Some(self.min_timestamp_ms(write) + ttl_ms)
    }

    /// Returns the timestamp of an operation, or a lower bound if it has none.
    fn min_timestamp_ms(&self, call: &ClientCall<'_>) -> u64 {
        if let Some(ms) = timestamp_ms(call) {
            return ms;
        }
        if call.invoke.staleness_ms.is_some() {
            return 0;
        }
        let earlier = self
            .reached
            .partition_point(|moment| moment.position < call.start);
        self.reached[..earlier].last().map_or(0, |moment| moment.ms)
    }
}

/// Compares the operations of a key with the expiries of its acknowledged writes.
pub(super) fn check(calls: &[ClientCall<'_>], clock: &ClusterClock, findings: &mut Findings) {
    for call in calls {
        let found = match (call.f(), call.argument(), call.response()) {
            (Function::Read, _, Some(OpValue::Int(value))) => Some(*value),
            (Function::Read, _, Some(OpValue::Nil)) => None,
            (Function::Cas, OpValue::Cas { old, .. }, Some(_)) => *old,
            _ => continue,
        };
        match found {
            Some(value) => check_not_late(call, value, calls, clock, findings),
            None => check_not_early(call, calls, clock, findings),
        }
    }
}

/// Reports an operation that has found `value` after its expiry.
fn check_not_late(
    call: &ClientCall<'_>,
    value: i64,
    calls: &[ClientCall<'_>],
    clock: &ClusterClock,
    findings: &mut Findings,
) {
    if ttl_ms(value).is_none() {
        return;
    }
    let is_source = |write: &&ClientCall<'_>| {
        written_value(write) == Some(value) && timestamp_ms(write).is_some()
    };
    let Some(write) = calls.iter().find(is_source) else {
        return;
    };
    let found_ms = clock.min_timestamp_ms(call);
    if let Some(expiry_ms) = clock.min_expiry_ms(write)
        && found_ms >= expiry_ms
    {
        findings.anomaly(LATE_EXPIRY, || {
            let late_ms = found_ms - expiry_ms;
            let text = format!("The value was found at least {late_ms} ms after its expiry.");
            explain(write, call, &text)
        });
    }
}

/// Reports an operation that has found nothing at a timestamp before the expiry of the last value. Operations without a
/// timestamp are left to the search.
fn check_not_early(
    call: &ClientCall<'_>,
    calls: &[ClientCall<'_>],
    clock: &ClusterClock,
    findings: &mut Findings,
) {
    let Some(absent_ms) = timestamp_ms(call) else {
        return;
    };
    let is_earlier = |write: &&ClientCall<'_>| {
        written_value(write).is_some()
            && write.is_ok()
            && write.start != call.start
            && write.timestamp() <= call.timestamp()
    };
    let earlier = calls.iter().filter(is_earlier);
    let Some(write) = earlier.max_by_key(|write| write.timestamp()) else {
        return;
    };

    // A write with an unknown outcome may have replaced the value with one that expires sooner.
    let may_have_expired = |other: &ClientCall<'_>| {
        other.outcome() == OpType::Info
            && other.start < call.end
            && clock.min_expiry_ms(other).is_some_and(|ms| ms <= absent_ms)
    };
    if let Some(expiry_ms) = clock.min_expiry_ms(write)
        && absent_ms < expiry_ms
        && !calls.iter().any(may_have_expired)
    {
        findings.anomaly(EARLY_EXPIRY, || {
            let early_ms = expiry_ms - absent_ms;
            let text = format!("The value was missing {early_ms} ms before its expiry.");
            explain(write, call, &text)
        });
    }
}

fn explain(write: &ClientCall<'_>, call: &ClientCall<'_>, text: &str) -> (Vec<u64>, String) {
    let indexes = [write.indexes(), call.indexes()].concat();
    let text = format!("{}\n{}\n{text}", show::call(write), show::call(call));
    (indexes, text)
}

fn written_value(call: &ClientCall<'_>) -> Option<i64> {
    match (call.f(), call.argument()) {
        (Function::Write, OpValue::Int(value))
        | (Function::Cas, OpValue::Cas { new: value, .. }) => Some(*value),
        _ => None,
    }
}

/// Returns the milliseconds of a successful operation's timestamp.
fn timestamp_ms(call: &ClientCall<'_>) -> Option<u64> {
    if !call.is_ok() {
        return None;
    }
    Some(call.timestamp()? >> LOGICAL_BITS)
}
