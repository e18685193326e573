//! Tokens have the form `USER.EXPIRY.SIGNATURE`. The expiry is in Unix seconds. The signature is an HMAC-SHA256 of the
//! first two parts, in hexadecimal. Each user has a separate key, so every node can verify a token without storing it.
//!
//! A token that is renewed when it is used has `r` and its lifetime after the expiry. Each node keeps its own renewals.
//! From cluster version 3, the second part ends with `n` and a random number, so that each login has its own token.

use std::collections::HashMap;

use ring::hmac;

use crate::tuning::MAX_RENEWED_TOKENS;
use kvorum_access::{Logout, TokenId, TokenKey};
use kvorum_gateway::VerifiedToken;
use kvorum_types::ClusterVersion;

pub fn new_token_key() -> TokenKey {
    // This generator is cryptographically secure, and is seeded by the operating system.
    TokenKey(kvorum_platform::random())
}

pub fn unix_now_s() -> u64 {
    kvorum_platform::unix_time().as_secs()
}

/// How long a token is valid.
#[derive(Clone, Copy)]
pub struct TokenLifetime {
    pub seconds: u32,
    /// Whether each use of the token restarts this time.
    pub renew_on_use: bool,
}

pub fn issue_token(
    user: &str,
    key: TokenKey,
    lifetime: TokenLifetime,
    version: ClusterVersion,
) -> String {
    let mut claim = format!("{user}.{}", unix_now_s() + u64::from(lifetime.seconds));
    if lifetime.renew_on_use {
        claim += &format!("r{}", lifetime.seconds);
    }
    if version >= ClusterVersion::REVOCATIONS {
        claim += &format!("n{:016x}", kvorum_platform::random::<u64>());
    }
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key.0), claim.as_bytes());
    format!("{claim}.{}", hex::encode(signature))
}

/// Returns the request to revoke a token.
pub fn logout_of(token: &VerifiedToken) -> Logout {
    Logout {
        token: token.id,
        key: token.key,
        spare_key: new_token_key(),
        now_unix_s: unix_now_s(),
    }
}

/// The content of a token with a correct signature.
pub struct TokenClaim<'t> {
    pub user: &'t str,
    pub token: VerifiedToken,
    /// The lifetime that restarts with each use, if the token is renewed.
    pub renewal_s: Option<u64>,
}

/// Checks the signature of a token, but not its expiry. `key_of` returns the key of a user.
pub fn verify_token(
    token: &str,
    key_of: impl Fn(&str) -> Option<TokenKey>,
) -> Option<TokenClaim<'_>> {
    let (claim, signature) = token.rsplit_once('.')?;
    let (user, times) = claim.rsplit_once('.')?;
    let key = key_of(user)?;
    let signing_key = hmac::Key::new(hmac::HMAC_SHA256, &key.0);
    let signature = hex::decode(signature).ok()?;
    hmac::verify(&signing_key, claim.as_bytes(), &signature).ok()?;

    let times = times.split_once('n').map_or(times, |(times, _)| times);
    let (expiry, renewal_s) = match times.split_once('r') {
        Some((expiry, renewal)) => (expiry, Some(renewal.parse().ok()?)),
        None => (times, None),
    };
    let expires_unix_s = expiry.parse().ok()?;
    let id = TokenId {
        signature: u64::from_be_bytes(*signature.first_chunk()?),
        expires_unix_s: renewal_s.is_none().then_some(expires_unix_s),
    };
    Some(TokenClaim {
        user,
        token: VerifiedToken {
            id,
            key,
            expires_unix_s,
        },
        renewal_s,
    })
}

/// The expiries of the tokens that this node has renewed, in Unix seconds.
#[derive(Default)]
pub struct RenewedTokens(HashMap<Box<str>, u64>);

impl RenewedTokens {
    /// Records a use of a token whose own expiry is `signed_unix_s`. Returns its current expiry.
    pub fn renew(&mut self, token: &str, signed_unix_s: u64, lifetime_s: u64, now_s: u64) -> u64 {
        // The key of the map is the *claim*: the token without its signature. Each hexadecimal letter of a signature is
        // valid in upper and in lower case, so with whole tokens as keys, the spellings of one token could fill the map.
        let claim = token.rsplit_once('.').map_or(token, |(claim, _)| claim);
        let expires_unix_s = self.0.get(claim).copied().unwrap_or(signed_unix_s);

        // Renew only in the second half of the lifetime. Most tokens are used only briefly, and then need no entry.
        let has_expired = expires_unix_s < now_s;
        let is_fresh = expires_unix_s > now_s + lifetime_s / 2;
        if has_expired || is_fresh {
            return expires_unix_s;
        }

        let has_room = self.make_room_for(claim, now_s);
        if !has_room {
            return expires_unix_s;
        }
        self.0.insert(claim.into(), now_s + lifetime_s);
        now_s + lifetime_s
    }

    /// Removes the expired tokens if the map is full. Returns whether `claim` then fits, or already has an entry.
    fn make_room_for(&mut self, claim: &str, now_s: u64) -> bool {
        if self.0.len() >= MAX_RENEWED_TOKENS {
            self.0.retain(|_, expires_unix_s| *expires_unix_s >= now_s);
        }
        self.0.len() < MAX_RENEWED_TOKENS || self.0.contains_key(claim)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_renewed_until_it_is_unused_for_its_lifetime() {
        let mut renewed = RenewedTokens::default();
        let mut is_valid = |now_s| renewed.renew("token", 3_600, 3_600, now_s) >= now_s;
        assert!(
            (0..=7 * 86_400).step_by(120).all(&mut is_valid),
            "a call every two minutes, for a week"
        );
        assert!(!is_valid(7 * 86_400 + 3_601));
        assert!(
            !is_valid(7 * 86_400 + 3_602),
            "an expired token stays invalid"
        );
    }

    #[test]
    fn all_spellings_of_a_token_share_one_renewal() {
        let mut renewed = RenewedTokens::default();
        for token in ["ada.60r60.ab", "ada.60r60.aB", "ada.60r60.AB"] {
            assert_eq!(renewed.renew(token, 60, 60, 50), 110);
        }
        assert_eq!(renewed.0.len(), 1);
    }

    #[test]
    fn each_login_has_its_own_id_which_all_spellings_share() {
        let key = new_token_key();
        let lifetime = TokenLifetime {
            seconds: 60,
            renew_on_use: true,
        };
        let id = |token: &str| verify_token(token, |_| Some(key)).expect("valid").token.id;
        let versions = [
            ClusterVersion::OLDEST,
            ClusterVersion::NEWEST,
            ClusterVersion::NEWEST,
        ];
        let [old, first, second] =
            versions.map(|version| issue_token("ada", key, lifetime, version));
        assert!(!old.contains('n') && id(&old).expires_unix_s.is_none());
        assert_ne!(id(&first), id(&second));
        let (claim, signature) = first.rsplit_once('.').expect("a signature");
        assert_eq!(
            id(&format!("{claim}.{}", signature.to_uppercase())),
            id(&first)
        );
    }

    #[test]
    fn every_part_of_a_token_is_signed() {
        let key = new_token_key();
        let token = issue_token(
            "ada",
            key,
            TokenLifetime {
                seconds: 60,
                renew_on_use: false,
            },
            ClusterVersion::NEWEST,
        );
        let TokenClaim {
            user,
            token: verified,
            ..
        } = verify_token(&token, |_| Some(key)).expect("valid");
        assert_eq!(user, "ada");
        let later = token.replacen(&verified.expires_unix_s.to_string(), "99999999999", 1);
        let unsigned = format!("ada.{}.", verified.expires_unix_s);
        for changed in [
            token.replacen("ada", "bob", 1),
            later,
            unsigned,
            String::new(),
        ] {
            assert!(verify_token(&changed, |_| Some(key)).is_none(), "{changed}");
        }
        assert!(verify_token(&token, |_| Some(new_token_key())).is_none());
    }
}
