//! The parsers for the files of `kvorum import`, and for the scripts of `kvorum txn`.

use std::io::Cursor;

use kvorum_input_formats::lines::{LineReader, ReadError, ReadResult};
use kvorum_input_formats::{array, csv, header, json, text, words};

/// The first byte selects CSV, a JSON array, a line of NDJSON, or a script.
pub fn imports(data: &[u8]) -> bool {
    let Some((kind, data)) = data.split_first() else {
        return false;
    };
    let file = || Box::new(Cursor::new(data.to_vec()));
    // Reading fails if the data looks compressed, but isn't.
    let Ok(mut input) = LineReader::new(file()) else {
        return false;
    };
    match kind % 4 {
        0 => {
            let dialects = (*b",;").map(|delimiter| csv::Dialect {
                delimiter,
                has_quoting: kind & 4 == 0,
                keeps_spaces: kind & 8 != 0,
            });
            let header = header::declared_delimiter(&mut input)
                .and_then(|_| header::find(&mut input, Some("id"), &dialects, None));
            let mut reader =
                csv::CsvReader::new(header.map_or(dialects[0], |header| header.dialect));
            !records(|| reader.next(&mut input)).is_empty()
        }
        1 if let Ok(Some(mut reader)) = array::ArrayReader::detect(&mut input) => {
            let elements = records(|| reader.next(&mut input));
            elements.iter().filter(|next| object(&next.bytes)).count() > 0
        }
        1 | 2 => object(data),
        _ => text::read(file(), 1 << 20)
            .is_ok_and(|script| script.lines().all(|line| words::split(line).is_ok())),
    }
}

/// Reads up to the end of a file, and skips invalid lines.
fn records<T>(mut next: impl FnMut() -> ReadResult<Option<T>>) -> Vec<T> {
    let mut records = Vec::new();
    loop {
        match next() {
            Ok(Some(record)) => records.push(record),
            Err(ReadError::Line(_)) => {}
            Ok(None) | Err(ReadError::File(_)) => return records,
        }
    }
}

fn object(text: &[u8]) -> bool {
    let Ok(object) = json::check_object(text) else {
        return false;
    };
    let compact = json::compact(object);
    assert!(json::check_object(compact.as_bytes()).is_ok(), "{compact}");
    json::key(object, "id").is_ok()
        | json::key(object, "/a/0").is_ok()
        | json::exported_row(object).is_ok()
}
