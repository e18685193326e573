//! Changes a stored value without losing the fields that its Rust type doesn't have.
//!
//! ```text
//! stored   {"name": "ada", "banned": true}
//! known    {"name": "ada"}                    the stored value, decoded and encoded again
//! changed  {"name": "Ada"}
//! result   {"name": "Ada", "banned": true}
//! ```
//!
//! [`apply`] has two steps. [`find_unknown`] compares `stored` with `known`, and collects the *kept parts*: everything that
//! the type has dropped or altered, such as `banned`. Then [`merge`] writes them into `changed`.
//!
//! Not every kept part may be written. If the type reads `nick` as an alias of `name`, a stored `nick` looks like an
//! unknown field, but writing it next to the new `name` would change what the type decodes. Such a part is dropped.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::schema::{decode, encode};
use kvorum_types::json::JsonValue;
use kvorum_types::{Error, Record, Result, printable};

/// The result of an update.
pub(super) struct UpdatedValue<V> {
    pub value: V,
    /// The JSON to store.
    pub encoded: Bytes,
}

/// Applies `change` to the value of a row.
pub(super) fn apply<V: Serialize + DeserializeOwned>(
    key: &[u8],
    old: Option<&Record>,
    change: impl FnOnce(Option<V>) -> V,
) -> Result<UpdatedValue<V>> {
    let Some(old) = old else {
        let value = change(None);
        return Ok(UpdatedValue {
            encoded: encode(key, &value)?,
            value,
        });
    };

    let old_value: V = decode(key, old)?;
    let known = encode(key, &old_value)?;
    let value = change(Some(old_value));
    let changed = encode(key, &value)?;
    // The type represents the stored value exactly, so nothing can be lost.
    if known == old.value {
        return Ok(UpdatedValue {
            value,
            encoded: changed,
        });
    }

    let would_lose = |list: Vec<String>| {
        Error::invalid(format!(
            "in the row {}, the list {} has elements with fields that the type {} lacks, so changing it could lose \
             them. Nothing was written: add these fields to the type, or replace the value with `put`",
            printable(key),
            [vec!["$".to_owned()], list].concat().join("."),
            std::any::type_name::<V>()
        ))
    };
    // Find the parts of the stored value that the type has lost.
    let mut merged = parse(&changed)?;
    let mut kept = Vec::new();
    find_unknown(
        &parse(&old.value)?,
        &parse(&known)?,
        &merged,
        &[],
        &mut kept,
    )
    .map_err(would_lose)?;

    // The kept parts must not change the value that the type decodes. `V` can't be compared, so `reread` decodes a
    // candidate and encodes it again, and the resulting JSON is compared.
    let reread = |json: &JsonValue| -> Result<JsonValue> {
        let decoded = json.decode::<V>()?;
        let encoded = encode(key, &decoded)?;
        parse(&encoded).map(sorted)
    };
    let intended = reread(&merged)?;
    let is_intended = |json: &JsonValue| reread(json).is_ok_and(|read| read == intended);
    merge(&mut merged, &kept, &is_intended).map_err(would_lose)?;
    Ok(UpdatedValue {
        value,
        encoded: merged.to_string().into(),
    })
}

/// Writes `parts` to `target`, except those with which `is_intended` would no longer hold.
///
/// Each call of `is_intended` decodes the whole value, so the parts are not tested one by one. All are tried together,
/// and if that fails, each half is tried in the same way. A single part that fails is dropped. If it is required, its
/// path is returned as the error instead.
fn merge(
    target: &mut JsonValue,
    parts: &[KeptPart],
    is_intended: &dyn Fn(&JsonValue) -> bool,
) -> Result<(), Vec<String>> {
    let mut candidate = target.clone();
    for part in parts {
        part.write_to(&mut candidate);
    }
    if is_intended(&candidate) {
        *target = candidate;
        return Ok(());
    }
    match parts {
        [only] if only.is_required => Err(only.path.clone()),
        [] | [_] => Ok(()),
        _ => parts
            .chunks(parts.len().div_ceil(2))
            .try_for_each(|half| merge(target, half, is_intended)),
    }
}

fn parse(json: &[u8]) -> Result<JsonValue> {
    kvorum_types::value::json(json)
}

/// Sorts all lists, because the order of a `HashSet` differs each time it is decoded.
fn sorted(json: JsonValue) -> JsonValue {
    match json {
        JsonValue::Array(elements) => {
            let mut elements: Vec<_> = elements.into_iter().map(sorted).collect();
            elements.sort_by_cached_key(JsonValue::to_string);
            JsonValue::Array(elements)
        }
        JsonValue::Object(members) => JsonValue::Object(
            members
                .into_iter()
                .map(|(name, value)| (name, sorted(value)))
                .collect(),
        ),
        scalar => scalar,
    }
}

/// A part of the stored value that the new value must contain.
struct KeptPart {
    /// The names of the members that lead to it.
    path: Vec<String>,
    value: JsonValue,
    /// Whether the update must fail if this part can't be kept. True for a list whose elements have unknown fields.
    is_required: bool,
}

impl KeptPart {
    fn write_to(&self, mut target: &mut JsonValue) {
        for name in &self.path {
            let JsonValue::Object(members) = target else {
                return;
            };
            target = members.entry(name.clone()).or_default();
        }
        *target = self.value.clone();
    }
}

/// Adds the parts of `stored` that are not in `known` to `kept`. The three values are those in the module's example, at
/// the position `path`.
///
/// Fails with the path of a list whose elements have unknown fields, if the change has done more than append to the list
/// or empty it. It is then unclear which new element should get the fields of which stored one.
fn find_unknown(
    stored: &JsonValue,
    known: &JsonValue,
    changed: &JsonValue,
    path: &[String],
    kept: &mut Vec<KeptPart>,
) -> Result<(), Vec<String>> {
    match (stored, known, changed) {
        (JsonValue::Object(stored), JsonValue::Object(known), JsonValue::Object(changed)) => {
            for (name, value) in stored {
                let path = [path, std::slice::from_ref(name)].concat();
                match (known.get(name), changed.get(name)) {
                    // The type doesn't have this member.
                    (None, None) => kept.push(KeptPart {
                        path,
                        value: value.clone(),
                        is_required: false,
                    }),
                    (Some(known), Some(changed)) => {
                        find_unknown(value, known, changed, &path, kept)?
                    }
                    // The change has set or removed the member.
                    (None, Some(_)) | (Some(_), None) => {}
                }
            }
        }
        (
            JsonValue::Array(elements),
            JsonValue::Array(known_elements),
            JsonValue::Array(changed),
        ) if !changed.is_empty() && stored != known => {
            // Elements have no names, so the stored ones can be kept only if the change has at most appended others.
            let is_required = has_unknown(stored, known);
            if let Some(appended) = changed.strip_prefix(&known_elements[..]) {
                let value = JsonValue::Array([&elements[..], appended].concat());
                kept.push(KeptPart {
                    path: path.to_vec(),
                    value,
                    is_required,
                });
            } else if is_required {
                return Err(path.to_vec());
            }
        }
        // The type can't represent this untouched value exactly: it rounds a number, or lacks a variant.
        _ if changed == known && stored != known => {
            kept.push(KeptPart {
                path: path.to_vec(),
                value: stored.clone(),
                is_required: false,
            });
        }
        _ => {}
    }
    Ok(())
}

/// Whether `stored` has a member, at any depth, that `known` lacks.
fn has_unknown(stored: &JsonValue, known: &JsonValue) -> bool {
    match (stored, known) {
        (JsonValue::Object(stored), JsonValue::Object(known)) => {
            stored.iter().any(|(name, value)| {
                known
                    .get(name)
                    .is_none_or(|known| has_unknown(value, known))
            })
        }
        (JsonValue::Array(stored), JsonValue::Array(known)) => stored
            .iter()
            .zip(known)
            .any(|(stored, known)| has_unknown(stored, known)),
        _ => false,
    }
}
