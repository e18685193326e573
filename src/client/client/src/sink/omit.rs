//! Removes fields from the JSON values of a sink, such as password hashes.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::value::RawValue;

use kvorum_types::{BeforeImage, Change, Error, Result};

/// The limit for the nested lists and objects on the way to a field.
const MAX_DEPTH: usize = 64;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The fields that a sink leaves out. Each is a path of names, which are separated by dots.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct OmittedFields(Vec<String>);

impl OmittedFields {
    /// Parses paths such as `password` and `$.login.hash`.
    pub(super) fn parse(paths: &[String]) -> Result<Self> {
        let mut fields = Vec::new();
        for path in paths {
            let names = path.strip_prefix("$.").unwrap_or(path);
            if names
                .split('.')
                .any(|name| name.is_empty() || name.contains(['[', ']', '*', '"', '$', ',']))
            {
                return Err(Error::invalid(format!(
                    "can't omit the field {path:?}: give names that are separated by dots, such as login.hash. Lists \
                     need no brackets, and each field needs its own --omit"
                )));
            }
            fields.push(names.to_owned());
        }
        fields.sort_unstable();
        fields.dedup();
        Ok(Self(fields))
    }

    /// Returns a number that identifies the fields in a checkpoint, or 0 if there are none.
    pub(crate) fn fingerprint(&self) -> u64 {
        if self.0.is_empty() {
            return 0;
        }
        xxhash_rust::xxh3::xxh3_64(self.0.join("*").as_bytes())
    }

    /// Removes the fields from a change. Fails if its new value may contain them, but can't be parsed. The new value
    /// is then empty.
    pub(super) fn remove_from_change(&self, change: &mut Change) -> Result<(), String> {
        // A previous value from which the fields can't be removed must not reach the target. It is replaced with
        // `TooLarge`, which tells the target that there was a value, but that it is left out.
        if let BeforeImage::Value(value) = &change.before {
            change.before = self
                .remove(value)
                .map_or(BeforeImage::TooLarge, BeforeImage::Value);
        }
        let Some(value) = &mut change.value else {
            return Ok(());
        };
        // Take the value out first, so that an error leaves an empty value behind, and not one with the fields.
        *value = self.remove(&std::mem::take(value))?;
        Ok(())
    }

    /// Returns a value without the fields. Other values than JSON objects and lists have no fields.
    pub(super) fn remove(&self, value: &Bytes) -> Result<Bytes, String> {
        let text = value.strip_prefix(BYTE_ORDER_MARK).unwrap_or(value);
        if self.0.is_empty() || !matches!(text.trim_ascii_start().first(), Some(b'{' | b'[')) {
            return Ok(value.clone());
        }
        let json: &RawValue = serde_json::from_slice(value).map_err(not_json)?;
        let paths: Vec<&str> = self.0.iter().map(String::as_str).collect();
        match without(json, &paths, 0)? {
            Some(text) => Ok(text.into()),
            None => Ok(value.clone()),
        }
    }
}

fn not_json(error: serde_json::Error) -> String {
    format!("fields can't be omitted from a value that is not valid JSON: {error}")
}

/// Returns the text of `json` without the paths. Returns `None` for a scalar, and for an object in which no path begins.
fn without(json: &RawValue, paths: &[&str], depth: usize) -> Result<Option<String>, String> {
    if depth > MAX_DEPTH {
        return Err(format!(
            "fields can't be omitted from a value with more than {MAX_DEPTH} levels of lists and objects"
        ));
    }
    match json.get().as_bytes().first() {
        Some(b'[') => list_without(json, paths, depth).map(Some),
        Some(b'{') => object_without(json, paths, depth),
        _ => Ok(None),
    }
}

fn list_without(list: &RawValue, paths: &[&str], depth: usize) -> Result<String, String> {
    let elements: Vec<&RawValue> = serde_json::from_str(list.get()).map_err(not_json)?;
    let mut texts = Vec::new();
    for element in elements {
        let changed = without(element, paths, depth + 1)?;
        texts.push(changed.unwrap_or_else(|| element.get().to_owned()));
    }
    Ok(format!("[{}]", texts.join(",")))
}

fn object_without(
    object: &RawValue,
    paths: &[&str],
    depth: usize,
) -> Result<Option<String>, String> {
    let members: BTreeMap<String, &RawValue> =
        serde_json::from_str(object.get()).map_err(not_json)?;
    let is_on_a_path = |name: &String| !paths_within(name, paths).is_empty();
    if !members.keys().any(is_on_a_path) {
        return Ok(None);
    }

    let mut texts = Vec::new();
    for (name, member) in members {
        let inner_paths = paths_within(&name, paths);
        let is_omitted = inner_paths.contains(&"");
        if is_omitted {
            continue;
        }
        let changed = if inner_paths.is_empty() {
            None
        } else {
            without(member, &inner_paths, depth + 1)?
        };
        let name = serde_json::Value::String(name);
        let value = changed.as_deref().unwrap_or(member.get());
        texts.push(format!("{name}:{value}"));
    }
    Ok(Some(format!("{{{}}}", texts.join(","))))
}

/// Returns the rest of each path that begins with a member's name. For the name `login`, the rest of `login.hash` is
/// `hash`. The rest of `login` is empty, which means that the member itself is omitted. The name may contain dots itself.
fn paths_within<'a>(name: &str, paths: &[&'a str]) -> Vec<&'a str> {
    let mut rests = Vec::new();
    for path in paths {
        match path.strip_prefix(name) {
            Some("") => rests.push(""),
            Some(rest) => rests.extend(rest.strip_prefix('.')),
            None => {}
        }
    }
    rests
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remove(value: &str) -> Result<Bytes, String> {
        let fields = OmittedFields::parse(&["hash".to_owned(), "$.keys.secret".to_owned()])
            .expect("valid paths");
        fields.remove(&Bytes::copy_from_slice(value.as_bytes()))
    }

    #[test]
    fn a_field_is_removed_however_it_is_written() {
        for (value, expected) in [
            (
                r#" {"n": 0.10000000000000000001, "hash": "x"}"#,
                r#"{"n":0.10000000000000000001}"#,
            ),
            (r#"{"h\u0061sh": 1, "hash": 2}"#, "{}"),
            (r#"{"keys": {"secret": 1}, "keys": 2}"#, r#"{"keys":2}"#),
            (
                r#"{"keys": [{"id": 1, "secret": 2}, [{"secret": 3}], 4]}"#,
                r#"{"keys":[{"id":1},[{}],4]}"#,
            ),
            (r#"[{"hash": 1}]"#, "[{}]"),
            (
                r#"{"other": {"hash": 1}, "secret": 2}"#,
                r#"{"other": {"hash": 1}, "secret": 2}"#,
            ),
            (
                r#"{"keys.secret": 1, "has": 2, "": 3}"#,
                r#"{"":3,"has":2}"#,
            ),
            ("hash", "hash"),
        ] {
            assert_eq!(remove(value).as_deref(), Ok(expected.as_bytes()), "{value}");
        }
    }

    #[test]
    fn a_value_that_may_hide_a_field_is_an_error() {
        assert!(remove(r#"{"hash": "x",}"#).is_err());
        for levels in [100, 1000] {
            let nested = format!("{}{}", "[".repeat(levels), "]".repeat(levels));
            let error = remove(&nested).expect_err("too deep");
            assert!(error.contains("64 levels") && !error.contains("not valid"));
        }
        assert!(remove("\u{feff}{\"hash\": 1}").is_err());
        for path in ["", "a,b", "a..b", "keys[*].secret", "$"] {
            assert!(OmittedFields::parse(&[path.to_owned()]).is_err(), "{path}");
        }
    }
}
