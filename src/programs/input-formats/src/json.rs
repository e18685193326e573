//! Extracts keys and values from JSON objects. Numbers are copied as text, so that they keep all digits.

use std::collections::BTreeMap;

use itertools::Itertools;
use serde_json::value::RawValue;
use serde_json::{Map, Value};
use serde_json_borrow::Value as BorrowedValue;

use crate::text::{NOT_UTF_8, remark};
use kvorum_types::Expiry;
use kvorum_types::json::parse_json;

/// The fields of a row in the output of `export` and `scan --output json`.
const EXPORTED_FIELDS: [&str; 10] = [
    "key",
    "key_hex",
    "key_tuple",
    "value",
    "value_hex",
    "commit_ts",
    "create_ts",
    "version",
    "lease",
    "expires_unix_ms",
];
const KEY_ADVICE: &str = "for other objects, name the field that is the key with --key";

/// Checks that `text` is a JSON object. The field names in this object and in each nested object must be
/// unique, because most programs would read only one of two fields with the same name.
pub fn check_object(text: &[u8]) -> Result<&str, String> {
    let text = str::from_utf8(text).map_err(|_| format!("the text {NOT_UTF_8}"))?;
    let value: BorrowedValue<'_> = serde_json::from_str(text).map_err(|error| {
        if error.is_eof() {
            let advice = "write each record on one line, for example with `jq -c .`";
            return format!("incomplete JSON value ({}): {advice}", reason(&error));
        }
        let line = text.lines().nth(error.line().saturating_sub(1));
        let offset = error.column().saturating_sub(1);
        explain_syntax(&error, line.unwrap_or_default().as_bytes(), offset)
    })?;
    match duplicate_name(&value) {
        Some(name) => Err(format!(
            "duplicate field {name:?}: rename one of the two fields, or one of them would be ignored"
        )),
        None if value.is_object() => Ok(text),
        None => Err("the value is not a JSON object".to_owned()),
    }
}

fn duplicate_name<'a>(value: &'a BorrowedValue<'a>) -> Option<&'a str> {
    let Some(fields) = value.as_object() else {
        return value.as_array()?.iter().find_map(duplicate_name);
    };
    let duplicate = fields.keys().duplicates().next();
    duplicate.or_else(|| fields.values().find_map(duplicate_name))
}

/// Returns the parser's message without its position, which counts from the start of the record.
fn reason(error: &serde_json::Error) -> String {
    let position = format!(" at line {} column {}", error.line(), error.column());
    error.to_string().replace(&position, "")
}

/// Describes a syntax error at an offset in `text`.
pub(crate) fn explain_syntax(error: &serde_json::Error, text: &[u8], offset: usize) -> String {
    let (before, rest) = text.split_at(offset.min(text.len()));
    let rest = String::from_utf8_lossy(&rest[..rest.len().min(30)]);
    let follows_comma = before.trim_ascii_end().ends_with(b",");
    let advice = match rest.as_bytes() {
        [b'/', b'/' | b'*', ..] | [b'#', ..] => ": JSON has no comments",
        [b'\'', ..] => ": JSON needs double quotes",
        [b'N', b'a', b'N', ..] | [b'I', b'n', b'f', ..] => {
            ": JSON has neither NaN nor Infinity, so write null or a string"
        }
        [b',' | b'}' | b']', ..] if rest == "," || follows_comma => {
            ": JSON allows no trailing comma"
        }
        _ if text.trim_ascii_start().starts_with(b"{") => "",
        _ => ": for CSV or plain text, use --format csv or --format lines",
    };
    let remark = remark(&rest);
    format!(
        "invalid JSON at `{rest}`{remark}: {}{advice}",
        reason(error)
    )
}

/// The value of the field that identifies an object.
#[derive(PartialEq, Eq, Debug)]
pub enum KeyField<'a> {
    /// A string, without its quotes and escapes.
    String(String),
    /// The text of a number.
    Number(&'a str),
}

/// Returns the key of a valid object: the string or number in `field`. A number is returned exactly as in the
/// file. `field` is a name, or a JSON pointer such as `/address/city`.
pub fn key<'a>(object: &'a str, field: &str) -> Result<KeyField<'a>, String> {
    let found = match field.strip_prefix('/') {
        None => child(object, field),
        Some(path) => path.split('/').try_fold(object, |value, name| {
            child(value, &name.replace("~1", "/").replace("~0", "~"))
        }),
    };
    let text = found.ok_or_else(|| format!("the object has no field {field:?}"))?;
    match text.as_bytes() {
        [b'"', ..] => serde_json::from_str(text)
            .map(KeyField::String)
            .map_err(|error| format!("field {field:?} is not a string: {error}")),
        [b'-' | b'0'..=b'9', ..] => Ok(KeyField::Number(text)),
        _ => Err(format!("field {field:?} is neither a string nor a number")),
    }
}

/// The only field of the line with which a failed export ends. It contains the reason.
pub const EXPORT_FAILED: &str = "export_failed";

/// Returns the reason if `text` is the line with which a failed export ends.
pub fn export_failure(text: &[u8]) -> Option<String> {
    let object: Map<String, Value> = parse_json(text).ok()?;
    Some(object.get(EXPORT_FAILED)?.to_string())
}

/// A row in the format of `export`.
#[derive(PartialEq, Eq, Debug)]
pub struct ExportedRow {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    /// `Never`, or a fixed time that has not been checked against the limits.
    pub expiry: Expiry,
}

/// Parses a row in the format of `export`.
pub fn exported_row(object: &str) -> Result<ExportedRow, String> {
    let object: Map<String, Value> =
        parse_json(object.as_bytes()).map_err(|error| format!("invalid JSON: {error}"))?;
    let is_unknown = |name: &&String| !EXPORTED_FIELDS.contains(&name.as_str());
    if let Some(name) = object.keys().find(is_unknown) {
        return Err(format!(
            "the object has the field {name:?}, which exported rows don't have: {KEY_ADVICE}"
        ));
    }
    let key = exported_bytes(&object, "key")?;
    let value = exported_bytes(&object, "value")?;
    if object.contains_key("lease") {
        let problem = "the row has the field \"lease\", but not the time at which that lease ends";
        return Err(format!("{problem}: create the file with `kvorum export`"));
    }
    let invalid = "field \"expires_unix_ms\" must be a whole number of milliseconds since 1970";
    let expiry = match object.get("expires_unix_ms").map(Value::as_u64) {
        None => Expiry::Never,
        Some(Some(unix_ms)) => Expiry::At { unix_ms },
        Some(None) => return Err(invalid.to_owned()),
    };
    Ok(ExportedRow { key, value, expiry })
}

/// Returns the key or the value of an exported row; `name` is `key` or `value`. The row has either a field
/// with this name, which contains text, or the field `{name}_hex`, which contains hexadecimal digits.
fn exported_bytes(object: &Map<String, Value>, name: &str) -> Result<Vec<u8>, String> {
    let hex_name = format!("{name}_hex");
    match (object.get(name), object.get(&hex_name)) {
        (Some(Value::String(text)), None) => Ok(text.clone().into_bytes()),
        (None, Some(Value::String(digits))) => hex::decode(digits)
            .map_err(|error| format!("field {hex_name:?} is not hexadecimal: {error}")),
        _ => Err(format!(
            "an exported row must have a string in either {name:?} or {hex_name:?}: {KEY_ADVICE}"
        )),
    }
}

/// Removes whitespace between the tokens of valid JSON.
pub fn compact(json: &str) -> String {
    let mut compact = String::with_capacity(json.len());
    let mut is_in_string = false;
    let mut is_escaped = false;
    for next in json.chars() {
        if next == '"' && !is_escaped {
            is_in_string = !is_in_string;
        }
        is_escaped = next == '\\' && !is_escaped;
        if is_in_string || !next.is_ascii_whitespace() {
            compact.push(next);
        }
    }
    compact
}

/// Returns the JSON text of the field `name` of an object, or of the element with the index `name` of an array. The
/// name may differ in case if only one field matches.
fn child<'a>(json: &'a str, name: &str) -> Option<&'a str> {
    let Ok(fields) = serde_json::from_str::<BTreeMap<String, &RawValue>>(json) else {
        let elements: Vec<&RawValue> = serde_json::from_str(json).ok()?;
        let is_canonical = |index: &usize| index.to_string() == name;
        let index = name.parse().ok().filter(is_canonical)?;
        return Some(elements.get(index)?.get());
    };
    let is_similar = |other: &&String| other.eq_ignore_ascii_case(name);
    let only_match = fields.keys().filter(is_similar).exactly_one();
    let value = fields.get(only_match.map_or(name, String::as_str))?;
    Some(value.get())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_keep_their_digits() {
        for digits in [
            "89490200001234567890",
            "1.50",
            "-0",
            "1e3",
            "0.1000000000000000055511151231257827",
        ] {
            let object = format!(r#"{{"a":[1,{{"id" : {digits} }}],"id":{digits}}}"#);
            assert_eq!(
                key(check_object(object.as_bytes()).expect("valid"), "id").expect("a key"),
                KeyField::Number(digits)
            );
            assert_eq!(
                key(&object, "/a/1/id").expect("a key"),
                KeyField::Number(digits)
            );
        }
    }

    #[test]
    fn fields_are_found_by_name_and_path() {
        let object = r#" { "x/y" : {"~" : "a\"b"}, "n\u0061me":"c", "list": ["d", {}], "no": null, "": "e" }"#;
        check_object(object.as_bytes()).expect("valid");
        for (field, expected) in [
            ("/x~1y/~0", "a\"b"),
            ("name", "c"),
            ("/list/0", "d"),
            ("/name", "c"),
            ("", "e"),
            ("/", "e"),
        ] {
            assert_eq!(
                key(object, field),
                Ok(KeyField::String(expected.into())),
                "{field}"
            );
        }
        for field in ["missing", "/list/2", "/list/00", "/name/x", "no", "list"] {
            assert!(key(object, field).is_err(), "{field}");
        }
    }

    #[test]
    fn objects_that_would_lose_data_are_rejected() {
        let reason = |text: &str| {
            check_object(text.as_bytes())
                .map(str::to_owned)
                .expect_err(text)
        };
        assert!(reason(r#"{"a":1,"b":2,"a":3}"#).contains("\"a\""));
        assert!(reason(r#"{"list":[{"\u0061":1,"a":3}]}"#).contains("\"a\""));
        assert!(reason("[1]").contains("object"));
        assert!(reason("{").contains("one line"));
        assert!(reason("id;name").contains("--format"));
        assert!(check_object(b"{\"a\":\"\xff\"}").is_err());
        assert!(
            exported_row(r#"{"key":"a","value":"b","phone":"c"}"#)
                .expect_err("lost")
                .contains("phone")
        );
        assert!(exported_row(r#"{"key":"a","key_hex":"61","value":"b"}"#).is_err());
        assert!(
            exported_row(r#"{"key":"a","value":7}"#)
                .expect_err("a number")
                .contains("--key")
        );
    }

    #[test]
    fn reserved_names_in_an_exported_row_are_rejected() {
        let row = r#"{"key":"a","value":"b","version":{"$serde_json_example":1}}"#;
        assert!(
            exported_row(row)
                .expect_err("a reserved name")
                .contains("reserved")
        );
    }

    #[test]
    fn a_scanned_row_with_a_tuple_key_is_accepted() {
        let row = r#"{"key":"\u0002a\u0000","key_tuple":"(\"a\")","value":"b","version":1}"#;
        assert_eq!(
            exported_row(row).map(|row| (row.key, row.value)),
            Ok((b"\x02a\x00".to_vec(), b"b".to_vec()))
        );
    }

    #[test]
    fn an_expiry_is_a_whole_number() {
        let expiry = |json: &str| {
            let row = format!(r#"{{"key":"a","value":"b","expires_unix_ms":{json}}}"#);
            exported_row(&row).map(|row| row.expiry)
        };
        assert_eq!(expiry("7"), Ok(Expiry::At { unix_ms: 7 }));
        for invalid in ["null", "-1", "1.5", r#""7""#] {
            assert!(expiry(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn the_error_for_a_row_with_a_lease_says_how_to_import_it() {
        let reason = exported_row(r#"{"key":"a","value":"b","lease":7}"#).expect_err("a lease");
        assert!(
            reason.contains("kvorum export") && !reason.contains("--key"),
            "{reason}"
        );
        assert!(
            exported_row(r#"{"lease":7,"tenant":"c"}"#)
                .expect_err("not a row")
                .contains("--key")
        );
    }

    #[test]
    fn only_whitespace_between_tokens_is_removed() {
        let json = "{ \"a b\" :\t[ 1.50 , \"\\\\\" ],\r\n \"\\\" x\": \" \\\\\\\" \" }";
        assert_eq!(
            compact(json),
            "{\"a b\":[1.50,\"\\\\\"],\"\\\" x\":\" \\\\\\\" \"}"
        );
        let value = |text: &str| serde_json::from_str::<Value>(text).expect("valid");
        assert_eq!(value(json), value(&compact(json)));
    }
}
