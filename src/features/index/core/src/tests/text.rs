//! Compares full-text searches with a scan of the rows, and tests their limits and large transactions.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::limits::definition;
use super::store::{READ_TS, Store, WATERMARK};
use crate::{
    CombinedDeltas, IndexCheckpoint, IndexKind, IndexState, ProjectionBatch, Query, QueryText, ResultItem,
    RowError, SearchAction, SearchReader, checkpoint_key, plan,
};
use kvorum_types::limits::MAX_INTERNAL_TXN_KEYS;
use kvorum_types::{BeforeImage, Change, Direction, Expiry, Timestamp, TxnWrite};

fn store() -> Store {
    Store::new(definition(IndexKind::Text, &["$.a", "$.b"], &["$.n"], None))
}

fn put(store: &mut Store, key: &str, row: Value) -> Result<(), RowError> {
    let mut batch = CombinedDeltas::default();
    store.write(&key.to_owned().into(), Some(row.to_string().into()), &mut batch)?;
    store.apply(batch).unwrap();
    Ok(())
}

fn query(search: &str, filter: &str, limit: usize) -> Query {
    Query::parse(&QueryText { search, filter, limit: Some(limit), ..QueryText::default() }).unwrap()
}

/// Returns the keys on all pages, and the number of documents read. Each read returns at most `budget` rows, and a page
/// ends as soon as possible after `budget` reads.
fn search(store: &Store, mut query: Query, budget: usize) -> (Vec<Bytes>, usize) {
    let (mut found, mut documents) = (Vec::new(), 0);
    loop {
        let planned = plan(&store.definition, &query).unwrap();
        let (mut reader, mut items, mut reads) = (SearchReader::start(&planned).unwrap(), Vec::new(), 0);
        while reads < budget || !reader.has_progress() {
            reads += 1;
            match reader.action() {
                SearchAction::Scan(range, max_rows) => {
                    let mut rows = store.scan(&range, Direction::Forward).into_iter();
                    let first = rows.by_ref().take(max_rows.min(budget)).collect();
                    reader.push_postings(first, rows.next().map(|(key, _)| key)).unwrap();
                }
                SearchAction::Get(keys) => {
                    documents += keys.len().min(budget);
                    let values = keys.iter().take(budget).map(|key| Some(store.index[key].clone()));
                    items.extend(reader.push_documents(values).unwrap());
                }
                SearchAction::Done => break,
            }
        }
        assert!(items.len() <= query.limit);
        for item in items {
            let ResultItem::Entry(entry) = item else { panic!("a search returned a group") };
            found.push(entry.key);
        }
        query.page_token = reader.page_token(READ_TS, WATERMARK);
        if query.page_token.is_none() {
            return (found, documents);
        }
    }
}

/// Some words are longer than the part that the keys of postings contain.
fn word() -> impl Strategy<Value = String> {
    prop_oneof![4 => "[ab]{1,2}", 1 => "a{63}[ab]{0,3}"]
}

fn has_phrase(words: &[String], (phrase, is_prefix): &(Vec<String>, bool)) -> bool {
    let last = phrase.len() - 1;
    words.windows(phrase.len()).any(|window| {
        window == &phrase[..]
            || *is_prefix && window[..last] == phrase[..last] && window[last].starts_with(&phrase[last])
    })
}

proptest! {
    #[test]
    fn searches_equal_a_scan(
        batches in vec(vec((0..12_u8, prop::option::weighted(0.8, (vec(word(), 0..8), vec(word(), 0..3), 0..4_u8))), 1..12), 1..4),
        phrases in vec((vec(word(), 1..3), any::<bool>()), 1..3),
        limit in 1..5_usize,
        budget in 1..5_usize,
    ) {
        let (mut store, mut rows) = (store(), BTreeMap::new());
        for writes in batches {
            let mut batch = CombinedDeltas::default();
            for (key, row) in writes {
                let key = Bytes::from(vec![key]);
                let value = row.as_ref().map(|(a, b, n)| json!({ "a": a.join(", "), "b": b.join(" ").to_uppercase(), "n": n }));
                store.write(&key, value.map(|value| value.to_string().into()), &mut batch).unwrap();
                rows.insert(key, row);
            }
            store.apply(batch).unwrap();
            prop_assert_eq!(&store.index, &store.scanned().unwrap());
        }
        rows.retain(|_, row| row.as_ref().is_some_and(|(a, b, n)| {
            *n > 0 && phrases.iter().all(|phrase| has_phrase(a, phrase) || has_phrase(b, phrase))
        }));
        let quoted: Vec<String> =
            phrases.iter().map(|(words, is_prefix)| format!("\"{}{}\"", words.join(" "), if *is_prefix { "*" } else { "" })).collect();
        let (mut found, _) = search(&store, query(&quoted.join(" "), "n > 0", limit), budget);
        prop_assert_eq!(&found, &search(&store, query(&quoted.join(" "), "n > 0", 100), usize::MAX).0);
        found.sort();
        prop_assert_eq!(found, rows.into_keys().collect::<Vec<_>>());
    }

    #[test]
    fn any_text_with_words_finds_itself(letters in vec(any::<char>(), 0..20)) {
        let text: String = letters.into_iter().filter(|letter| !"\"“”„".contains(*letter)).collect();
        let mut store = store();
        put(&mut store, "k", json!({ "a": text })).unwrap();
        let (found, _) = search(&store, query(&format!("\"{text}\""), "", 10), usize::MAX);
        prop_assert_eq!(found.len(), store.index.len().min(1));
    }
}

#[test]
fn a_search_reads_only_the_rows_of_its_rarest_word() {
    let mut store = store();
    for n in 0..1_200 {
        put(&mut store, &n.to_string(), json!({ "a": format!("common w{n} a"), "n": n })).unwrap();
    }
    assert_eq!(search(&store, query("common w7 a", "", 10), usize::MAX), (vec![Bytes::from("7")], 1));
    assert_eq!(search(&store, query("w* common", "", 500), usize::MAX).0.len(), 1_200);
    assert_eq!(store.page(&query("", "n < 3", 10)).unwrap().items.len(), 3, "a filter needs no search");
}

fn distinct_words(count: usize) -> String {
    (0..count).map(|n| format!("w{n}")).collect::<Vec<_>>().join(" ")
}

#[test]
fn unsuitable_rows_and_queries_are_rejected() {
    let mut store = store();
    for (key_bytes, text, reason) in [
        (1, json!(7), "the field b is the number 7, but must be a string"),
        (1, json!(distinct_words(8_001)), "the field b is in a row with 8001 distinct words"),
        (1, json!("x".repeat(300_000)), "300000 bytes of text"),
        (513, json!("x"), "513 bytes in its key"),
    ] {
        let error = put(&mut store, &"k".repeat(key_bytes), json!({ "b": text })).unwrap_err();
        assert!(error.reason().contains(reason), "{error}");
    }
    let by_value = definition(IndexKind::Value, &["$.a"], &[], None);
    for (index, query, reason) in [
        (&by_value, query("x", "", 1), "create a text index"),
        (&store.definition, query("x", "a = 1", 1), "no covering field \"a\""),
        (&store.definition, query(&distinct_words(33), "", 1), "33 terms"),
    ] {
        let error = plan(index, &query).unwrap_err();
        assert!(error.message.contains(reason), "{error}");
    }
}

#[test]
fn a_large_transaction_is_written_in_parts_and_halts_only_before_the_first() {
    let mut store = store();
    for n in 0..7 {
        put(&mut store, &n.to_string(), json!({ "a": distinct_words(8_000) })).unwrap();
    }
    let rows = store.users.into_iter().chain([(Bytes::from("bad"), Bytes::from("not JSON"))]);
    let change = |(key, value)| Change {
        key,
        value: Some(value),
        create_ts: Timestamp::ZERO,
        version: 0,
        before: BeforeImage::Absent,
        lease: 0,
        replaced: None,
        original_ts: None,
        expiry: Expiry::Never,
    };
    let changes: Vec<Change> = rows.map(change).collect();
    let mut checkpoint =
        IndexCheckpoint { state: IndexState::Ready, watermark: Timestamp(1), ..IndexCheckpoint::default() };
    let (mut written, mut states) = (BTreeMap::new(), Vec::new());
    while checkpoint.watermark < WATERMARK {
        let mut batch = ProjectionBatch::new(store.definition.clone(), checkpoint);
        batch.stage_until_full(&changes[batch.next_change()..]).unwrap();
        let rest = &changes[batch.next_change()..];
        if rest.is_empty() {
            batch.add_staged(WATERMARK);
        } else {
            for change in rest {
                batch.check_later_change(change);
            }
            batch.add_staged_part(WATERMARK, Timestamp(100 + states.len() as u64));
        }
        let (writes, next) = batch.into_writes(&BTreeMap::new()).unwrap();
        checkpoint = next;
        let max_writes = if checkpoint.resume(true) { 1 } else { MAX_INTERNAL_TXN_KEYS - 1 };
        assert!(writes.len() <= max_writes);
        for write in writes {
            let TxnWrite::Put { key, value } = write else { panic!("nothing is deleted") };
            written.insert(key, value);
        }
        states.push(checkpoint.state.clone());
    }
    let partial = |done_changes| IndexState::Partial { done_changes, read_ts: Timestamp(101) };
    assert_eq!(states, [IndexState::Ready, partial(3), partial(6), IndexState::Ready]);
    written.retain(|key, _| *key != checkpoint_key((1, 1)) && !key.ends_with(b"bad"));
    assert!(written == store.index);
    assert_eq!((checkpoint.changed_rows, checkpoint.dead_letters), (8, 1));
}
