//! Completion callbacks, with which a workflow or an update reports its outcome to a Nexus operation.

use std::collections::{BTreeMap, HashMap};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::api::common::{Callback, Link, callback::Variant};
use crate::error::{ApiError, ApiResult};
use crate::keys::ObjectName;
use crate::limits::{MAX_CALLBACK_BYTES, MAX_ID_BYTES, MAX_LINK_BYTES, MAX_LINKS};
use kvorum_types::codec;

/// The URL of all callbacks inside the cluster.
pub const CALLBACK_URL: &str = "temporal://system";
const ADDRESS_HEADER: &str = "temporal-callback-token";
const TOKEN_HEADER: &str = "nexus-operation-token";

/// Identifies the operation that a callback completes. It has no run id, so it stays valid after a reset.
///
/// An address is not a secret: the operation accepts outcomes only from the namespaces of its handler.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CallbackAddress {
    pub caller: ObjectName,
    pub request_id: String,
}

kvorum_types::stored!(CallbackAddress);

impl CallbackAddress {
    pub fn header(&self) -> HashMap<String, String> {
        [(
            ADDRESS_HEADER.to_owned(),
            BASE64_URL_SAFE_NO_PAD.encode(codec::encode(self)),
        )]
        .into()
    }

    /// Returns `None` if the callback has no valid address.
    pub fn of(callback: &Callback) -> Option<Self> {
        let bytes = BASE64_URL_SAFE_NO_PAD
            .decode(header(callback, ADDRESS_HEADER)?)
            .ok()?;
        let address: Self = codec::decode(&bytes, "the address of a callback").ok()?;
        let is_valid = (1..=MAX_ID_BYTES).contains(&address.caller.namespace.len())
            && !address.caller.namespace.contains('\0')
            && address.caller.public_id().len() <= MAX_ID_BYTES;
        is_valid.then_some(address)
    }
}

/// Returns the token that the handler has chosen for the operation.
pub fn operation_token(callback: &Callback) -> &str {
    header(callback, TOKEN_HEADER).unwrap_or_default()
}

fn header<'c>(callback: &'c Callback, name: &str) -> Option<&'c str> {
    let Some(Variant::Nexus(nexus)) = &callback.variant else {
        return None;
    };
    nexus.header.get(name).map(String::as_str)
}

/// Converts the names of headers to lower case. Of names that differ only in case, the last in byte order is kept:
/// `name` replaces `Name`.
pub fn lowercase(header: HashMap<String, String>) -> HashMap<String, String> {
    BTreeMap::from_iter(header)
        .into_iter()
        .map(|(name, value)| (name.to_lowercase(), value))
        .collect()
}

/// Checks the callbacks and the links of a request, and normalizes the callbacks' headers.
pub fn check_callbacks(callbacks: &mut [Callback], links: &[Link]) -> ApiResult<()> {
    for callback in &mut *callbacks {
        let size_bytes = callback.encoded_len();
        require!(
            size_bytes <= MAX_CALLBACK_BYTES,
            "callback exceeds allowed size of {MAX_CALLBACK_BYTES}, got {size_bytes}"
        )?;
        match &mut callback.variant {
            Some(Variant::Nexus(it)) if it.url == CALLBACK_URL => {
                it.header = lowercase(std::mem::take(&mut it.header));
            }
            _ => {
                return Err(ApiError::invalid(format!(
                    "invalid url: kvorum sends callbacks only inside the cluster, to {CALLBACK_URL}"
                )));
            }
        }
    }

    let count = links.len();
    require!(
        count <= MAX_LINKS,
        "cannot attach more than {MAX_LINKS} links per request, got {count}"
    )?;
    for link in links {
        let bytes = link.encoded_len();
        require!(
            bytes <= MAX_LINK_BYTES,
            "link exceeds allowed size of {MAX_LINK_BYTES}, got {bytes}"
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_names_that_differ_only_in_case_the_last_in_byte_order_is_kept() {
        // Each map has its own iteration order.
        for _ in 0..64 {
            let header =
                ["ID", "id", "Id", "Key", "KEY"].map(|name| (name.to_owned(), name.to_owned()));
            let header = lowercase(header.into());
            assert_eq!(
                (header.len(), &*header["id"], &*header["key"]),
                (2, "id", "Key")
            );
        }
    }
}
