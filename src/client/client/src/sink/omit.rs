//! Removes fields from the JSON values of a sink, such as password hashes.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::value::RawValue;

use kvorum_types::{BeforeImage, Change, Error, Result};

/// The limit for the nested lists and objects on the way to a field.
const MAX_DEPTH: usize = 64;

/// The fields that a sink leaves out. Each is a path of names.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct OmittedFields(Vec<Vec<String>>);

impl OmittedFields {
    /// Parses paths such as `password` and `$.login.hash`.
    pub(super) fn parse(paths: &[String]) -> Result<Self> {
        let mut fields = Vec::new();
        for path in paths {
            let names: Vec<String> =
                path.strip_prefix("$.").unwrap_or(path).split('.').map(str::to_owned).collect();
            if names.iter().any(|name| name.is_empty() || name.contains(['[', ']', '*', '"', '$'])) {
                return Err(Error::invalid(format!(
                    "can't omit the field {path:?}: give names that are separated by dots, such as login.hash. Lists \
                     need no brackets"
                )));
            }
            fields.push(names);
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
        let paths: Vec<String> = self.0.iter().map(|names| names.join(".")).collect();
        xxhash_rust::xxh3::xxh3_64(paths.join("*").as_bytes())
    }

    /// Removes the fields from a change. Fails if its new value may contain them, but can't be parsed. The change then
    /// has no values.
    pub(super) fn remove_from_change(&self, change: &mut Change) -> Result<(), String> {
        if let BeforeImage::Value(value) = &change.before {
            change.before = self.remove(value).map_or(BeforeImage::TooLarge, BeforeImage::Value);
        }
        let Some(value) = &mut change.value else { return Ok(()) };
        *value = self.remove(&std::mem::take(value))?;
        Ok(())
    }

    /// Returns a value without the fields. Other values than JSON objects and lists have no fields.
    pub(super) fn remove(&self, value: &Bytes) -> Result<Bytes, String> {
        if self.0.is_empty() || !matches!(value.trim_ascii_start().first(), Some(b'{' | b'[')) {
            return Ok(value.clone());
        }
        let unreadable =
            |error| format!("fields can't be omitted from a value that is not valid JSON: {error}");
        let json: &RawValue = serde_json::from_slice(value).map_err(unreadable)?;
        let paths: Vec<&[String]> = self.0.iter().map(Vec::as_slice).collect();
        Ok(without(json, &paths, 0).map_err(unreadable)?.map_or_else(|| value.clone(), Bytes::from))
    }
}

/// Returns the text of `json` without the paths, or `None` if it can stay as it is.
fn without(json: &RawValue, paths: &[&[String]], depth: usize) -> serde_json::Result<Option<String>> {
    if depth > MAX_DEPTH {
        return Err(serde::de::Error::custom(format!("it has more than {MAX_DEPTH} levels")));
    }
    let mut parts = Vec::new();
    match json.get().as_bytes().first() {
        Some(b'[') => {
            for element in serde_json::from_str::<Vec<&RawValue>>(json.get())? {
                parts.push(without(element, paths, depth + 1)?.unwrap_or_else(|| element.get().to_owned()));
            }
            Ok(Some(format!("[{}]", parts.join(","))))
        }
        Some(b'{') => {
            let members: BTreeMap<String, &RawValue> = serde_json::from_str(json.get())?;
            if !paths.iter().any(|path| members.contains_key(&path[0])) {
                return Ok(None);
            }
            for (name, member) in members {
                let rests: Vec<&[String]> =
                    paths.iter().filter(|path| path[0] == name).map(|path| &path[1..]).collect();
                if rests.iter().any(|rest| rest.is_empty()) {
                    continue;
                }
                let changed = if rests.is_empty() { None } else { without(member, &rests, depth + 1)? };
                parts.push(format!(
                    "{}:{}",
                    serde_json::to_string(&name)?,
                    changed.as_deref().unwrap_or(member.get())
                ));
            }
            Ok(Some(format!("{{{}}}", parts.join(","))))
        }
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remove(value: &str) -> Result<Bytes, String> {
        let fields =
            OmittedFields::parse(&["hash".to_owned(), "$.keys.secret".to_owned()]).expect("valid paths");
        fields.remove(&Bytes::copy_from_slice(value.as_bytes()))
    }

    #[test]
    fn a_field_is_removed_however_it_is_written() {
        for (value, expected) in [
            (r#" {"n": 0.10000000000000000001, "hash": "x"}"#, r#"{"n":0.10000000000000000001}"#),
            (r#"{"h\u0061sh": 1, "hash": 2}"#, "{}"),
            (r#"{"keys": {"secret": 1}, "keys": 2}"#, r#"{"keys":2}"#),
            (r#"{"keys": [{"id": 1, "secret": 2}, [{"secret": 3}], 4]}"#, r#"{"keys":[{"id":1},[{}],4]}"#),
            (r#"[{"hash": 1}]"#, "[{}]"),
            (r#"{"other": {"hash": 1}, "secret": 2}"#, r#"{"other": {"hash": 1}, "secret": 2}"#),
            ("hash", "hash"),
        ] {
            assert_eq!(remove(value).as_deref(), Ok(expected.as_bytes()), "{value}");
        }
    }

    #[test]
    fn a_value_that_may_hide_a_field_is_an_error() {
        assert!(remove(r#"{"hash": "x",}"#).is_err());
        assert!(remove(&format!("{}{}", "[".repeat(100), "]".repeat(100))).is_err());
        for path in ["", "a..b", "keys[*].secret", "$"] {
            assert!(OmittedFields::parse(&[path.to_owned()]).is_err(), "{path}");
        }
    }
}
