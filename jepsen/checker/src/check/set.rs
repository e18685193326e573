//! Checker for the `set` workload: every read returns all elements that were added before the read started.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::result::Findings;
use super::{CheckOptions, CheckResult, Checker, show};
use crate::history::{ClientCall, Function, History, OpType, OpValue};

const LOST: &str = "lost-element";
const STALE: &str = "stale-read";
const UNWRITTEN: &str = "unwritten-element";
const ABORTED: &str = "aborted-element";
const DUPLICATE: &str = "duplicate-element";
const FORK: &str = "long-fork";

/// Checks `add` (adds a unique element) and `read` (returns all elements), for each key separately.
///
/// An element becomes visible when its `add` is acknowledged, or when a read that returned the element
/// finishes. The snapshot of a read was taken after the start of the read, and after the start of the `add`
/// of each returned element.
///
/// - `lost-element`: the last read misses an element that was visible before its snapshot.
/// - `stale-read`: a read misses an element that was visible before its snapshot, but a later read returns
///   it.
/// - `long-fork`: each of two reads has an element that the other one misses.
/// - `unwritten-element`: a read returns an element that was never added, or whose `add` had not started yet.
/// - `aborted-element`: a read returns an element whose `add` failed.
/// - `duplicate-element`: a read returns an element twice.
#[derive(Clone, Debug)]
pub struct SetChecker {
    options: CheckOptions,
}

impl SetChecker {
    pub fn new(options: CheckOptions) -> Self {
        SetChecker { options }
    }
}

impl Checker for SetChecker {
    fn name(&self) -> &'static str {
        "set"
    }

    fn anomalies(&self) -> &'static [&'static str] {
        &[LOST, STALE, UNWRITTEN, ABORTED, DUPLICATE, FORK]
    }

    fn check(&self, history: &History) -> CheckResult {
        let mut findings = Findings::new(history, self.anomalies());
        let mut keys: BTreeMap<&str, Vec<ClientCall<'_>>> = BTreeMap::new();
        for call in history.calls() {
            keys.entry(call.key()).or_default().push(call);
        }
        for calls in keys.values() {
            check_set(calls, &mut findings);
        }
        findings.require_successes(history);
        findings.require_ok("a successful read", Function::Read, self.options.min_ok);
        findings.require_ok("a successful add", Function::Add, self.options.min_ok);
        findings.finish()
    }
}

struct SetElement<'a> {
    value: i64,
    add: ClientCall<'a>,
    /// The position in the history at which the element became visible. All later snapshots must contain it.
    visible_at: usize,
}

/// Maps the value of each element to its index in the list of elements. Usually, the values are close
/// together, and this is a table. Otherwise, it is a hash map.
enum ElementIndex {
    Table { min: i64, index_of: Vec<u32> },
    Map(HashMap<i64, u32>),
}

impl ElementIndex {
    fn new(elements: &[SetElement<'_>]) -> Self {
        let values = || elements.iter().map(|element| element.value);
        let numbered = || values().zip(0_u32..);
        let min = values().min().unwrap_or(0);
        let max = values().max().unwrap_or(0);
        let width = max.abs_diff(min);
        if width > 16 * elements.len() as u64 {
            return ElementIndex::Map(numbered().collect());
        }
        let mut index_of = vec![u32::MAX; width as usize + 1];
        for (value, position) in numbered() {
            index_of[value.abs_diff(min) as usize] = position;
        }
        ElementIndex::Table { min, index_of }
    }

    fn get(&self, value: i64) -> Option<usize> {
        match self {
            ElementIndex::Map(map) => map.get(&value).map(|position| *position as usize),
            ElementIndex::Table { min, .. } if value < *min => None,
            ElementIndex::Table { min, index_of } => {
                let position = index_of
                    .get(value.abs_diff(*min) as usize)
                    .filter(|position| **position != u32::MAX)?;
                Some(*position as usize)
            }
        }
    }
}

fn check_set<'a>(calls: &[ClientCall<'a>], findings: &mut Findings) {
    let mut elements: Vec<SetElement<'a>> = Vec::new();
    for call in calls {
        let (Function::Add, OpValue::Int(value)) = (call.f(), call.argument()) else {
            continue;
        };
        let visible_at = if call.is_ok() { call.end } else { usize::MAX };
        elements.push(SetElement {
            value: *value,
            add: *call,
            visible_at,
        });
    }
    let index_of = ElementIndex::new(&elements);
    for (position, element) in elements.iter().enumerate() {
        let Some(other) = index_of
            .get(element.value)
            .filter(|other| *other != position)
        else {
            continue;
        };
        findings.caveat(format!(
            "Element {} is added more than once, so it cannot be checked: {} and {}.",
            element.value,
            show::call(&element.add),
            show::call(&elements[other].add)
        ));
    }
    let mut reads: Vec<(ClientCall<'a>, &'a [i64])> = Vec::new();
    for call in calls.iter().filter(|call| call.f() == Function::Read) {
        match call.response() {
            Some(OpValue::List(seen)) => reads.push((*call, seen)),
            Some(OpValue::Nil) => reads.push((*call, &[])),
            _ => {}
        }
    }
    // For each element, the number of the last read that returned it, or 0 if there is none. If this is
    // already the number of the current read, the read returns the element twice.
    let mut readers = vec![0; elements.len()];
    for (number, (read, seen)) in (1..).zip(&reads) {
        for value in *seen {
            let position = index_of.get(*value);
            if let Some(position) = position
                && std::mem::replace(&mut readers[position], number) == number
            {
                findings.anomaly(DUPLICATE, || {
                    (
                        read.indexes(),
                        format!(
                            "{}\nElement {value} is returned more than once.",
                            show::call(read)
                        ),
                    )
                });
            }
            check_element(
                read,
                *value,
                position.map(|position| &mut elements[position]),
                findings,
            );
        }
    }
    check_presence(&elements, &index_of, &reads, findings);
    check_fork(&elements, &index_of, &reads, findings);
}

/// Checks an element that a read returned: its `add` must have started, and must not have failed. Also
/// records when the element became visible.
fn check_element(
    read: &ClientCall<'_>,
    value: i64,
    element: Option<&mut SetElement<'_>>,
    findings: &mut Findings,
) {
    match element {
        Some(element) if element.add.outcome() == OpType::Fail => findings.anomaly(ABORTED, || {
            let text = format!(
                "{}\n{}\nThe add of element {value} failed.",
                show::call(&element.add),
                show::call(read)
            );
            (
                element
                    .add
                    .indexes()
                    .into_iter()
                    .chain(read.indexes())
                    .collect(),
                text,
            )
        }),
        Some(element) if element.add.start < read.end => {
            element.visible_at = element.visible_at.min(read.end)
        }
        _ => findings.anomaly(UNWRITTEN, || {
            (
                read.indexes(),
                format!(
                    "{}\nThe add of element {value} had not started.",
                    show::call(read)
                ),
            )
        }),
    }
}

/// Checks that each read returns all visible elements.
fn check_presence(
    elements: &[SetElement<'_>],
    index_of: &ElementIndex,
    reads: &[(ClientCall<'_>, &[i64])],
    findings: &mut Findings,
) {
    let Some(last) = reads.iter().map(|(read, _)| read.start).max() else {
        return;
    };
    let bounds: Vec<ReadBound> = reads
        .iter()
        .map(|read| ReadBound::of(read, elements, index_of))
        .collect();
    let latest = bounds.iter().map(|bound| bound.at).max().unwrap_or(last);
    let mut known: Vec<(usize, usize)> = elements
        .iter()
        .map(|element| element.visible_at)
        .zip(0..)
        .filter(|(at, _)| *at < latest)
        .collect();
    known.sort_unstable();
    let mut readers = vec![0; elements.len()];
    let mut missed: BTreeMap<usize, (&ClientCall<'_>, &ReadBound)> = BTreeMap::new();
    let mut lost: HashSet<usize> = HashSet::new();
    for ((number, (read, seen)), bound) in (1..).zip(reads).zip(&bounds) {
        for position in seen.iter().filter_map(|value| index_of.get(*value)) {
            readers[position] = number;
        }
        let expected = &known[..known.partition_point(|(at, _)| *at < bound.at)];
        for (_, position) in expected
            .iter()
            .filter(|(_, position)| readers[*position] != number)
        {
            missed.entry(*position).or_insert((read, bound));
            if read.start == last {
                lost.insert(*position);
            }
        }
    }
    for (position, (read, bound)) in missed {
        let element = &elements[position];
        let (name, what) = if lost.contains(&position) {
            (LOST, "and the last read misses it too")
        } else {
            (STALE, "but a later read returns it")
        };
        findings.anomaly(name, || {
            explain_missed(element, read, bound, elements, what)
        });
    }
}

/// The earliest position in the history at which a read may have taken its snapshot.
struct ReadBound {
    at: usize,
    /// The element that determines `at`, as an index into `elements`. The read returned this element, so the
    /// snapshot was taken after the element's `add` had started. `None` if `at` is the start of the read
    /// itself.
    seen: Option<usize>,
}

impl ReadBound {
    fn of(
        (read, seen): &(ClientCall<'_>, &[i64]),
        elements: &[SetElement<'_>],
        index_of: &ElementIndex,
    ) -> Self {
        let began = ReadBound {
            at: read.start,
            seen: None,
        };
        seen.iter()
            .filter_map(|value| index_of.get(*value))
            .fold(began, |bound, position| {
                let at = elements[position].add.start;
                // Ignore an `add` that started after the read had finished. It is already reported as
                // `unwritten-element`.
                if at > bound.at && at < read.end {
                    ReadBound {
                        at,
                        seen: Some(position),
                    }
                } else {
                    bound
                }
            })
    }
}

fn explain_missed(
    SetElement { value, add, .. }: &SetElement<'_>,
    read: &ClientCall<'_>,
    bound: &ReadBound,
    elements: &[SetElement<'_>],
    what: &str,
) -> (Vec<u64>, String) {
    let later = bound.seen.map(|position| &elements[position]);
    let calls: Vec<&ClientCall<'_>> = [add]
        .into_iter()
        .chain(later.map(|later| &later.add))
        .chain([read])
        .collect();
    let mut lines: Vec<String> = calls.iter().map(|call| show::call(call)).collect();
    lines.push(match later.map(|later| later.value) {
        Some(later) => format!(
            "Element {value} was visible before the add of {later} started. The read returned {later} but \
             misses {value}, {what}."
        ),
        None => {
            format!("Element {value} was visible before this read started. The read misses it, {what}.")
        }
    });
    (
        calls.iter().flat_map(|call| call.indexes()).collect(),
        lines.join("\n"),
    )
}

/// Checks that all reads agree on the order in which elements were added. The reads are sorted by their
/// number of elements. Each read must then return all elements of the read before it.
fn check_fork(
    elements: &[SetElement<'_>],
    index_of: &ElementIndex,
    reads: &[(ClientCall<'_>, &[i64])],
    findings: &mut Findings,
) {
    let distinct = |seen: &[i64]| {
        let mut found: Vec<usize> = seen
            .iter()
            .filter_map(|value| index_of.get(*value))
            .collect();
        found.sort_unstable();
        found.dedup();
        found
    };
    let mut order: Vec<(&ClientCall<'_>, Vec<usize>)> = reads
        .iter()
        .map(|(read, seen)| (read, distinct(seen)))
        .collect();
    order.sort_by_key(|(_, found)| found.len());
    for pair in order.windows(2) {
        let [(less, of_less), (more, of_more)] = pair else {
            continue;
        };
        let lacks = |of: &[usize], than: &[usize]| {
            than.iter()
                .find(|position| of.binary_search(position).is_err())
                .map(|position| elements[*position].value)
        };
        let (Some(first), Some(second)) = (lacks(of_more, of_less), lacks(of_less, of_more)) else {
            continue;
        };
        findings.anomaly(FORK, || {
            let text = format!(
                "{}\n{}\nThe first read has element {first} but not {second}, and the second has {second} \
                 but not {first}. No order of the two adds allows both.",
                show::call(less),
                show::call(more)
            );
            (less.indexes().into_iter().chain(more.indexes()).collect(), text)
        });
    }
}
