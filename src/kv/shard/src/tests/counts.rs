//! Counts with remembered spans, compared with scans.

use std::cell::Cell;

use bytes::Bytes;
use proptest::prelude::*;

use super::{execute_one, new_state};
use crate::tuning::MAX_COUNTED_KEYS;
use crate::{
    CountPage, CountedSpans, KeyCounter, ResolvedTxns, ShardCommand, ShardState, TxnVisibility,
};
use kvorum_rows::engine::{Engine, Family, MemoryEngine, Overlay, RowIter, View};
use kvorum_rows::mvcc;
use kvorum_types::{
    Decision, Direction, Expiry, KeyRange, Operation, RequestId, Result, Timestamp, TxnCommand,
    TxnPart, TxnWrite,
};

const KEYS: u8 = 200;

fn key(number: u8) -> Bytes {
    vec![b'k', number].into()
}

struct CountedShard<'v> {
    overlay: Overlay<'v>,
    state: ShardState,
    spans: CountedSpans,
    resolved: ResolvedTxns,
    now: Timestamp,
    read_rows: Cell<usize>,
}

impl View for CountedShard<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.read_rows.set(self.read_rows.get() + 1);
        self.overlay.get(family, key)
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        let rows = self.overlay.scan(family, range, direction);
        RowIter::from_rows(rows.inspect(|_| self.read_rows.set(self.read_rows.get() + 1)))
    }
}

impl<'v> CountedShard<'v> {
    /// Writes all keys, and counts them once.
    fn new(view: &'v dyn View) -> Self {
        let (spans, resolved, read_rows) = Default::default();
        let overlay = Overlay::new(view);
        let state = new_state();
        let mut shard = Self {
            overlay,
            state,
            spans,
            resolved,
            now: Timestamp(1),
            read_rows,
        };
        for number in 0..KEYS {
            shard.write(number, Some("v"));
        }
        assert_eq!(shard.count_all(), (KEYS.into(), 0));
        shard
    }

    fn run(&mut self, id: RequestId, operation: Operation) {
        self.now = self.now.plus(1);
        execute_one(
            &mut self.state,
            &mut self.overlay,
            ShardCommand::new(id, self.now, operation),
        );
    }

    fn write(&mut self, number: u8, value: Option<&'static str>) {
        let put = value.map(|value| Operation::Put {
            key: key(number),
            value: value.into(),
            expiry: Expiry::Never,
        });
        self.run(
            RequestId {
                seen_ts: self.now,
                unique: 0,
            },
            put.unwrap_or(Operation::Delete { key: key(number) }),
        );
    }

    fn count(&mut self, range: &KeyRange, at: Timestamp) -> CountPage {
        let state = &self.state;
        let resolved = &self.resolved;
        let complete_after = self.state.truncated;
        let counter = KeyCounter {
            view: &*self,
            state,
            complete_after,
            at,
            resolved,
            span_keys: 4,
        };
        self.read_rows.set(0);
        let (page, spans) = counter
            .count(range, self.spans.within(range))
            .expect("counted");
        for span in spans {
            self.spans.insert(span);
        }
        page
    }

    /// Returns the numbers of keys and of locks.
    fn count_all(&mut self) -> (u64, usize) {
        let page = self.count(&KeyRange::all(), self.now);
        (page.keys, page.locks.len())
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn counts_at_earlier_and_later_timestamps_equal_scans(
        steps in proptest::collection::vec((0..60_u8, 0..4_usize, 0..40_u8, 40..=KEYS, 0..20_u64), 1..150),
    ) {
        let engine = MemoryEngine::new();
        let view = engine.view();
        let mut shard = CountedShard::new(view.as_ref());
        for (number, value, start, end, age) in steps {
            shard.write(number, [None, None, Some(""), Some("v")][value]);
            let range = KeyRange::new(key(start), Some(key(end)));
            let at = Timestamp(shard.now.0 - age);
            let rows = mvcc::scan(&shard.overlay, &range, Direction::Forward, at);
            let keys = rows.filter_map(|found| found.expect("read").row).count() as u64;
            prop_assert_eq!(shard.count(&range, at), CountPage { keys, ..CountPage::default() });
        }
    }
}

#[test]
fn a_count_reads_only_the_changes_unless_the_history_was_truncated() {
    let engine = MemoryEngine::new();
    let view = engine.view();
    let mut shard = CountedShard::new(view.as_ref());
    for (number, left, is_truncated) in [(7, 199, false), (90, 198, true), (150, 197, false)] {
        shard.write(number, None);
        if is_truncated {
            shard.state.truncated = shard.now;
        }
        assert_eq!(shard.count_all(), (left, 0));
        assert_eq!(
            shard.read_rows.get() > 20,
            is_truncated,
            "{} rows",
            shard.read_rows.get()
        );
    }
}

#[test]
fn a_page_scans_a_limited_number_of_keys() {
    let engine = MemoryEngine::new();
    let view = engine.view();
    let mut shard = CountedShard::new(view.as_ref());
    for number in 0..MAX_COUNTED_KEYS + 10 {
        let put = Operation::Put {
            key: format!("m{number}").into(),
            value: "v".into(),
            expiry: Expiry::Never,
        };
        shard.run(
            RequestId {
                seen_ts: shard.now,
                unique: 0,
            },
            put,
        );
    }

    let first = shard.count(&KeyRange::new(Bytes::from("m"), None), shard.now);
    assert_eq!(first.keys, MAX_COUNTED_KEYS as u64);
    let rest = shard.count(
        &KeyRange::new(first.next.expect("a second page"), None),
        shard.now,
    );
    assert_eq!(
        rest,
        CountPage {
            keys: 10,
            ..CountPage::default()
        }
    );
}

#[test]
fn a_committed_transaction_is_counted_once_before_and_after_its_locks_are_resolved() {
    let engine = MemoryEngine::new();
    let view = engine.view();
    let mut shard = CountedShard::new(view.as_ref());
    let id = RequestId {
        seen_ts: shard.now,
        unique: 1,
    };
    let writes = vec![TxnWrite::put("k12".into(), "new".into())];
    let part = TxnPart {
        writes,
        ..TxnPart::default()
    };
    shard.run(
        id,
        Operation::Txn(TxnCommand::Prepare {
            primary: "elsewhere".into(),
            part,
            listed: None,
        }),
    );
    assert_eq!(shard.count_all().1, 1, "the span hides no lock");
    let commit_ts = shard.now;
    shard
        .resolved
        .insert(id, TxnVisibility::Committed { commit_ts });
    assert_eq!(shard.count_all(), (201, 0));
    let decision = Decision::Committed { commit_ts };
    shard.run(
        id,
        Operation::Txn(TxnCommand::ResolveLocks {
            span: KeyRange::all(),
            decision,
        }),
    );
    assert_eq!(shard.count_all(), (201, 0));
    assert_eq!(shard.count(&KeyRange::all(), commit_ts.prev()).keys, 200);
}
