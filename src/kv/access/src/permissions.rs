//! Decides what a user may do.

use super::grant::{AccessLevel, Grant, GrantScope};
use kvorum_types::KeyRange;

/// The combined grants of all roles of a user.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Permissions {
    grants: Vec<Grant>,
    is_unrestricted: bool,
    /// The user keys that may be read, as sorted ranges that neither overlap nor touch.
    readable: Vec<KeyRange>,
    /// The user keys that may be both read and written, in the same form.
    writable: Vec<KeyRange>,
    /// Like `writable`, but including the keys of write-only grants.
    changeable: Vec<KeyRange>,
}

impl Permissions {
    /// Combines grants.
    pub fn new(grants: Vec<Grant>) -> Self {
        let is_unrestricted = grants
            .iter()
            .any(|grant| grant.scope == GrantScope::Cluster && grant.level == AccessLevel::Admin);
        let keys_for = |level| {
            if is_unrestricted {
                vec![KeyRange::all()]
            } else {
                granted_keys(&grants, level)
            }
        };
        let readable = keys_for(AccessLevel::Read);
        let writable = keys_for(AccessLevel::Write);

        let mut changeable = writable.clone();
        for grant in &grants {
            if grant.scope == GrantScope::WriteOnlyRange {
                changeable.extend(grant.keys());
            }
        }
        let changeable = KeyRange::merge(changeable);
        Self {
            grants,
            is_unrestricted,
            readable,
            writable,
            changeable,
        }
    }

    /// The permissions of an administrator of the cluster.
    pub fn unrestricted() -> Self {
        let target = bytes::Bytes::new();
        Self::new(vec![Grant {
            level: AccessLevel::Admin,
            scope: GrantScope::Cluster,
            target,
        }])
    }

    /// The grants from which these permissions were combined.
    pub fn grants(&self) -> &[Grant] {
        &self.grants
    }

    /// Whether the user may do everything.
    pub fn is_unrestricted(&self) -> bool {
        self.is_unrestricted
    }

    pub fn allows_key(&self, level: AccessLevel, key: &[u8]) -> bool {
        range_at(self.ranges(level), key).is_some_and(|range| range.contains(key))
    }

    /// Whether the user may access every possible key in a range of user keys.
    pub fn allows_range(&self, level: AccessLevel, range: &KeyRange) -> bool {
        range_at(self.ranges(level), &range.start).is_some_and(|allowed| allowed.covers(range))
    }

    fn ranges(&self, level: AccessLevel) -> &[KeyRange] {
        if level == AccessLevel::Read {
            &self.readable
        } else {
            &self.writable
        }
    }

    /// The keys that the user may read, as sorted ranges.
    pub fn readable(&self) -> &[KeyRange] {
        &self.readable
    }

    /// The keys that the user may write, but not necessarily read.
    pub fn changeable(&self) -> &[KeyRange] {
        &self.changeable
    }

    /// Whether all keys of a range are [`changeable`](Self::changeable).
    pub fn allows_change(&self, range: &KeyRange) -> bool {
        range_at(&self.changeable, &range.start).is_some_and(|allowed| allowed.covers(range))
    }

    /// Whether the user may access the object with this name. If the scope has no targets, the name is empty.
    pub fn allows(&self, level: AccessLevel, scope: GrantScope, name: &str) -> bool {
        self.has_grant(level, scope, |grant| grant.matches(name))
    }

    /// Whether the user may do everything that `grant` allows.
    pub(crate) fn includes(&self, grant: &Grant) -> bool {
        match grant.keys() {
            Some(keys) if grant.scope == GrantScope::WriteOnlyRange => self.allows_change(&keys),
            Some(keys) => {
                self.allows_range(grant.level, &keys)
                    && self.allows_any(grant.level, GrantScope::Keys)
            }
            // As a name, the pattern `ab*` matches exactly the patterns that include it, such as `a*` and `ab*`.
            None => self.allows(
                grant.level,
                grant.scope,
                &String::from_utf8_lossy(&grant.target),
            ),
        }
    }

    /// Whether the user may access all objects in a scope.
    pub fn allows_all(&self, level: AccessLevel, scope: GrantScope) -> bool {
        self.has_grant(level, scope, |grant| grant.target == "*")
    }

    /// Whether the user may access at least some objects in a scope.
    pub fn allows_any(&self, level: AccessLevel, scope: GrantScope) -> bool {
        let is_for_keys = |grant: &Grant| grant.scope.has_keys() && grant.level >= level;
        self.has_grant(level, scope, |_| true)
            || (scope == GrantScope::Keys && self.grants.iter().any(is_for_keys))
    }

    fn has_grant(
        &self,
        level: AccessLevel,
        scope: GrantScope,
        applies: impl Fn(&Grant) -> bool,
    ) -> bool {
        self.is_unrestricted
            || self
                .grants
                .iter()
                .any(|grant| grant.scope == scope && grant.level >= level && applies(grant))
    }
}

/// Returns the keys that the grants allow at `level`, without those of write-only grants.
fn granted_keys(grants: &[Grant], level: AccessLevel) -> Vec<KeyRange> {
    let mut ranges = Vec::new();
    for grant in grants {
        match grant.scope {
            GrantScope::Keys | GrantScope::Tuple | GrantScope::Range if grant.level >= level => {
                ranges.extend(grant.keys());
            }
            // A backup contains all keys.
            GrantScope::Backup if level == AccessLevel::Read => ranges.push(KeyRange::all()),
            _ => {}
        }
    }
    KeyRange::merge(ranges)
}

/// Returns the last of the sorted ranges that starts at or before `key`.
fn range_at<'a>(ranges: &'a [KeyRange], key: &[u8]) -> Option<&'a KeyRange> {
    let started = ranges.partition_point(|range| range.start.as_ref() <= key);
    ranges[..started].last()
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::AccessLevel::{Admin, Read, Write};
    use super::GrantScope::{Backup, Cluster, Consumer, Index, Keys};
    use super::*;

    fn permissions(grants: &[(AccessLevel, GrantScope, &'static str)]) -> Permissions {
        let grant = |&(level, scope, target): &(_, _, &'static str)| Grant {
            level,
            scope,
            target: target.into(),
        };
        Permissions::new(grants.iter().map(grant).collect())
    }

    #[test]
    fn a_range_is_allowed_only_if_all_its_keys_are() {
        let user = permissions(&[(Read, Keys, "a"), (Write, Keys, "b"), (Read, Keys, "d/")]);
        let range = |start: &'static str, end: &'static str| KeyRange::new(start, Some(end.into()));
        assert!(
            user.allows_range(Read, &range("a5", "c")),
            "adjacent prefixes cover the range together"
        );
        assert!(!user.allows_range(Write, &range("a5", "c")));
        assert!(
            !user.allows_range(Read, &range("b", "d/5")),
            "the keys that begin with c are missing"
        );
        assert!(!user.allows_range(Read, &KeyRange::new("d/", None)));
        assert!(!user.allows_range(Read, &KeyRange::all()));
    }

    #[test]
    fn names_match_exactly_unless_they_end_with_a_star() {
        let user = permissions(&[(Write, Consumer, "trip"), (Read, Index, "orders_*")]);
        assert!(user.allows(Read, Consumer, "trip") && user.allows(Write, Consumer, "trip"));
        assert!(!user.allows(Admin, Consumer, "trip") && !user.allows(Read, Consumer, "trips"));
        assert!(user.allows(Read, Index, "orders_by_day") && !user.allows(Read, Index, "trip"));
        assert!(user.allows_any(Read, Index) && !user.allows_all(Read, Index));
    }

    #[test]
    fn only_cluster_administrators_may_do_everything() {
        let operator = permissions(&[(Write, Cluster, "")]);
        assert!(operator.allows(Read, Cluster, "") && !operator.allows_key(Read, b"a"));
        let backup = permissions(&[(Admin, Backup, "")]);
        assert!(backup.allows_range(Read, &KeyRange::all()) && !backup.allows_key(Write, b"a"));
        let admin = Permissions::unrestricted();
        assert!(admin.allows_range(Write, &KeyRange::all()) && admin.allows_all(Admin, Consumer));
    }

    proptest! {
        #[test]
        fn a_key_is_allowed_if_it_has_a_granted_prefix(
            grants in vec((any::<bool>(), vec(prop::sample::select(&[0, 1, 254, 255_u8][..]), 0..3)), 0..5),
            key in vec(prop::sample::select(&[0, 1, 254, 255_u8][..]), 1..4),
        ) {
            let grant = |(writes, prefix): &(bool, Vec<u8>)| Grant {
                level: if *writes { Write } else { Read },
                scope: Keys,
                target: prefix.clone().into(),
            };
            let user = Permissions::new(grants.iter().map(grant).collect());
            let mut matching = grants.iter().filter(|(_, prefix)| key.starts_with(prefix));
            prop_assert_eq!(user.allows_key(Read, &key), matching.clone().next().is_some());
            prop_assert_eq!(user.allows_key(Write, &key), matching.any(|(writes, _)| *writes));
        }
    }
}
