//! Parses ids and timestamps.

use std::str::FromStr;

use super::{ClusterId, Error, Result, StoreId, Timestamp};

impl FromStr for Timestamp {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        match text.parse() {
            Ok(raw) if raw <= Self::MAX.0 => Ok(Self(raw)),
            _ => Err(Error::invalid(format!(
                "{text:?} is not a timestamp: it must be a whole number from 0 to {}",
                Self::MAX.0
            ))),
        }
    }
}

impl FromStr for ClusterId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        random_id(text, "cluster").map(Self)
    }
}

impl FromStr for StoreId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        random_id(text, "store").map(Self)
    }
}

fn random_id(text: &str, what: &str) -> Result<u128> {
    if text.len() == 32
        && let Ok(id) = u128::from_str_radix(text, 16)
    {
        return Ok(id);
    }
    let shown: String = text.chars().take(64).collect();
    Err(Error::invalid(format!(
        "{shown:?} is not a {what} id: it must be 32 hexadecimal digits"
    )))
}
