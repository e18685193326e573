//! Checker for the `saga` workload: every started saga completes or is fully compensated, in the right order.
//!
//! `collect` gathers the operations of each saga. `starts` checks starts, cancels and lists. `order` checks
//! the order of steps. `effects` checks the final effects. `attempts` checks task attempts and their results.
//! `templates` describes the sagas.

mod attempts;
mod collect;
mod effects;
mod order;
mod starts;
mod templates;

use super::result::Findings;
use super::{CheckOptions, CheckResult, Checker};
use crate::history::{Function, History};

use collect::{SagaOpsById, is_closed};

pub use templates::{
    CHILD, COMPENSATED, SAGA_TEMPLATES, SagaTemplate, StepTemplate, StepWork, count_key, row_key,
    template,
};

const LOST: &str = "lost-start";
const ABORTED: &str = "aborted-start";
const TORN: &str = "torn-start";
const DUPLICATE_START: &str = "duplicate-start";
const LIST: &str = "wrong-list";
const CANCEL: &str = "lost-cancel";
const UNFINISHED: &str = "unfinished";
const STUCK: &str = "stuck";
const MISSING: &str = "missing-effect";
const DUPLICATE_EFFECT: &str = "duplicate-effect";
const LEFTOVER_EFFECT: &str = "leftover-effect";
const MISSING_COMPENSATION: &str = "missing-compensation";
const ORDER: &str = "out-of-order";
const PAST_PIVOT: &str = "compensated-past-pivot";
const WRONG_CHILD: &str = "wrong-child";
const UNRECORDED: &str = "unrecorded-attempt";
const DUPLICATE_DISPATCH: &str = "duplicate-dispatch";
const STALE_COMPLETION: &str = "stale-completion";
const CONFLICTING_COMPLETION: &str = "conflicting-completion";
const CHANGED: &str = "history-changed";

/// Checks `start` (with or without a row in the same transaction), `cancel`, `signal`, `await`, `inspect`
/// (reads a saga and its history), `list`, `work` (a worker executes a task), `effect` (a task calls the
/// external service), `report` (the result of a task is reported, possibly repeatedly), `intervene` (an
/// operator resumes a saga) and `read` (scans all rows). An `inspect` with a number as its argument is the
/// final read of a saga. The last `read` is the final scan.
///
/// The external service is idempotent for each step. After a compensation of a step, or a check that finds no
/// effect, the service rejects all older attempts of this step. The final state of the service therefore
/// shows which effects remain.
///
/// The pivot is the step after which a saga can no longer be compensated.
///
/// - `lost-start`: a start was acknowledged, but the saga does not exist.
/// - `aborted-start`: the saga exists although all of its starts failed.
/// - `torn-start`: a transaction started a saga and wrote a row, but only one of the two exists.
/// - `duplicate-start`: several starts claim to have started the saga, or the input of the saga differs from
///   that of an acknowledged start.
/// - `wrong-list`: the result of a `list` lacks a saga that had been started, contains a saga that does not
///   exist, or shows a wrong final status.
/// - `lost-cancel`: a cancel was acknowledged, but is missing from the saga's history. Also reported if the
///   saga completed and its history does not say that the cancel came too late.
/// - `unfinished`: a saga did not finish, although the cluster was healed and the workers no longer failed.
/// - `stuck`: a saga remained paused, although an operator resumed it.
/// - `missing-effect`: a saga completed, but the effect of a step is missing.
/// - `duplicate-effect`: the transaction of a step was executed or compensated more than once, or compensated
///   but never executed.
/// - `leftover-effect`: a saga was compensated, but the effect of a step remains.
/// - `missing-compensation`: according to the history of a compensated saga, a step that took effect or may
///   have taken effect was not compensated.
/// - `out-of-order`: a step or a compensation started too early. Steps must run in order, and compensations
///   in the reverse order. Also reported if a task started after the saga finished.
/// - `compensated-past-pivot`: a step was compensated although the pivot completed.
/// - `wrong-child`: a child saga finished with a different status than its parent recorded, or a step started
///   two child sagas.
/// - `unrecorded-attempt`: a worker received an attempt that is missing from the saga's history.
/// - `duplicate-dispatch`: two workers received the same attempt.
/// - `stale-completion`: the result of an attempt was accepted, although the task had been dispatched again
///   or the saga had finished.
/// - `conflicting-completion`: an attempt finished twice, two attempts of a task succeeded, or an output
///   changed later.
/// - `history-changed`: lines of a saga's history were changed or removed, or its final status changed.
#[derive(Clone, Debug)]
pub struct SagaChecker {
    options: CheckOptions,
}

impl SagaChecker {
    pub fn new(options: CheckOptions) -> Self {
        Self { options }
    }
}

impl Checker for SagaChecker {
    fn name(&self) -> &'static str {
        "saga"
    }

    fn anomalies(&self) -> &'static [&'static str] {
        &[
            LOST,
            ABORTED,
            TORN,
            DUPLICATE_START,
            LIST,
            CANCEL,
            UNFINISHED,
            STUCK,
            MISSING,
            DUPLICATE_EFFECT,
            LEFTOVER_EFFECT,
            MISSING_COMPENSATION,
            ORDER,
            PAST_PIVOT,
            WRONG_CHILD,
            UNRECORDED,
            DUPLICATE_DISPATCH,
            STALE_COMPLETION,
            CONFLICTING_COMPLETION,
            CHANGED,
        ]
    }

    /// Only the final reads show that sagas have finished, so this counts their starts.
    fn needs_more_work(&self, history: &History) -> bool {
        super::successful_keys(history, Function::Start) < self.options.min_ok.min(10)
    }

    fn check(&self, history: &History) -> CheckResult {
        let mut findings = Findings::new(history, self.anomalies());
        findings.require_successes(history);
        let collected = SagaOpsById::of(history);
        starts::check(&collected, &mut findings);
        let mut ends = 0;
        for (ended, saga) in collected.ended() {
            let replay = order::check(&ended, &mut findings);
            attempts::check_reads(&ended, saga, &mut findings);
            attempts::check_attempts(&ended, saga, &mut findings);
            attempts::check_reports(&ended, saga, &mut findings);
            order::check_service(&ended, saga, &mut findings);
            let status = ended.read.status.as_str();
            findings.add(&format!("sagas {status}"), 1);
            if !is_closed(status) {
                let name = if status == "paused" {
                    STUCK
                } else {
                    UNFINISHED
                };
                findings.anomaly(name, || {
                    let text = format!(
                        "Saga {} ({}) is {status} at the end.",
                        ended.id, ended.template.name
                    );
                    (ended.call.indexes(), text)
                });
                continue;
            }
            ends += 1;
            effects::check_history(&ended, &replay, &mut findings);
            effects::check_service(&ended, saga, &mut findings);
            if let Some((call, rows)) = &collected.rows {
                effects::check_store(&ended, (call, rows), &mut findings);
            }
        }
        effects::check_children(&collected, &mut findings);
        let unread = collected
            .sagas
            .values()
            .filter(|saga| saga.last.is_none())
            .count();
        if unread > 0 {
            findings.caveat(format!("The final read of {unread} sagas is missing."));
        }
        if collected.rows.is_none() {
            findings.caveat("The final scan of all rows is missing.");
        }
        let attempts = collected
            .sagas
            .values()
            .map(|saga| saga.attempts.len())
            .sum();
        let effects = collected
            .sagas
            .values()
            .map(|saga| saga.effects.len())
            .sum();
        findings.stat("attempts", attempts);
        findings.stat("effects", effects);
        findings.require("a finished saga", ends, self.options.min_ok.min(10));
        findings.finish()
    }
}
