//! Checks the operations on ranges of items, by replaying the events that the watchers have received.
//!
//! ```text
//! revision   events             items afterwards   must agree with
//! 10         put 0, 1, 2 = 7    0, 1, 2            fill 0..3 with 7
//! 15                                               count 1..9 = 2
//! 20         delete 1, 2        0                  delete 1..5 = 2
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::check::result::Findings;
use crate::history::{ClientCall, Function, History, OpType, OpValue, RecordedEvent};

pub(super) const WATCHERS_DIFFER: &str = "watchers-differ";
pub(super) const WRONG_EVENTS: &str = "wrong-range-events";
pub(super) const WRONG_COUNT: &str = "wrong-count";
pub(super) const STALE_REVISION: &str = "stale-revision";

/// The changes of one revision, ordered by item. A deletion has no value.
type ItemChanges = Vec<(i64, Option<i64>)>;

/// Returns the number of an item such as `i007`, or `None` for other keys.
pub(super) fn item_number(key: &str) -> Option<i64> {
    key.strip_prefix('i')?.parse().ok()
}

fn items(call: &ClientCall<'_>) -> Range<i64> {
    let from = call.argument().field("from");
    from..call.argument().field("to").max(from)
}

fn reported_keys(call: &ClientCall<'_>) -> i64 {
    call.response().map_or(0, |response| response.field("keys"))
}

/// Returns the changes that a call makes if the items in `present` exist.
fn effect(call: &ClientCall<'_>, present: &BTreeSet<i64>) -> ItemChanges {
    match call.f() {
        Function::Fill => items(call)
            .map(|item| (item, Some(call.argument().field("value"))))
            .collect(),
        _ => present
            .range(items(call))
            .map(|item| (*item, None))
            .collect(),
    }
}

/// The changes of items that one call has received, with revisions in `after + 1..=through`.
struct WatchedInterval<'a> {
    call: ClientCall<'a>,
    after: u64,
    through: u64,
    changes: BTreeMap<u64, ItemChanges>,
}

impl<'a> WatchedInterval<'a> {
    fn of(call: ClientCall<'a>) -> Option<Self> {
        let OpValue::Events(events) = call.response()? else {
            return None;
        };
        let &RecordedEvent::Progress { at: after } = events.first()? else {
            return None;
        };
        let mut interval = Self {
            call,
            after,
            through: after,
            changes: BTreeMap::new(),
        };
        for event in events {
            if let RecordedEvent::Progress { at } | RecordedEvent::Changes { at, .. } = event {
                interval.through = interval.through.max(*at);
            }
            let RecordedEvent::Changes { at, changes } = event else {
                continue;
            };
            for change in changes
                .iter()
                .filter_map(|change| Some((item_number(&change.key)?, change.value)))
            {
                interval.changes.entry(*at).or_default().push(change);
            }
        }
        interval
            .changes
            .values_mut()
            .for_each(|changes| changes.sort_unstable());
        Some(interval)
    }

    fn watches(&self, item: i64) -> bool {
        *self.call.argument() == OpValue::Nil || items(&self.call).contains(&item)
    }
}

/// All changes of items up to the revision `through`, each with a call that has received it.
#[derive(Default)]
struct ItemLog<'a> {
    through: u64,
    revisions: BTreeMap<u64, (ClientCall<'a>, ItemChanges)>,
}

impl<'a> ItemLog<'a> {
    /// Joins the intervals of the watchers of all keys, and compares every interval with the result.
    fn of(history: &'a History, findings: &mut Findings) -> Self {
        let mut intervals: Vec<_> = history.calls().filter_map(WatchedInterval::of).collect();
        intervals.sort_by_key(|interval| interval.after);
        let mut log = Self::default();
        for interval in &intervals {
            if *interval.call.argument() == OpValue::Nil && interval.after <= log.through {
                let new = interval.changes.range(log.through + 1..);
                log.revisions
                    .extend(new.map(|(at, changes)| (*at, (interval.call, changes.clone()))));
                log.through = log.through.max(interval.through);
            }
        }
        for interval in &intervals {
            log.compare(interval, findings);
        }
        log
    }

    fn changes(&self, at: u64) -> ItemChanges {
        self.revisions
            .get(&at)
            .map(|(_, changes)| changes.clone())
            .unwrap_or_default()
    }

    fn compare(&self, interval: &WatchedInterval<'_>, findings: &mut Findings) {
        let logged = self
            .revisions
            .range(interval.after + 1..interval.through + 1)
            .map(|(at, _)| at);
        let revisions: BTreeSet<u64> = logged.chain(interval.changes.keys()).copied().collect();
        for at in revisions.range(..=self.through) {
            let mut expected = self.changes(*at);
            expected.retain(|(item, _)| interval.watches(*item));
            let received = interval.changes.get(at).cloned().unwrap_or_default();
            if received != expected {
                let text = format!(
                    "At revision {at}, one watcher has {received:?}, and another {expected:?}."
                );
                findings.anomaly(WATCHERS_DIFFER, || (interval.call.indexes(), text));
            }
        }
    }
}

pub(super) fn check(history: &History, findings: &mut Findings) {
    let log = ItemLog::of(history, findings);
    let mut calls: BTreeMap<u64, Vec<ClientCall<'_>>> =
        log.revisions.keys().map(|at| (*at, Vec::new())).collect();
    let mut unknown = Vec::new();
    for call in history.calls() {
        match (call.f(), call.outcome()) {
            (Function::Fill | Function::Delete | Function::Count, OpType::Ok) => {
                calls
                    .entry(call.timestamp().unwrap_or_default())
                    .or_default()
                    .push(call);
            }
            (Function::Fill | Function::Delete, OpType::Info) => unknown.push(call),
            _ => {}
        }
    }
    check_real_time(&calls, findings);
    let mut present = BTreeSet::new();
    let mut deletions = 0;
    let mut counts = 0;
    for (at, calls) in calls.range(..=log.through) {
        let changes = log.changes(*at);
        for write in calls.iter().filter(|call| is_write(call)) {
            let expected = effect(write, &present);
            if changes != expected {
                let text = format!(
                    "Revision {at} must have the events {expected:?}, but has {changes:?}."
                );
                findings.anomaly(WRONG_EVENTS, || (write.indexes(), text));
            }
            if write.f() == Function::Delete {
                check_count(write, &present, findings);
                deletions += 1;
            }
        }
        if let Some((watch, _)) = log.revisions.get(at)
            && !calls.iter().any(is_write)
            && !explain(&mut unknown, &changes, &present)
        {
            let text = format!("No write explains the events {changes:?} at revision {at}.");
            findings.anomaly(WRONG_EVENTS, || (watch.indexes(), text));
        }
        for (item, value) in changes {
            match value {
                Some(_) => present.insert(item),
                None => present.remove(&item),
            };
        }
        for read in calls.iter().filter(|call| !is_write(call)) {
            check_count(read, &present, findings);
            counts += 1;
        }
    }
    findings.require("a checked range deletion", deletions, 1);
    findings.require("a checked count", counts, 1);
}

/// Returns whether a successful call has changed items. A deletion of nothing is checked like a count of zero.
pub(super) fn is_write(call: &ClientCall<'_>) -> bool {
    call.f() == Function::Fill || (call.f() == Function::Delete && reported_keys(call) > 0)
}

/// Looks for a write with an unknown outcome that makes these changes. A fill has a unique value, and is removed, because
/// it may take effect only once. Events don't identify a deletion, so it remains a candidate.
fn explain(
    unknown: &mut Vec<ClientCall<'_>>,
    changes: &ItemChanges,
    present: &BTreeSet<i64>,
) -> bool {
    let Some(index) = unknown
        .iter()
        .position(|call| effect(call, present) == *changes)
    else {
        return false;
    };
    if unknown[index].f() == Function::Fill {
        unknown.swap_remove(index);
    }
    true
}

fn check_count(call: &ClientCall<'_>, present: &BTreeSet<i64>, findings: &mut Findings) {
    let reported = reported_keys(call);
    let actual = present.range(items(call)).count() as i64;
    if reported != actual {
        let text = format!("The call has reported {reported} keys, but its range had {actual}.");
        findings.anomaly(WRONG_COUNT, || (call.indexes(), text));
    }
}

fn check_real_time(calls: &BTreeMap<u64, Vec<ClientCall<'_>>>, findings: &mut Findings) {
    // Of the writes with higher revisions, the one that was acknowledged first.
    let mut first: Option<&ClientCall<'_>> = None;
    for (at, calls) in calls.iter().rev() {
        for call in calls {
            if let Some(write) = first.filter(|write| write.end < call.start) {
                let text = format!(
                    "A call has the revision {at}, but a higher one was acknowledged before."
                );
                findings.anomaly(STALE_REVISION, || {
                    ([write.indexes(), call.indexes()].concat(), text)
                });
            }
        }
        first = calls
            .iter()
            .filter(|call| is_write(call))
            .chain(first)
            .min_by_key(|write| write.end);
    }
}
