//! Round-trip tests: random files are imported, exported, and imported again. The rows must stay the same.
//!
//! Most files are imported into a map in memory. Some are imported into real stores; the environment variable
//! `KVORUM_IMPORT_FILES` sets their number.

mod fake;

use std::collections::BTreeMap;
use std::io::{Cursor, Write};

use bytes::Bytes;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use serde_json::Value;

use super::*;
use crate::data::export::{exported_row, write_line};
use crate::records::FileFormat;
use kvorum_client::ScanOptions;
use kvorum_server::testing::TestStore;
use kvorum_types::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};

type Rows = BTreeMap<Bytes, Bytes>;

/// A file, and the expected rows after its import.
#[derive(Clone, Debug)]
struct File {
    text: Vec<u8>,
    format: FileFormat,
    key: Option<&'static str>,
    rows: Rows,
}

impl File {
    fn args(&self, prefix: &str) -> Args {
        let source = SourceArgs {
            key_type: None,
            file: "-".into(),
            format: Some(self.format),
            key: self.key.map(str::to_owned),
            prefix: prefix.into(),
            csv: crate::records::CsvArgs {
                keep_spaces: self.format == FileFormat::Csv,
                ..Default::default()
            },
        };
        Args {
            #[cfg(feature = "etcd")]
            etcd: Default::default(),
            feature: FeatureSource::None,
            source,
            on_error: BadLinePolicy::Stop,
            in_flight: 16,
            retry_timeout: Duration::from_secs(60),
        }
    }

    fn records(&self, prefix: &str) -> RecordReader {
        let text = Cursor::new(self.text.clone());
        RecordReader::new(Box::new(text), &self.args(prefix).source, false)
            .unwrap_or_else(|error| panic!("{error:?}"))
    }
}

/// A regular expression for short strings. The alphabet is small, so that some keys occur several times.
const TEXT: &str = "[ab,;\"\\\\ \t\u{1}é]{1,2}";

/// Random bytes. Zero bytes, line breaks, quotes and the letter `a` are especially frequent.
fn any_bytes(length: std::ops::Range<usize>) -> impl Strategy<Value = Vec<u8>> {
    let byte = prop_oneof![
        Just(0_u8),
        Just(b'\n'),
        Just(b'\r'),
        Just(b'a'),
        Just(b'"'),
        any::<u8>()
    ];
    prop::collection::vec(byte, length)
}

/// Generates a key as JSON text, together with the key that the import must store for it.
fn json_key() -> impl Strategy<Value = (String, String)> {
    let text = TEXT.prop_map(|text| (Value::from(text.clone()).to_string(), text));
    let number = "(-?[1-9]|8949020000123456789)[0-3](\\.[05]0?)?(e[1-2])?"
        .prop_map(|digits| (digits.clone(), digits));
    prop_oneof![text, number]
}

fn exported_file() -> impl Strategy<Value = File> {
    let row = (any_bytes(1..3), any_bytes(0..9), any::<bool>());
    prop::collection::vec(row, 0..12).prop_map(|rows| {
        let mut text = Vec::new();
        for (key, value, hex) in &rows {
            writeln!(text, "{}", exported_row(key, value, None, *hex)).expect("written to memory");
        }
        let rows = rows
            .into_iter()
            .map(|(key, value, _)| (key.into(), value.into()))
            .collect();
        File {
            text,
            format: FileFormat::Ndjson,
            key: None,
            rows,
        }
    })
}

/// Generates a file of JSON objects, either one on each line or all in one array.
fn json_file() -> impl Strategy<Value = File> {
    let row = (json_key(), "[1-9][0-9]{0,30}(\\.[0-9]{1,30})?", TEXT);
    let rows = prop::collection::vec(row, 0..12);
    (rows, any::<bool>(), any::<bool>(), any::<bool>()).prop_map(
        |(rows, is_array, is_windows, has_mark)| {
            let object = |((key, _), number, text): &((String, String), String, String)| {
                format!(
                    "{{\"n\":{number},\"id\":{key},\"text\":{}}}",
                    Value::from(text.as_str())
                )
            };
            let end = if is_windows { "\r\n" } else { "\n" };
            let objects: Vec<String> = rows.iter().map(object).collect();
            let text = if is_array {
                format!("[{end}{}]{end}", objects.join(&format!(" ,{end} ")))
            } else {
                objects
                    .iter()
                    .map(|object| format!("{object}{end}"))
                    .collect()
            };
            let mark = if has_mark { "\u{feff}" } else { "" };
            let rows = rows
                .into_iter()
                .zip(objects)
                .map(|(((_, key), ..), value)| (key.into(), value.into()))
                .collect();
            File {
                text: format!("{mark}{text}").into(),
                format: FileFormat::Ndjson,
                key: Some("id"),
                rows,
            }
        },
    )
}

fn csv_file() -> impl Strategy<Value = File> {
    let rows = prop::collection::vec((TEXT, "[a,\"\r\n]{0,4}"), 0..12);
    (rows, any::<bool>()).prop_map(|(rows, is_windows)| {
        let terminator = if is_windows {
            csv::Terminator::CRLF
        } else {
            csv::Terminator::Any(b'\n')
        };
        let mut writer = csv::WriterBuilder::new()
            .terminator(terminator)
            .from_writer(Vec::new());
        writer
            .write_record(["note", "id"])
            .expect("written to memory");
        for (id, note) in &rows {
            writer.write_record([note, id]).expect("written to memory");
        }
        let object = |(id, note): (String, String)| {
            let value = serde_json::json!({ "id": id, "note": note }).to_string();
            (id.into(), value.into())
        };
        let text = writer.into_inner().expect("written to memory");
        File {
            text,
            format: FileFormat::Csv,
            key: Some("id"),
            rows: rows.into_iter().map(object).collect(),
        }
    })
}

fn lines_file() -> impl Strategy<Value = File> {
    let line = any_bytes(1..3).prop_filter("lines that can be restored", |line| {
        crate::records::check_line(line, true).is_ok()
    });
    prop::collection::vec(line, 0..12).prop_map(|lines| {
        let text = lines
            .iter()
            .flat_map(|line| [line, &b"\n"[..]].concat())
            .collect();
        let rows = lines
            .into_iter()
            .map(|line| (line.clone().into(), line.into()))
            .collect();
        File {
            text,
            format: FileFormat::Lines,
            key: None,
            rows,
        }
    })
}

fn any_file() -> impl Strategy<Value = File> {
    prop_oneof![exported_file(), json_file(), csv_file(), lines_file()]
}

/// Writes all records to memory in the same way as [`Import`] writes them to a store, but completes the
/// writes in an order determined by `choices`.
fn write_in_any_order(records: RecordReader, choices: &[prop::sample::Index]) -> Rows {
    let mut window = InFlightWindow::new(4, 20_000);
    let mut records = records.map(|next| {
        next.expect("readable")
            .unwrap_or_else(|bad| panic!("{bad:?}"))
    });
    let mut writing = Vec::new();
    let mut rows = Rows::new();
    for choice in choices.iter().cycle() {
        while window.has_capacity()
            && let Some(record) = records.next()
        {
            writing.extend(window.add(record));
        }
        if writing.is_empty() {
            break;
        }
        let record: InputRecord = writing.swap_remove(choice.index(writing.len()));
        writing.extend(window.complete(&record));
        rows.insert(record.key, record.value);
    }
    rows
}

fn exported(rows: &Rows, hex: bool) -> File {
    let mut text = Vec::new();
    for (key, value) in rows {
        writeln!(text, "{}", exported_row(key, value, None, hex)).expect("written to memory");
    }
    File {
        text,
        format: FileFormat::Ndjson,
        key: None,
        rows: rows.clone(),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(kvorum_test_support::seeded::cases(10_000)))]

    #[test]
    fn files_are_imported_exported_and_imported_again(
        file in any_file(),
        choices in prop::collection::vec(any::<prop::sample::Index>(), 1..20),
        hex in any::<bool>(),
    ) {
        let first = write_in_any_order(file.records(""), &choices);
        prop_assert_eq!(&first, &file.rows);
        let second = write_in_any_order(exported(&first, hex).records(""), &choices);
        prop_assert_eq!(second, first);
    }
}

#[test]
fn the_largest_rows_are_exported_and_imported_again() {
    for byte in [0, b'a', b'"', 0xff] {
        let row = (
            Bytes::from(vec![byte; MAX_KEY_BYTES]),
            Bytes::from(vec![byte; MAX_VALUE_BYTES]),
        );
        let rows = Rows::from([row]);
        let read: Rows = exported(&rows, false)
            .records("")
            .map(|next| {
                next.expect("readable")
                    .unwrap_or_else(|bad| panic!("{bad:?}"))
            })
            .map(|record| (record.key, record.value))
            .collect();
        assert!(read == rows, "rows of bytes {byte:#x} are different");
    }
}

#[test]
fn lines_that_import_would_change_are_not_exported() {
    let export = |value: &[u8], is_first| {
        let mut text = Vec::new();
        write_line(&mut text, b"k", value, false, is_first).map(|()| text)
    };
    for value in ["", " ", "a\nb", "a\r", "a\rb", "\u{feff}a"] {
        assert!(export(value.as_bytes(), false).is_err(), "{value:?}");
    }
    for value in [&b"\xff\xfea"[..], b"\x1f\x8b\x08", b"a\0"] {
        assert!(export(value, true).is_err(), "{value:?}");
        assert_eq!(
            export(value, false).expect("not the first line"),
            [value, b"\n"].concat()
        );
    }
}

async fn import(client: &Client, file: &File, prefix: &str) -> (ImportStats, Result<(), CliError>) {
    let args = file.args(prefix);
    let (lines, _reader) = read_on_thread(file.records(prefix));
    let mut import = Import::new(client, args).await.expect("a timestamp");
    let result = import.write_all(lines).await;
    (import.stats, result)
}

async fn stored(client: &Client, prefix: &str) -> Rows {
    let rows = client
        .scan(ScanOptions::prefix(prefix))
        .collect_rows()
        .await
        .expect("scanned");
    rows.into_iter()
        .map(|row| (row.key, row.record.value))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn files_are_imported_into_real_stores() {
    let count = std::env::var("KVORUM_IMPORT_FILES")
        .map_or(20, |count| count.parse().expect("a number of files"));
    let stores = [
        TestStore::open().await.expect("opened"),
        TestStore::open().await.expect("opened"),
    ];
    let [first, second] = stores.each_ref().map(TestStore::client);
    let mut runner = TestRunner::deterministic();
    for n in 0..count {
        let file = any_file().new_tree(&mut runner).expect("a file").current();
        let prefix = format!("{n}/");
        import(&first, &file, &prefix).await.1.expect("imported");
        let rows = stored(&first, &prefix).await;
        let expected: Rows = file
            .rows
            .iter()
            .map(|(key, value)| ([prefix.as_bytes(), key].concat().into(), value.clone()))
            .collect();
        assert_eq!(rows, expected, "{file:?}");
        import(&second, &exported(&rows, n % 2 == 0), "")
            .await
            .1
            .expect("imported again");
        assert_eq!(stored(&second, &prefix).await, rows, "{file:?}");
    }
    for store in stores {
        store.close().await.expect("closed");
    }
}

fn numbered(count: usize) -> File {
    let text = (0..count)
        .map(|n| format!("{{\"id\":{},\"n\":{n}}}\n", n % 3))
        .collect::<String>()
        .into();
    File {
        text,
        format: FileFormat::Ndjson,
        key: Some("id"),
        rows: Rows::new(),
    }
}

/// Some attempts to write records are delayed until the import has ended. They must not take effect, because
/// later records with the same key have already been written.
#[tokio::test]
async fn a_delayed_attempt_does_not_overwrite_a_later_record() {
    let store = fake::Store::default();
    // This short deadline must not apply to the import, which has its own: `retry_timeout`. If it ended a call
    // early, the records of this call would have to be written again with a new request ID. A delayed attempt
    // of the first call could then overwrite later records.
    let client = store
        .client()
        .await
        .with_deadline(Duration::from_millis(20));
    let file = numbered(60);
    let (counts, result) = import(&client, &file, "").await;
    result.expect("imported");
    assert_eq!((counts.acknowledged, counts.replaced), (60, 57));
    store.deliver_delayed_attempts();
    for key in 0..3 {
        let expected: Vec<String> = (key..60)
            .step_by(3)
            .map(|n| format!("{{\"id\":{key},\"n\":{n}}}"))
            .collect();
        assert_eq!(store.history(&key.to_string()), expected);
    }
}

#[tokio::test]
async fn only_records_before_an_invalid_line_are_written() {
    let store = fake::Store::default();
    let mut file = numbered(30);
    file.text.extend_from_slice(b"{\"no\":1}\n{\"id\":9}\n");
    let (counts, result) = import(&store.client().await, &file, "").await;
    let Err(CliError::Error(error)) = result else {
        panic!("accepted: {result:?}")
    };
    assert!(
        error.message.starts_with("line 31 of standard input"),
        "{error}"
    );
    assert_eq!((counts.acknowledged, store.history("9").len()), (30, 0));
}

#[tokio::test]
async fn a_rejected_record_stops_the_import() {
    let store = fake::Store::default();
    store.reject("{\"id\":1,\"n\":4}");
    let (counts, result) = import(&store.client().await, &numbered(300), "").await;
    let Err(CliError::Error(error)) = result else {
        panic!("accepted: {result:?}")
    };
    assert!(
        error.message.starts_with("line 5 of standard input"),
        "{error}"
    );
    assert_eq!(store.history("1"), ["{\"id\":1,\"n\":1}"]);
    let written: usize = (0..3)
        .map(|key| store.history(&key.to_string()).len())
        .sum();
    assert_eq!(counts.acknowledged, written as u64);
}
