//! Checker for the `changelog` workload: each subscriber receives every transaction exactly once, atomically
//! and in commit order.
//!
//! `collect` gathers the transactions of clients and the events of subscribers, and `order` checks the events
//! of each subscriber separately. One of the subscribers receives every change. `matching` compares its
//! events with the clients' transactions, `replay` compares them with scans, and `subscribers` compares them
//! with the events of the other subscribers.

mod collect;
mod matching;
mod order;
mod replay;
mod subscribers;

use super::result::Findings;
use super::{CheckOptions, CheckResult, Checker};
use crate::history::{History, OpType};

use collect::ChangelogOps;

const DUPLICATE: &str = "duplicate-delivery";
const TORN: &str = "torn-transaction";
const OUT_OF_ORDER: &str = "out-of-order";
const LOST: &str = "lost-transaction";
const UNWRITTEN: &str = "unwritten-transaction";
const ABORTED: &str = "aborted-transaction";
const SHARED: &str = "shared-timestamp";
const WRONG_SUM: &str = "wrong-sum";
const WRONG_BEFORE: &str = "wrong-before-image";
const WRONG_REPLAY: &str = "wrong-replay";
const WRONG_ROWS: &str = "wrong-rows";
const DIFFER: &str = "subscribers-differ";

/// Checks three kinds of operations: `txn` executes a transaction with puts, additions and deletions; `read`
/// scans all rows at a timestamp; `consume` receives the events of a subscription.
///
/// All values and deltas that are written to a key are unique, so the checker can find the transaction that
/// made a change. One subscriber must receive every change. Its events are compared with the clients'
/// transactions, and with the events of all other subscribers.
///
/// The first operation of a subscriber contains the arguments of its subscription. The store regularly
/// reports the progress of a subscriber: a timestamp up to which it has received all transactions.
///
/// - `duplicate-delivery`: a subscriber received a transaction twice, at the same or at different timestamps.
/// - `torn-transaction`: a transaction was delivered in parts, or the delivered changes differ from the
///   client's writes.
/// - `out-of-order`: a transaction was delivered after the subscriber had already reached a higher timestamp,
///   or the progress of a subscriber decreased.
/// - `lost-transaction`: an acknowledged transaction was not delivered, although the progress has passed its
///   timestamp.
/// - `unwritten-transaction`: a transaction was delivered that no client executed, or its timestamp differs
///   from the one that the client received.
/// - `aborted-transaction`: a failed transaction was delivered.
/// - `shared-timestamp`: two transactions were acknowledged with the same timestamp.
/// - `wrong-sum`: the result of an addition is not the previous value plus the delta.
/// - `wrong-before-image`: the previous value in a change is missing or does not match the earlier changes.
/// - `wrong-replay`: applying all changes up to a timestamp does not result in the rows that a scan at this
///   timestamp returned.
/// - `wrong-rows`: the rows of a subscriber's initial scan do not match the changes up to its timestamp.
/// - `subscribers-differ`: a subscriber received different changes to its keys than the subscriber that
///   receives every change.
#[derive(Clone, Debug)]
pub struct ChangelogChecker {
    options: CheckOptions,
}

impl ChangelogChecker {
    pub fn new(options: CheckOptions) -> Self {
        Self { options }
    }
}

impl Checker for ChangelogChecker {
    fn name(&self) -> &'static str {
        "changelog"
    }

    fn anomalies(&self) -> &'static [&'static str] {
        &[
            DUPLICATE,
            TORN,
            OUT_OF_ORDER,
            LOST,
            UNWRITTEN,
            ABORTED,
            SHARED,
            WRONG_SUM,
            WRONG_BEFORE,
            WRONG_REPLAY,
            WRONG_ROWS,
            DIFFER,
        ]
    }

    fn check(&self, history: &History) -> CheckResult {
        let mut findings = Findings::new(history, self.anomalies());
        findings.require_successes(history);
        let collected = ChangelogOps::of(history, &mut findings);
        let streams: Vec<_> = collected
            .subscribers
            .iter()
            .map(|subscriber| order::check(subscriber, &mut findings))
            .collect();
        let mut counts = (0, 0);
        match streams.iter().find(|stream| stream.subscriber.is_whole()) {
            Some(whole) => {
                counts = matching::check(whole, &collected, &mut findings);
                for other in streams
                    .iter()
                    .filter(|other| other.subscriber.name != whole.subscriber.name)
                {
                    subscribers::check(whole, other, &mut findings);
                }
            }
            None => findings.caveat("No subscriber received every change to every key."),
        }
        let (delivered, compared) = counts;
        findings.stat("transactions delivered", delivered);
        findings.stat("reads compared", compared);
        findings.stat(
            "transactions of unknown outcome",
            collected.count(OpType::Info),
        );
        let min_ok = self.options.min_ok;
        findings.require("a delivered transaction", delivered as u64, min_ok);
        findings.require("a compared read", compared as u64, min_ok.min(5));
        findings.finish()
    }
}
