//! Checks that each reader receives the committed rows of its tenant exactly once, and in commit order.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::{
    ClientWrite, DUPLICATE_ROW, Findings, MISSED_ROW, OUT_OF_ORDER, SEQUENCE, UNEXPECTED_ROW,
    WRONG_TIMESTAMP, inserted_rows, report, returned_rows,
};
use crate::history::{ClientCall, Function, History, OpValue, QueryArgs};

#[derive(Clone, Copy)]
struct InsertedRow<'a> {
    key: &'a str,
    tenant: i64,
    write: ClientWrite<'a>,
}

struct Trail<'a> {
    by_key: HashMap<&'a str, InsertedRow<'a>>,
    /// Sorted by commit timestamp.
    committed: Vec<InsertedRow<'a>>,
}

pub(super) fn check(
    history: &History,
    writes: &[ClientWrite<'_>],
    min_ok: u64,
    findings: &mut Findings,
) {
    let trail = Trail::new(writes);
    let mut readers = BTreeMap::<&str, Vec<ClientCall<'_>>>::new();
    for call in history.calls().filter(ClientCall::is_ok) {
        match call.f() {
            Function::Query => readers.entry(call.key()).or_default().push(call),
            Function::Read => trail.check_scan(&call, findings),
            _ => {}
        }
    }

    let mut received = 0;
    for queries in readers.values_mut() {
        queries.sort_by_key(sequence);
        received += trail.check_reader(queries, findings);
    }
    findings.require("a row that a reader received", received as u64, min_ok);
}

impl<'a> Trail<'a> {
    fn new(writes: &[ClientWrite<'a>]) -> Self {
        let mut rows = Vec::new();
        for write in writes.iter().copied() {
            rows.extend(inserted_rows(&write.call).map(|(key, tenant)| InsertedRow {
                key,
                tenant,
                write,
            }));
        }
        let by_key = rows.iter().map(|row| (row.key, *row)).collect();
        rows.retain(|row| row.write.commit_ts().is_some());
        rows.sort_by_key(|row| row.write.commit_ts());
        Self {
            by_key,
            committed: rows,
        }
    }

    /// Checks the successful queries of one reader, in their order. Returns the number of its rows.
    fn check_reader(&self, queries: &[ClientCall<'_>], findings: &mut Findings) -> usize {
        let tenant = queries.first().and_then(|query| arguments(query)?.group);
        let is_own = |row: &&InsertedRow<'_>| tenant == Some(row.tenant);
        let mut due = self.committed.iter().filter(is_own).peekable();
        let mut received = HashSet::new();
        let mut newest_ts = 0;
        for query in queries {
            let rows = returned_rows(query);
            let resumes_transaction = rows.first().is_some_and(|(_, at)| *at == newest_ts);
            findings.add(
                "queries that resumed within a transaction",
                resumes_transaction.into(),
            );
            for (key, at) in rows {
                self.check_row(query, key, at, findings);
                if !received.insert(key) {
                    let why = format!("The reader has already received {key}.");
                    report(findings, DUPLICATE_ROW, &[*query], &why);
                } else if at < newest_ts {
                    let why = format!("{key} follows a row with the timestamp {newest_ts}.");
                    report(findings, OUT_OF_ORDER, &[*query], &why);
                }
                newest_ts = newest_ts.max(at);
            }

            // Further rows can have the timestamp of the newest one.
            let passed_ts = Some(newest_ts.saturating_sub(1)).max(self.complete_up_to(query));
            while let Some(row) = due.next_if(|row| row.write.commit_ts() <= passed_ts) {
                if !received.contains(row.key) {
                    report_missed(row, query, findings);
                }
            }
        }
        received.len()
    }

    fn check_scan(&self, scan: &ClientCall<'_>, findings: &mut Findings) {
        let rows: BTreeMap<&str, u64> = returned_rows(scan).into_iter().collect();
        for (key, at) in &rows {
            self.check_row(scan, key, *at, findings);
        }
        let passed_ts = self.complete_up_to(scan);
        for row in &self.committed {
            if row.write.commit_ts() <= passed_ts && !rows.contains_key(row.key) {
                report_missed(row, scan, findings);
            }
        }
    }

    /// Checks that a row which a query or a scan has returned matches its transaction.
    fn check_row(&self, call: &ClientCall<'_>, key: &str, at: u64, findings: &mut Findings) {
        let Some(row) = self
            .by_key
            .get(key)
            .filter(|row| row.write.call.start < call.end)
        else {
            let why = format!("No client had inserted {key}.");
            return report(findings, UNEXPECTED_ROW, &[*call], &why);
        };
        let tenant = arguments(call).and_then(|arguments| arguments.group);
        let (anomaly, why) = match row.write.commit_ts() {
            None => (UNEXPECTED_ROW, "belongs to a failed transaction"),
            Some(_) if tenant.is_some_and(|tenant| tenant != row.tenant) => {
                (UNEXPECTED_ROW, "belongs to another tenant")
            }
            Some(commit_ts) if commit_ts != at => (
                WRONG_TIMESTAMP,
                "doesn't have the timestamp of its transaction",
            ),
            Some(_) => return,
        };
        report(
            findings,
            anomaly,
            &[row.write.call, *call],
            &format!("{key} {why}."),
        );
    }

    /// Returns the timestamp up to which no row may be missing after a query or a scan.
    fn complete_up_to(&self, call: &ClientCall<'_>) -> Option<u64> {
        let may_be_stale = arguments(call).is_some_and(|arguments| arguments.at_least.is_none());
        if may_be_stale {
            return call.timestamp();
        }
        let acknowledged = self
            .committed
            .iter()
            .rfind(|row| row.write.call.end < call.start);
        acknowledged
            .and_then(|row| row.write.commit_ts())
            .max(call.timestamp())
    }
}

fn report_missed(row: &InsertedRow<'_>, call: &ClientCall<'_>, findings: &mut Findings) {
    let why = format!("{} was committed, but has been skipped.", row.key);
    report(findings, MISSED_ROW, &[row.write.call, *call], &why);
}

fn arguments<'a>(call: &ClientCall<'a>) -> Option<&'a QueryArgs> {
    match call.argument() {
        OpValue::Query(arguments) => Some(arguments),
        _ => None,
    }
}

fn sequence(query: &ClientCall<'_>) -> Option<i64> {
    let Some(OpValue::Results(results)) = query.response() else {
        return None;
    };
    let (name, number) = results.first()?;
    (name == SEQUENCE).then_some(*number)
}
