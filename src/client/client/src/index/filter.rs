//! Filters of queries. Values are encoded as JSON, so a value can't change the meaning of a filter.

use serde::{Serialize, Serializer};

use kvorum_definitions::index::is_name_byte;
use kvorum_types::json::JsonValue;
use kvorum_types::{Error, Result};

/// The conditions of a query. If a filter is invalid, its query fails with `Invalid`.
///
/// ```
/// use kvorum::client::{Filter, field};
///
/// # let country = "FR";
/// let built = field("country").eq(country).and(field("score").ge(10));
/// let bound = Filter::bind("country = ? and score >= ?", [country.into(), 10.into()]);
/// assert_eq!(built, bound);
/// ```
///
/// A string literal is a filter too. A `String` is not, so that input can't be inserted with `format!` by mistake.
#[derive(Clone, PartialEq, Debug)]
#[must_use]
pub struct Filter(pub(super) Result<String>);

impl Filter {
    /// Creates a filter from a text with the syntax of `kvorum query --where`. Each `?` outside of quotes stands
    /// for the next parameter. For `id in ?`, the parameter is an array.
    pub fn bind(text: impl AsRef<str>, parameters: impl IntoIterator<Item = JsonValue>) -> Self {
        Self(substitute(
            text.as_ref(),
            &parameters.into_iter().collect::<Vec<_>>(),
        ))
    }

    /// Returns a filter that requires the conditions of both filters.
    pub fn and(self, other: impl Into<Self>) -> Self {
        let text = match (self.0, other.into().0) {
            (Err(error), _) | (_, Err(error)) => return Self(Err(error)),
            (Ok(left), Ok(right)) => match (is_blank(&left), is_blank(&right)) {
                (true, true) => String::new(),
                (true, false) => right,
                (false, true) => left,
                (false, false) => format!("{} and {}", operand_of_and(left), operand_of_and(right)),
            },
        };
        Self(Ok(text))
    }

    /// Returns a filter that requires the conditions of at least one of the filters. An empty filter matches all rows.
    pub fn or(self, other: impl Into<Self>) -> Self {
        match (self.0, other.into().0) {
            (Err(error), _) | (_, Err(error)) => Self(Err(error)),
            (Ok(left), Ok(right)) if is_blank(&left) || is_blank(&right) => Self(Ok(String::new())),
            (Ok(left), Ok(right)) => Self(Ok(format!("{left} or {right}"))),
        }
    }
}

/// `!filter` matches exactly the rows that `filter` doesn't match. The filter must not be empty.
impl std::ops::Not for Filter {
    type Output = Self;

    fn not(self) -> Self {
        Self(self.0.map(|text| format!("not ({text})")))
    }
}

fn is_blank(text: &str) -> bool {
    text.trim().is_empty()
}

/// Adds parentheses if the text may contain an `or`, which has a lower precedence than `and`.
fn operand_of_and(text: String) -> String {
    let has_or = text
        .split(|c: char| !c.is_ascii_alphabetic())
        .any(|word| word.eq_ignore_ascii_case("or"));
    if has_or { format!("({text})") } else { text }
}

impl From<&'static str> for Filter {
    fn from(text: &'static str) -> Self {
        Self::bind(text, [])
    }
}

/// Starts a condition on a field of an index, such as `field("score").ge(10)`.
pub fn field(name: &str) -> FilterField<'_> {
    FilterField(name)
}

/// A field to compare with a value. Created by [`field`].
///
/// Values must serialize to a JSON string, number, boolean or null.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct FilterField<'a>(&'a str);

impl FilterField<'_> {
    /// Requires that the field equals `value`.
    pub fn eq(self, value: impl Serialize) -> Filter {
        self.condition("=", literal(value))
    }

    /// Requires that the field differs from `value`.
    pub fn ne(self, value: impl Serialize) -> Filter {
        self.condition("!=", literal(value))
    }

    /// Requires that the field is less than `value`.
    pub fn lt(self, value: impl Serialize) -> Filter {
        self.condition("<", literal(value))
    }

    /// Requires that the field is at most `value`.
    pub fn le(self, value: impl Serialize) -> Filter {
        self.condition("<=", literal(value))
    }

    /// Requires that the field is greater than `value`.
    pub fn gt(self, value: impl Serialize) -> Filter {
        self.condition(">", literal(value))
    }

    /// Requires that the field is at least `value`.
    pub fn ge(self, value: impl Serialize) -> Filter {
        self.condition(">=", literal(value))
    }

    /// Requires that the field is a string that begins with `prefix`.
    pub fn starts_with(self, prefix: impl AsRef<str>) -> Filter {
        self.condition("prefix", literal(prefix.as_ref()))
    }

    /// Requires that the field equals one of `values`. A filter can have up to 2,000 values.
    pub fn one_of(self, values: impl IntoIterator<Item = impl Serialize>) -> Filter {
        self.condition("in", list_literal(values))
    }

    fn condition(self, operator: &str, operand: Result<String>) -> Filter {
        Filter(
            check_field(self.0)
                .and(operand)
                .map(|operand| format!("{} {operator} {operand}", self.0)),
        )
    }
}

pub(super) fn check_field(name: &str) -> Result<()> {
    if name.is_empty() || !name.bytes().all(is_name_byte) {
        return Err(Error::invalid(format!(
            "{name:?} is not the name of a field: use the name from the index, such as `team` for `$.team`"
        )));
    }
    Ok(())
}

fn literal(value: impl Serialize) -> Result<String> {
    let json = serde_json::to_string(&value).map_err(|error| {
        Error::invalid(format!("a value of the filter is not valid JSON: {error}"))
    })?;
    if json.starts_with(['[', '{']) {
        return Err(Error::invalid(
            "a value of the filter is an array or an object: use a string, a number, a boolean or null",
        ));
    }
    if json == "null" && is_non_finite(&value) {
        return Err(Error::invalid(
            "a value of the filter is NaN or infinite: use a finite number",
        ));
    }
    Ok(json)
}

/// `serde_json` writes NaN and the infinities as null. It reports them only if they are the keys of a map.
fn is_non_finite(value: &impl Serialize) -> bool {
    let as_key = serde_json::Serializer::new(Vec::new()).collect_map([(value, ())]);
    as_key.is_err_and(|error| error.to_string().contains("finite"))
}

fn list_literal(values: impl IntoIterator<Item = impl Serialize>) -> Result<String> {
    let literals: Vec<String> = values.into_iter().map(literal).collect::<Result<_>>()?;
    Ok(format!("({})", literals.join(", ")))
}

fn parameter(value: &JsonValue) -> Result<String> {
    if let JsonValue::Array(values) = value {
        list_literal(values)
    } else {
        literal(value)
    }
}

fn substitute(text: &str, parameters: &[JsonValue]) -> Result<String> {
    let mut filter = String::new();
    let mut placeholders = 0;
    let mut is_quoted = false;
    let mut is_escaped = false;
    for character in text.chars() {
        if character == '?' && !is_quoted {
            if let Some(value) = parameters.get(placeholders) {
                filter += &parameter(value)?;
            }
            placeholders += 1;
            continue;
        }
        filter.push(character);
        if is_escaped {
            is_escaped = false;
        } else if character == '"' {
            is_quoted = !is_quoted;
        } else if character == '\\' && is_quoted {
            is_escaped = true;
        }
    }

    if placeholders != parameters.len() {
        return Err(Error::invalid(format!(
            "the filter has {placeholders} placeholders (`?`), but {} parameters",
            parameters.len()
        )));
    }
    Ok(filter)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::ErrorKind;

    #[test]
    fn values_are_quoted_and_placeholders_in_strings_are_kept() {
        for (filter, text) in [
            (
                field("a").eq(r#"x" and b = "y"#),
                r#"a = "x\" and b = \"y""#,
            ),
            (
                field("a").ne(None::<u8>).and("").and(field("b").lt(-1.5)),
                "a != null and b < -1.5",
            ),
            (
                field("a").one_of([1, u128::MAX]),
                "a in (1, 340282366920938463463374607431768211455)",
            ),
            (
                field("a").eq(1).or("b = 2").and(!field("c").eq(3)),
                "(a = 1 or b = 2) and not (c = 3)",
            ),
            (
                field("a").eq(1).and(r#"b = ""OR(c = 3)"#),
                r#"a = 1 and (b = ""OR(c = 3))"#,
            ),
            (field("a").eq(1).or(""), ""),
            (
                Filter::bind("a in ?", [JsonValue::Array(vec!["x".into(), ")".into()])]),
                r#"a in ("x", ")")"#,
            ),
            (field("a").starts_with("\\"), r#"a prefix "\\""#),
            (
                Filter::bind("a = ? and b = ?", ["?".into(), true.into()]),
                r#"a = "?" and b = true"#,
            ),
            (
                Filter::bind(r#"a = "\"?\\" and b = ?"#, [1.into()]),
                r#"a = "\"?\\" and b = 1"#,
            ),
        ] {
            assert_eq!(filter.0, Ok(text.to_owned()));
        }
    }

    #[test]
    fn invalid_names_values_and_parameter_counts_are_rejected() {
        for filter in [
            field("a = 1 and b").eq(2),
            field("a").eq(1).and(field("").eq(1)),
            field("a").eq([1]),
            field("a").eq(f64::NAN),
            field("a").ne(Some(f32::INFINITY)),
            Filter::bind("a = ?", [f64::NAN.into()]),
            Filter::from("a = ?"),
            Filter::bind("a = 1", [1.into()]),
        ] {
            assert_eq!(filter.0.expect_err("invalid").kind, ErrorKind::Invalid);
        }
    }
}
