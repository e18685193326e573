//! The checker of the `etcd` workload.

mod ranges;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::result::Findings;
use super::{CheckOptions, CheckResult, Checker, register};
use crate::history::{ClientCall, Function, History, OpType, OpValue, RecordedEvent};

const MISSING: &str = "missing-event";
const UNEXPECTED: &str = "unexpected-event";
const REORDERED: &str = "reordered-event";
const STALE_PROGRESS: &str = "stale-progress";
const EARLY_EXPIRY: &str = "early-expiry";
const PARTIAL_EXPIRY: &str = "partial-expiry";
const SHARED_LOCK: &str = "shared-lock";

/// Checks registers as [`RegisterChecker`](super::RegisterChecker) does, and also ranges, watches, leases and locks.
///
/// - `missing-event`: a watcher has skipped a successful write.
/// - `unexpected-event`: an event belongs to no write, to a failed write, or has another revision than its write.
/// - `reordered-event`: the revisions of a watcher's events don't increase.
/// - `stale-progress`: a requested progress notification is older than a write that was acknowledged before.
/// - `watchers-differ`: two watchers have received different events of an item.
/// - `wrong-range-events`: the events of a revision are not exactly those of one fill or range deletion.
/// - `wrong-count`: a count or range deletion has reported another number of keys than its range had at its revision.
/// - `stale-revision`: an operation on a range has a lower revision than a write of items that was acknowledged before.
/// - `early-expiry`: keys were deleted within the time to live of an acknowledged grant or renewal.
/// - `partial-expiry`: a read has found only some of the keys of a lease.
/// - `shared-lock`: a holder has written after the next holder acquired the lock, or an increment was lost.
#[derive(Clone, Debug)]
pub struct EtcdChecker {
    options: CheckOptions,
}

impl EtcdChecker {
    pub fn new(options: CheckOptions) -> Self {
        Self { options }
    }
}

impl Checker for EtcdChecker {
    fn name(&self) -> &'static str {
        "etcd"
    }

    fn anomalies(&self) -> &'static [&'static str] {
        use register::{ABORTED, NONLINEARIZABLE, UNWRITTEN};
        &[
            NONLINEARIZABLE,
            UNWRITTEN,
            ABORTED,
            MISSING,
            UNEXPECTED,
            REORDERED,
            STALE_PROGRESS,
            ranges::WATCHERS_DIFFER,
            ranges::WRONG_EVENTS,
            ranges::WRONG_COUNT,
            ranges::STALE_REVISION,
            EARLY_EXPIRY,
            PARTIAL_EXPIRY,
            SHARED_LOCK,
        ]
    }

    fn check(&self, history: &History) -> CheckResult {
        let mut findings = Findings::new(history, self.anomalies());
        findings.require_successes(history);
        let is_register = |call: &ClientCall<'_>| {
            matches!(call.f(), Function::Read | Function::Write | Function::Cas)
        };
        register::check_calls(
            history.calls().filter(is_register),
            &self.options,
            &mut findings,
        );
        let successful = |f| {
            history
                .calls()
                .filter(move |call| call.f() == f && call.is_ok())
        };
        let writes = WatchedWrites::of(history);
        successful(Function::Consume).for_each(|call| check_events(call, &writes, &mut findings));
        successful(Function::Lease).for_each(|call| check_lease(call, &mut findings));
        ranges::check(history, &mut findings);
        check_lock(successful(Function::Lock).collect(), &mut findings);
        for (what, f) in [
            ("a successful watch", Function::Consume),
            ("a successful lock", Function::Lock),
        ] {
            findings.require_ok(what, f, 1);
        }
        findings.finish()
    }
}

struct WatchedWrites<'a> {
    by_value: HashMap<(&'a str, i64), ClientCall<'a>>,
    by_revision: BTreeMap<u64, ClientCall<'a>>,
}

impl<'a> WatchedWrites<'a> {
    fn of(history: &'a History) -> Self {
        let mut writes = Self {
            by_value: HashMap::new(),
            by_revision: BTreeMap::new(),
        };
        for call in history.calls() {
            if let OpValue::Int(value) | OpValue::Cas { new: value, .. } = call.argument() {
                writes.by_value.insert((call.key(), *value), call);
            } else if !ranges::is_write(&call) {
                continue;
            }
            writes
                .by_revision
                .extend(call.timestamp().map(|revision| (revision, call)));
        }
        writes
    }
}

/// The first event of a response is the watcher's previous position.
fn check_events(call: ClientCall<'_>, writes: &WatchedWrites<'_>, findings: &mut Findings) {
    let Some(OpValue::Events(events)) = call.response() else {
        return;
    };
    let [RecordedEvent::Progress { at: from }, events @ ..] = &events[..] else {
        return;
    };
    let mut through = *from;
    let mut seen = BTreeSet::new();
    for event in events {
        let (at, changes) = match event {
            RecordedEvent::Changes { at, changes } => (*at, &changes[..]),
            RecordedEvent::Progress { at } => (*at, &[][..]),
            RecordedEvent::Row { .. } => continue,
        };
        if at < through || (at == through && !changes.is_empty()) {
            findings.anomaly(REORDERED, || {
                (
                    call.indexes(),
                    format!("Revision {at} follows revision {through}."),
                )
            });
        }
        through = through.max(at);
        for change in changes {
            seen.insert(at);
            if ranges::item_number(&change.key).is_some() {
                continue;
            }
            let write = change
                .value
                .and_then(|value| writes.by_value.get(&(change.key.as_str(), value)));
            if !write.is_some_and(|write| {
                write.outcome() != OpType::Fail && write.timestamp().is_none_or(|own| own == at)
            }) {
                findings.anomaly(UNEXPECTED, || {
                    (
                        call.indexes(),
                        format!("No write explains {change:?} at revision {at}."),
                    )
                });
            }
        }
    }
    findings.add("events", seen.len() as u64);
    let before_last = events.iter().rev().skip(1);
    let unrequested = before_last.filter(|event| matches!(event, RecordedEvent::Progress { .. }));
    findings.add(
        "unrequested progress notifications",
        unrequested.count() as u64,
    );
    let watches_all = *call.argument() == OpValue::Nil;
    let has_progress = matches!(events.last(), Some(RecordedEvent::Progress { .. }));
    for (at, write) in writes.by_revision.range(from + 1..) {
        let indexes = || [call.indexes(), write.indexes()].concat();
        if *at <= through && watches_all && !seen.contains(at) {
            findings.anomaly(MISSING, || {
                (
                    indexes(),
                    format!("The events from {from} to {through} lack revision {at}."),
                )
            });
        } else if *at > through && has_progress && write.end < call.start {
            findings.anomaly(STALE_PROGRESS, || {
                (
                    indexes(),
                    format!("Revision {at} was acknowledged, but the progress is {through}."),
                )
            });
        }
    }
}

fn field(call: &ClientCall<'_>, name: &str) -> i64 {
    call.response().map_or(0, |response| response.field(name))
}

fn check_lease(call: ClientCall<'_>, findings: &mut Findings) {
    let keys = field(&call, "keys");
    let guaranteed_ms = field(&call, "guaranteed-ms");
    findings.add("reads of guaranteed leases", u64::from(guaranteed_ms > 0));
    if keys == 1 {
        findings.anomaly(PARTIAL_EXPIRY, || {
            (
                call.indexes(),
                "Only one of the two keys of a lease exists.".into(),
            )
        });
    } else if keys == 0 && guaranteed_ms > 0 {
        findings.anomaly(EARLY_EXPIRY, || {
            (
                call.indexes(),
                format!("The keys were deleted at least {guaranteed_ms} ms too early."),
            )
        });
    }
}

fn check_lock(mut holders: Vec<ClientCall<'_>>, findings: &mut Findings) {
    holders.sort_by_key(|holder| field(holder, "token"));
    findings.stat(
        "rejected fencing tokens",
        holders
            .iter()
            .filter(|holder| field(holder, "written") == 0)
            .count(),
    );
    let mut shared = |a: &ClientCall<'_>, b: &ClientCall<'_>, what: &str| {
        let text = format!(
            "The holders with the tokens {} and {} {what}.",
            field(a, "token"),
            field(b, "token")
        );
        findings.anomaly(SHARED_LOCK, || ([a.indexes(), b.indexes()].concat(), text));
    };
    for pair in holders.windows(2) {
        if field(&pair[0], "acquired").max(field(&pair[0], "written"))
            >= field(&pair[1], "acquired")
        {
            shared(
                &pair[0],
                &pair[1],
                "have held the lock at the same revision",
            );
        }
    }
    holders.retain(|holder| field(holder, "written") > 0);
    for pair in holders
        .windows(2)
        .filter(|pair| field(&pair[0], "read") >= field(&pair[1], "read"))
    {
        shared(
            &pair[0],
            &pair[1],
            "have both written, but the second one has not read the first one's value",
        );
    }
}
