//! Finds the value of an index's field in a user row. The field can be a JSON path in the row's value, the row's key, a
//! part of the key between separators, or an element of a tuple key.

use std::cell::OnceCell;

use super::json::{JsonDocument, looks_structured, unsuitable};
use super::members::JsonMembers;
use super::{Datum, FieldPath, FieldSource, Number};
use kvorum_definitions::index::limits::MAX_INDEX_LIST_ELEMENTS;
use kvorum_types::Timestamp;
use kvorum_types::json::JsonValue;
use kvorum_types::tuple::{self, Element};

/// The size up to which the unsuitable parts of a value are kept.
const MAX_SELECTED_BYTES: usize = kvorum_types::limits::MAX_VALUE_BYTES;

/// The value of a field, or `None` if the row lacks it. If the value can't be indexed, the error describes the value,
/// and the values that are allowed.
type FieldLookup = Result<Option<Datum>, (String, &'static str)>;

/// A row whose value is parsed only as far as its fields require.
pub(super) struct RowFields<'r> {
    /// The part of the key after the index's prefix.
    key_suffix: &'r [u8],
    value: &'r [u8],
    /// Needed only for the fields in `on` of a `value` index.
    pub commit_ts: Option<Timestamp>,
    /// The members of the top-level object, or `None` if the fast scan can't handle the value.
    members: OnceCell<Option<JsonMembers<'r>>>,
    /// The parsed value, or the error of the JSON parser. Only needed if `members` can't provide a field.
    document: OnceCell<Result<JsonDocument, String>>,
}

impl<'r> RowFields<'r> {
    pub(super) fn new(key_suffix: &'r [u8], value: &'r [u8]) -> Self {
        Self {
            key_suffix,
            value,
            commit_ts: None,
            members: OnceCell::new(),
            document: OnceCell::new(),
        }
    }

    pub(super) fn find(&self, source: &FieldSource) -> FieldLookup {
        let part = match source {
            FieldSource::Path(path) => return self.find_path(path),
            FieldSource::KeyPart { part, separator } => self.key_part(*part, *separator),
            FieldSource::KeyElement(position) => return self.find_element(*position),
            FieldSource::Key => Some(self.key_suffix),
            FieldSource::CommitTs => {
                let commit_ts = self.commit_ts.expect("only entries have this field");
                return Ok(Number::parse(&commit_ts.0.to_string()).map(Datum::Number));
            }
        };
        let Some(part) = part else {
            return Ok(None);
        };
        match str::from_utf8(part) {
            Ok(text) => Ok(Some(Datum::String(text.to_owned()))),
            Err(error) => Err((
                format!("not UTF-8 at byte {}", error.valid_up_to()),
                "valid UTF-8",
            )),
        }
    }

    /// Returns the value of a field for which [`find`](Self::find) has failed. A list keeps its suitable elements.
    pub(super) fn find_unsuitable(&self, source: &FieldSource) -> Datum {
        let lossy = |part: &[u8]| unsuitable(&String::from_utf8_lossy(part).into_owned().into());
        let absent = || unsuitable(&JsonValue::Null);
        match source {
            FieldSource::Path(path) => match self.document() {
                Ok(document) => unsuitable_at(document, path),
                Err(_) if looks_structured(self.value) => Datum::UNKNOWN,
                Err(_) => absent(),
            },
            FieldSource::KeyPart { part, separator } => {
                self.key_part(*part, *separator).map_or_else(absent, lossy)
            }
            FieldSource::KeyElement(_) if tuple::decode(self.key_suffix).is_err() => absent(),
            FieldSource::KeyElement(_) => Datum::UNKNOWN,
            FieldSource::Key => lossy(self.key_suffix),
            FieldSource::CommitTs => absent(),
        }
    }

    /// Returns the row's value if a path has found that it is not JSON.
    pub(super) fn plain_value(&self) -> Option<&'r [u8]> {
        matches!(self.document.get(), Some(Err(_))).then_some(self.value)
    }

    fn document(&self) -> &Result<JsonDocument, String> {
        self.document
            .get_or_init(|| JsonDocument::parse(self.value))
    }

    fn key_part(&self, part: impl Into<usize>, separator: u8) -> Option<&'r [u8]> {
        let mut parts = self.key_suffix.split(|byte| *byte == separator);
        parts.nth(part.into())
    }

    /// Returns an element of a tuple key.
    fn find_element(&self, position: u16) -> FieldLookup {
        let elements = tuple::decode(self.key_suffix)
            .map_err(|_| ("in a key that is not a tuple".to_owned(), "in a tuple key"))?;
        let Some(element) = elements.into_iter().nth(position.into()) else {
            return Ok(None);
        };
        let number = |text: String| Number::parse(&text).map(Datum::Number);
        let datum = match element {
            Element::Null => Some(Datum::Null),
            Element::Bool(value) => Some(Datum::Bool(value)),
            Element::String(text) => Some(Datum::String(text)),
            Element::Uuid(id) => Some(Datum::String(id.to_string())),
            Element::Int(value) => number(value.to_string()),
            Element::Float(value) if value.is_finite() => number(format!("{value:?}")),
            Element::Double(value) if value.is_finite() => number(format!("{value:?}")),
            _ => None,
        };
        let allowed = "a string, a UUID, a finite number, a bool or null";
        datum
            .map(Some)
            .ok_or_else(|| ("an element of another type".to_owned(), allowed))
    }

    fn find_path(&self, path: &FieldPath) -> FieldLookup {
        // If the path consists only of names, first try the fast scan of the members.
        if let Some(names) = path.names()
            && let Some(members) = self.members.get_or_init(|| JsonMembers::scan(self.value))
            && let Some(found) = members.find(names)
        {
            return Ok(found);
        }

        // Otherwise, parse the whole value.
        let document = match self.document() {
            Ok(document) => document,
            Err(error) => {
                return Err((
                    format!("in a value that is not JSON ({error})"),
                    "in a JSON value",
                ));
            }
        };
        if path.lacks_wildcard_for(document.value()) {
            let expected = "in an object (to index the items, add [*] to the path)";
            return Err(("in a list of objects".to_owned(), expected));
        }
        if path.is_list() {
            return find_list(document, path);
        }
        path.select(document.value())
            .first()
            .map(|node| document.datum(node))
            .transpose()
    }
}

/// Returns the elements that a path with `[*]` selects. An empty list counts as missing.
fn find_list(document: &JsonDocument, path: &FieldPath) -> FieldLookup {
    if let Some(scalar) = path.misplaced_scalars(document.value()).first() {
        return Err((document.datum(scalar)?.describe(), "a list"));
    }
    let nodes = path.select(document.value());
    if nodes.len() > MAX_INDEX_LIST_ELEMENTS {
        return Err((
            format!("a list of {} elements", nodes.len()),
            "a list of at most 1000 elements",
        ));
    }
    let elements = nodes
        .into_iter()
        .map(|node| document.datum(node))
        .collect::<Result<Vec<_>, _>>()?;
    Ok((!elements.is_empty()).then_some(Datum::List(elements)))
}

/// Returns what a path selects in a document, if that is unsuitable as a whole or in part.
fn unsuitable_at(document: &JsonDocument, path: &FieldPath) -> Datum {
    let root = document.value();
    let nodes = path.select(root);
    let misplaced = path.misplaced_scalars(root);
    let hides_values = path.lacks_wildcard_for(root);

    // With `..`, the nodes can contain each other, so their total size can be a multiple of the document's.
    let mut size_bytes = 0;
    for node in &nodes {
        size_bytes += node.to_string().len();
        if size_bytes > MAX_SELECTED_BYTES {
            return Datum::UNKNOWN;
        }
    }
    if nodes.len() + misplaced.len() > MAX_INDEX_LIST_ELEMENTS {
        if hides_values {
            return Datum::UNKNOWN;
        }
        let all = nodes.iter().chain(&misplaced);
        return unsuitable(&all.map(|node| document.exact(node)).collect());
    }

    let element = |node| {
        document
            .datum(node)
            .unwrap_or_else(|_| document.unsuitable(node))
    };
    let mut elements: Vec<Datum> = nodes.iter().copied().map(element).collect();
    elements.extend(misplaced.iter().map(|node| document.unsuitable(node)));
    if hides_values {
        elements.push(Datum::UNKNOWN);
    }

    let is_list = path.is_list() && !nodes.is_empty();
    if is_list || elements.len() > 1 {
        return Datum::List(elements);
    }
    elements.pop().unwrap_or(Datum::UNKNOWN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_elements_of_a_tuple_key_keep_their_types() {
        let key = tuple::pack(("a/b", -47, f64::NAN));
        let find =
            |key: &[u8], source: &str| RowFields::new(key, b"").find(&source.parse().unwrap());
        assert_eq!(
            find(&key, "key-element:0"),
            Ok(Some(Datum::String("a/b".into())))
        );
        assert_eq!(
            find(&key, "key-element:1"),
            Ok(Some(Datum::Number(Number::parse("-47").unwrap())))
        );
        assert_eq!(find(&key, "key-element:3"), Ok(None));
        assert!(find(&key, "key-element:2").is_err() && find(b"text", "key-element:0").is_err());
    }
}
