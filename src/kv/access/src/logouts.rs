//! The tokens that a user has revoked by logging out.
//!
//! A revocation is forgotten when its token has expired. The clock of another node may be behind, so the latest
//! forgotten expiry is kept, and all tokens that expire by then count as revoked. No clock can therefore revive a token.
//! A token that is renewed on use has no fixed expiry, so its revocation stays until the user gets a new token key.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::rules::TokenKey;

/// The maximum number of revoked tokens of one user that have not expired. One more logout ends all sessions of this user.
pub(crate) const MAX_LOGOUTS_PER_USER: usize = 1024;

/// Identifies a token among those with the same key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TokenId {
    /// The first bytes of the signature.
    pub signature: u64,
    /// The signed expiry. `None` if the token is renewed on use.
    pub expires_unix_s: Option<u64>,
}

/// A request to revoke a token.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Logout {
    pub token: TokenId,
    /// The key that has signed the token.
    pub key: TokenKey,
    /// A random key. It replaces the key of a user who has too many revoked tokens.
    pub spare_key: TokenKey,
    pub now_unix_s: u64,
}

/// The revoked tokens of one user.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RevokedTokens {
    /// The fields of each [`TokenId`].
    expiries: BTreeMap<u64, Option<u64>>,
    /// The latest expiry of a token that was removed from `expiries`.
    forgotten_unix_s: u64,
}

impl RevokedTokens {
    pub fn contains(&self, token: TokenId) -> bool {
        let is_forgotten = |expires_unix_s| expires_unix_s <= self.forgotten_unix_s;
        token.expires_unix_s.is_some_and(is_forgotten)
            || self.expiries.contains_key(&token.signature)
    }

    pub(crate) fn insert(&mut self, token: TokenId) {
        self.expiries.insert(token.signature, token.expires_unix_s);
    }

    pub(crate) fn count(&self) -> usize {
        self.expiries.len()
    }

    pub(crate) fn forget_expired(&mut self, now_unix_s: u64) {
        self.expiries.retain(|_, expiry| match *expiry {
            Some(expires_unix_s) if expires_unix_s < now_unix_s => {
                self.forgotten_unix_s = self.forgotten_unix_s.max(expires_unix_s);
                false
            }
            _ => true,
        });
    }
}
