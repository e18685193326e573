//! Decoding of values as text, JSON and counters.

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::json::parse_json;
use super::{Change, Error, Expiry, LeaseId, Record, Result};

const SHOWN_BYTES: usize = 64;

/// Returns a value as text.
///
/// # Errors
/// `Corrupt` if the value is not UTF-8.
pub fn text(value: &[u8]) -> Result<&str> {
    std::str::from_utf8(value)
        .map_err(|error| invalid_value(value, "UTF-8 text", &error.to_string()))
}

/// Parses a value as JSON.
///
/// # Errors
/// `Corrupt` if the value is not valid JSON for `T`.
pub fn json<T: DeserializeOwned>(value: &[u8]) -> Result<T> {
    let expected = || format!("valid JSON for {}", std::any::type_name::<T>());
    parse_json(value).map_err(|error| invalid_value(value, &expected(), &error.to_string()))
}

/// Parses the value of a counter: decimal digits with an optional sign, and nothing else.
///
/// # Errors
/// `Corrupt` if the value has another format or does not fit in 64 bits.
pub fn counter(value: &[u8]) -> Result<i64> {
    let number = std::str::from_utf8(value).map_err(|error| error.to_string());
    let number = number.and_then(|text| text.parse().map_err(|error| format!("{error}")));
    number.map_err(|error| invalid_value(value, "a counter", &error))
}

fn invalid_value(value: &[u8], expected: &str, reason: &str) -> Error {
    let shown = value.get(..SHOWN_BYTES).unwrap_or(value).escape_ascii();
    let more = if value.len() > SHOWN_BYTES { "…" } else { "" };
    Error::corrupt(format!(
        "the value \"{shown}{more}\" ({} bytes) is not {expected}: {reason}",
        value.len()
    ))
    .with_cause(crate::ErrorCause::UnexpectedValue)
}

impl Record {
    /// Returns whether the key has neither a lease nor an expiry.
    pub fn is_permanent(&self) -> bool {
        self.lease == 0 && self.expiry == Expiry::Never
    }

    /// Returns the lease with which the key expires.
    pub fn lease_id(&self) -> Option<LeaseId> {
        (self.lease != 0).then_some(LeaseId(self.lease))
    }

    /// Returns the value as text.
    ///
    /// # Errors
    /// `Corrupt` if the value is not UTF-8.
    pub fn text(&self) -> Result<&str> {
        text(&self.value)
    }

    /// Parses the value as JSON.
    ///
    /// # Errors
    /// `Corrupt` if the value is not valid JSON for `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        json(&self.value)
    }

    /// Parses the value as a counter, which is the format that `add` writes.
    ///
    /// # Errors
    /// `Corrupt` if the value is not a counter.
    pub fn counter(&self) -> Result<i64> {
        counter(&self.value)
    }
}

impl Change {
    /// Returns the lease with which the key expires.
    pub fn lease_id(&self) -> Option<LeaseId> {
        (self.lease != 0).then_some(LeaseId(self.lease))
    }

    /// Returns the new value as text, or `None` if the key was deleted.
    ///
    /// # Errors
    /// `Corrupt` if the value is not UTF-8.
    pub fn text(&self) -> Result<Option<&str>> {
        self.value.as_deref().map(text).transpose()
    }

    /// Parses the new value as JSON. Returns `None` if the key was deleted.
    ///
    /// # Errors
    /// `Corrupt` if the value is not valid JSON for `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        self.value
            .as_ref()
            .map(|value: &Bytes| json(value))
            .transpose()
    }

    /// Parses the new value as a counter, which is the format that `add` writes. Returns `None` if the key
    /// was deleted.
    ///
    /// # Errors
    /// `Corrupt` if the value is not a counter.
    pub fn counter(&self) -> Result<Option<i64>> {
        self.value.as_deref().map(counter).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorKind;

    #[test]
    fn values_are_decoded() {
        assert_eq!(text("Zoë".as_bytes()), Ok("Zoë"));
        assert_eq!(json::<Vec<u8>>(b"[1, 2]"), Ok(vec![1, 2]));
        for (value, number) in [
            ("0", 0),
            ("-7", -7),
            ("+7", 7),
            ("9223372036854775807", i64::MAX),
        ] {
            assert_eq!(counter(value.as_bytes()), Ok(number));
        }
    }

    #[test]
    fn an_error_shows_the_invalid_value() {
        for bad in ["", " 7", "7.0", "seven", "9223372036854775808"] {
            let error = counter(bad.as_bytes()).expect_err(bad);
            assert_eq!(error.kind, ErrorKind::Corrupt);
            assert!(error.message.contains(&format!("\"{bad}\"")), "{error}");
        }
        let error = text(b"caf\xe9").expect_err("Latin-1");
        assert!(
            error
                .message
                .contains("\"caf\\xe9\" (4 bytes) is not UTF-8 text"),
            "{error}"
        );
        let error = json::<u8>("x".repeat(100).as_bytes()).expect_err("not JSON");
        assert!(
            error
                .message
                .contains("x…\" (100 bytes) is not valid JSON for u8"),
            "{error}"
        );
    }
}
