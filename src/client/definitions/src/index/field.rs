//! A field of an index: its name, source, order and type.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Datum, FieldSource};
use kvorum_types::limits::MAX_NAME_BYTES;
use kvorum_types::{Error, Result};

/// The order of a field's values in an index.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SortOrder {
    /// Ascending.
    #[default]
    Asc,
    /// Descending.
    Desc,
}

impl SortOrder {
    /// Returns the opposite order.
    #[must_use]
    pub fn reversed(self) -> Self {
        match self {
            Self::Asc => Self::Desc,
            Self::Desc => Self::Asc,
        }
    }
}

impl fmt::Display for SortOrder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Asc => "asc",
            Self::Desc => "desc",
        })
    }
}

kvorum_types::named_enum! {
    /// The type of a field's values. Null is allowed for every type.
    #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum DatumType {
        /// Strings.
        String = "string",
        /// Numbers.
        Number = "number",
        /// Booleans.
        Bool = "bool",
    }
}

/// A field of an index. Its text form is `[NAME=]SOURCE[:TYPE][ nocase][ asc| desc]`, for example
/// `country=$.country:string` or `$.score:number desc`. The default name is the last name in the path. If the
/// value comes from the row's key, the default name is `key` or, for example, `key_part_1`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Field {
    /// The name that queries use: 1 to 64 letters, digits, `_` and `-`, starting with a letter or `_`.
    pub name: String,
    /// Where the value comes from.
    pub source: FieldSource,
    /// The order of the values in the index. Only the fields in [`on`](super::ParsedIndexSpec::on) have an order.
    #[serde(default)]
    pub order: SortOrder,
    /// The only allowed type; `None` allows all types.
    #[serde(default)]
    pub datum_type: Option<DatumType>,
    /// Whether strings that differ only in case are equal: `nocase` in the text form.
    #[serde(default)]
    pub ignores_case: bool,
}

impl Field {
    /// Whether the field can have several values in one row, as `$.tags[*]` does.
    pub fn is_list(&self) -> bool {
        matches!(&self.source, FieldSource::Path(path) if path.is_list())
    }

    /// Whether `name` is the field's name or its JSON path.
    pub fn is_called(&self, name: &str) -> bool {
        self.name == name || matches!(&self.source, FieldSource::Path(path) if path.text == name)
    }

    /// Returns a value of this field in the form in which it is compared, and stored in keys.
    pub fn comparable<'d>(&self, datum: &'d Datum) -> Cow<'d, Datum> {
        if self.ignores_case {
            Cow::Owned(datum.fold_case())
        } else {
            Cow::Borrowed(datum)
        }
    }

    pub(super) fn check(&self) -> Result<()> {
        let name = &self.name;
        if !is_field_name(name) {
            return Err(Error::invalid(format!(
                "invalid field name {name:?}: a name has 1 to {MAX_NAME_BYTES} letters, digits, _ and -, and \
                 starts with a letter or _; set another one with NAME={}",
                self.source
            )));
        }
        if name.eq_ignore_ascii_case("not") {
            return Err(Error::invalid(format!(
                "a field can't be called {name:?}, which is an operator of filters: set another name with NAME={}",
                self.source
            )));
        }

        match self.datum_type {
            Some(wanted) if wanted != DatumType::String && self.ignores_case => {
                Err(Error::invalid(format!(
                    "the field {name} is a {}, so it can't be nocase: only strings have a case",
                    wanted.name()
                )))
            }
            Some(wanted) if wanted != DatumType::String && self.source.is_always_text() => {
                Err(Error::invalid(format!(
                    "the field {name} can't be a {}: parts of keys are strings",
                    wanted.name()
                )))
            }
            Some(wanted) if wanted != DatumType::Number && self.source == FieldSource::CommitTs => {
                Err(Error::invalid(format!(
                    "the field {name} can't be a {}: timestamps are numbers",
                    wanted.name()
                )))
            }
            _ => Ok(()),
        }
    }

    /// Returns the type that all values of the field have, apart from null. Returns `None` if several types
    /// are possible.
    pub fn known_type(&self) -> Option<DatumType> {
        match self.datum_type {
            None if self.source.is_always_text() => Some(DatumType::String),
            None if self.source == FieldSource::CommitTs => Some(DatumType::Number),
            declared => declared,
        }
    }
}

fn is_field_name(name: &str) -> bool {
    let bytes = name.as_bytes();
    bytes.len() <= MAX_NAME_BYTES
        && bytes
            .first()
            .is_some_and(|byte| byte.is_ascii_alphabetic() || *byte == b'_')
        && bytes.iter().all(|byte| is_name_byte(*byte))
}

/// Returns whether a field name can contain the byte. The first byte of a name has stricter rules.
pub fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-')
}

impl fmt::Display for Field {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name, self.source)?;
        if let Some(datum_type) = self.datum_type {
            write!(f, ":{}", datum_type.name())?;
        }
        if self.ignores_case {
            f.write_str(" nocase")?;
        }
        match self.order {
            SortOrder::Asc => Ok(()),
            SortOrder::Desc => f.write_str(" desc"),
        }
    }
}

/// Returns the text before the last word, if that is `keyword` in upper or lower case.
fn strip_keyword<'t>(text: &'t str, keyword: &str) -> Option<&'t str> {
    let (before, last) = text.rsplit_once(char::is_whitespace)?;
    last.eq_ignore_ascii_case(keyword).then_some(before)
}

impl FromStr for Field {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        // Remove the optional parts from both ends of `[NAME=]SOURCE[:TYPE][ nocase][ asc| desc]`.
        let mut rest = text.trim();
        let mut name = None;
        if let Some((before, after)) = rest.split_once('=')
            && !before.starts_with('$')
        {
            name = Some(before.trim().to_owned());
            rest = after.trim();
        }

        let mut order = SortOrder::Asc;
        if let Some(before) = strip_keyword(rest, "asc") {
            rest = before.trim_end();
        } else if let Some(before) = strip_keyword(rest, "desc") {
            order = SortOrder::Desc;
            rest = before.trim_end();
        }

        let mut ignores_case = false;
        if let Some(before) = strip_keyword(rest, "nocase") {
            ignores_case = true;
            rest = before.trim_end();
        }

        // A colon can also be part of the source, as in `key-part:1`.
        let mut datum_type = None;
        if let Some((before, after)) = rest.rsplit_once(':')
            && let Some(known) = DatumType::from_name(&after.trim().to_ascii_lowercase())
        {
            datum_type = Some(known);
            rest = before.trim_end();
        }

        let source: FieldSource = rest.parse()?;
        let name = name.or_else(|| source.default_name()).ok_or_else(|| {
            Error::invalid(format!("the field {text:?} needs a name: use NAME={rest}"))
        })?;
        let field = Self {
            name,
            source,
            order,
            datum_type,
            ignores_case,
        };
        field.check()?;
        Ok(field)
    }
}
