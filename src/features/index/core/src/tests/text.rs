//! Compares full-text searches with a scan of the rows, and tests their limits and large transactions.

use std::collections::BTreeMap;

use bytes::Bytes;
use itertools::Itertools;
use proptest::collection::vec;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::limits::definition;
use super::store::{READ_TS, Store, WATERMARK};
use crate::{
    CombinedDeltas, IndexCheckpoint, IndexDefinition, IndexKind, IndexState, Language,
    MissingFieldPolicy, ParsedIndexSpec, ProjectionBatch, Query, QueryText, RowError, SearchHit,
    SearchReader, checkpoint_key, manifest_key, normalise_dump, plan, text_format_mismatch,
};
use kvorum_types::limits::MAX_INTERNAL_TXN_KEYS;
use kvorum_types::{BeforeImage, Change, ErrorKind, Expiry, Result, Timestamp, TxnWrite};

fn store() -> Store {
    Store::new(definition(IndexKind::Text, &["$.a", "$.b"], &["$.n"], None))
}

fn put(store: &mut Store, key: &str, row: Value) -> Result<(), RowError> {
    let mut batch = CombinedDeltas::default();
    store.write(
        &key.to_owned().into(),
        Some(row.to_string().into()),
        &mut batch,
    )?;
    store.apply(batch).unwrap();
    Ok(())
}

fn query(search: &str, filter: &str, limit: usize) -> Query {
    Query::parse(&QueryText {
        search,
        filter,
        limit: Some(limit),
        ..QueryText::default()
    })
    .unwrap()
}

fn store_with_list(stemming: Option<Language>) -> Store {
    let spec = definition(IndexKind::Text, &["$.a", "$.b[*]"], &["$.n"], None)
        .spec()
        .clone();
    Store::new(IndexDefinition::new(1, 1, ParsedIndexSpec { stemming, ..spec }).unwrap())
}

/// Returns the hits on all pages, and the number of index rows that were read.
fn search(store: &Store, query: Query) -> Result<(Vec<SearchHit>, usize)> {
    let (hits, work) = read_pages(store, query.clone(), false)?;
    assert_eq!(read_pages(store, query, true)?.0, hits);
    Ok((hits, work.rows_read))
}

#[derive(Default)]
struct SearchWork {
    rows_read: usize,
    /// The size of the postings and other rows that were processed to rank the matches.
    ranked_bytes: usize,
}

fn read_pages(
    store: &Store,
    mut query: Query,
    reuses_rankings: bool,
) -> Result<(Vec<SearchHit>, SearchWork)> {
    let mut found = Vec::new();
    let mut work = SearchWork::default();
    let mut ranking = None;
    loop {
        let planned = plan(&store.definition, &query)?;
        let mut reader = SearchReader::start(&planned).unwrap();
        if reuses_rankings && let Some(ranking) = ranking {
            reader.reuse(ranking);
        }
        let mut hits = Vec::new();
        while !reader.is_done() {
            work.rows_read += reader.keys().len();
            hits.extend(reader.push(&store.values(&reader.keys()))?);
        }
        if reader.needs_highlights() {
            for hit in &mut hits {
                let value = &store.users[&hit.entry.key];
                reader.highlight(hit, value);
            }
        }
        assert!(hits.len() <= query.limit);
        work.ranked_bytes += reader.processed_bytes();
        ranking = reader.ranking().cloned();
        query.page_token = hits
            .last()
            .and_then(|hit| reader.page_token(hit, READ_TS, WATERMARK));
        found.extend(hits);
        if query.page_token.is_none() {
            assert_eq!(reader.total_hits(), found.len() as u64);
            return Ok((found, work));
        }
    }
}

fn equals_a_scan(store: &Store) -> bool {
    let dump = |rows: &BTreeMap<Bytes, Bytes>| -> BTreeMap<Bytes, Bytes> {
        rows.iter()
            .map(|(key, value)| (key.slice(1..), value.clone()))
            .collect()
    };
    normalise_dump(&store.definition, &dump(&store.index)) == Ok(dump(&store.scanned().unwrap()))
}

/// Some words are so long that a segment needs several pages.
fn words(max: usize) -> impl Strategy<Value = Vec<String>> {
    let long = "[ab]{0,4}".prop_map(|end| "a".repeat(300) + end.as_str());
    vec(prop_oneof![3 => "[ab]{1,2}", 1 => long], 1..=max)
}

/// The words of the field `a`, those of each element of the list `b`, and the number `n`.
type ModelRow = (Vec<String>, Vec<Vec<String>>, u8);
/// Words, whether the last one is a prefix, and whether the phrase is excluded.
type ModelPhrase = (Vec<String>, bool, bool);

/// Returns the number of occurrences. Those in the field `b` count three times.
fn frequency((a, b, _): &ModelRow, (phrase, is_prefix, _): &ModelPhrase) -> f64 {
    let last = phrase.len() - 1;
    let is_match = |window: &&[String]| {
        *window == &phrase[..]
            || *is_prefix
                && window[..last] == phrase[..last]
                && window[last].starts_with(&phrase[last])
    };
    let count = |words: &Vec<String>| words.windows(phrase.len()).filter(is_match).count() as f64;
    count(a) + 3.0 * b.iter().map(count).sum::<f64>()
}

fn bm25(row: &ModelRow, all: &[&ModelRow], phrase: &ModelPhrase) -> f64 {
    let length = |(a, b, _): &ModelRow| (a.len() + b.concat().len()) as f64;
    let mean = all.iter().copied().map(length).sum::<f64>() / all.len() as f64;
    let with_phrase = all
        .iter()
        .filter(|row| frequency(row, phrase) > 0.0)
        .count() as f64;
    let idf = ((all.len() as f64 - with_phrase + 0.5) / (with_phrase + 0.5))
        .ln()
        .max(1e-6);
    idf * frequency(row, phrase) * 2.2
        / (frequency(row, phrase) + 1.2 * (0.25 + 0.75 * length(row) / mean))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn hits_and_scores_equal_a_scan(
        batches in vec(vec((0..24_u8, prop::option::weighted(0.8, (words(8), vec(words(2), 0..3), 0..4_u8))), 1..10), 1..12),
        searches in vec(vec((words(2), any::<bool>(), prop::bool::weighted(0.25)), 1..3), 5),
        limit in 1..8_usize,
        halvings in 7..12_u32,
    ) {
        let mut store = Store { halvings, ..store_with_list(None) };
        let mut rows = BTreeMap::new();
        for writes in batches {
            let mut batch = CombinedDeltas::default();
            for (key, row) in writes {
                let key = Bytes::from(vec![key]);
                let list = |b: &[Vec<String>]| b.iter().map(|words| words.join(" ").to_uppercase()).collect_vec();
                let value = row.as_ref().map(|(a, b, n)| json!({ "a": a.join(", "), "b": list(b), "n": n }));
                store.write(&key, value.map(|value| value.to_string().into()), &mut batch).unwrap();
                rows.insert(key, row);
            }
            store.apply(batch).unwrap();
        }
        prop_assert!(equals_a_scan(&store));
        let all = rows.values().flatten().collect_vec();
        let quote = |(words, is_prefix, is_excluded): &ModelPhrase| {
            format!("{}\"{}{}\"", if *is_excluded { "-" } else { "" }, words.join(" "), if *is_prefix { "*" } else { "" })
        };
        for phrases in searches {
            let query = Query { weights: "b=3".into(), ..query(&phrases.iter().map(quote).join(" "), "n > 0", limit) };
            let (hits, _) = search(&store, query).unwrap();
            let is_hit = |row: &ModelRow| row.2 > 0 && phrases.iter().all(|phrase| (frequency(row, phrase) == 0.0) == phrase.2);
            let expected = rows.keys().filter(|key| rows[*key].as_ref().is_some_and(is_hit)).collect_vec();
            prop_assert_eq!(hits.iter().map(|hit| &hit.entry.key).sorted().collect_vec(), expected);
            prop_assert!(hits.is_sorted_by(|a, b| a.score >= b.score));
            for hit in hits {
                let score: f64 = phrases.iter().map(|phrase| bm25(rows[&hit.entry.key].as_ref().unwrap(), &all, phrase)).sum();
                prop_assert!((hit.score - score).abs() <= 1e-9 * score, "{} instead of {}", hit.score, score);
            }
        }
    }

    #[test]
    fn any_text_with_words_finds_and_highlights_itself(letters in vec(any::<char>(), 0..20), highlight_words in 1..5_usize) {
        let text: String = letters.into_iter().filter(|letter| !"\"“”„".contains(*letter)).collect();
        for stemming in Language::ALL.into_iter().map(Some).chain([None]) {
            let mut store = store_with_list(stemming);
            put(&mut store, "k", json!({ "a": text })).unwrap();
            let (hits, _) = search(&store, Query { highlight_words, ..query(&format!("\"{text}\""), "", 10) }).unwrap();
            prop_assert_eq!(hits.len(), store.index.len().min(1));
            prop_assert!(hits.iter().all(|hit| hit.to_json().to_string().contains("<mark>")));
        }
    }
}

#[test]
fn excerpts_are_escaped_and_show_the_most_phrases() {
    let mut store = store_with_list(Some(Language::English));
    let row = json!({ "a": "Lamps for running: one <b>red</b> Lamp™ & more words.", "b": ["x", "Crème ½!"] });
    put(&mut store, "k", row).unwrap();
    for (text, field, html) in [
        (
            "red lamp -blue",
            "a",
            "…b&gt;<mark>red</mark>&lt;/b&gt; <mark>Lamp</mark>™ &amp; more…",
        ),
        (
            "\"for running*\"",
            "a",
            "Lamps <mark>for</mark> <mark>running</mark>: one &lt;b…",
        ),
        ("--cre* ½", "b", "<mark>Crème</mark> <mark>½</mark>!"),
    ] {
        let (hits, _) = search(
            &store,
            Query {
                highlight_words: 5,
                ..query(text, "", 1)
            },
        )
        .unwrap();
        assert_eq!(
            hits[0].highlights,
            Some([(field.to_owned(), html.into())].into()),
            "{text}"
        );
    }
}

#[test]
fn merges_limit_the_cost_of_reads_and_writes_and_remove_deleted_rows() {
    let mut store = store();
    let row = |n: usize| json!({ "a": format!("common w{n} a"), "n": n % 500 });
    for n in 0..1_500 {
        put(&mut store, &(n % 500).to_string(), row(n)).unwrap();
    }
    assert!(
        store.written_text_bytes < 1_500 * 1_000,
        "{} bytes",
        store.written_text_bytes
    );
    let (hits, rows_read) = search(&store, query("common w1007", "", 10)).unwrap();
    assert!(hits.len() == 1 && rows_read < 50, "{rows_read} rows");
    assert_eq!(
        search(&store, query("w* common", "", 300)).unwrap().0.len(),
        500
    );
    assert_eq!(
        store.page(&query("", "n < 3", 10)).unwrap().items.len(),
        3,
        "a filter needs no search"
    );
    assert!(equals_a_scan(&store));
    for n in 0..500 {
        put(&mut store, &n.to_string(), json!({})).unwrap();
    }
    assert_eq!(
        store.index.keys().collect_vec(),
        [&manifest_key(&store.definition)]
    );
}

#[test]
fn an_expensive_search_is_rejected() {
    let mut store = store();
    for n in 0..5 {
        put(
            &mut store,
            &n.to_string(),
            json!({ "a": "a ".repeat(1_000) }),
        )
        .unwrap();
    }
    let phrase = |words: usize| query(&"a.".repeat(words), "", 10);
    assert_eq!(search(&store, phrase(10)).unwrap().0.len(), 5);
    let error = search(&store, phrase(801)).unwrap_err();
    assert!(
        error.kind == ErrorKind::Invalid && error.message.contains("limit of 4000000"),
        "{error}"
    );
}

#[test]
fn damaged_rows_are_detected_without_a_panic() {
    let mut store = store();
    put(&mut store, "k", json!({ "a": "x y ".repeat(40) })).unwrap();
    for (key, value) in store.index.clone() {
        for (at, bit) in (0..value.len()).cartesian_product([1, 64, 128]) {
            let mut damaged = value.to_vec();
            damaged[at] ^= bit;
            store.index.insert(key.clone(), damaged.into());
            let hits = search(&store, query("x-y", "", 1)).map(|(hits, _)| hits.len());
            assert!(
                hits == Ok(1) || !equals_a_scan(&store),
                "byte {at} of {key:?}"
            );
        }
        store.index.insert(key, value);
    }
}

#[test]
fn an_index_from_other_libraries_is_neither_searched_nor_updated() {
    let mut store = store_with_list(None);
    put(&mut store, "k", json!({ "a": "x" })).unwrap();
    let manifest = store.index[&manifest_key(&store.definition)].clone();
    assert_eq!(text_format_mismatch(&store.definition, &manifest), Ok(None));
    store.definition = store_with_list(Some(Language::English)).definition;
    assert!(
        search(&store, query("x", "", 1))
            .unwrap_err()
            .message
            .contains("frostem")
    );
    let mut batch = CombinedDeltas::default();
    store.write(&"k".into(), None, &mut batch).unwrap();
    assert_eq!(store.apply(batch).unwrap_err().kind, ErrorKind::Unavailable);
}

/// Returns a store whose rows all have the word `x`, with several different scores.
fn store_with_matches(count: usize) -> Store {
    let mut store = store();
    let mut batch = CombinedDeltas::default();
    for n in 0..count {
        let row = json!({ "a": format!("x{}", " y".repeat(n % 7)), "n": n });
        let value = Some(row.to_string().into());
        store
            .write(&format!("{n:05}").into(), value, &mut batch)
            .unwrap();
    }
    store.apply(batch).unwrap();
    store
}

#[test]
fn all_pages_of_ten_times_the_hits_cost_ten_times_as_much() {
    for (words, filter) in [("x", ""), ("x", "n >= 0"), ("-z", "")] {
        let [few, many] = [500, 5_000].map(|count| {
            let store = store_with_matches(count);
            let (hits, work) = read_pages(&store, query(words, filter, 10), true).unwrap();
            assert_eq!(hits.len(), count);
            work
        });
        assert!(many.rows_read <= 13 * few.rows_read, "{words} {filter}");
        assert!(
            many.ranked_bytes <= 13 * few.ranked_bytes,
            "{words} {filter}"
        );
    }
}

#[test]
fn a_ranking_serves_only_the_pages_that_it_contains() {
    let store = store_with_matches(12_000);
    // The pages end at the end of a ranking, or span two rankings.
    for limit in [1_000, 999] {
        let (hits, _) = search(&store, query("x", "", limit)).unwrap();
        assert_eq!(hits.len(), 12_000);
    }

    let mut plans = Vec::new();
    let mut query = query("x", "", 10);
    let mut ranking = None;
    for _ in 0..3 {
        let planned = plan(&store.definition, &query).unwrap();
        let mut reader = SearchReader::start(&planned).unwrap();
        let mut hits = Vec::new();
        while !reader.is_done() {
            hits.extend(reader.push(&store.values(&reader.keys())).unwrap());
        }
        query.page_token = reader.page_token(&hits[9], READ_TS, WATERMARK);
        ranking = reader.ranking().cloned();
        plans.push(planned);
    }
    let is_served = |planned| {
        let mut reader = SearchReader::start(planned).unwrap();
        reader.reuse(ranking.clone().unwrap())
    };
    assert_eq!(
        Vec::from_iter(plans.iter().map(is_served)),
        [false, false, true]
    );
}

#[test]
fn a_search_fails_once_it_has_read_too_much() {
    let store = store();
    let planned = plan(&store.definition, &query("x", "", 1)).unwrap();
    let page = Bytes::from(vec![0; 1 << 20]);
    let read = |size_mib: u32| {
        let rows = (0..size_mib)
            .map(|n| (n.to_string().into(), page.clone()))
            .collect();
        SearchReader::start(&planned).unwrap().push(&rows)
    };
    assert_eq!(read(256), Ok(Vec::new()));
    assert!(
        read(257)
            .unwrap_err()
            .message
            .contains("over the limit of 268435456")
    );
}

fn distinct_words(count: usize) -> String {
    (0..count)
        .map(|n| format!("w{n}"))
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
fn unsuitable_rows_and_queries_are_rejected() {
    let mut store = store();
    for (key_bytes, text, reason) in [
        (
            1,
            json!(7),
            "the field b is the number 7, but must be a string",
        ),
        (1, json!("x".repeat(300_000)), "300000 bytes of text"),
        (4_083, json!("x"), "4083 bytes in its key"),
    ] {
        let error = put(&mut store, &"k".repeat(key_bytes), json!({ "b": text })).unwrap_err();
        assert!(error.reason().contains(reason), "{error}");
    }
    let by_value = definition(IndexKind::Value, &["$.a"], &[], None);
    for (index, query, reason) in [
        (&by_value, query("x", "", 1), "create a text index"),
        (
            &store.definition,
            query("x", "a = 1", 1),
            "no covering field \"a\"",
        ),
        (
            &store.definition,
            query(&distinct_words(33), "", 1),
            "33 terms",
        ),
        (
            &store.definition,
            Query {
                weights: "n=2".into(),
                ..query("x", "", 1)
            },
            "one of the fields a, b",
        ),
        (
            &store.definition,
            Query {
                weights: "a=NaN".into(),
                ..query("x", "", 1)
            },
            "from 0 to 1000000",
        ),
        (
            &store.definition,
            Query {
                highlight_words: 1_001,
                ..query("x", "", 1)
            },
            "limit of 1000",
        ),
    ] {
        let error = plan(index, &query).unwrap_err();
        assert!(error.message.contains(reason), "{error}");
    }
}

#[test]
fn a_large_transaction_is_written_in_parts_and_halts_only_before_the_first() {
    let mut store = store();
    for n in 0..7 {
        put(
            &mut store,
            &n.to_string(),
            json!({ "a": "x".repeat(25_000) }),
        )
        .unwrap();
    }
    let rows = store
        .users
        .clone()
        .into_iter()
        .chain([(Bytes::from("bad"), Bytes::from("not JSON"))]);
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
    let mut checkpoint = IndexCheckpoint {
        state: IndexState::Ready,
        watermark: Timestamp(1),
        ..IndexCheckpoint::default()
    };
    let mut states = Vec::new();
    store.index.clear();
    while checkpoint.watermark < WATERMARK {
        let mut batch = ProjectionBatch::new(store.definition.clone(), checkpoint);
        batch.halve_limits(6);
        batch
            .stage_until_full(
                &changes[batch.next_change()..],
                kvorum_types::Timestamp::ZERO,
            )
            .unwrap();
        let rest = &changes[batch.next_change()..];
        if rest.is_empty() {
            batch.add_staged(WATERMARK);
        } else {
            for change in rest {
                batch.check_later_change(change, kvorum_types::Timestamp::ZERO);
            }
            batch.add_staged_part(WATERMARK, Timestamp(100 + states.len() as u64));
        }
        let (writes, next) = batch.into_writes(&store.index).unwrap();
        checkpoint = next;
        let max_writes = if checkpoint.resume(true) {
            1
        } else {
            MAX_INTERNAL_TXN_KEYS - 1
        };
        assert!(writes.len() <= max_writes);
        for write in writes {
            let TxnWrite::Put { key, value, .. } = write else {
                panic!("nothing is deleted")
            };
            store.index.insert(key, value);
        }
        states.push(checkpoint.state.clone());
    }
    let partial = |done_changes| IndexState::Partial {
        done_changes,
        read_ts: Timestamp(101),
    };
    assert_eq!(
        states,
        [IndexState::Ready, partial(3), partial(6), IndexState::Ready]
    );
    store
        .index
        .retain(|key, _| *key != checkpoint_key((1, 1)) && !key.ends_with(b"bad"));
    assert!(equals_a_scan(&store));
    assert_eq!((checkpoint.changed_rows, checkpoint.dead_letters), (8, 1));
}

#[test]
fn rows_without_words_match_filters_and_exclusions() {
    let spec = ParsedIndexSpec {
        missing: MissingFieldPolicy::Null,
        ..store().definition.spec().clone()
    };
    let mut store = Store::new(IndexDefinition::new(1, 1, spec).unwrap());
    let count =
        |store: &Store, text: &str| search(store, query(text, "n = 1", 10)).unwrap().0.len();
    put(&mut store, "missing", json!({ "n": 1 })).unwrap();
    put(&mut store, "signs", json!({ "a": "???", "n": 1 })).unwrap();
    assert_eq!(count(&store, "red"), 0);
    assert_eq!(count(&store, "-red"), 2);
    assert_eq!(store.page(&query("", "n = 1", 10)).unwrap().items.len(), 2);

    put(&mut store, "signs", json!({ "a": "red", "n": 1 })).unwrap();
    assert_eq!(count(&store, "red"), 1);
    assert_eq!(count(&store, "-red"), 1);
    assert!(equals_a_scan(&store));
}
