//! Compares the results from the index with the evaluation of a query for all runs, and counts the rows that are read.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures::FutureExt;
use proptest::prelude::*;
use prost::Message;
use serde_json::json;

use super::rows::ListPartition;
use super::*;
use crate::{ListPage, ListQuery, RunCounts};
use kvorum_temporal_workflow::api::common::{SearchAttributes, WorkflowType};
use kvorum_temporal_workflow::api::enums::IndexedValueType::{
    Double, Int, Keyword, KeywordList, Text,
};
use kvorum_temporal_workflow::api::execution;
use kvorum_temporal_workflow::api::workflow::WorkflowExecutionInfo;
use kvorum_temporal_workflow::attributes::attribute_payload;
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::time::timestamp;
use kvorum_temporal_workflow::{ExecutionKind, ObjectName};
use kvorum_types::{KeyRange, Result, TxnWrite};

const IDS: [&str; 2] = ["a", "b"];

/// As in a shard, deleted rows remain, and can end a page.
#[derive(Default)]
struct ModelRows {
    rows: BTreeMap<Bytes, Option<Bytes>>,
    rows_read: AtomicUsize,
}

impl ListSnapshot for ModelRows {
    async fn page(&self, range: KeyRange, max_rows: usize) -> Result<(ListRows, Option<KeyRange>)> {
        assert!(!range.is_empty(), "shards reject empty ranges");
        let mut rows = self.rows.range(range.start..range.end.clone().unwrap());
        let page = rows
            .by_ref()
            .take(max_rows)
            .filter_map(|(key, row)| Some((key.clone(), row.clone()?)));
        let page = Vec::from_iter(page);
        self.rows_read.fetch_add(page.len(), Ordering::Relaxed);
        Ok((
            page,
            rows.next()
                .map(|(key, _)| KeyRange::new(key.clone(), range.end)),
        ))
    }

    async fn get(&self, key: Bytes) -> Result<Option<Bytes>> {
        self.rows_read.fetch_add(1, Ordering::Relaxed);
        Ok(self.rows.get(&key).cloned().flatten())
    }
}

fn ready<T>(work: impl Future<Output = Result<T>>) -> T {
    work.now_or_never().unwrap().unwrap()
}

fn partitions(kind: ExecutionKind) -> impl Iterator<Item = u8> {
    let names = IDS.map(|id| ObjectName::new("default", &kind.stored_id(id)));
    std::collections::BTreeSet::from(names.map(|name| name.partition())).into_iter()
}

impl ModelRows {
    fn commit(&mut self, mut writes: Vec<TxnWrite>, has_own_marks: bool) {
        if mark_buckets(&mut writes) && has_own_marks {
            unshare_marks(&mut writes, "id");
        }
        self.rows
            .extend(writes.into_iter().map(|write| match write {
                TxnWrite::Put { key, value, .. } => (key, Some(value)),
                other => (other.key().clone(), None),
            }));
    }

    fn live(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.rows
            .iter()
            .filter_map(|(key, row)| Some((key, row.as_ref()?)))
    }

    fn index(&mut self, every: usize) {
        let mut marks = Vec::from_iter(
            self.live()
                .map(|it| it.0.clone())
                .filter(|key| is_mark(key))
                .step_by(every),
        );
        while !marks.is_empty() {
            let update = ready(update_index(self, &marks));
            marks.retain(|mark| update.next_mark.as_ref().is_some_and(|next| mark >= next));
            self.commit(update.writes, false);
        }
    }

    fn list(&self, query: &ListQuery, after: &[u8], size: usize) -> ListPage {
        let plan = ListPlan::new(query, "default");
        let mut scanner = ListScanner::new(&plan, self, false);
        let mut page = ListPage::new(size);
        for partition in partitions(query.kind) {
            ready(scanner.open(partition, after));
        }

        while scanner
            .position()
            .is_some_and(|position| page.covers(&position))
        {
            for (position, row) in ready(scanner.step()).rows {
                if query.matches(&decode_listing(&row).unwrap()) {
                    page.insert(position, row);
                }
            }
        }
        page
    }

    /// Like a shard whose time is up, begins a new scan after `max_steps`.
    fn count(&self, query: &ListQuery, max_steps: usize) -> RunCounts {
        let plan = ListPlan::new(query, "default");
        let mut counts = RunCounts::default();
        let mut rest =
            Vec::from_iter(partitions(query.kind).map(|partition| (partition, Bytes::new())));
        while let Some((partition, after)) = rest.pop() {
            let mut scanner = ListScanner::new(&plan, self, true);
            let mut last = Bytes::new();
            let mut steps = 0;
            counts.merge(ready(scanner.open(partition, &after)));
            while let Some(position) = scanner.position() {
                steps += usize::from(position > after);
                if steps > max_steps {
                    rest.push((partition, position.max(last)));
                    break;
                }
                let found = ready(scanner.step());
                counts.merge(found.counted);
                for (position, row) in found.rows {
                    let run = decode_listing(&row).unwrap();
                    counts.add(run.status, query.matches(&run).into());
                    last = position;
                }
            }
        }
        counts
    }
}

fn query(kind: ExecutionKind, text: &str) -> ListQuery {
    let types = [
        ("K", Keyword),
        ("I", Int),
        ("D", Double),
        ("T", Text),
        ("L", KeywordList),
    ];
    let types = types
        .into_iter()
        .map(|(name, value_type)| (name.to_owned(), value_type.into()))
        .collect();
    let namespace = Namespace::default_namespace()
        .with_search_attributes(&types)
        .unwrap();
    ListQuery::for_kind(kind, text, &namespace).unwrap_or_else(|error| panic!("{text}: {error}"))
}

fn keyword(value: u64) -> String {
    format!(
        "{}{value}",
        ["k", "k\0", &"k".repeat(70)][value as usize % 3]
    )
}

/// Returns the listing row of a run. All its attributes depend on `value`.
fn listed(
    kind: ExecutionKind,
    number: u64,
    status: i32,
    [started_s, age_s]: [u64; 2],
    value: u64,
) -> TxnWrite {
    let name = ObjectName::new("default", &kind.stored_id(IDS[number as usize % 2]));
    let is_closed = !matches!(status, 1 | 8);
    let closed_ms = is_closed.then_some(1000 * (started_s + age_s));
    let list =
        Vec::from_iter((value..value + if value == 7 { 150 } else { 2 }).map(|it| it.to_string()));
    let attributes = [
        ("K", attribute_payload(Keyword, keyword(value))),
        ("I", attribute_payload(Int, (1 << 53) - 4 + value)),
        ("D", attribute_payload(Double, (value as f64 - 4.0) * -0.5)),
        (
            "T",
            attribute_payload(Text, format!("Word{value} word{}", value / 2)),
        ),
        ("L", attribute_payload(KeywordList, json!(list))),
    ];
    let indexed_fields = attributes
        .map(|(name, payload)| (name.to_owned(), payload))
        .into();
    let run = WorkflowExecutionInfo {
        execution: execution(&name.id, &number.to_string()),
        root_execution: if value == 3 {
            execution("a", "1")
        } else {
            None
        },
        r#type: Some(WorkflowType {
            name: format!("type{}", value % 2),
        }),
        status,
        start_time: timestamp(1000 * started_s),
        execution_time: timestamp(1000 * (started_s + value % 10)),
        close_time: closed_ms.and_then(timestamp),
        search_attributes: (value > 0).then_some(SearchAttributes { indexed_fields }),
        ..Default::default()
    };
    let key = name.listing_key(
        &number.to_string(),
        closed_ms.is_some(),
        closed_ms.unwrap_or(1000 * started_s),
    );
    TxnWrite::put(key, run.encode_to_vec().into())
}

fn conditions() -> impl Strategy<Value = String> {
    let operators = prop::sample::select(vec!["=", "=", "=", "!=", "<", "<=", ">", ">="]);
    let comparison =
        (0..16, operators, 1..9_u64).prop_map(|(attribute, operator, value)| match attribute {
            0 | 1 => format!("ExecutionStatus {operator} {value}"),
            2 => format!("StartTime {operator} {}000000000", value * 30),
            3 => format!("CloseTime {operator} {}000000000", value * 30),
            4 => format!("ExecutionTime {operator} {}000000001", value * 30),
            5 => format!("WorkflowType {operator} 'type{}'", value % 2),
            6 => format!("K {operator} '{}'", keyword(value)),
            7 => format!("I {operator} {}", (1 << 53) - 4 + value),
            8 => format!("D {operator} {}", value as f64 / 2.0 - 2.0),
            9 => format!("T = 'word{value} WORD1'"),
            10 => format!("L IN ('{value}', '3')"),
            11 => format!("RootWorkflowId {operator} 'a'"),
            12 => format!("WorkflowId {operator} 'a'"),
            13 => format!("RunId {operator} '{value}'"),
            14 => format!("K STARTS_WITH '{}'", &keyword(value)[..2]),
            _ => format!(
                "{} IS NOT NULL",
                ["K", "CloseTime", "L"][value as usize % 3]
            ),
        });
    comparison.prop_recursive(2, 4, 2, |inner| {
        (
            inner.clone(),
            prop::sample::select(vec!["AND", "AND", "OR", "AND NOT"]),
            inner,
        )
            .prop_map(|(left, operator, right)| format!("({left} {operator} {right})"))
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn results_are_exact_however_far_the_index_lags(
        changes in prop::collection::vec((0..300_u64, 0..9_i32, [1..50_u64, 0..8], 0..9_u64, 0..80_usize), 0..400),
        conditions in prop::collection::vec(conditions(), 12),
        size in 10..80_usize,
        max_steps in 1..200_usize,
    ) {
        let mut store = ModelRows::default();
        let mut keys = BTreeMap::new();
        let kinds = [ExecutionKind::Workflow, ExecutionKind::Activity];
        for (number, status, [start, age], value, action) in changes {
            let mut writes = Vec::from_iter(keys.remove(&number).map(|key| TxnWrite::Delete { key }));
            if status > 0 {
                let row = listed(kinds[usize::from(number > 280)], number, status, [5 * start, age.pow(3)], value);
                keys.insert(number, row.key().clone());
                writes.push(row);
            }
            store.commit(writes, action > 70);
            if action < 3 {
                store.index(action + 1);
            }
        }

        for (number, text) in conditions.iter().map(String::as_str).chain(["", ""]).enumerate() {
            if number == 8 {
                store.index(1);
            }
            let query = query(kinds[usize::from(number % 6 == 1)], text);
            let mut expected = BTreeMap::new();
            let mut counts = RunCounts::default();
            for (key, row) in store.live().filter(|it| ListPartition::of_listing(it.0).is_some_and(|it| it.0.kind == query.kind)) {
                let run = decode_listing(row).unwrap();
                if query.matches(&run) {
                    expected.insert(key.slice(3..), row.clone());
                    counts.add(run.status, 1);
                }
            }

            let mut listed = Vec::new();
            let mut token = Some(Vec::new());
            while let Some(after) = token {
                let page = store.list(&query, &after, size);
                listed.extend(page.entries().cloned());
                token = Some(page.next_token()).filter(|token| !token.is_empty());
            }
            prop_assert!(listed.iter().eq(expected.values()), "{text}: {} of {}", listed.len(), expected.len());
            prop_assert_eq!(store.count(&query, max_steps), counts, "{}", text);
        }

        store.commit(keys.into_values().map(|key| TxnWrite::Delete { key }).collect(), false);
        store.index(1);
        prop_assert_eq!(store.live().count(), 0, "the index of an empty list has no rows");
    }
}

#[test]
fn the_rows_that_are_read_do_not_depend_on_the_number_of_runs() {
    let [small, large] = [200, 10_000].map(|runs| {
        let mut store = ModelRows::default();
        // The rare values belong to the oldest runs, which a scan would find last.
        let status = |number: u64| {
            if number < 6 {
                3
            } else {
                1 + i32::from(number % 4 > 1)
            }
        };
        let run = |number| {
            listed(
                ExecutionKind::Workflow,
                number,
                status(number),
                [number + 1, 2],
                number + 8,
            )
        };
        store.commit((0..runs).map(run).collect(), false);
        store.index(1);
        store.rows.retain(|_, row| row.is_some());
        store
    });
    for (text, is_counted) in [
        ("", true),
        ("ExecutionStatus = 'Running'", true),
        ("ExecutionStatus = 'Failed'", true),
        ("ExecutionStatus != 'Running'", true),
        ("WorkflowType = 'type1'", false),
        ("WorkflowType = 'none'", true),
        ("StartTime < 50000000000", true),
        ("CloseTime BETWEEN 9000000000 AND 50000000000", true),
        ("K = 'k9'", true),
        ("D > -9 AND D < -4", true),
        ("T = 'word10'", true),
        ("RootRunId = '5'", true),
        ("ExecutionStatus = 'Running' AND L IN ('16', '17')", true),
    ] {
        let query = query(ExecutionKind::Workflow, text);
        let [few, many] = [&small, &large].map(|store| {
            store.rows_read.store(0, Ordering::Relaxed);
            store.list(&query, &[], 20);
            if is_counted {
                store.count(&query, usize::MAX);
            }
            store.rows_read.load(Ordering::Relaxed)
        });
        assert!(
            many <= 2 * few,
            "{text}: {few} rows with 200 runs, but {many} with 10,000"
        );
    }
}

#[test]
fn the_count_of_a_large_marked_bucket_can_be_interrupted() {
    let mut store = ModelRows::default();
    let kind = ExecutionKind::Workflow;

    // Even numbers share a partition.
    let run = |number: u64, started_s: u64| listed(kind, 2 * number, 1, [started_s, 0], 0);
    store.commit(vec![run(0, 100), run(1, 1)], false);
    store.index(1);
    store.commit(
        (2..4_000)
            .map(|number| run(number, 1 + number % 10))
            .collect(),
        false,
    );
    let query = query(kind, "");
    let plan = ListPlan::new(&query, "default");
    for partition in partitions(kind) {
        ready(ListScanner::new(&plan, &store, true).open(partition, &[]));
    }
    assert!(store.rows_read.load(Ordering::Relaxed) < 3_000);
    assert_eq!(store.count(&query, 3).total(), 4_000);
}
