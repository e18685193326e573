//! Tests of reading files in all formats. The files contain what other programs write, such as byte order
//! marks and Windows line breaks.

use super::table::delimiter;
use super::*;
use kvorum_input_formats::lines::MAX_LINE_BYTES;

fn args(format: FileFormat, key: Option<&str>) -> SourceArgs {
    let key = key.map(str::to_owned);
    SourceArgs {
        file: "-".into(),
        format: Some(format),
        key,
        key_type: None,
        prefix: "p/".into(),
        csv: CsvArgs::default(),
    }
}

fn read_with(args: &SourceArgs, text: impl Into<Vec<u8>>) -> Vec<ParsedRecord> {
    let input = Box::new(io::Cursor::new(text.into()));
    RecordReader::new(input, args, false)
        .expect("opened")
        .map(|next| next.expect("read"))
        .collect()
}

fn read(format: FileFormat, key: Option<&str>, text: impl Into<Vec<u8>>) -> Vec<ParsedRecord> {
    read_with(&args(format, key), text)
}

fn rejection(args: &SourceArgs, text: impl Into<Vec<u8>>) -> String {
    match RecordReader::new(Box::new(io::Cursor::new(text.into())), args, false) {
        Err(error) => error.message,
        Ok(_) => panic!("the file was accepted"),
    }
}

fn record(line: u64, key: &str, value: &str) -> ParsedRecord {
    Ok(InputRecord {
        line,
        key: Bytes::from(key.to_owned()),
        value: Bytes::from(value.to_owned()),
        expiry: Expiry::Never,
    })
}

fn bad(next: &ParsedRecord) -> (u64, &str) {
    let bad = next.as_ref().expect_err("a bad line");
    (bad.line, &bad.reason)
}

#[test]
fn lines_lose_only_their_line_breaks() {
    let expected = [record(1, "p/a ", "a "), record(3, "p/b", "b")];
    assert_eq!(read(FileFormat::Lines, None, "a \n \t\nb"), expected);
    assert_eq!(
        read(FileFormat::Lines, None, "\u{feff}a \r\n\r\nb\r\n"),
        expected
    );
}

#[test]
fn a_line_with_an_invisible_character_is_stored_with_a_note() {
    let note = "the key has a control character or an invisible one";
    for key in ["a\u{200b}b", "a\u{a0}b", "a\u{1b}b"] {
        let file = Box::new(io::Cursor::new(format!("a b\n{key}\n")));
        let mut reader =
            RecordReader::new(file, &args(FileFormat::Lines, None), false).expect("opened");
        assert_eq!(reader.next(), Some(Ok(record(1, "p/a b", "a b"))));
        assert!(reader.notes.printed.is_empty());
        assert_eq!(reader.next(), Some(Ok(record(2, &format!("p/{key}"), key))));
        assert_eq!(reader.notes.printed, [note]);
    }
}

#[test]
fn ndjson_uses_the_field_as_key_and_the_line_as_value() {
    let text = "{\"id\": 7,  \"at\":{\"c\":\"x\"}}\r\n\n{nonsense\n{\"no\":1}\n{\"id\":\"\"}\n";
    for text in [text.to_owned(), format!("\u{feff}{text}")] {
        let records = read(FileFormat::Ndjson, Some("id"), text.clone());
        assert_eq!(
            records[0],
            record(1, "p/7", "{\"id\": 7,  \"at\":{\"c\":\"x\"}}")
        );
        assert_eq!(
            records[1..]
                .iter()
                .map(|next| bad(next).0)
                .collect::<Vec<_>>(),
            [3, 4, 5]
        );
        let by_path = read(FileFormat::Ndjson, Some("/at/c"), text);
        assert_eq!(by_path[0].as_ref().expect("a record").key, "p/x");
    }
}

#[test]
fn long_numbers_remain_distinct_keys() {
    let ids = [
        "89490200001234567890",
        "89490200001234567891",
        "89490200001234567892",
    ];
    let text: String = ids.iter().map(|id| format!("{{\"id\":{id}}}\n")).collect();
    let keys: Vec<Bytes> = read(FileFormat::Ndjson, Some("id"), text)
        .into_iter()
        .map(|next| next.expect("a record").key)
        .collect();
    assert_eq!(keys, ids.map(|id| format!("p/{id}")));
}

#[test]
fn exported_rows_are_restored() {
    let records = read(
        FileFormat::Ndjson,
        None,
        "{\"key\":\"a\",\"value_hex\":\"ff00\"}\n{\"key\":\"a\"}",
    );
    assert_eq!(
        records[0].as_ref().expect("a record").value,
        &b"\xff\x00"[..]
    );
    assert!(bad(&records[1]).1.contains("value_hex"));
}

#[test]
fn array_elements_are_records() {
    let text = "\u{feff} [\n  {\n    \"id\": 1.50,\r\n    \"x\": \"],\\\" \"\n  },\n  7, \
                {\"id\":[]},\n  {\"id\":\"b\"}\n]\n";
    let records = read(FileFormat::Ndjson, Some("id"), text);
    assert_eq!(
        records[0],
        record(2, "p/1.50", "{\"id\":1.50,\"x\":\"],\\\" \"}")
    );
    assert_eq!((bad(&records[1]).0, bad(&records[2]).0), (6, 6));
    assert_eq!(records[3], record(7, "p/b", "{\"id\":\"b\"}"));
    assert_eq!(records.len(), 4);
    assert_eq!(read(FileFormat::Ndjson, Some("id"), "[ ]\n"), []);
    for (text, reason) in [
        ("[{\"id\":1}", "ends"),
        ("[{\"id\":1},", "closed"),
        ("[]\n[]", "after the end"),
    ] {
        let records = read(FileFormat::Ndjson, Some("id"), text);
        assert!(
            bad(records.last().expect("an error")).1.contains(reason),
            "{text}: {records:?}"
        );
    }
}

#[test]
fn csv_rows_become_objects() {
    let records = read(
        FileFormat::Csv,
        Some("code"),
        "\u{feff}name,code\r\n\"A, B\",ab\r\nshort\r\na,b,c\r\nC,c\r\nD,",
    );
    assert_eq!(
        records[0],
        record(2, "p/ab", r#"{"code":"ab","name":"A, B"}"#)
    );
    assert_eq!(
        bad(&records[1]),
        (3, "the row has 1 fields, but the header has 2")
    );
    assert_eq!(bad(&records[2]).0, 4);
    assert_eq!(records[3], record(5, "p/c", r#"{"code":"c","name":"C"}"#));
    assert!(
        bad(&records[4])
            .1
            .contains("the key is empty (column 2, \"code\")")
    );
}

#[test]
fn the_column_separator_is_configurable() {
    let mut args = args(FileFormat::Csv, Some("id"));
    assert!(rejection(&args, "id:name\n1:a\n").contains("--delimiter"));
    args.csv.delimiter = Some(b':');
    assert_eq!(
        read_with(&args, "id:name\n1:a,b\n"),
        [record(2, "p/1", r#"{"id":"1","name":"a,b"}"#)]
    );
    let tsv = SourceArgs {
        file: "x.TSV".into(),
        format: None,
        csv: CsvArgs::default(),
        ..args
    };
    assert_eq!(
        read_with(&tsv, "id\tname\n1\ta\n"),
        [record(2, "p/1", r#"{"id":"1","name":"a"}"#)]
    );
    assert_eq!((delimiter("tab"), delimiter(";")), (Ok(b'\t'), Ok(b';')));
    assert!(delimiter("\"").is_err() && delimiter(";;").is_err() && delimiter("ä").is_err());
}

#[test]
fn files_that_would_lose_data_are_rejected() {
    let csv = args(FileFormat::Csv, Some("id"));
    assert!(rejection(&csv, "id,phone,phone\n").contains("columns 2 and 3"));
    assert!(rejection(&csv, "").contains("empty"));
    assert!(rejection(&args(FileFormat::Csv, None), "id,name\n").contains("id, name"));
    for format in [FileFormat::Csv, FileFormat::Lines, FileFormat::Ndjson] {
        assert!(rejection(&args(format, None), b"i\x00d\x00").contains("UTF-16"));
    }
}

#[test]
fn a_line_over_the_limit_is_skipped_and_reported() {
    let mut text = vec![b'x'; MAX_LINE_BYTES + 10];
    text.extend_from_slice(b"\nshort\n");
    let records = read(FileFormat::Lines, None, text);
    assert!(bad(&records[0]).1.contains("limit"));
    assert_eq!(records[1], record(2, "p/short", "short"));
}

#[test]
fn a_tuple_prefix_gives_tuple_keys_in_every_format() {
    use FileFormat::{Csv, Lines, Ndjson};
    use KeyElementType::{Double, Integer, Uuid};
    let id = Some("id");
    let with_tuple = |format, key, key_type| SourceArgs {
        prefix: r#"("p")"#.into(),
        key_type,
        ..args(format, key)
    };
    let uuid = "12345678-9abc-def0-1234-56789abcdef0";
    for (format, key, key_type, text, elements) in [
        (
            Ndjson,
            id,
            None,
            r#"{"id":89490200001234567891}"#,
            Some("89490200001234567891"),
        ),
        (Ndjson, id, None, r#"[{"id":"7"}]"#, Some(r#""7""#)),
        (Ndjson, id, None, r#"{"id":1.5}"#, None),
        (Ndjson, id, Some(Double), r#"{"id":1.5}"#, Some("1.5")),
        (
            Ndjson,
            None,
            None,
            r#"{"key_hex":"0261001507","value":""}"#,
            Some(r#""a", 7"#),
        ),
        (Ndjson, None, None, r#"{"key":"plain","value":""}"#, None),
        (Csv, id, Some(Integer), "id\n-7", Some("-7")),
        (Csv, id, Some(Integer), "id\nx", None),
        (Lines, None, None, "7", Some(r#""7""#)),
        (Lines, None, Some(Uuid), uuid, Some(uuid)),
    ] {
        let record = read_with(&with_tuple(format, key, key_type), text).remove(0);
        let shown = record
            .ok()
            .map(|record| kvorum_types::quoted_key(&record.key));
        assert_eq!(
            shown,
            elements.map(|elements| format!(r#"("p", {elements})"#)),
            "{text}"
        );
    }
    assert!(rejection(&with_tuple(Csv, id, None), "id\n7").contains("--key-type"));
    assert!(
        rejection(
            &SourceArgs {
                key_type: Some(Integer),
                ..args(Lines, None)
            },
            "7"
        )
        .contains("a tuple")
    );
}
