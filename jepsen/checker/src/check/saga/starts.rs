//! Checks the operations that start, cancel and list sagas.

use super::collect::{SagaOps, SagaOpsById, is_closed};
use super::templates::row_key;
use super::{ABORTED, CANCEL, DUPLICATE_START, Findings, LIST, LOST, TORN};
use crate::check::show;
use crate::history::saga::{SagaSnapshot, SagaValue};
use crate::history::{ClientCall, OpType, OpValue};

pub(super) fn check(collected: &SagaOpsById<'_>, findings: &mut Findings) {
    for (id, saga) in &collected.sagas {
        let Some((last, read)) = saga.last else {
            continue;
        };
        match read {
            None => absent(id, saga, &last, findings),
            // Child sagas are started by their parents, so the history contains no `start` operations for
            // them.
            Some(read) if !read.parent.is_empty() => {}
            Some(read) => {
                present(id, saga, &last, read, findings);
                cancels(id, saga, &last, read, findings);
            }
        }
        if let Some((rows, values)) = &collected.rows {
            with_rows(id, saga, &last, read.is_some(), (rows, values), findings);
        }
    }
    lists(collected, findings);
}

fn absent(id: &str, saga: &SagaOps<'_>, last: &ClientCall<'_>, findings: &mut Findings) {
    for (call, _) in saga.starts.iter().filter(|(call, _)| call.is_ok()) {
        findings.anomaly(LOST, || {
            let text = format!(
                "{}\nThe start was acknowledged, but saga {id} does not exist at the end.",
                show::call(call)
            );
            ([call.indexes(), last.indexes()].concat(), text)
        });
    }
}

fn present(
    id: &str,
    saga: &SagaOps<'_>,
    last: &ClientCall<'_>,
    read: &SagaSnapshot,
    findings: &mut Findings,
) {
    let mut possible = saga
        .starts
        .iter()
        .filter(|(call, start)| call.outcome() != OpType::Fail && start.input == read.input);
    if possible.next().is_none() {
        findings.anomaly(ABORTED, || {
            let starts = saga.starts.iter().flat_map(|(call, _)| call.indexes());
            let text = format!(
                "Saga {id} exists with input {}, but every start with this input failed.",
                read.input
            );
            (starts.chain(last.indexes()).collect(), text)
        });
    }
    let acknowledged = || saga.starts.iter().filter(|(call, _)| call.is_ok());
    for (call, start) in acknowledged().filter(|(_, start)| start.input != read.input) {
        findings.anomaly(DUPLICATE_START, || {
            let text = format!(
                "{}\nThe start with input {} was acknowledged, but saga {id} has input {}.",
                show::call(call),
                start.input,
                read.input
            );
            ([call.indexes(), last.indexes()].concat(), text)
        });
    }
    let is_first = |call: &ClientCall<'_>| {
        matches!(
            call.response(),
            Some(OpValue::Saga(SagaValue::Started { already: false }))
        )
    };
    let first: Vec<u64> = acknowledged()
        .filter(|(call, _)| is_first(call))
        .flat_map(|(call, _)| call.indexes())
        .collect();
    if first.len() > 2 {
        findings.anomaly(DUPLICATE_START, || {
            (
                first,
                format!("Several starts claim to have started saga {id}."),
            )
        });
    }
}

fn cancels(
    id: &str,
    saga: &SagaOps<'_>,
    last: &ClientCall<'_>,
    read: &SagaSnapshot,
    findings: &mut Findings,
) {
    let has = |what: &str| read.lines.iter().any(|line| line.event() == what);
    for call in saga.cancels.iter().filter(|call| call.is_ok()) {
        let is_honored = match read.status.as_str() {
            "cancelled" | "compensated" => true,
            "completed" => has("too_late_to_compensate"),
            // A saga that is still open is reported as `unfinished` or `stuck`, and not as a lost cancel.
            status => !is_closed(status),
        };
        let is_recorded = call.response() != Some(&OpValue::Int(1)) || has("cancel_requested");
        if !is_honored || !is_recorded {
            findings.anomaly(CANCEL, || {
                let text = format!(
                    "{}\nThe cancel was acknowledged, but saga {id} is {}{}.",
                    show::call(call),
                    read.status,
                    if is_recorded {
                        ""
                    } else {
                        " and its history does not contain the request"
                    }
                );
                ([call.indexes(), last.indexes()].concat(), text)
            });
        }
    }
}

/// Checks transactions that start a saga and write a row. The row must exist if and only if the transaction
/// started the saga.
fn with_rows(
    id: &str,
    saga: &SagaOps<'_>,
    last: &ClientCall<'_>,
    exists: bool,
    (rows, values): (&ClientCall<'_>, &std::collections::BTreeMap<String, i64>),
    findings: &mut Findings,
) {
    let with_row: Vec<_> = saga
        .starts
        .iter()
        .filter_map(|(call, start)| Some((call, row_key(id, start.row?))))
        .collect();
    let mut present = Vec::new();
    for (call, key) in &with_row {
        let has_row = values.contains_key(key);
        present.extend(has_row.then(|| call.indexes()));
        let why = match (has_row, call.outcome()) {
            (false, OpType::Ok) => "was acknowledged, but its row is missing",
            (true, OpType::Fail) => "failed, but its row exists",
            (true, _) if !exists => "wrote its row, but the saga does not exist",
            _ => continue,
        };
        findings.anomaly(TORN, || {
            let text = format!(
                "{}\nThe transaction that starts saga {id} {why}.",
                show::call(call)
            );
            (
                [call.indexes(), rows.indexes(), last.indexes()].concat(),
                text,
            )
        });
    }
    if present.len() > 1 {
        findings.anomaly(DUPLICATE_START, || {
            let text = format!("{} transactions each started saga {id}.", present.len());
            ([present.concat(), rows.indexes()].concat(), text)
        });
    }
    let alone = saga
        .starts
        .iter()
        .any(|(call, start)| start.row.is_none() && call.outcome() != OpType::Fail);
    if exists
        && present.is_empty()
        && !alone
        && with_row
            .iter()
            .any(|(call, _)| call.outcome() != OpType::Fail)
    {
        findings.anomaly(TORN, || {
            let starts = with_row.iter().flat_map(|(call, _)| call.indexes());
            let text = format!("Saga {id} exists, but the row of its start is missing.");
            (
                starts.chain(rows.indexes()).chain(last.indexes()).collect(),
                text,
            )
        });
    }
}

/// Checks that the results of `list` operations contain exactly the existing sagas, with the correct final
/// status.
fn lists(collected: &SagaOpsById<'_>, findings: &mut Findings) {
    for (call, listed) in &collected.lists {
        let mut wrong = |id: &str, ops: Vec<u64>, why: String| {
            findings.anomaly(LIST, || {
                (
                    [call.indexes(), ops].concat(),
                    format!("{}\nSaga {id} {why}.", show::call(call)),
                )
            });
        };
        for (id, saga) in &collected.sagas {
            let before = saga
                .starts
                .iter()
                .find(|(start, _)| start.is_ok() && start.end < call.start);
            let status = listed.get(*id).map(String::as_str);
            if let (Some((start, _)), None) = (before, status) {
                wrong(
                    id,
                    start.indexes(),
                    "is missing, although it was started before".to_owned(),
                );
            }
            let (Some((last, read)), Some(status)) = (saga.last, status) else {
                continue;
            };
            let Some(read) = read else {
                wrong(
                    id,
                    last.indexes(),
                    format!("is listed as {status}, but does not exist"),
                );
                continue;
            };
            let was_closed = saga.reads.iter().any(|(earlier, read)| {
                earlier.end < call.start && read.is_some_and(|read| is_closed(&read.status))
            });
            if (is_closed(status) || was_closed) && status != read.status {
                wrong(
                    id,
                    last.indexes(),
                    format!(
                        "is listed as {status}, but its final status is {}",
                        read.status
                    ),
                );
            }
        }
    }
}
