//! Applies the revocations of a later state to restored users and roles.
//!
//! A restore to an earlier time often undoes an attack. The later state may then contain both the attacker's changes and
//! the administrator's response, and they can't be told apart. So only the access that both states give remains:
//!
//! ```text
//!             restored          later            result
//! user        exists            dropped          dropped
//! password    old               new              none
//! role        write keys a/     read keys a/     read keys a/
//! role        read keys a/      admin cluster    read keys a/
//! ```

use std::collections::BTreeSet;

use super::AccessRules;
use crate::{AcceptedCertificates, AccessLevel, Grant, Permissions, UserQuota};

/// The names of the restored users and roles that have lost access.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RevokedAccess {
    pub dropped_users: BTreeSet<String>,
    /// The users whose passwords were changed later, and who now have none.
    pub users_without_password: BTreeSet<String>,
    /// The users who have lost roles, accept fewer certificates, or have a lower quota.
    pub restricted_users: BTreeSet<String>,
    /// The roles that were dropped, or have lost grants.
    pub restricted_roles: BTreeSet<String>,
}

impl AccessRules {
    /// Removes all access that `later`, a later state of the same cluster, doesn't give, and adds the names to `revoked`.
    pub fn apply_revocations(&mut self, later: &Self, revoked: &mut RevokedAccess) {
        self.roles.retain(|name, grants| {
            let common = later
                .roles
                .get(name)
                .map(|other| common_grants(grants, other));
            if common.as_ref() != Some(&*grants) {
                revoked.restricted_roles.insert(name.clone());
            }
            common.map(|common| *grants = common).is_some()
        });

        for (name, mut user) in std::mem::take(&mut self.users) {
            let (identity, later_identity) = (self.identity(&name), later.identity(&name));
            let is_successor = identity.account(&name) != later_identity.account(&name);
            let Some(later_user) = later.users.get(&name).filter(|_| !is_successor) else {
                self.logouts.remove(&name);
                self.identities.remove(&name);
                if later.users.contains_key(&name) {
                    self.dropped.insert(name.clone());
                }
                revoked.dropped_users.insert(name);
                continue;
            };

            if user.password_hash != later_user.password_hash && user.password_hash.take().is_some()
            {
                revoked.users_without_password.insert(name.clone());
            }
            if !user.roles.is_subset(&later_user.roles) {
                user.roles = &user.roles & &later_user.roles;
                revoked.restricted_users.insert(name.clone());
            }
            let certificates =
                common_certificates(&identity.certificates, &later_identity.certificates);
            if certificates != identity.certificates {
                self.identities
                    .entry(name.clone())
                    .or_default()
                    .certificates = certificates;
                revoked.restricted_users.insert(name.clone());
            }
            let quota = common_quota(user.quota, later_user.quota);
            if quota != user.quota {
                user.quota = quota;
                revoked.restricted_users.insert(name.clone());
            }
            self.users.insert(name, user);
        }

        // The certificates of a dropped user must not authenticate the next user with its name.
        self.dropped.is_incomplete |= later.dropped.is_incomplete;
        for name in &later.dropped.names {
            self.dropped.insert(name.clone());
        }
    }
}

/// Returns the restored grants at the highest level that the later ones include, and the later grants that replace wider
/// restored ones. Of two ranges that overlap only in part, nothing remains.
fn common_grants(restored: &[Grant], later: &[Grant]) -> Vec<Grant> {
    let allowed_later = Permissions::new(later.to_vec());
    let lowered = |grant: &Grant| {
        let levels = AccessLevel::ALL
            .into_iter()
            .rev()
            .filter(|level| *level <= grant.level);
        levels
            .map(|level| Grant {
                level,
                ..grant.clone()
            })
            .find(|lower| allowed_later.includes(lower))
    };
    let mut common = Vec::from_iter(restored.iter().filter_map(lowered));

    let allowed_before = Permissions::new(restored.to_vec());
    let kept = Permissions::new(common.clone());
    let is_replacement = |grant: &&Grant| allowed_before.includes(grant) && !kept.includes(grant);
    common.extend(later.iter().filter(is_replacement).cloned());
    common
}

fn common_quota(a: UserQuota, b: UserQuota) -> UserQuota {
    let stricter = |a: u32, b: u32| match (a, b) {
        (0, other) | (other, 0) => other,
        _ => a.min(b),
    };
    UserQuota {
        connections: stricter(a.connections, b.connections),
        requests_per_s: stricter(a.requests_per_s, b.requests_per_s),
        memory_mib: stricter(a.memory_mib, b.memory_mib),
    }
}

fn common_certificates(a: &AcceptedCertificates, b: &AcceptedCertificates) -> AcceptedCertificates {
    use AcceptedCertificates::{Any, WithKeys};
    match (a, b) {
        (Any, other) | (other, Any) => other.clone(),
        (WithKeys(a), WithKeys(b)) => WithKeys(a & b),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::AccessLevel::{Admin, Read, Write};
    use crate::GrantScope::{Cluster, Index, Keys, WriteOnlyRange};
    use crate::{AccessChange, GrantScope, KeyFingerprint, TokenKey, UserRecord};

    fn grant(level: AccessLevel, scope: GrantScope, target: &'static str) -> Grant {
        Grant::new(level, scope, target.into()).expect("valid")
    }

    fn create_ada() -> AccessChange {
        let ada = UserRecord {
            password_hash: Some("old".into()),
            ..UserRecord::default()
        };
        AccessChange::CreateUserWithRole(ada, vec![grant(Write, Keys, "a/")])
    }

    /// Restores the user and the role `ada` to the state before these changes.
    fn restored_before(changes: &[AccessChange]) -> (AccessRules, RevokedAccess) {
        let mut restored = AccessRules::default()
            .apply(1, "ada", create_ada())
            .expect("created");
        let mut later = restored.clone();
        for (id, change) in (2..).zip(changes) {
            later = later.apply(id, "ada", change.clone()).expect("changed");
        }
        let mut revoked = RevokedAccess::default();
        restored.apply_revocations(&later, &mut revoked);
        (restored, revoked)
    }

    #[test]
    fn a_dropped_user_stays_dropped_even_if_its_name_was_used_again() {
        let successor = AccessChange::CreateUser(UserRecord::default());
        for changes in [
            &[AccessChange::RetireUser][..],
            &[AccessChange::RetireUser, successor.clone()],
        ] {
            let (rules, revoked) = restored_before(changes);
            assert!(rules.users.is_empty() && revoked.dropped_users.contains("ada"));
            let next = rules.apply(9, "ada", successor.clone()).expect("created");
            assert!(
                !next
                    .identity("ada")
                    .certificates
                    .includes(&KeyFingerprint([1; 32]))
            );
        }
        assert!(
            restored_before(&[AccessChange::DropUser])
                .0
                .users
                .is_empty()
        );
    }

    #[test]
    fn only_the_credentials_and_roles_of_both_states_remain() {
        let wider = AccessChange::Grant(grant(Admin, Cluster, ""));
        assert_eq!(restored_before(&[wider]), restored_before(&[]));
        assert_eq!(restored_before(&[]).1, RevokedAccess::default());

        for hash in [None, Some("new".to_owned())] {
            let (rules, revoked) =
                restored_before(&[AccessChange::SetPassword(hash, TokenKey::default())]);
            assert_eq!(rules.users["ada"].password_hash, None);
            assert!(revoked.users_without_password.contains("ada"));
        }

        let listed = AcceptedCertificates::WithKeys([KeyFingerprint([1; 32])].into());
        let (rules, _) = restored_before(&[AccessChange::SetCertificates(listed.clone())]);
        assert_eq!(rules.identity("ada").certificates, listed);

        for change in [
            AccessChange::DropRole,
            AccessChange::RemoveRole("ada".into()),
            AccessChange::Revoke(grant(Write, Keys, "a/")),
        ] {
            let (rules, revoked) = restored_before(&[change]);
            assert_eq!(rules.permissions(&rules.users["ada"]).grants(), []);
            assert_ne!(revoked, RevokedAccess::default());
        }
    }

    #[test]
    fn a_later_quota_remains_only_if_it_is_stricter() {
        let quota = |connections, requests_per_s, memory_mib| UserQuota {
            connections,
            requests_per_s,
            memory_mib,
        };
        assert_eq!(common_quota(quota(0, 5, 5), quota(7, 0, 9)), quota(7, 5, 5));
        let limit = AccessChange::SetQuota {
            connections: Some(3),
            requests_per_s: None,
            memory_mib: None,
        };
        let (rules, revoked) = restored_before(&[limit]);
        assert_eq!(rules.users["ada"].quota, quota(3, 0, 0));
        assert!(revoked.restricted_users.contains("ada"));
    }

    #[test]
    fn common_grants_allow_nothing_that_either_state_denies() {
        let grants = [
            grant(Read, Keys, ""),
            grant(Write, Keys, "a/"),
            grant(Read, Keys, "a/"),
            grant(Write, Keys, "a/b"),
            grant(Write, WriteOnlyRange, "a/..a0"),
            grant(Read, Index, "*"),
            grant(Admin, Index, "a*"),
            grant(Admin, Index, "ab"),
            grant(Write, Cluster, ""),
            grant(Admin, Cluster, ""),
        ];
        let abilities = |grants: &[Grant]| {
            let permissions = Permissions::new(grants.to_vec());
            let mut allowed = vec![permissions.is_unrestricted()];
            for level in AccessLevel::ALL {
                allowed.extend(
                    ["a/a", "a/b", "b"].map(|key| permissions.allows_key(level, key.as_bytes())),
                );
                allowed.extend(["a", "ab", "b"].map(|name| permissions.allows(level, Index, name)));
                allowed.push(permissions.allows(level, Cluster, ""));
            }
            allowed
        };
        for restored in grants.chunks(1).chain(grants.windows(2)) {
            assert_eq!(common_grants(restored, restored), restored);
            for later in grants.chunks(1).chain(grants.windows(2)) {
                let common = abilities(&common_grants(restored, later));
                let both = abilities(restored).into_iter().zip(abilities(later));
                for (is_allowed, (before, after)) in common.into_iter().zip(both) {
                    assert!(!is_allowed || (before && after), "{restored:?} {later:?}");
                }
            }
        }
        assert_eq!(common_grants(&grants[1..2], &grants[..1]), grants[2..3]);
        assert_eq!(common_grants(&grants[1..2], &grants[3..4]), grants[3..4]);
    }
}
