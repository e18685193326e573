//! The source of a field: a JSON path into the row's value, or a part of its key.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use serde_json_path::JsonPath;

use super::check_limit;
use crate::index::limits::MAX_INDEX_PATH_BYTES;
use kvorum_types::{Error, Result};

const DEFAULT_SEPARATOR: u8 = b'/';

/// Where the value of a field comes from. The text form is `$.json.path`, `key-part:1`, `key-part:1(-)`,
/// `key-element:1`, `key` or `commit-ts`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum FieldSource {
    /// The part of the row's JSON value that this path selects.
    Path(FieldPath),
    /// A part of the user key. The index's prefix is removed from the key, and the rest is split at each
    /// separator. In the text form, a separator other than `/` follows in parentheses, either as a character
    /// or as a hexadecimal code such as `\x1f`.
    KeyPart {
        /// The position of the part in the key, from 0.
        part: u16,
        /// The byte that separates the parts.
        separator: u8,
    },
    /// The rest of the user key after the index's prefix.
    Key,
    /// An element of a tuple key, counted from 0 after the index's prefix. Numbers keep their type.
    KeyElement(u16),
    /// The commit timestamp of the row, as reads report it.
    CommitTs,
}

/// A JSON path (RFC 9535) to the values of a field. The path can contain names, indexes, slices and
/// wildcards, but no filters or lists of selectors. `..` is allowed only once, so that the path is evaluated
/// in linear time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FieldPath {
    pub(super) text: String,
    compiled: JsonPath,
    is_list: bool,
    /// The prefixes of the path at which it expects a list, because a wildcard or a slice follows. For example, `$.tags`
    /// in `$.tags[*]`. [`misplaced_scalars`](Self::misplaced_scalars) uses them to find values of the wrong shape.
    containers: Vec<JsonPath>,
    /// The prefixes of the path at which it expects an object, because a name follows. For example, `$.address` in
    /// `$.address.city`. [`lacks_wildcard_for`](Self::lacks_wildcard_for) uses them in the same way.
    objects: Vec<JsonPath>,
    /// The steps of the path, if all of them are plain names.
    names: Option<Vec<String>>,
}

impl FieldPath {
    /// Parses a path.
    ///
    /// # Errors
    ///
    /// `Invalid` if the path is malformed or not supported. If only quotes around a name are missing, the
    /// message shows the corrected path.
    pub fn parse(text: &str) -> Result<Self> {
        check_limit("the JSON path", text.len(), "bytes", MAX_INDEX_PATH_BYTES)?;
        let quoted = match with_quoted_names(text) {
            Some(quoted) => {
                format!(
                    "; names with characters other than letters, digits and _ must be quoted: {quoted}"
                )
            }
            None => String::new(),
        };
        let (plain, _) = without_quoted_names(text);
        if plain.replace(' ', "").contains(",$") {
            return Err(Error::invalid(format!(
                "{text:?} has several JSON paths: give each field separately, for example by repeating --on"
            )));
        }
        for (part, what) in [
            ("?", "a filter"),
            (",", "a list of selectors"),
            ("(", "a function"),
        ] {
            if plain.contains(part) {
                return Err(Error::invalid(format!(
                    "the JSON path {text:?} has {what}, which is not supported: use a path such as $.address.country \
                     or $.tags[*]{quoted}"
                )));
            }
        }

        if plain.matches("..").count() > 1 {
            return Err(Error::invalid(format!(
                "the JSON path {text:?} has `..` more than once, which is not supported"
            )));
        }

        let compiled = compile(text).map_err(|error| {
            Error::invalid(format!(
                "invalid JSON path {text:?}: {error}; a valid one is $.address.country{quoted}"
            ))
        })?;
        let is_list = plain.contains(['*', ':']) || plain.contains("..");
        Ok(Self {
            text: text.to_owned(),
            compiled,
            is_list,
            containers: containers(text),
            objects: objects(text),
            names: plain_names(text),
        })
    }

    /// Returns the last name in the path, or `None` if there is none. An index or slice after the name is
    /// part of the result, as in `tags[0]`. Such a result is not a valid field name, so the user must choose
    /// another name.
    fn last_name(&self) -> Option<&str> {
        let text = self.text.trim_end_matches("[*]");
        let quoted = |quote: char| {
            let inner = text.strip_suffix(']')?.trim_end().strip_suffix(quote)?;
            // An escaped quote belongs to the name and does not mark its start.
            inner
                .rsplit_once(quote)
                .filter(|(before, _)| !before.ends_with('\\'))
                .map(|(_, name)| name)
        };
        let plain = || text.rsplit_once('.').map(|(_, name)| name);
        quoted('\'').or_else(|| quoted('"')).or_else(plain)
    }

    /// Returns the parts of `value` that the path selects.
    pub fn select<'v>(&self, value: &'v serde_json::Value) -> Vec<&'v serde_json::Value> {
        self.compiled.query(value).all()
    }

    /// Whether the path can select several values, because it has a wildcard, a slice or `..`.
    pub fn is_list(&self) -> bool {
        self.is_list
    }

    /// Returns the strings, numbers and booleans in `value` where the path expects a list. It selects nothing in them.
    pub fn misplaced_scalars<'v>(
        &self,
        value: &'v serde_json::Value,
    ) -> Vec<&'v serde_json::Value> {
        self.containers
            .iter()
            .flat_map(|container| container.query(value).all())
            .filter(|part| part.is_string() || part.is_number() || part.is_boolean())
            .collect()
    }

    /// Whether `value` has a list of objects where the path expects one object. The path selects nothing in it.
    pub fn lacks_wildcard_for(&self, value: &serde_json::Value) -> bool {
        let parts = self
            .objects
            .iter()
            .flat_map(|object| object.query(value).all());
        parts
            .filter_map(serde_json::Value::as_array)
            .flatten()
            .any(serde_json::Value::is_object)
    }

    /// Returns the path of the outermost array or object whose elements the path selects: `$.items` for `$.items[*].sku`
    /// and for `$.items..sku`.
    pub(super) fn container(&self) -> Option<JsonPath> {
        if let Some(first) = self.containers.first() {
            return Some(first.clone());
        }
        self.text
            // A `..` within a quoted name is skipped, because the text before it doesn't compile.
            .match_indices("..")
            .find_map(|(at, _)| compile(&self.text[..at]).ok())
    }

    /// Returns the steps of a path such as `$.address.country`, or `None` if the path has any other syntax.
    pub fn names(&self) -> Option<&[String]> {
        self.names.as_deref()
    }
}

/// Returns the prefixes of a valid path that a wildcard or a slice follows: `$.a` and `$.a[*].b` for `$.a[*].b[1:3]`.
fn containers(path: &str) -> Vec<JsonPath> {
    let mut containers = Vec::new();
    for (position, _) in path.match_indices(['*', ':']) {
        let before = &path[..position];
        let (_, open_quote) = without_quoted_names(before);
        if open_quote.is_some() {
            // The character is part of a quoted name.
            continue;
        }
        let Some(step_start) = before.rfind(['.', '[']) else {
            continue;
        };

        // A wildcard after `..` applies to values of all types.
        let container = before[..step_start].trim_end();
        if !container.ends_with('.')
            && let Ok(compiled) = compile(container)
        {
            containers.push(compiled);
        }
    }
    containers
}

/// Returns the prefixes of a valid path that a name follows: `$.a` and `$.a.b[*].c` for `$.a.b[*].c['d']`. It omits `$`
/// and `$.a.b[*]`, because rows and the elements of lists may have any type.
fn objects(path: &str) -> Vec<JsonPath> {
    let mut objects = Vec::new();
    for (at, separator) in path.match_indices(['.', '[']) {
        let before = path[..at].trim_end();
        let selector = path[at + 1..].trim_start();
        let is_name = if separator == "." {
            !selector.starts_with(['.', '*'])
        } else {
            selector.starts_with(['\'', '"'])
        };
        // Rows, and the values that a wildcard or `..` selects, can have any type.
        let has_any_type = before == "$" || before.trim_end_matches(']').ends_with(['*', '.']);
        if is_name && !has_any_type {
            // If the separator is part of a quoted name, `before` has an unclosed quote. It doesn't compile, and is skipped.
            objects.extend(compile(before).ok());
        }
    }
    objects
}

fn plain_names(path: &str) -> Option<Vec<String>> {
    let is_plain = |name: &str| {
        !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    };
    path.strip_prefix("$.")?
        .split('.')
        .map(|name| is_plain(name).then(|| name.to_owned()))
        .collect()
}

/// Returns the path with quotes around the names that need them, such as `$['first-name']` for
/// `$.first-name`. Also corrects `$[first-name]`, because a shell may have removed the quotes. Returns `None`
/// if no name needs quotes, or if the path is invalid even with quotes.
fn with_quoted_names(text: &str) -> Option<String> {
    let mut quoted = String::from("$");
    let mut is_changed = false;
    let mut rest = text.strip_prefix('$')?;
    while !rest.is_empty() {
        // Take the name of the next step, which is `.name`, `..name` or `[name]`.
        let name;
        if let Some(after_dots) = rest.strip_prefix("..").or_else(|| rest.strip_prefix('.')) {
            if rest.starts_with("..") {
                quoted.push_str("..");
            }
            let name_end = after_dots.find(['.', '[']).unwrap_or(after_dots.len());
            (name, rest) = after_dots.split_at(name_end);
        } else {
            (name, rest) = rest.strip_prefix('[')?.split_once(']')?;
            if is_selector(name) {
                quoted.push_str(&format!("[{name}]"));
                continue;
            }
        }

        // In `..[`, no name follows the dots.
        if name.is_empty() {
            continue;
        }
        if needs_quotes(name) {
            let escaped = name.replace('\\', "\\\\").replace('\'', "\\'");
            quoted.push_str(&format!("['{escaped}']"));
            is_changed = true;
        } else {
            if !quoted.ends_with("..") {
                quoted.push('.');
            }
            quoted.push_str(name);
        }
    }
    (is_changed && compile(&quoted).is_ok()).then_some(quoted)
}

/// Whether the text between brackets is a quoted name, a wildcard, a filter, an index, a slice or a list.
fn is_selector(text: &str) -> bool {
    text.starts_with(['\'', '"', '*', '?'])
        || text.parse::<i64>().is_ok()
        || text.contains([':', ','])
}

fn needs_quotes(name: &str) -> bool {
    if name == "*" {
        return false;
    }
    let is_special = |c: char| c.is_ascii() && !c.is_ascii_alphanumeric() && c != '_';
    name.contains(is_special) || name.starts_with(|c: char| c.is_ascii_digit())
}

/// Parses a path with `serde_json_path`. Version 0.7.2 panics on some malformed paths, so the quotes are checked first.
fn compile(text: &str) -> Result<JsonPath, String> {
    match without_quoted_names(text) {
        (_, Some(quote)) => Err(format!("the closing {quote} is missing")),
        (_, None) => JsonPath::parse(text).map_err(|error| error.to_string()),
    }
}

/// Returns the path without its quoted names. The rest can then be searched for unsupported syntax. Also returns the
/// last opening quote if it is not closed.
fn without_quoted_names(text: &str) -> (String, Option<char>) {
    let mut out = String::new();
    let mut quote = None;
    let mut escaped = false;
    for character in text.chars() {
        match quote {
            Some(_) if escaped => escaped = false,
            Some(_) if character == '\\' => escaped = true,
            Some(open) if character == open => quote = None,
            Some(_) => {}
            None if matches!(character, '\'' | '"') => quote = Some(character),
            None => out.push(character),
        }
    }
    (out, quote)
}

impl FieldSource {
    /// Whether both sources select the same values, even if their paths are written differently.
    pub fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Path(own), Self::Path(other)) => own.compiled == other.compiled,
            _ => self == other,
        }
    }

    /// Returns the default name of a field with this source: the last name of a path, `key`, or `key_part_1`.
    pub(super) fn default_name(&self) -> Option<String> {
        match self {
            Self::Path(path) => path.last_name().map(str::to_owned),
            Self::KeyPart { part, .. } => Some(format!("key_part_{part}")),
            Self::KeyElement(position) => Some(format!("key_element_{position}")),
            Self::Key => Some("key".into()),
            Self::CommitTs => Some("commit_ts".into()),
        }
    }

    /// Whether the source can only provide strings.
    pub fn is_always_text(&self) -> bool {
        matches!(self, Self::KeyPart { .. } | Self::Key)
    }
}

impl fmt::Display for FieldSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(path) => f.write_str(&path.text),
            Self::KeyPart {
                part,
                separator: DEFAULT_SEPARATOR,
            } => write!(f, "key-part:{part}"),
            Self::KeyPart { part, separator } if separator.is_ascii_graphic() => {
                write!(f, "key-part:{part}({})", char::from(*separator))
            }
            Self::KeyPart { part, separator } => write!(f, "key-part:{part}(\\x{separator:02x})"),
            Self::KeyElement(position) => write!(f, "key-element:{position}"),
            Self::Key => f.write_str("key"),
            Self::CommitTs => f.write_str("commit-ts"),
        }
    }
}

impl FromStr for FieldSource {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        if text.starts_with('$') {
            return FieldPath::parse(text).map(Self::Path);
        }
        if text == "key" {
            return Ok(Self::Key);
        }
        if text == "commit-ts" {
            return Ok(Self::CommitTs);
        }

        let invalid = || {
            Error::invalid(format!(
                "invalid source {text:?} of a field: use a JSON path ($.country), a part of the key counted \
                 from 0 (key-part:1, or key-part:1(-) if - separates the parts), an element of a tuple key \
                 (key-element:1), key for the whole key, or commit-ts for the commit timestamp"
            ))
        };
        let position = |digits: &str| {
            if digits.starts_with('+') {
                return Err(invalid());
            }
            digits.parse::<u16>().map_err(|_| invalid())
        };
        if let Some(digits) = text.strip_prefix("key-element:") {
            return position(digits).map(Self::KeyElement);
        }

        let rest = text.strip_prefix("key-part:").ok_or_else(invalid)?;
        let (part, separator) = match rest.split_once('(') {
            None => (rest, DEFAULT_SEPARATOR),
            Some((part, separator)) => {
                let separator = separator.strip_suffix(')').and_then(separator_byte);
                (part, separator.ok_or_else(invalid)?)
            }
        };
        Ok(Self::KeyPart {
            part: position(part)?,
            separator,
        })
    }
}

/// Parses a separator: a character such as `-`, or its code such as `\x2d`.
fn separator_byte(text: &str) -> Option<u8> {
    match text.as_bytes() {
        [byte] if byte.is_ascii_graphic() => Some(*byte),
        [b'\\', b'x', high, low] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {
            u8::from_str_radix(&text[2..], 16).ok()
        }
        _ => None,
    }
}

impl From<FieldSource> for String {
    fn from(source: FieldSource) -> Self {
        source.to_string()
    }
}

impl TryFrom<String> for FieldSource {
    type Error = Error;

    fn try_from(text: String) -> Result<Self> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_are_checked_before_the_path_is_parsed() {
        assert!(
            FieldPath::parse("$['a")
                .unwrap_err()
                .message
                .contains("the closing ' is missing")
        );
        FieldPath::parse(r#"$["it's"]"#).expect("a quote inside other quotes");
    }
}
