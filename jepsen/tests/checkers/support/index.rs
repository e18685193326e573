//! Operations on indexes, and how the simple store in the parent module executes them.

use std::collections::BTreeMap;

use kvorum_jepsen::check::{BY_TEAM, COUNT_BY_TEAM, SUM_BY_TEAM, TEAMS, team};
use kvorum_jepsen::history::{Function, IndexContents, MicroOp, Op, OpValue, QueryArgs};
use rand::RngExt;
use rand::rngs::SmallRng;

/// How many recent states of the rows are kept. A query of the simulated index can use any of them. The
/// newest state is the current one, so the index lags behind by up to three transactions.
pub const BEHIND: usize = 4;

/// Returns a random operation on rows or indexes. Half of the queries have the minimum timestamp `now`.
pub fn op(rng: &mut SmallRng, fresh: i64, now: u64) -> Op {
    let index = [BY_TEAM, COUNT_BY_TEAM, SUM_BY_TEAM][rng.random_range(0..3)];
    match rng.random_range(0..100) {
        0..50 => {
            let mut steps: Vec<MicroOp> = Vec::new();
            for step in 0..rng.random_range(1..4) {
                let key = format!("k{}", rng.random_range(0..10));
                if steps.iter().any(|other| other.key() == key) {
                    continue;
                }
                let value = (fresh * 3 + step) * TEAMS + rng.random_range(0..TEAMS);
                let is_removal = rng.random_ratio(1, 4);
                steps.push(if is_removal {
                    MicroOp::delete(key)
                } else {
                    MicroOp::write(key, value)
                });
            }
            Op::invoke(0, Function::Txn, OpValue::Txn(steps))
        }
        50..96 => {
            let group = rng.random_ratio(1, 2).then(|| rng.random_range(1..TEAMS));
            let at_least = rng.random_ratio(1, 2).then_some(now);
            Op::invoke(
                0,
                Function::Query,
                OpValue::Query(QueryArgs { group, at_least }),
            )
            .with_key(index)
        }
        96..98 => Op::invoke(0, Function::Dump, OpValue::Nil).with_key(index),
        _ => Op::invoke(0, Function::Read, OpValue::Nil),
    }
}

pub fn final_reads() -> Vec<Op> {
    let indexes = [BY_TEAM, COUNT_BY_TEAM, SUM_BY_TEAM].into_iter();
    indexes
        .map(|index| Op::invoke(0, Function::Dump, OpValue::Nil).with_key(index))
        .collect()
}

/// Returns the completion of an operation on an index. Queries without a minimum timestamp use `recent`,
/// which contains the rows at a recent timestamp. This simulates an index that lags behind. All other
/// operations use the current `rows`, with the timestamp `now`.
pub fn response(
    op: &Op,
    now: u64,
    recent: &(u64, BTreeMap<String, i64>),
    rows: &BTreeMap<String, i64>,
) -> Op {
    let index = op.key.as_deref().expect("an index is named");
    if let OpValue::Query(QueryArgs { group, at_least }) = &op.value {
        let (at, rows) = match at_least {
            Some(_) => (now, rows),
            None => (recent.0, &recent.1),
        };
        return op
            .ok(OpValue::Results(found(index, *group, rows)))
            .with_timestamp(at);
    }
    let stored: BTreeMap<String, String> = found(index, None, rows)
        .into_iter()
        .map(|(name, number)| (name, number.to_string()))
        .collect();
    let dump = IndexContents {
        rows: rows.clone(),
        stored: stored.clone(),
        computed: stored,
    };
    op.ok(OpValue::Dump(dump)).with_timestamp(now)
}

/// Returns the results of a query, in the order of the index.
fn found(index: &str, group: Option<i64>, rows: &BTreeMap<String, i64>) -> Vec<(String, i64)> {
    let mut found = Vec::new();
    for requested in (1..TEAMS).filter(|team| group.is_none_or(|group| group == *team)) {
        let mut of_team: Vec<(&String, i64)> = rows
            .iter()
            .map(|(key, value)| (key, *value))
            .filter(|(_, value)| team(*value) == Some(requested))
            .collect();
        of_team.sort_by_key(|(_, value)| *value);
        match index {
            BY_TEAM => found.extend(of_team.into_iter().map(|(key, value)| (key.clone(), value))),
            _ if of_team.is_empty() => {}
            COUNT_BY_TEAM => found.push((requested.to_string(), of_team.len() as i64)),
            _ => found.push((
                requested.to_string(),
                of_team.iter().map(|(_, value)| value).sum(),
            )),
        }
    }
    found
}

/// Mutations of a result. Each is listed with the anomaly that it causes.
pub const MUTATIONS: [(&str, &str); 6] = [
    ("result before a write", "missed-own-write"),
    ("missing result", "wrong-answer"),
    ("duplicate result", "wrong-answer"),
    ("swapped results", "wrong-answer"),
    ("older watermark", "stale-watermark"),
    ("changed index entry", "index-differs"),
];

/// Mutates one result in a copy of `ops`. Skips the first `skip` results to which the mutation applies.
/// Returns `None` if there are no more such results.
pub fn mutate(ops: &[Op], mutation: &str, skip: usize) -> Option<Vec<Op>> {
    let mut ops = ops.to_vec();
    let mutated = (0..ops.len())
        .filter_map(|position| Some((position, mutated(&ops, position, mutation)?)))
        .nth(skip)?;
    ops[mutated.0] = mutated.1;
    Some(ops)
}

fn mutated(ops: &[Op], position: usize, mutation: &str) -> Option<Op> {
    let mut op = ops[position].clone();
    let invoke = ops[..position]
        .iter()
        .rfind(|other| other.process == op.process && other.f == op.f);
    let requested = match (invoke.map(|invoke| &invoke.value), &op.value) {
        (Some(OpValue::Query(query)), OpValue::Results(_)) => Some(query),
        (_, OpValue::Dump(_)) => None,
        _ => return None,
    };
    match (&mut op.value, mutation) {
        (OpValue::Results(found), "result before a write") => {
            let of = requested?;
            let at_least = requested?.at_least?;
            // Find an older result to return instead: one from an earlier query of the same index, with a
            // lower timestamp than this query requires.
            let of_index =
                |other: &&Op| matches!(other.value, OpValue::Results(_)) && other.key == op.key;
            let older = ops[..position].iter().filter(of_index).rfind(|other| {
                let begun = ops[..position].iter().rfind(|begun| {
                    begun.process == other.process
                        && begun.index < other.index
                        && begun.f == Function::Query
                });
                let is_alike = match begun.map(|begun| &begun.value) {
                    Some(OpValue::Query(query)) => query.group == of.group,
                    _ => false,
                };
                is_alike && other.timestamp < Some(at_least) && other.value != ops[position].value
            })?;
            let OpValue::Results(before) = &older.value else {
                return None;
            };
            // With the older result, the checker must report `missed-own-write`. Skip this query if there
            // were transactions between its minimum timestamp and its actual timestamp. The older result
            // lacks their writes too, so the checker may report `wrong-answer` instead.
            let changed = ops[..position].iter().any(|other| {
                other.f == Function::Txn
                    && other.timestamp > Some(at_least)
                    && other.timestamp <= op.timestamp
            });
            if changed {
                return None;
            }
            found.clone_from(before);
        }
        // Use only queries without a minimum timestamp. In other queries, a missing row could also be
        // reported as `missed-own-write`.
        (OpValue::Results(found), "missing result")
            if requested?.at_least.is_none() && !found.is_empty() =>
        {
            found.remove(0);
        }
        (OpValue::Results(found), "duplicate result") => found.push(found.last()?.clone()),
        (OpValue::Results(found), "swapped results") if found.len() > 1 => found.swap(0, 1),
        (OpValue::Results(_), "older watermark") => {
            op.timestamp = requested?.at_least?.checked_sub(1)
        }
        (OpValue::Dump(dump), "changed index entry") => dump.stored.values_mut().next()?.push('0'),
        _ => return None,
    }
    Some(op)
}
