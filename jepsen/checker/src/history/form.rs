//! The data tree that EDN and JSON files have in common.

use serde::ser::{SerializeMap, SerializeSeq};
use serde::{Serialize, Serializer};

/// An EDN form or a JSON value. In JSON, keywords and map keys are written as strings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Form {
    /// `nil` in EDN, `null` in JSON.
    Nil,
    Bool(bool),
    /// An integer. Fractions are not supported.
    Int(i128),
    Str(String),
    /// `:name` in EDN, `"name"` in JSON.
    Keyword(String),
    /// An EDN vector, list or set, or a JSON array.
    List(Vec<Form>),
    /// The entries, in the order in which they occur in the file.
    Map(Vec<(Form, Form)>),
}

impl Form {
    pub fn keyword(name: &str) -> Self {
        Form::Keyword(name.to_owned())
    }

    /// Returns the text of a string, keyword or number. The text of a keyword has no colon.
    pub fn name(&self) -> Option<String> {
        match self {
            Form::Str(text) | Form::Keyword(text) => Some(text.clone()),
            Form::Int(number) => Some(number.to_string()),
            _ => None,
        }
    }

    /// Returns the value of the map entry with this name. Returns `None` if there is no such entry or if
    /// `self` is not a map.
    pub fn get(&self, name: &str) -> Option<&Form> {
        let Form::Map(entries) = self else {
            return None;
        };
        entries
            .iter()
            .find(|(key, _)| matches!(key, Form::Str(text) | Form::Keyword(text) if text == name))
            .map(|(_, value)| value)
    }
}

impl Serialize for Form {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            Form::Nil => to.serialize_unit(),
            Form::Bool(value) => to.serialize_bool(*value),
            Form::Int(number) => match (i64::try_from(*number), u64::try_from(*number)) {
                (Ok(number), _) => to.serialize_i64(number),
                (_, Ok(number)) => to.serialize_u64(number),
                _ => to.serialize_i128(*number),
            },
            Form::Str(text) | Form::Keyword(text) => to.serialize_str(text),
            Form::List(forms) => {
                let mut list = to.serialize_seq(Some(forms.len()))?;
                for form in forms {
                    list.serialize_element(form)?;
                }
                list.end()
            }
            Form::Map(entries) => {
                let mut map = to.serialize_map(Some(entries.len()))?;
                for (key, value) in entries {
                    match key {
                        Form::Int(number) => map.serialize_entry(&number.to_string(), value)?,
                        other => map.serialize_entry(other, value)?,
                    }
                }
                map.end()
            }
        }
    }
}

/// Appends the text of `form` to `out`.
pub fn print(form: &Form, out: &mut String) {
    match form {
        Form::Nil => out.push_str("nil"),
        Form::Bool(value) => out.push_str(if *value { "true" } else { "false" }),
        Form::Int(number) => out.push_str(&number.to_string()),
        Form::Str(text) => print_string(text, out),
        Form::Keyword(name) => {
            out.push(':');
            out.push_str(name);
        }
        Form::List(forms) => {
            out.push('[');
            for (position, form) in forms.iter().enumerate() {
                if position > 0 {
                    out.push(' ');
                }
                print(form, out);
            }
            out.push(']');
        }
        Form::Map(entries) => {
            out.push('{');
            for (position, (key, value)) in entries.iter().enumerate() {
                if position > 0 {
                    out.push_str(", ");
                }
                print(key, out);
                out.push(' ');
                print(value, out);
            }
            out.push('}');
        }
    }
}

fn print_string(text: &str, out: &mut String) {
    out.push('"');
    for letter in text.chars() {
        match letter {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            other => out.push(other),
        }
    }
    out.push('"');
}
