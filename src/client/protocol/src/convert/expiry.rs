//! Conversions of expiries.

use crate::v1;
use crate::v1::expiry::Expiry as Proto;
use kvorum_types::{Error, Expiry, Result, Timestamp, limits};

pub fn expiry_to_proto(expiry: Expiry) -> Option<v1::Expiry> {
    let expiry = match expiry {
        Expiry::Never => return None,
        Expiry::After { ttl_ms } => Proto::TtlMs(ttl_ms),
        Expiry::At { unix_ms } => Proto::UnixMs(unix_ms),
    };
    Some(v1::Expiry {
        expiry: Some(expiry),
    })
}

/// Converts and validates the expiry of a write.
pub fn expiry_from_proto(expiry: Option<v1::Expiry>) -> Result<Expiry> {
    checked_expiry(match expiry.map(|expiry| expiry.expiry) {
        None => Expiry::Never,
        Some(Some(Proto::TtlMs(ttl_ms))) => Expiry::After { ttl_ms },
        Some(Some(Proto::UnixMs(unix_ms))) => Expiry::At { unix_ms },
        Some(None) => {
            return Err(Error::invalid(
                "the expiry is empty: set one of ttl_ms, unix_ms",
            ));
        }
    })
}

/// Fails with `Invalid` if an expiry is outside the limits. These also reject a time that was given in seconds.
pub fn checked_expiry(expiry: Expiry) -> Result<Expiry> {
    let first = Timestamp::UNIX_OFFSET_MS;
    let last = limits::MAX_EXPIRY_UNIX_MS;
    match expiry {
        Expiry::After { ttl_ms } if !(1..=limits::MAX_TTL_MS).contains(&ttl_ms) => {
            Err(Error::invalid(format!(
                "the time to live is {ttl_ms} ms, but must be from 1 ms to 100 years. Nothing was written: leave it \
             out if the key should not expire"
            )))
        }
        Expiry::At { unix_ms } if !(first..=last).contains(&unix_ms) => {
            Err(Error::invalid(format!(
                "the key would expire {unix_ms} ms after the start of 1970. Nothing was written: choose a time from \
             2025 ({first}) to the year 9999 ({last})"
            )))
        }
        _ => Ok(expiry),
    }
}
