//! The parsers for the files of `kvorum import`, and for the scripts of `kvorum txn`.

use std::io::Cursor;
use std::iter::from_fn;

use kvorum_input_formats::{array, csv, input, json, words};

const IN_MEMORY: &str = "the input is in memory";

/// The first byte selects CSV, a JSON array, a line of NDJSON, or a line of a script.
pub fn imports(data: &[u8]) -> bool {
    let Some((kind, data)) = data.split_first() else {
        return false;
    };
    let mut input = input::LineReader::new(Box::new(Cursor::new(data.to_vec()))).expect(IN_MEMORY);
    match kind % 4 {
        0 => {
            from_fn(|| csv::read_row(&mut input, b',').expect(IN_MEMORY))
                .flatten()
                .count()
                > 0
        }
        1 if input.peek().expect(IN_MEMORY) == Some(b'[') => {
            let mut scanner = array::ArrayScanner::default();
            let elements = from_fn(|| scanner.next(&mut input).expect(IN_MEMORY));
            elements
                .filter(|element| element.text.as_deref().is_ok_and(object))
                .count()
                > 0
        }
        1 | 2 => object(data),
        _ => words::split(data).is_ok(),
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
