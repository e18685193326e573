//! Helpers that convert between the fields of protobuf messages and public types.

use bytes::Bytes;
use serde::Serialize;

use kvorum_types::{Error, Result};

/// Returns `None` for 0 and for an empty string, which mean "not set" in the protocol.
pub(crate) fn if_set<T: Default + PartialEq>(value: T) -> Option<T> {
    (value != T::default()).then_some(value)
}

/// Returns the variant of an enum that has this name.
pub(crate) fn variant<T>(name: &str, from_name: fn(&str) -> Option<T>) -> Result<T> {
    from_name(name).ok_or_else(|| {
        let what = std::any::type_name::<T>()
            .rsplit(':')
            .next()
            .unwrap_or_default();
        Error::corrupt(format!(
            "a node replied with the unknown {what} {name:?}: update the client library"
        ))
    })
}

pub(crate) fn each<M, T>(messages: Vec<M>, decode: fn(M) -> Result<T>) -> Result<Vec<T>> {
    messages.into_iter().map(decode).collect()
}

pub(crate) fn to_json<T: Serialize + ?Sized>(value: &T) -> Result<Bytes> {
    match serde_json::to_vec(value) {
        Ok(json) => Ok(json.into()),
        Err(error) => Err(Error::invalid(format!(
            "the value can't be represented as JSON: {error}"
        ))),
    }
}
