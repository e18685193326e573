//! Converts the fields of a CSV file to the JSON types that `--column` selects.

use std::str::FromStr;

use clap::ValueEnum;
use serde_json::Value;

use kvorum_definitions::index::DatumType;
use kvorum_input_formats::text::remark;

#[derive(Clone, Debug)]
pub struct TypedColumn {
    pub name: String,
    pub datum_type: DatumType,
}

impl FromStr for TypedColumn {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let expected = "give NAME:TYPE, where the type is string, number or bool";
        let (name, datum_type) = text.rsplit_once(':').ok_or(expected)?;
        Ok(Self {
            name: name.to_owned(),
            datum_type: DatumType::from_name(&datum_type.trim().to_lowercase()).ok_or(expected)?,
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum DecimalMark {
    /// As in 1,234.5
    Point,
    /// As in 1.234,5
    Comma,
}

#[derive(Clone, Copy, Debug)]
pub struct NumberFormat {
    /// Without a mark, numbers have a decimal point, and no separators of thousands.
    pub mark: Option<DecimalMark>,
    /// In the countries where `1.234` is a whole number, spreadsheets don't separate columns with commas.
    pub may_have_decimal_commas: bool,
}

/// Returns a field as JSON text, or a phrase that says why it doesn't have the type.
pub fn to_json(field: &str, datum_type: DatumType, format: NumberFormat) -> Result<String, String> {
    let text = field.trim();
    match datum_type {
        DatumType::String => Ok(Value::from(field).to_string()),
        _ if text.is_empty() => Ok("null".to_owned()),
        DatumType::Bool => match text.to_lowercase().as_str() {
            "true" | "yes" | "1" => Ok("true".to_owned()),
            "false" | "no" | "0" => Ok("false".to_owned()),
            _ => Err("is not true, false, yes, no, 1 or 0".to_owned()),
        },
        DatumType::Number => typed_number(text, format),
    }
}

fn typed_number(text: &str, format: NumberFormat) -> Result<String, String> {
    let with_point = || number(text, '.', &[',', ' ', '\u{a0}', '\u{202f}', '\'', '’']);
    let with_comma = || number(text, ',', &['.', ' ', '\u{a0}', '\u{202f}', '\'', '’']);
    let found = match format.mark {
        Some(DecimalMark::Point) => with_point(),
        Some(DecimalMark::Comma) => with_comma(),
        None => number(text, '.', &[]).filter(|plain| {
            !format.may_have_decimal_commas || with_comma().is_none_or(|other| other == *plain)
        }),
    };
    found.ok_or_else(|| match (with_point(), with_comma()) {
        (Some(one), Some(other)) if one != other => {
            format!("can be {one} or {other}: add --decimal-mark point or --decimal-mark comma")
        }
        (Some(number), _) => format!("is {number} only with --decimal-mark point"),
        (None, Some(number)) => format!("is {number} only with --decimal-mark comma"),
        (None, None) => format!("is not a number{}", remark(text)),
    })
}

/// Rewrites a decimal number in the syntax of JSON, without rounding it.
fn number(text: &str, mark: char, separators: &[char]) -> Option<String> {
    let is_digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let sign = if text.starts_with(['-', '−']) {
        "-"
    } else {
        ""
    };
    let text = text.strip_prefix(['-', '−', '+']).unwrap_or(text);
    let (text, exponent) = match text.split_once(['e', 'E']) {
        Some((text, exponent)) => (text, format!("e{}", exponent.parse::<i16>().ok()?)),
        None => (text, String::new()),
    };
    let (whole, fraction) = text.split_once(mark).unwrap_or((text, ""));
    let groups: Vec<&str> = whole.split(separators).collect();
    if let [first, rest @ ..] = &groups[..]
        && !rest.is_empty()
        && (!exponent.is_empty()
            || !(1..=3).contains(&first.len())
            || first.starts_with('0')
            || rest.iter().any(|group| group.len() != 3))
    {
        return None;
    }
    let whole = groups.concat();
    if !is_digits(&whole) || !is_digits(fraction) || (whole.is_empty() && fraction.is_empty()) {
        return None;
    }
    let point = if fraction.is_empty() { "" } else { "." };
    let json = format!(
        "{sign}{:0>1}{point}{fraction}{exponent}",
        whole.trim_start_matches('0')
    );
    // Most programs, and the import of JSON, reject a number that overflows a float.
    json.parse::<f64>()
        .is_ok_and(f64::is_finite)
        .then_some(json)
}

#[cfg(test)]
mod tests {
    use super::DecimalMark::{Comma, Point};
    use super::*;

    #[test]
    fn a_number_is_read_exactly_or_rejected_with_its_readings() {
        for (text, mark, may_have_decimal_commas, expected) in [
            (
                "89490200001234567891.50",
                None,
                false,
                Ok("89490200001234567891.50"),
            ),
            ("+007", None, false, Ok("7")),
            ("-.5", None, true, Ok("-0.5")),
            ("1.25E+03", None, false, Ok("1.25e3")),
            ("1.200E+03", None, true, Ok("1.200e3")),
            ("1.234", None, false, Ok("1.234")),
            ("0.234", None, true, Ok("0.234")),
            (" ", None, false, Ok("null")),
            ("1,234.5", Some(Point), false, Ok("1234.5")),
            ("1.234,5", Some(Comma), true, Ok("1234.5")),
            ("1\u{a0}234,5", Some(Comma), true, Ok("1234.5")),
            ("1.234", None, true, Err("can be 1.234 or 1234")),
            ("1,234", None, false, Err("can be 1234 or 1.234")),
            (
                "12,5",
                None,
                true,
                Err("12.5 only with --decimal-mark comma"),
            ),
            (
                "12.5",
                Some(Comma),
                true,
                Err("only with --decimal-mark point"),
            ),
            ("NaN", None, false, Err("not a number")),
            ("-", None, false, Err("not a number")),
            ("1e999", None, false, Err("not a number")),
            ("12 kg", Some(Point), false, Err("not a number")),
        ] {
            let format = NumberFormat {
                mark,
                may_have_decimal_commas,
            };
            match (to_json(text, DatumType::Number, format), expected) {
                (Ok(json), Ok(expected)) => assert_eq!(json, expected),
                (Err(reason), Err(part)) => assert!(reason.contains(part), "{text} {reason}"),
                (found, _) => panic!("{text}: {found:?}"),
            }
        }
    }
}
