//! Tells a user from earlier users with the same name.
//!
//! A certificate has only a name, and the time of its issue depends on the clock of the CA. So the cluster remembers the
//! names of dropped users. A later user with such a name accepts only the certificates that an administrator lists.
//!
//! ```text
//!                      account          accepted certificates
//! create alex          alex             all with the name alex
//! drop alex
//! create alex          alex#5f3a09c1    none
//! set the certificates alex#5f3a09c1    those with the listed keys
//! ```

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use kvorum_types::{Error, Result};

/// The maximum number of dropped users whose names are remembered. After that, every new user is treated as if its name
/// had been used before.
const MAX_DROPPED_NAMES: usize = 4096;

/// The SHA-256 hash of the public key in a certificate. Its text is hexadecimal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct KeyFingerprint(pub [u8; 32]);

impl fmt::Display for KeyFingerprint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&hex::encode(self.0))
    }
}

impl FromStr for KeyFingerprint {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut hash = [0; 32];
        hex::decode_to_slice(text, &mut hash).map_err(|_| {
            Error::invalid("the SHA-256 hash of a key must have 64 hexadecimal digits")
        })?;
        Ok(Self(hash))
    }
}

/// Which of the valid certificates with a user's name authenticate this user.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum AcceptedCertificates {
    #[default]
    Any,
    WithKeys(BTreeSet<KeyFingerprint>),
}

impl AcceptedCertificates {
    pub fn includes(&self, key: &KeyFingerprint) -> bool {
        match self {
            Self::Any => true,
            Self::WithKeys(keys) => keys.contains(key),
        }
    }
}

/// What identifies a user in addition to its name. The default is that of the first user with a name.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct UserIdentity {
    /// 0 for the first user with a name, and random for later ones.
    incarnation: u32,
    pub certificates: AcceptedCertificates,
}

impl UserIdentity {
    /// Returns the identity of a user whose name was used before.
    pub(crate) fn successor(random: u32) -> Self {
        Self {
            incarnation: random.max(1),
            certificates: AcceptedCertificates::WithKeys(BTreeSet::new()),
        }
    }

    /// Returns the *account* of the user: a text that no other user has had. Everything that belongs to a user, such as
    /// leases and used quotas, is recorded under its account.
    pub fn account(&self, name: &str) -> String {
        match self.incarnation {
            0 => name.to_owned(),
            incarnation => format!("{name}#{incarnation:08x}"),
        }
    }
}

/// Returns the name of the user with this [account](UserIdentity::account).
pub fn name_of_account(account: &str) -> &str {
    account.split_once('#').map_or(account, |(name, _)| name)
}

/// The names of the users who were dropped and have no successor.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct DroppedNames {
    pub names: BTreeSet<String>,
    /// Whether names are missing, because there were too many.
    pub is_incomplete: bool,
}

impl DroppedNames {
    pub fn insert(&mut self, name: String) {
        if self.names.len() < MAX_DROPPED_NAMES {
            self.names.insert(name);
        } else {
            self.is_incomplete = true;
        }
    }

    /// Removes the name of a new user. Returns whether an earlier user may have had it.
    pub fn take(&mut self, name: &str) -> bool {
        self.names.remove(name) || self.is_incomplete
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_does_not_fit_still_counts_as_dropped() {
        let mut dropped = DroppedNames::default();
        for number in 0..MAX_DROPPED_NAMES {
            dropped.insert(format!("user-{number}"));
        }
        assert!(!dropped.take("last"));
        dropped.insert("last".into());
        assert_eq!(dropped.names.len(), MAX_DROPPED_NAMES);
        assert!(dropped.take("last") && dropped.take("user-0"));
    }
}
