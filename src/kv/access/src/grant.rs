//! Grants: the permissions that roles give to their users.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, percent_encode};
use serde::{Deserialize, Serialize};

use kvorum_types::{Error, KeyRange, Result, key_after, limits, tuple};

/// The characters that are written as `%XX` in the target of a range.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%').add(b'.').add(b' ');

kvorum_types::named_enum! {
    /// What a grant allows. Each level includes the lower ones.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
    pub enum AccessLevel {
        /// Reading, querying and inspecting.
        Read = "read",
        /// Normal use that changes something, such as writing keys.
        Write = "write",
        /// Creating, redefining and dropping.
        Admin = "admin",
    }
}

impl FromStr for AccessLevel {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::from_name(text).ok_or_else(|| {
            Error::invalid(format!(
                "unknown level {text:?}; expected read, write or admin"
            ))
        })
    }
}

kvorum_types::named_enum! {
    /// The kind of objects to which a grant applies.
    #[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
    pub enum GrantScope {
        /// Keys with a prefix, and their changes.
        Keys = "keys",
        /// Query indexes, by name.
        Index = "index",
        /// Consumers of the changelog, by name.
        Consumer = "consumer",
        /// Sagas, by the name of their definition.
        Saga = "saga",
        /// Queues of saga tasks, by name.
        Queue = "queue",
        /// Creating backups, which contain all data.
        Backup = "backup",
        /// Nodes and shards. The level `Admin` allows everything, in all scopes.
        Cluster = "cluster",
        /// The workflows and schedules of a Temporal namespace, by its name.
        Namespace = "namespace",
        /// The calls of a feature that has no scope of its own, by its name.
        Feature = "feature",
        /// Like `Keys`, for one key or a range: `KEY`, `START..END` or `START..`. `%XX` stands for any byte.
        Range = "range",
        /// Like `Range`, but the keys can't be read, and can be written only through etcd's API.
        WriteOnlyRange = "write-only-range",
        /// Like `Keys`, for the keys that begin with the whole elements of a packed tuple.
        Tuple = "tuple",
    }
}

impl GrantScope {
    /// Whether grants in this scope apply to keys.
    pub const fn has_keys(self) -> bool {
        matches!(
            self,
            Self::Keys | Self::Tuple | Self::Range | Self::WriteOnlyRange
        )
    }

    /// Whether grants in this scope have a target.
    pub const fn has_target(self) -> bool {
        !matches!(self, Self::Backup | Self::Cluster)
    }
}

impl FromStr for GrantScope {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::from_name(text).ok_or_else(|| {
            let names = Self::ALL.map(Self::name).join(", ");
            Error::invalid(format!("unknown scope {text:?}; expected one of: {names}"))
        })
    }
}

/// A permission, such as "write the keys that begin with `order/`".
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Grant {
    /// What the grant allows.
    pub level: AccessLevel,
    /// The kind of objects.
    pub scope: GrantScope,
    /// A key prefix, a range, or a name. A name that ends with `*` matches all names that begin with the text before the
    /// `*`. Empty if the scope [has no target](GrantScope::has_target).
    pub target: Bytes,
}

impl Grant {
    /// Creates a grant.
    ///
    /// # Errors
    ///
    /// `Invalid` if the target is not valid in this scope.
    pub fn new(level: AccessLevel, scope: GrantScope, target: Bytes) -> Result<Self> {
        let problem = match scope {
            GrantScope::Keys | GrantScope::Tuple if target.len() > limits::MAX_KEY_BYTES => {
                format!(
                    "the prefix has {} bytes, but the limit is {}",
                    target.len(),
                    limits::MAX_KEY_BYTES
                )
            }
            GrantScope::Tuple if target.is_empty() || tuple::decode(&target).is_err() => {
                "expected a tuple with at least one element, such as (\"orders\", 17)".to_owned()
            }
            GrantScope::Range | GrantScope::WriteOnlyRange if parse_range(&target).is_none() => {
                format!(
                    "expected KEY, START.. or START..END with START before END. A key has at most {} bytes",
                    limits::MAX_KEY_BYTES
                )
            }
            GrantScope::WriteOnlyRange if level != AccessLevel::Write => {
                format!("the scope {} has only the level write", scope.name())
            }
            GrantScope::Backup | GrantScope::Cluster if !target.is_empty() => {
                format!("the scope {} has no names: omit the name", scope.name())
            }
            _ if scope.has_target() && !scope.has_keys() && !is_name_pattern(&target) => {
                format!(
                    "give the name of the {}, with at most {} letters, digits, '-', '_' or '.'; a trailing * matches \
                     any text",
                    scope.name(),
                    limits::MAX_NAME_BYTES
                )
            }
            _ => {
                return Ok(Self {
                    level,
                    scope,
                    target,
                });
            }
        };
        Err(Error::invalid(format!("invalid grant: {problem}")))
    }

    /// Returns the target for a range in the scopes `Range` and `WriteOnlyRange`.
    pub fn range_target(range: &KeyRange) -> Bytes {
        let start = percent_encode(&range.start, ESCAPED);
        match range.end.as_deref().unwrap_or_default() {
            end if *end == *key_after(&range.start) => start.to_string().into(),
            end => format!("{start}..{}", percent_encode(end, ESCAPED)).into(),
        }
    }

    /// Returns the keys to which the grant applies, if its scope [has keys](GrantScope::has_keys).
    pub fn keys(&self) -> Option<KeyRange> {
        match self.scope {
            GrantScope::Keys => Some(KeyRange::prefix(self.target.clone())),
            GrantScope::Tuple => Some(tuple::range(&self.target)),
            GrantScope::Range | GrantScope::WriteOnlyRange => parse_range(&self.target),
            _ => None,
        }
    }

    /// Whether the grant applies to the object with this name. Not for the scope `Keys`.
    pub fn matches(&self, name: &str) -> bool {
        match self.target.strip_suffix(b"*") {
            Some(start) => name.as_bytes().starts_with(start),
            None => self.target == name.as_bytes(),
        }
    }
}

fn parse_range(target: &[u8]) -> Option<KeyRange> {
    let key = |text: &str| percent_decode(text.as_bytes()).collect::<Bytes>();
    let text = std::str::from_utf8(target).ok()?;
    if text.is_empty() {
        return None;
    }
    let range = match text.split_once("..") {
        None => KeyRange::single(key(text)),
        Some((start, "")) => KeyRange::new(key(start), None),
        Some((start, end)) => KeyRange::new(key(start), Some(key(end))),
    };

    // The end may be one byte longer than a key, so that a range can end directly after the longest key.
    let end_bytes = range.end.as_ref().map_or(0, Bytes::len);
    let fits = range.start.len() <= limits::MAX_KEY_BYTES && end_bytes <= limits::MAX_KEY_BYTES + 1;
    if !fits || range.is_empty() {
        return None;
    }
    Some(range)
}

fn is_name_pattern(target: &[u8]) -> bool {
    let name = target.strip_suffix(b"*").unwrap_or(target);
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.".contains(byte);
    !target.is_empty() && name.len() <= limits::MAX_NAME_BYTES && name.iter().all(is_allowed)
}

/// Formats the grant like the arguments of `kvorum role grant`.
impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.level.name(), self.scope.name())?;
        if let Some(tuple) = tuple::display(&self.target) {
            write!(f, " {tuple}")?;
        } else if self.scope.has_target() {
            write!(f, " {:?}", String::from_utf8_lossy(&self.target))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_target_of_a_range_represents_it_exactly() {
        let keys = [&b"%2E"[..], b"a.", b"a.\0", b"a..b", b"\xff"].map(Bytes::from_static);
        for (start, end) in keys
            .iter()
            .flat_map(|start| (0..=keys.len()).map(move |end| (start, end)))
        {
            let range = KeyRange::new(start.clone(), keys.get(end).cloned());
            assert_eq!(
                parse_range(&Grant::range_target(&range)),
                (!range.is_empty()).then_some(range)
            );
        }
    }

    #[test]
    fn targets_must_fit_their_scope() {
        let is_valid = |scope, target: &'static str| {
            Grant::new(AccessLevel::Read, scope, target.into()).is_ok()
        };
        assert!(is_valid(GrantScope::Keys, "") && is_valid(GrantScope::Keys, "a b*c"));
        assert!(is_valid(GrantScope::Consumer, "*") && is_valid(GrantScope::Consumer, "Trip.v2*"));
        assert!(!is_valid(GrantScope::Consumer, "") && !is_valid(GrantScope::Index, "a*b"));
        assert!(is_valid(GrantScope::Cluster, "") && !is_valid(GrantScope::Cluster, "*"));
    }
}
