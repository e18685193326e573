//! Tests of the encoding of values, and of exact numbers and sums.

use std::cmp::Ordering;

use bytes::BytesMut;
use proptest::prelude::*;
use serde_json::Value;

use crate::{Datum, FixedDecimal, Number, SortOrder};

/// Generates 64-bit integers, often close to the limits of 64 bits and of f64 precision.
fn integer() -> impl Strategy<Value = i128> {
    let limits = vec![
        0,
        1,
        1 << 53,
        (1 << 53) + 1,
        1 << 62,
        i128::from(i64::MAX),
        i128::from(u64::MAX),
    ];
    let near = (
        proptest::sample::select(limits),
        -1100..=1100_i128,
        any::<bool>(),
    )
        .prop_map(|(limit, offset, negative)| {
            if negative {
                offset - limit
            } else {
                limit + offset
            }
        });
    prop_oneof![near, i128::from(i64::MIN)..=i128::from(u64::MAX)]
        .prop_map(|n| n.clamp(i128::from(i64::MIN), i128::from(u64::MAX)))
}

fn float() -> impl Strategy<Value = f64> {
    let near = integer().prop_map(|n| n as f64);
    prop_oneof![
        near,
        -3.0..3.0,
        any::<f64>(),
        Just(-0.0),
        Just(f64::MAX),
        Just(f64::MIN_POSITIVE)
    ]
    .prop_filter("JSON has only finite numbers", |number| number.is_finite())
}

fn number() -> impl Strategy<Value = Value> {
    let integers = integer().prop_map(|n| match i64::try_from(n) {
        Ok(n) => Value::from(n),
        Err(_) => Value::from(u64::try_from(n).expect("clamped")),
    });
    prop_oneof![integers, float().prop_map(Value::from)]
}

pub(super) fn scalar() -> impl Strategy<Value = Value> {
    let text = proptest::collection::vec(
        prop_oneof![
            Just('\0'),
            Just('\u{1}'),
            Just('a'),
            Just('é'),
            Just('\u{10ffff}'),
            any::<char>()
        ],
        0..6,
    );
    prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        number(),
        text.prop_map(|text| Value::from(text.into_iter().collect::<String>())),
    ]
}

/// Generates JSON numbers, many of which an f64 can't represent exactly.
fn literal() -> impl Strategy<Value = String> {
    (
        "-?(0|[1-9][0-9]{0,30})(\\.[0-9]{1,30})?",
        proptest::option::of(-350..350_i32),
    )
        .prop_map(|(number, exponent)| {
            exponent.map_or(number.clone(), |exponent| format!("{number}e{exponent}"))
        })
}

/// Compares two values without using [`Datum`]. Numbers are compared digit by digit.
fn compare(a: &Value, b: &Value) -> Ordering {
    let rank = |value: &Value| match value {
        Value::Null => 0,
        Value::Bool(false) => 1,
        Value::Bool(true) => 2,
        Value::Number(_) => 3,
        _ => 4,
    };
    match (a, b) {
        (Value::Number(a), Value::Number(b)) => compare_numbers(&a.to_string(), &b.to_string()),
        (Value::String(a), Value::String(b)) => a.as_bytes().cmp(b.as_bytes()),
        _ => rank(a).cmp(&rank(b)),
    }
}

fn compare_numbers(a: &str, b: &str) -> Ordering {
    let a = to_digits(a);
    let b = to_digits(b);
    let zero = to_digits("0").1;
    let sign = |(is_negative, digits): &(bool, String)| match (*digits == zero, is_negative) {
        (true, _) => 0,
        (false, true) => -1,
        (false, false) => 1,
    };
    sign(&a).cmp(&sign(&b)).then_with(|| {
        if sign(&a) < 0 {
            b.1.cmp(&a.1)
        } else {
            a.1.cmp(&b.1)
        }
    })
}

/// Returns whether the number is negative, and its digits, padded with zeros to 500 digits before the decimal
/// point and 500 digits after it.
fn to_digits(text: &str) -> (bool, String) {
    let (is_negative, text) = text
        .strip_prefix('-')
        .map_or((false, text), |text| (true, text));
    let (number, exponent) = text.split_once('e').unwrap_or((text, "0"));
    let (integer, fraction) = number.split_once('.').unwrap_or((number, ""));
    let before_point = integer.len() as i32 + exponent.parse::<i32>().expect("an exponent");
    let zeros = usize::try_from(500 - before_point).expect("not too large");
    (
        is_negative,
        format!(
            "{:0<1000}",
            format!("{}{integer}{fraction}", "0".repeat(zeros))
        ),
    )
}

fn datum(value: &Value) -> Datum {
    Datum::from_json(value).expect("a scalar")
}

/// Parses a JSON scalar without rounding numbers.
fn parsed(text: &str) -> Datum {
    match Number::parse(text) {
        Some(number) => Datum::Number(number),
        None => datum(&serde_json::from_str(text).expect("JSON")),
    }
}

fn fixed(text: &str) -> Option<FixedDecimal> {
    FixedDecimal::from_number(&Number::parse(text).expect("a number"))
}

fn encoded(datum: &Datum, order: SortOrder) -> BytesMut {
    let mut buffer = BytesMut::new();
    datum.encode(order, &mut buffer);
    buffer
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(kvorum_test_support::seeded::cases(2000)))]

    #[test]
    fn encodings_keep_the_order_of_values(a in scalar(), b in scalar()) {
        let expected = compare(&a, &b);
        let a = datum(&a);
        let b = datum(&b);
        prop_assert_eq!(a.cmp(&b), expected);
        prop_assert_eq!(encoded(&a, SortOrder::Asc).cmp(&encoded(&b, SortOrder::Asc)), expected);
        prop_assert_eq!(encoded(&a, SortOrder::Desc).cmp(&encoded(&b, SortOrder::Desc)), expected.reverse());
    }

    /// Compares numbers that are so close that many of them have the same f64 representation.
    #[test]
    fn encodings_keep_the_order_of_close_numbers(a in integer(), offset in -2000..2000_i128, as_float: bool) {
        let json = |n: i128| i64::try_from(n).map_or_else(|_| (n as u64).into(), Value::from);
        let b = (a + offset).clamp(i128::from(i64::MIN), i128::from(u64::MAX));
        let b = if as_float { Value::from(b as f64) } else { json(b) };
        let x = datum(&json(a));
        let y = datum(&b);
        prop_assert_eq!(x.cmp(&y), compare(&json(a), &b));
        prop_assert_eq!(encoded(&x, SortOrder::Asc).cmp(&encoded(&y, SortOrder::Asc)), compare(&json(a), &b));
    }

    #[test]
    fn encoded_values_are_decoded_exactly(value in scalar(), rest in proptest::collection::vec(any::<u8>(), 0..4)) {
        let datum = datum(&value);
        prop_assert_eq!(compare(&datum.to_json().decode().expect("JSON"), &value), Ordering::Equal);
        for order in [SortOrder::Asc, SortOrder::Desc] {
            let bytes = [&encoded(&datum, order)[..], &rest].concat();
            let mut input = &bytes[..];
            prop_assert_eq!(Datum::take(order, &mut input), Some(datum.clone()));
            prop_assert_eq!(input, &rest[..]);
        }
    }

    /// Damages the encoding of a value. If the damaged bytes can still be decoded, they must be exactly the
    /// encoding of the decoded value.
    #[test]
    fn each_value_has_a_single_encoding(value in scalar(), at in 0..12_usize, bit in 0..8_u8, cut in 0..12_usize) {
        for order in [SortOrder::Asc, SortOrder::Desc] {
            let mut bytes = encoded(&datum(&value), order).to_vec();
            if let Some(byte) = bytes.get_mut(at) {
                *byte ^= 1 << bit;
            }
            bytes.truncate(bytes.len().saturating_sub(cut / 4));
            let mut input = &bytes[..];
            if let Some(read) = Datum::take(order, &mut input) {
                let used = bytes.len() - input.len();
                prop_assert_eq!(&encoded(&read, order)[..], &bytes[..used]);
                for element in read.elements() {
                    prop_assert_eq!(&parsed(&element.to_string()), element);
                }
            }
        }
    }

    #[test]
    fn numbers_keep_all_of_their_digits(a in literal(), b in literal(), digit in 0..20_usize) {
        // Change one digit. The number is often still represented by the same f64.
        let mut near = a.clone().into_bytes();
        if let Some(byte) = near.get_mut(digit).filter(|byte| (b'1'..b'9').contains(byte)) {
            *byte += 1;
        }
        for b in [b, String::from_utf8(near).expect("ASCII")] {
            let expected = compare_numbers(&a, &b);
            let x = parsed(&a);
            let y = parsed(&b);
            prop_assert_eq!(x.cmp(&y), expected);
            prop_assert_eq!(x == y, expected == Ordering::Equal);
            prop_assert_eq!(encoded(&x, SortOrder::Asc).cmp(&encoded(&y, SortOrder::Asc)), expected);
            prop_assert_eq!(encoded(&x, SortOrder::Desc).cmp(&encoded(&y, SortOrder::Desc)), expected.reverse());
            prop_assert_eq!(Datum::take(SortOrder::Asc, &mut &encoded(&x, SortOrder::Asc)[..]), Some(x.clone()));
            prop_assert_eq!(compare_numbers(&x.to_string(), &a), Ordering::Equal, "{} is formatted as {}", a, x);
        }
    }

    #[test]
    fn sums_do_not_depend_on_the_order(mut texts in proptest::collection::vec("-?(0|[1-9][0-9]{0,26})(\\.[0-9]{1,36})?", 0..20)) {
        let sum = |texts: &[String]| {
            texts.iter().try_fold(FixedDecimal::ZERO, |sum, text| sum.checked_add(fixed(text)?)).expect("a valid summand")
        };
        let forwards = sum(&texts);
        texts.sort_unstable();
        prop_assert_eq!(sum(&texts), forwards);
        let difference = texts.iter().try_fold(forwards, |sum, text| sum.checked_add(fixed(text)?.checked_neg()?));
        prop_assert_eq!(difference, Some(FixedDecimal::ZERO));
        if let Some(summand) = texts.first() {
            prop_assert_eq!(compare_numbers(&fixed(summand).expect("a valid summand").to_string(), summand), Ordering::Equal);
        }
    }
}

#[test]
fn summands_are_limited_and_not_rounded() {
    let shown = |text: &str| fixed(text).map(|fixed| fixed.to_string());
    for (text, sum) in [
        ("0.1", "0.1"),
        ("-0.0", "0"),
        ("-0.25", "-0.25"),
        ("-1.75", "-1.75"),
        ("0.30000000000000004", "0.30000000000000004"),
        ("1e-36", "0.000000000000000000000000000000000001"),
        ("1e18", "1000000000000000000"),
        ("999999999999999999999999999", "999999999999999999999999999"),
    ] {
        assert_eq!(shown(text).as_deref(), Some(sum), "{text}");
    }
    for text in [
        "1e-37",
        "1e27",
        "-1e27",
        "1e300",
        "0.1234567890123456789012345678901234567",
    ] {
        assert_eq!(shown(text), None, "{text}");
    }
    let tenths =
        ["0.1", "0.2", "-0.30000000000000004"].map(|text| fixed(text).expect("a valid summand"));
    let sum = tenths
        .into_iter()
        .try_fold(FixedDecimal::ZERO, FixedDecimal::checked_add)
        .expect("a valid summand");
    assert_eq!(sum.to_string(), "-0.00000000000000004");
}

#[test]
fn sums_become_json_numbers_if_those_are_exact() {
    let json = |text: &str| fixed(text).expect("a valid summand").to_json().to_string();
    assert_eq!(json("1.50"), "1.5");
    assert_eq!(json("-2"), "-2");
    assert_eq!(
        json("1000000000000000000.000000001"),
        "1000000000000000000.000000001"
    );
    assert_eq!(json("-1e-9"), "-1e-9");
}

#[test]
fn numbers_are_equal_if_their_values_are() {
    for [a, b] in [
        ["1", "1.0"],
        ["0", "-0.0"],
        ["0", "0e99999999999999999999"],
        ["0.1", "0.10"],
        ["1200", "1.2E+3"],
        ["9007199254740993", "9007199254740993.0"],
        ["18446744073709551616", "1.8446744073709551616e19"],
    ] {
        assert_eq!(parsed(a), parsed(b), "{a} and {b}");
    }
    // Pairs in ascending order. In some pairs, both numbers have the same f64 representation.
    for [a, b] in [
        ["89490200001234567890", "89490200001234567891"],
        ["-89490200001234567891", "-89490200001234567890"],
        ["9007199254740992.0", "9007199254740993.0"],
        ["0.1", "0.1000000000000000055511151231257827"],
        ["1e400", "1e401"],
        ["0", "1e-400"],
    ] {
        assert!(parsed(a) < parsed(b), "{a} and {b}");
        assert!(
            encoded(&parsed(a), SortOrder::Asc) < encoded(&parsed(b), SortOrder::Asc),
            "{a} and {b}"
        );
    }
    for invalid in [
        "1e32767",
        "1e-32769",
        "1e99999999999999999999",
        "01",
        "1.",
        ".5",
        "+1",
        "",
        "-",
        "1 ",
        "0x1",
        "NaN",
    ] {
        assert_eq!(Number::parse(invalid), None, "{invalid}");
    }
}

#[test]
fn numbers_keep_all_digits_in_json() {
    let json = |text: &str| parsed(text).to_json().to_string();
    assert_eq!(json("1.0"), "1");
    assert_eq!(json("3e38"), (3 * 10_u128.pow(38)).to_string());
    for text in [
        "18446744073709551616",
        "89490200001234567890",
        "0.1000000000000000055",
        "1e400",
    ] {
        assert_eq!(json(text), text);
    }
}
