//! Tests that a file as people save it gives the records of its clean twin, or an error that names the cause.

use std::io::Write;

use clap::Parser;
use flate2::write::GzEncoder;
use proptest::prelude::*;

use super::*;
use kvorum_input_formats::lines::MAX_LINE_BYTES;

const CSV: &str = "id,name\n1,Zoë\n2,Bob\n";

#[derive(Parser)]
struct Options {
    #[command(flatten)]
    source: SourceArgs,
}

/// Returns each record as `KEY=VALUE`, and each error as its message.
fn read(arguments: &str, content: impl Into<Vec<u8>>) -> Vec<Result<String, String>> {
    let options = Options::parse_from(["import"].into_iter().chain(arguments.split(' ')));
    let file = Box::new(io::Cursor::new(content.into()));
    let describe = |next: Result<ParsedRecord>| {
        let record = next.map_err(|error| error.message)?;
        let record = record.map_err(|bad| format!("line {}: {}", bad.line, bad.reason))?;
        let [key, value] = [&record.key, &record.value].map(|bytes| String::from_utf8_lossy(bytes));
        Ok(format!("{key}={value}"))
    };
    match RecordReader::new(file, &options.source, false) {
        Ok(records) => records.take(20).map(describe).collect(),
        Err(error) => vec![Err(error.message)],
    }
}

fn records(arguments: &str, content: impl Into<Vec<u8>>) -> Vec<String> {
    let content = content.into();
    let records: Result<_, _> = read(arguments, &*content).into_iter().collect();
    records.unwrap_or_else(|error| panic!("{}: {error}", content.escape_ascii()))
}

#[track_caller]
fn assert_error(arguments: &str, content: impl Into<Vec<u8>>, parts: &[&str]) {
    let found = read(arguments, content);
    let error = found.iter().find_map(|next| next.as_ref().err());
    assert!(
        error.is_some_and(|error| parts.iter().all(|part| error.contains(part))),
        "{parts:?} in {found:?}"
    );
}

fn gzip(content: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(content).expect("written");
    encoder.finish().expect("written")
}

fn utf_16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(bytes).collect()
}

#[test]
fn every_format_can_have_any_line_ends_encoding_and_compression() {
    for (extension, options, text) in [
        ("csv", "--key id", CSV),
        ("tsv", "--key id", "id\tname\n1\tZoë\n2\tBob\n"),
        ("txt", "--format lines", "Zoë\nBob\n"),
        ("jsonl", "--key id", "{\"id\":\"ë\"}\n{\"id\":2}\n"),
        ("json", "--key id", "[\n{\"id\":\n\"ë\"},\n{\"id\":2}\n]\n"),
    ] {
        let clean = records(&format!("a.{extension} {options}"), text);
        assert_eq!(clean.len(), 2);
        let marked = format!("\u{feff}{text}");
        let (first, second) = text.as_bytes().split_at(5);
        for content in [
            text.replace('\n', "\r").into_bytes(),
            text.replace('\n', "\r\r\n").into_bytes(),
            text.replacen('\n', "\r", 1).into_bytes(),
            text.trim_end().into(),
            utf_16(&marked, u16::to_be_bytes),
            gzip(&utf_16(&marked, u16::to_le_bytes)),
            [gzip(first), gzip(second)].concat(),
            marked.into_bytes(),
        ] {
            assert_eq!(
                records(&format!("a.{extension}.GZ {options}"), content),
                clean
            );
        }

        let arguments = format!("a.{extension} {options}");
        assert_error(&arguments, utf_16(text, u16::to_le_bytes), &["UTF-16"]);
        let marked = utf_16(&format!("\u{feff}{text}"), u16::to_le_bytes);
        assert_error(&arguments, &marked[..marked.len() - 3], &["cut off"]);
        assert_error(&arguments, b"PK\x03\x04\x14\0", &["spreadsheet"]);
        assert_error(&arguments, b"\x28\xb5\x2f\xfd\0", &["zstd"]);
        let packed = gzip(text.as_bytes());
        assert_error(&arguments, &packed[..packed.len() - 9], &["gzip"]);
    }
}

#[test]
fn the_key_column_identifies_the_header_and_its_separator() {
    let clean = records("a.csv --key id", CSV);
    for text in [
        "id;name\n1;Zoë\n2;Bob\n",
        "id\tname\n1\tZoë\n2\tBob\n",
        "\"id\"|\"name\"\n\"1\"|\"Zoë\"\n\"2\"|\"Bob\"\n",
        "sep=^\r\nid^name\n1^Zoë\n2^Bob\n",
        "\"People\", as of today\n\nid;name\n1;Zoë\n2;Bob\n",
        "ID,\n,\nid,name\n1,Zoë\n2,Bob\n",
        "id, name \n1, \"Zoë\" \n 2\u{a0},\tBob\n",
        ",id,name,,\n,1,Zoë,,\n,,,,\n  \n,2,Bob\n",
        "id,name\n1,Zoë,\n2,Bob,\n",
        "id,name\n1,Zoë\n\u{feff}id,name\n2,Bob\n",
        "id,name\n1,Zoë\nID,Name\n2,Bob\n",
    ] {
        assert_eq!(records("a.csv --key id", text), clean, "{text}");
    }
    assert_eq!(records("a.csv --key ID", CSV), clean);
    assert_eq!(
        records("a.csv --key id", "Sorted by:,id,\nid,a,b\n1,2,3\n"),
        [r#"1={"a":"2","b":"3","id":"1"}"#]
    );
    assert_eq!(
        records("a.csv --key id", "id,name,\nid,Indonesia,\n"),
        [r#"id={"id":"id","name":"Indonesia"}"#]
    );
    assert_eq!(
        records("a.csv --key id", "ID,id\n1,2"),
        [r#"2={"ID":"1","id":"2"}"#]
    );
    assert_eq!(
        records("a.csv --key id", "id\na;b\n"),
        [r#"a;b={"id":"a;b"}"#]
    );
    assert_eq!(
        records("a.csv --key id", "\"a\nb\";id\n\" x\";1"),
        [r#"1={"a\nb":" x","id":"1"}"#]
    );
    assert_eq!(records("a.json --key id", r#"{"ID":1}"#), [r#"1={"ID":1}"#]);
}

#[test]
fn a_record_never_becomes_the_header() {
    for text in [
        "code,name\nAL,Alabama\nHI,Hawaii\nID,Idaho\nIL,Illinois\n",
        "code,name\nID,Idaho\n",
        "States\n\ncode;name\nAL;Alabama\n\nID;Idaho\nIL;Illinois\n",
        "AL,Alabama\nID,Idaho\nIL,Illinois\n",
        "code\nAL\nID\nIL\n",
        "code\nAL\n\nID\nIL\n",
        "code\nAL\nHI\nx,id\n",
        "code,name,note\nAL,,\nID,Idaho,x\nIL,,\n",
        "code,name,\nAL,Alabama,\nID,Idaho,x\nIL,Illinois,y\n",
        "code,name\nAL,Alabama\nID,Idaho,x\nIL,Illinois,y\n",
        "code,name\nID,Idaho,x\n",
        ",name\n0,id\n1,fr\n",
        "# code,name\nID,Idaho\nIL,Illinois\n",
        "code,tags\nAL,x\nHI,a;id;b\nIL,c;d;e\n",
        "code,note\nAL,\"see\n\nid,a,b\n1,2,3\n\"\n",
        "id,name,\nid,Indonesia,x\nfr,France,y\n",
        "id,\nID,Idaho\nIL,Illinois\n",
        "code,name\nAL,Alabama\nHI,Hawaii\n\nID,Idaho,x\nIL,Illinois,y\n",
        "code,name\nID,Idaho,x\nIL,Illinois,y\n",
        "code\n\nID\nIL\n",
    ] {
        let found = read("a.csv --key id", text);
        assert!(
            matches!(&found[..], [Err(error)] if error.contains("--key") && error.contains("--header-line")),
            "{text}: {found:?}"
        );
    }
    assert_error(
        "a.csv --key id",
        "States\ncode,name\nID,Idaho\n",
        &["line 2", "line 3 has \"id\"", "code, name"],
    );
}

#[test]
fn titles_are_skipped_if_they_are_unambiguous_or_the_header_is_given() {
    let table = "id,a,b\n1,2,3\n";
    let clean = records("a.csv --key id", table);
    for titles in [
        "Report\nSecond quarter\n",
        "Report,,\n,,\n",
        ",Report,\n",
        "Orders, March\n",
        "\"Open quote\n",
        "# Exported: May 1, 2026\n# Source: shop\n",
        "From:,Ada,\nTo:,Bob,\n",
        "From,Ada\nTo,Bob\n\n",
        "sep=,,\nReport\n",
    ] {
        assert_eq!(records("a.csv --key id", format!("{titles}{table}")), clean);
    }
    assert_eq!(records("a.csv --key id", "Report\n\nid\n1\n").len(), 1);
    assert_eq!(records("a.csv --key id", "Report\nid,a\n").len(), 0);
    assert_eq!(records("a.csv --key id", "sep=,id\n1,2\n").len(), 1);

    let text = format!("sep=,\nx,id,z\n{}{table}", "4,5,6\n".repeat(60));
    assert_eq!(records("a.csv --key id --header-line 63", &*text), clean);
    assert_error(
        "a.csv --key id --header-line 3",
        &*text,
        &["line 3", "4, 5, 6"],
    );
    assert_error(
        "a.csv --key id --header-line 99",
        &*text,
        &["line 99", "missing"],
    );
    let text = "id,name,\nid,Indonesia,x\n";
    assert_eq!(records("a.csv --key id --header-line 1", text).len(), 1);
}

#[test]
fn errors_in_tables_name_their_cause_and_line() {
    for (content, parts) in [
        (&b"a;id;b,id,c\n"[..], &["',' or ';'", "--delimiter"][..]),
        (b"Id,ID\n1,2\n", &["several columns"]),
        (b"People\ncode;name\n", &["line 2", "code, name"]),
        (b"\"id,name\n1,Ada\n", &["line 1", "never closed"]),
        (b"id,Gr\xf6\xdfe\n", &["line 1", "UTF-8"]),
        (
            b"id,name\r1,\"a\rb\"\r2,Zo\xeb\r",
            &["line 4", "column 2", "UTF-8"],
        ),
        (b"id,name\n1,\"Ada", &["line 2", "never closed"]),
        (b"id,name\n1,\"Ada\"\"\n", &["line 2", "never closed"]),
        (
            b"id,name\n1,\"a\"b\"\n",
            &["line 2", "after its closing quote"],
        ),
        (b"id,name\n1,Ada\n2,Smith, J\n", &["line 3", "3 fields"]),
        (b"id,a,b\n1,Ada,\n2,Smith, J,\n", &["line 3", "4 fields"]),
        (b"id,n\n1,a,\n2,b,c\n", &["line 3", "the header has 2"]),
        (b"id,n,m\n1,a,b\nid,m,n\n2,B,A\n", &["line 3", "order"]),
        (b"{\"id\":1,\"n\":2}\n", &["line 1", "--format ndjson"]),
        (b"id,,\n1,a,b\n", &["line 2", "column 3", "no name"]),
        (b"```\nid,name\n1,Ada\n```\n", &["line 4", "Markdown"]),
    ] {
        assert_error("a.csv --key id", content, parts);
    }
}

#[test]
fn a_point_is_ambiguous_unless_commas_separate_the_columns() {
    let arguments = "a.csv --key id --column n:number";
    for delimiter in [';', '\t', '|'] {
        let text = format!("id{delimiter}n\n1{delimiter}1.234\n");
        assert_error(arguments, text, &["1.234 or 1234"]);
    }
}

#[test]
fn quotes_never_merge_tab_separated_rows_silently() {
    let text = "id\ttitle\n1\t\"Open song\n2\tPlain\n3\tSingle 12\"\n";
    assert_error("a.tsv --key id", text, &["line 2", "--quotes literal"]);
    let literal = records("a.tsv --key id --quotes literal", text);
    assert_eq!(literal.len(), 3);
    assert_eq!(literal[0], r#"1={"id":"1","title":"\"Open song"}"#);
    assert_eq!(records("a.tsv --key id --quotes enclose", text).len(), 1);
    assert_eq!(
        records("a.tsv --key id", "id\tt\n1\t\"a\nb\"\n"),
        [r#"1={"id":"1","t":"a\nb"}"#]
    );
    assert_error(
        "a.tsv --key id",
        "id\tt\n1\t\"Blue\" songs\n",
        &["--quotes literal"],
    );
}

#[test]
fn an_unclosed_quote_affects_one_row() {
    let long = "x".repeat(MAX_LINE_BYTES + 1);
    let text = format!("id,b\n1,\"Bob\n2,Ann\n3,\"Eve\nx\"\n4,\"Joe\n5,Sue\n{long}\n6,Tom\n");
    let found = read("a.csv --key id", text);
    let starts: Vec<&str> = found
        .iter()
        .map(|next| match next {
            Ok(record) => &record[..1],
            Err(error) => &error[..6],
        })
        .collect();
    assert_eq!(starts, ["line 2", "2", "3", "line 6", "5", "line 8", "6"]);
}

#[test]
fn the_lines_of_invalid_rows_are_read_at_most_twice() {
    // Each line closes a quote and opens another one, wherever the parser starts.
    let found = read(
        "a.csv --key id",
        format!("id,b\n{}", "x\",\"y\n".repeat(1_000)),
    );
    assert!(
        matches!(&found[..], [Err(_), Err(last)] if last.contains("extends to line 1001")),
        "{found:?}"
    );
}

#[test]
fn columns_can_have_types() {
    let options = "a.csv --key id --column Amount:number --column paid:bool";
    assert_eq!(
        records(options, "id,amount,paid\n007,12.50,TRUE\n8,,no\n"),
        [
            r#"007={"amount":12.50,"id":"007","paid":true}"#,
            r#"8={"amount":null,"id":"8","paid":false}"#
        ]
    );
    assert_error(
        options,
        "id,amount,paid\n1,n/a,no\n",
        &["line 2", "\"n/a\"", "amount"],
    );
    assert_error(
        options,
        "id;amount;paid\n1;1.200;no\n",
        &["1200", "--decimal-mark"],
    );
    assert_error(options, "id,sum,paid\n", &["unknown column \"Amount\""]);
    assert_error("a.json --column a:number", "", &["--format csv"]);
}

#[test]
fn errors_in_json_name_their_cause_and_line() {
    for (text, parts) in [
        ("{\"id\":1,\"a\":NaN}", &["line 1", "NaN"][..]),
        ("// prices\n{\"id\":1}", &["line 1", "no comments"]),
        ("{\"id\":1},\n", &["trailing comma"]),
        ("{\"id\":1,}\n", &["trailing comma"]),
        ("{'id':1}", &["double quotes"]),
        ("{\"id\":\u{a0}1}", &["no-break space"]),
        (
            "[\r{\r\"id\": 1,\r\"team\": blue\r}\r]",
            &["line 4", "`blue`"],
        ),
        (
            "[{\"id\":1},\n{\"id\":\"a\n\"}]",
            &["line 2", "control character"],
        ),
        ("[{\"id\":1}\n{\"id\":2}]", &["line 2", "comma is missing"]),
        ("[{\"id\":1}x]", &["line 1", "comma is missing"]),
    ] {
        assert_error("a.json --key id", text, parts);
    }
    let long = format!("[\"{}\"]", "x".repeat(MAX_LINE_BYTES));
    assert_error("a.json --key id", long, &["limit"]);
    assert_eq!(
        records("a.json --key id", "{\"id\":1}\n\u{feff}{\"id\":2}").len(),
        2
    );
}

proptest! {
    #[test]
    fn a_table_with_a_complete_header_is_read_whole_or_refused(
        width in 1..4_usize,
        rows in prop::collection::vec(prop::collection::vec("(ID|x|y|)", 3), 1..8),
        key in "(id|a|x)",
    ) {
        let mut text = ["a", "b", "c"][..width].join(",") + "\nfirst" + &",".repeat(width - 1);
        for row in &rows {
            text += &format!("\n{}", row[..width].join(","));
        }
        let found = read(&format!("a.csv --key {key}"), &*text);
        if key == "a" {
            let filled = rows.iter().filter(|row| !row[..width].concat().is_empty());
            prop_assert_eq!(found.len(), 1 + filled.count(), "{}", text);
        } else {
            prop_assert!(matches!(&found[..], [Err(error)] if error.contains("--key")), "{}: {:?}", text, found);
        }
    }

    #[test]
    fn quoted_fields_are_read_back_exactly(
        fields in prop::collection::vec("[a;,\"\r\n\t ä]{0,4}", 1..5),
        is_windows in any::<bool>(),
    ) {
        let end = if is_windows { csv::Terminator::CRLF } else { csv::Terminator::Any(b'\n') };
        let mut builder = csv::WriterBuilder::new();
        builder.delimiter(b';').terminator(end).quote_style(csv::QuoteStyle::Always);
        let mut writer = builder.from_writer(Vec::new());
        writer.write_record(["id", "note"]).expect("written");
        let mut expected = Vec::new();
        for note in &fields {
            writer.write_record(["1", note]).expect("written");
            expected.push(format!("1={}", serde_json::json!({ "id": "1", "note": note })));
        }
        let text = writer.into_inner().expect("written");
        prop_assert_eq!(records("a.csv --key id", text), expected);
    }
}
