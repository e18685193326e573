//! Checker for the `bank` workload: transfers never change the sum of all balances.
//!
//! The workload follows Jepsen's [bank test].
//!
//! [bank test]: https://github.com/jepsen-io/jepsen/blob/HEAD/jepsen/src/jepsen/tests/bank.clj

use std::collections::BTreeMap;

use super::bounds::{Addition, SumBounds};
use super::result::Findings;
use super::{CheckOptions, CheckResult, Checker, show};
use crate::history::{ClientCall, Function, History, OpType, OpValue};

const WRONG_TOTAL: &str = "wrong-total";
const NEGATIVE: &str = "negative-balance";
const WRONG_ACCOUNTS: &str = "wrong-accounts";
const WRONG_BALANCE: &str = "wrong-balance";

/// Checks `transfer` (moves money between two accounts) and `read` (returns all balances at one snapshot).
///
/// The first `write` with a map of balances opens the accounts. If this write succeeded, the checker ignores
/// reads that started before its completion. If its outcome is unknown, reads may return no accounts at
/// first. The checker ignores such reads until another read has returned accounts.
///
/// - `wrong-total`: the balances of a read do not add up to the total.
/// - `negative-balance`: an account has a negative balance, although the options do not allow this.
/// - `wrong-accounts`: a read omits an account, or returns an unknown one.
/// - `wrong-balance`: the transfers do not explain a balance. A balance must include all transfers that
///   finished before the read started, and no transfers that started after the read finished. It may include
///   concurrent transfers. This is checked only if the history contains the opening balances.
#[derive(Clone, Debug)]
pub struct BankChecker {
    options: CheckOptions,
}

type Balances = BTreeMap<String, i64>;

impl BankChecker {
    pub fn new(options: CheckOptions) -> Self {
        BankChecker { options }
    }
}

impl Checker for BankChecker {
    fn name(&self) -> &'static str {
        "bank"
    }

    fn anomalies(&self) -> &'static [&'static str] {
        &[WRONG_TOTAL, NEGATIVE, WRONG_ACCOUNTS, WRONG_BALANCE]
    }

    fn check(&self, history: &History) -> CheckResult {
        let mut findings = Findings::new(history, self.anomalies());
        let calls: Vec<ClientCall<'_>> = history.calls().collect();
        let opening = opening(&calls);
        let snapshots: Vec<(&ClientCall<'_>, &Balances)> = calls
            .iter()
            .filter(|call| call.f() == Function::Read)
            .filter_map(snapshot)
            .collect();
        let (begin, seen_at) = match opening {
            Some((call, _)) if call.is_ok() => (call.end, call.end),
            Some((call, _)) => {
                let seen = snapshots
                    .iter()
                    .filter(|(_, balances)| !balances.is_empty());
                (
                    call.start,
                    seen.map(|(read, _)| read.end).min().unwrap_or(usize::MAX),
                )
            }
            None => (0, 0),
        };
        let is_checked = |read: &ClientCall<'_>, balances: &Balances| {
            read.start >= begin && (read.start >= seen_at || !balances.is_empty())
        };
        let reads: Vec<(&ClientCall<'_>, &Balances)> = snapshots
            .into_iter()
            .filter(|(read, balances)| is_checked(read, balances))
            .collect();
        if let Some((_, first)) = reads.first() {
            let model = opening.map_or(*first, |(_, balances)| balances);
            let total = self.options.total.unwrap_or_else(|| sum(model));
            findings.note(format!("The balances must add up to {total}."));
            for (read, balances) in &reads {
                self.check_read(read, balances, model, total, &mut findings);
            }
        }
        if let Some((_, balances)) = opening {
            check_balances(&calls, &reads, balances, &mut findings);
        }
        findings.require_successes(history);
        findings.require("a successful read", reads.len() as u64, self.options.min_ok);
        findings.require_ok(
            "a successful transfer",
            Function::Transfer,
            self.options.min_ok,
        );
        findings.finish()
    }
}

fn opening<'a>(calls: &'a [ClientCall<'a>]) -> Option<(&'a ClientCall<'a>, &'a Balances)> {
    calls
        .iter()
        .filter(|call| call.outcome() != OpType::Fail)
        .find_map(|call| match (call.f(), call.argument()) {
            (Function::Write, OpValue::Map(balances)) => Some((call, balances)),
            _ => None,
        })
}

fn snapshot<'a>(call: &'a ClientCall<'a>) -> Option<(&'a ClientCall<'a>, &'a Balances)> {
    match call.response()? {
        OpValue::Map(balances) => Some((call, balances)),
        _ => None,
    }
}

fn sum(balances: &Balances) -> i64 {
    balances
        .values()
        .fold(0, |sum, balance| sum.saturating_add(*balance))
}

impl BankChecker {
    fn check_read(
        &self,
        read: &ClientCall<'_>,
        balances: &Balances,
        model: &Balances,
        total: i64,
        findings: &mut Findings,
    ) {
        if !balances.keys().eq(model.keys()) {
            findings.anomaly(WRONG_ACCOUNTS, || {
                let names: Vec<&str> = model.keys().map(String::as_str).collect();
                (
                    read.indexes(),
                    format!(
                        "{}\nExpected accounts: {}.",
                        show::call(read),
                        names.join(", ")
                    ),
                )
            });
        }
        let seen = sum(balances);
        if seen != total {
            findings.anomaly(WRONG_TOTAL, || {
                (
                    read.indexes(),
                    format!(
                        "{}\nThe balances add up to {seen}; expected {total}.",
                        show::call(read)
                    ),
                )
            });
        }
        for (account, balance) in balances.iter().filter(|(_, balance)| **balance < 0) {
            if !self.options.allow_negative {
                findings.anomaly(NEGATIVE, || {
                    (
                        read.indexes(),
                        format!(
                            "{}\nThe balance of account {account} is {balance}.",
                            show::call(read)
                        ),
                    )
                });
            }
        }
    }
}

/// Checks that the opening balances and the transfers explain each balance that was read.
fn check_balances(
    calls: &[ClientCall<'_>],
    reads: &[(&ClientCall<'_>, &Balances)],
    opening: &Balances,
    findings: &mut Findings,
) {
    let mut additions: BTreeMap<&str, Vec<Addition>> = BTreeMap::new();
    for call in calls.iter().filter(|call| call.f() == Function::Transfer) {
        let OpValue::Transfer { from, to, amount } = call.argument() else {
            continue;
        };
        for (account, delta) in [(from, amount.saturating_neg()), (to, *amount)] {
            additions
                .entry(account)
                .or_default()
                .extend(Addition::of(call, delta));
        }
    }
    for (account, opened) in opening {
        let bounds = SumBounds::new(additions.get(account.as_str()).map_or(&[], Vec::as_slice));
        for (read, balances) in reads {
            let Some(balance) = balances.get(account) else {
                continue;
            };
            let (low, high) = bounds.range(read.start, read.end);
            let low = opened.saturating_add(low);
            let high = opened.saturating_add(high);
            if *balance < low || *balance > high {
                findings.anomaly(WRONG_BALANCE, || {
                    let text = format!(
                        "{}\nThe balance of account {account} is {balance}, but the transfers before and \
                         during this read allow only {low} to {high}.",
                        show::call(read)
                    );
                    (read.indexes(), text)
                });
            }
        }
    }
}
