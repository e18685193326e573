//! Decimal numbers that are stored without rounding, unlike an f64.

use std::cmp::Ordering;
use std::fmt;

use bytes::{Buf, BufMut, BytesMut};
use serde::de::IgnoredAny;

// The first byte of an encoded number. Negative numbers sort before zero, and zero before positive numbers.
const NEGATIVE: u8 = 0x31;
const ZERO: u8 = 0x32;
const POSITIVE: u8 = 0x33;

/// The possible first bytes of an encoded number.
pub(super) const TAGS: std::ops::RangeInclusive<u8> = NEGATIVE..=POSITIVE;
/// Terminates the digits of an encoded number. The digits never contain this byte, because each pair of
/// digits is encoded as a byte from 1 to 100.
const END: u8 = 0;
/// The maximum absolute value of the exponent in 0.d₁d₂d₃… × 10^exponent, where d₁ is not 0. Numbers other
/// than zero therefore have an absolute value of at least 10^-32768 and less than 10^32767.
const MAX_EXPONENT: i64 = i16::MAX as i64;
/// Integers that end with a zero and have more digits than this are formatted with an exponent, such as 1e39.
/// All 128-bit integers are formatted without one, so that clients read them as integers.
const MAX_PLAIN_DIGITS: i64 = 39;
/// Numbers with more zeros than this directly after the decimal point are formatted with an exponent, such as
/// 1e-7.
const MAX_PLAIN_ZEROS: i64 = 5;

/// A decimal number, stored without rounding as 0.d₁d₂d₃… × 10^exponent.
///
/// Numbers with the same value are equal: 1 and 1.0, 0.1 and 0.10, 0 and -0. Numbers with the same f64
/// representation can be different, such as 0.1 and 0.1000000000000000055.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Number {
    is_negative: bool,
    exponent: i16,
    /// Digits from 0 to 9, without leading and trailing zeros. Empty for the number 0.
    digits: Vec<u8>,
}

impl PartialOrd for Number {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Number {
    fn cmp(&self, other: &Self) -> Ordering {
        let magnitudes = || (self.exponent, &self.digits).cmp(&(other.exponent, &other.digits));
        match self.signum().cmp(&other.signum()) {
            Ordering::Equal if self.is_negative => magnitudes().reverse(),
            Ordering::Equal => magnitudes(),
            different => different,
        }
    }
}

fn is_json_number(text: &[u8]) -> bool {
    // Check the first and the last byte, because the JSON parser accepts whitespace around the number.
    let has_start = text
        .first()
        .is_some_and(|byte| *byte == b'-' || byte.is_ascii_digit());
    let has_end = text.last().is_some_and(u8::is_ascii_digit);
    has_start && has_end && serde_json::from_slice::<IgnoredAny>(text).is_ok()
}

impl Number {
    /// Parses a JSON number. Returns `None` if the text is not a JSON number, or if the number is out of
    /// range: its absolute value must be zero, or at least 10^-32768 and less than 10^32767.
    pub fn parse(text: &str) -> Option<Self> {
        if !is_json_number(text.as_bytes()) {
            return None;
        }

        let is_negative = text.starts_with('-');
        let text = text.strip_prefix('-').unwrap_or(text);
        let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));

        // Remove the leading and trailing zeros.
        let digits = || {
            integer
                .bytes()
                .chain(fraction.bytes())
                .map(|digit| digit - b'0')
        };
        let zeros = digits().take_while(|digit| *digit == 0).count();
        let mut digits: Vec<u8> = digits().skip(zeros).collect();
        while digits.last() == Some(&0) {
            digits.pop();
        }
        if digits.is_empty() {
            return Some(Self {
                is_negative: false,
                exponent: 0,
                digits,
            });
        }

        // Move the decimal point before the first digit.
        let point = i64::try_from(integer.len()).ok()? - i64::try_from(zeros).ok()?;
        let exponent = exponent.parse::<i64>().ok()?.checked_add(point)?;
        if !(-MAX_EXPONENT..=MAX_EXPONENT).contains(&exponent) {
            return None;
        }

        let exponent = i16::try_from(exponent).ok()?;
        Some(Self {
            is_negative,
            exponent,
            digits,
        })
    }

    /// Converts a parsed JSON number. An f64 becomes the shortest decimal number that is parsed as the same
    /// f64.
    pub fn from_json(number: &serde_json::Number) -> Option<Self> {
        Self::parse(&number.to_string())
    }

    /// Returns the digits before and after the decimal point, without an exponent. For 0.25, there are no
    /// digits before the point. Returns `None` if there are more than `max[0]` digits before the point, or
    /// more than `max[1]` digits after it.
    pub fn plain_digits(&self, max: [usize; 2]) -> Option<[Vec<u8>; 2]> {
        let exponent = i64::from(self.exponent);
        let length = self.digits.len();
        let integer_length = usize::try_from(exponent.max(0)).ok()?;
        let zeros = usize::try_from((-exponent).max(0)).ok()?;
        let fraction_length = (zeros + length).saturating_sub(integer_length);
        if integer_length > max[0] || fraction_length > max[1] {
            return None;
        }
        let mut integer = self.digits[..length.min(integer_length)].to_vec();
        integer.resize(integer_length, 0);
        let mut fraction = vec![0; zeros];
        fraction.extend_from_slice(&self.digits[length.min(integer_length)..]);
        Some([integer, fraction])
    }

    /// Whether the number is less than zero.
    pub fn is_negative(&self) -> bool {
        self.is_negative
    }

    fn signum(&self) -> i8 {
        match (self.is_negative, self.digits.is_empty()) {
            (true, _) => -1,
            (false, true) => 0,
            (false, false) => 1,
        }
    }

    /// Appends the encoded number. Encoded numbers sort like the numbers themselves. No encoded number is a
    /// prefix of another one.
    ///
    /// The encoding consists of the sign, the exponent and the digits in pairs. Zero consists of the sign
    /// only. In a negative number, all bits after the sign are inverted.
    ///
    /// ```text
    /// 12.5 = 0.125 × 10²    sign   exponent   12 + 1   50 + 1   end
    ///                       33     80 02      0d       33       00
    /// ```
    pub(super) fn encode(&self, buffer: &mut BytesMut) {
        if self.signum() == 0 {
            buffer.put_u8(ZERO);
            return;
        }
        buffer.put_u8(if self.is_negative { NEGATIVE } else { POSITIVE });

        // With its sign bit flipped, the exponent sorts like an unsigned number.
        let start = buffer.len();
        buffer.put_u16((self.exponent as u16) ^ 0x8000);
        for pair in self.digits.chunks(2) {
            buffer.put_u8(10 * pair[0] + pair.get(1).unwrap_or(&0) + 1);
        }
        buffer.put_u8(END);
        if self.is_negative {
            for byte in &mut buffer[start..] {
                *byte = !*byte;
            }
        }
    }

    /// Decodes a number at the start of `input` and advances `input` past it. Returns `None` if the bytes are
    /// malformed.
    pub(super) fn take(input: &mut &[u8]) -> Option<Self> {
        let (tag, mut body) = input.split_first()?;
        // XOR with this mask undoes the inversion of a negative number.
        let mask = match *tag {
            NEGATIVE => 0xff,
            POSITIVE => 0,
            ZERO => {
                *input = body;
                return Some(Self {
                    is_negative: false,
                    exponent: 0,
                    digits: Vec::new(),
                });
            }
            _ => return None,
        };
        let exponent_bits = body.try_get_u16().ok()? ^ u16::from_be_bytes([mask, mask]);
        let exponent = (exponent_bits ^ 0x8000) as i16;
        let end = body.iter().position(|byte| byte ^ mask == END)?;
        let (pairs, rest) = body.split_at(end);
        let mut digits = Vec::with_capacity(2 * pairs.len());
        for pair in pairs {
            let pair = (pair ^ mask).checked_sub(1).filter(|pair| *pair < 100)?;
            digits.extend([pair / 10, pair % 10]);
        }

        // Reject what `encode` never writes: leading or trailing zeros, and an exponent out of range.
        let last_pair = digits.last_chunk::<2>()?;
        if digits[0] == 0 || *last_pair == [0, 0] || i64::from(exponent) < -MAX_EXPONENT {
            return None;
        }

        // An odd number of digits was padded with a zero.
        if last_pair[1] == 0 {
            digits.pop();
        }
        *input = &rest[1..];
        Some(Self {
            is_negative: mask != 0,
            exponent,
            digits,
        })
    }
}

impl fmt::Display for Number {
    /// Formats the number as in JSON, without rounding.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |digits: &[u8]| {
            digits
                .iter()
                .map(|digit| char::from(b'0' + digit))
                .collect::<String>()
        };
        let exponent = i64::from(self.exponent);
        let length = self.digits.len() as i64;
        let sign = if self.is_negative { "-" } else { "" };
        if self.digits.is_empty() {
            return f.write_str("0");
        }
        if exponent <= length.max(MAX_PLAIN_DIGITS) && exponent >= -MAX_PLAIN_ZEROS {
            let [integer, fraction] = self.plain_digits([usize::MAX; 2]).unwrap_or_default();
            let integer = if integer.is_empty() {
                "0".into()
            } else {
                text(&integer)
            };
            let point = if fraction.is_empty() { "" } else { "." };
            return write!(f, "{sign}{integer}{point}{}", text(&fraction));
        }

        let point = if length == 1 { "" } else { "." };
        write!(
            f,
            "{sign}{}{point}{}e{}",
            text(&self.digits[..1]),
            text(&self.digits[1..]),
            exponent - 1
        )
    }
}
