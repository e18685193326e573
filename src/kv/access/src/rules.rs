//! The record with all users and roles, and its changes.

mod revocations;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::grant::Grant;
use super::identity::{AcceptedCertificates, DroppedNames, UserIdentity};
use super::logouts::{Logout, MAX_LOGOUTS_PER_USER, RevokedTokens};
use super::permissions::Permissions;
use kvorum_types::codec::{self, Replaces};
use kvorum_types::{Error, Result, limits};

pub use revocations::RevokedAccess;

/// The built-in user who may do everything. This user can authenticate only with a certificate.
pub const ROOT_USER: &str = "root";
/// The common name in the certificates of nodes.
pub const NODE_USER: &str = "node";

/// The maximum encoded size of all users and roles.
const MAX_RULES_BYTES: usize = limits::MAX_VALUE_BYTES / 2;
/// The maximum encoded size of all revoked tokens. The rest of the record has space for the names of dropped users.
const MAX_LOGOUTS_BYTES: usize = limits::MAX_VALUE_BYTES / 4;
/// The number of changes whose ids are kept, to recognise retries.
const REMEMBERED_CHANGES: usize = 64;

/// The secret with which the tokens of a user are signed. Replacing it invalidates these tokens.
#[derive(Clone, Copy, PartialEq, Eq, derive_more::Debug, Default, Serialize, Deserialize)]
#[debug("TokenKey(..)")]
pub struct TokenKey(pub [u8; 32]);

/// The limits of a user on each node. 0 means unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct UserQuota {
    /// The number of open connections.
    pub connections: u32,
    /// The average number of requests per second.
    pub requests_per_s: u32,
    /// The memory for requests in progress.
    pub memory_mib: u32,
}

/// A user.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct UserRecord {
    pub roles: BTreeSet<String>,
    /// The hash of the password in the PHC string format. `None` if the user has no password.
    pub password_hash: Option<String>,
    /// The secret for the user's tokens.
    pub token_key: TokenKey,
    pub quota: UserQuota,
}

/// A change of a user or a role.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AccessChange {
    /// Creates a user. All roles must exist.
    CreateUser(UserRecord),
    /// Deletes a user in cluster version 2, which has no record of dropped names.
    DropUser,
    /// Replaces the password hash and the token key of a user.
    SetPassword(Option<String>, TokenKey),
    AddRole(String),
    RemoveRole(String),
    /// Changes the limits of a user. `None` leaves that limit unchanged.
    SetQuota {
        /// See [`UserQuota::connections`].
        connections: Option<u32>,
        /// See [`UserQuota::requests_per_s`].
        requests_per_s: Option<u32>,
        /// See [`UserQuota::memory_mib`].
        memory_mib: Option<u32>,
    },
    /// Creates a role without grants.
    CreateRole,
    /// Deletes a role, and removes it from all users.
    DropRole,
    /// Adds a grant to a role, or changes the level of its grant with the same scope and target.
    Grant(Grant),
    /// Removes the grant with the same scope and target from a role.
    Revoke(Grant),
    /// Creates a user, and gives it a new role with the same name and these grants.
    CreateUserWithRole(UserRecord, Vec<Grant>),
    /// Deletes a user, and remembers its name. This variant and the following ones need cluster version 3.
    RetireUser,
    SetCertificates(AcceptedCertificates),
    /// Revokes a token of a user. This never fails.
    LogOut(Logout),
}

/// The names that both a cluster and a restored backup use.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NameCollisions {
    /// The users of the backup that were not restored, because the cluster has or has dropped users with their names.
    pub kept_users: Vec<String>,
    /// The new names of the backup's roles, by their old names.
    pub renamed_roles: BTreeMap<String, String>,
}

/// All users and roles of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AccessRules {
    /// The users, by name.
    pub users: BTreeMap<String, UserRecord>,
    /// The grants of each role, by the name of the role.
    pub roles: BTreeMap<String, Vec<Grant>>,
    recent_changes: VecDeque<u128>,
    /// By the name of the user. A missing entry stands for the default.
    identities: BTreeMap<String, UserIdentity>,
    /// By the name of the user. Only tokens with the user's current key are listed.
    logouts: BTreeMap<String, RevokedTokens>,
    dropped: DroppedNames,
}

/// The format of [`AccessRules`] up to cluster version 2.
#[derive(Serialize, Deserialize)]
struct AccessRulesV1 {
    users: BTreeMap<String, UserRecord>,
    roles: BTreeMap<String, Vec<Grant>>,
    recent_changes: VecDeque<u128>,
}

kvorum_types::stored!(AccessRules from AccessRulesV1, AccessRulesV1);

impl From<AccessRulesV1> for AccessRules {
    fn from(old: AccessRulesV1) -> Self {
        Self {
            users: old.users,
            roles: old.roles,
            recent_changes: old.recent_changes,
            ..Self::default()
        }
    }
}

impl Replaces<AccessRulesV1> for AccessRules {
    fn to_previous(&self) -> Option<AccessRulesV1> {
        let fits = self.identities.is_empty()
            && self.logouts.is_empty()
            && self.dropped == DroppedNames::default();
        fits.then(|| AccessRulesV1 {
            users: self.users.clone(),
            roles: self.roles.clone(),
            recent_changes: self.recent_changes.clone(),
        })
    }
}

impl AccessRules {
    /// Applies a change to the user or role `name`. If a recent change had the same `id`, this is a retry, and has no
    /// effect.
    ///
    /// # Errors
    ///
    /// `Invalid` if the change is not possible, or if the record would become too large.
    pub fn apply(mut self, id: u128, name: &str, change: AccessChange) -> Result<Self> {
        if self.recent_changes.contains(&id) {
            return Ok(self);
        }
        // A logout is idempotent. Its id is not kept, so that users can't displace the ids of administrators.
        let is_logout = matches!(change, AccessChange::LogOut(_));
        self.change(id, name, change)?;
        if is_logout {
            return Ok(self);
        }
        self.recent_changes.truncate(REMEMBERED_CHANGES - 1);
        self.recent_changes.push_front(id);
        self.check_size()
    }

    /// Adds the users and roles of a backup. Nobody gains a permission: an existing user keeps its record, a dropped one
    /// is not restored, and a role gets another name if an existing role has its name, but other grants. Certificates that
    /// the backup refuses stay refused.
    ///
    /// # Errors
    ///
    /// `Invalid` if the record would become too large.
    pub fn merge(mut self, restored: Self) -> Result<(Self, NameCollisions)> {
        let mut collisions = NameCollisions::default();
        for (name, grants) in restored.roles {
            let free = self.name_for_restored_role(&name, &grants);
            if free != name {
                collisions.renamed_roles.insert(name, free.clone());
            }
            self.roles.insert(free, grants);
        }

        for (name, mut user) in restored.users {
            user.roles = user
                .roles
                .iter()
                .map(|role| collisions.renamed_roles.get(role).unwrap_or(role).clone())
                .collect();
            if self.users.contains_key(&name) || self.dropped.names.contains(&name) {
                collisions.kept_users.push(name);
            } else {
                self.users.insert(name, user);
            }
        }

        // The logouts of the backup are not needed, because its users have new token keys.
        for (name, identity) in restored.identities {
            if self.users.contains_key(&name) {
                self.identities.entry(name).or_insert(identity);
            }
        }
        self.dropped.is_incomplete |= restored.dropped.is_incomplete;
        for name in restored.dropped.names {
            if self.users.contains_key(&name) {
                let successor = UserIdentity::successor(1);
                self.identities.entry(name).or_insert(successor);
            } else {
                self.dropped.insert(name);
            }
        }
        Ok((self.check_size()?, collisions))
    }

    /// Returns the first of `name`, `name-2`, `name-3` and so on that is unused, or whose role has the same grants.
    fn name_for_restored_role(&self, name: &str, grants: &[Grant]) -> String {
        let mut candidate = name.to_owned();
        let mut number = 1;
        while let Some(existing) = self.roles.get(&candidate)
            && existing != grants
        {
            number += 1;
            let suffix = format!("-{number}");
            candidate = name
                .chars()
                .take(limits::MAX_NAME_BYTES - suffix.len())
                .collect();
            candidate.push_str(&suffix);
        }
        candidate
    }

    fn check_size(self) -> Result<Self> {
        let size_bytes = codec::encode_message(&(&self.users, &self.roles, &self.identities)).len();
        if size_bytes > MAX_RULES_BYTES {
            return Err(Error::invalid(format!(
                "all users and roles together would have {size_bytes} bytes, but the limit is {MAX_RULES_BYTES}. \
                 Nothing was changed: drop unused users and roles"
            )));
        }
        Ok(self)
    }

    fn change(&mut self, id: u128, name: &str, change: AccessChange) -> Result<()> {
        match change {
            AccessChange::CreateUser(user) => self.create_user(id, name, user)?,
            AccessChange::CreateUserWithRole(user, grants) => {
                self.create_user(id, name, user)?;
                check_new("role", name, &self.roles)?;
                self.roles.insert(name.to_owned(), grants);
                self.user_mut(name)?.roles.insert(name.to_owned());
            }
            AccessChange::DropUser | AccessChange::RetireUser => {
                self.users
                    .remove(name)
                    .ok_or_else(|| missing("user", name))?;
                self.logouts.remove(name);
                let had_identity = self.identities.remove(name).is_some();
                if had_identity || change == AccessChange::RetireUser {
                    self.dropped.insert(name.to_owned());
                }
            }
            AccessChange::SetCertificates(certificates) => {
                self.user_mut(name)?;
                let identity = self.identities.entry(name.to_owned()).or_default();
                identity.certificates = certificates;
            }
            AccessChange::LogOut(logout) => self.log_out(name, &logout),
            AccessChange::SetPassword(hash, key) => {
                self.user_mut(name)?.password_hash = hash;
                self.replace_token_key(name, key);
            }
            AccessChange::AddRole(role) => {
                self.check_role_exists(&role)?;
                self.user_mut(name)?.roles.insert(role);
            }
            AccessChange::RemoveRole(role) => {
                let had_role = self.user_mut(name)?.roles.remove(&role);
                if !had_role {
                    return Err(Error::invalid(format!(
                        "user {name} does not have the role {role:?}"
                    )));
                }
            }
            AccessChange::SetQuota {
                connections,
                requests_per_s,
                memory_mib,
            } => {
                let quota = &mut self.user_mut(name)?.quota;
                quota.connections = connections.unwrap_or(quota.connections);
                quota.requests_per_s = requests_per_s.unwrap_or(quota.requests_per_s);
                quota.memory_mib = memory_mib.unwrap_or(quota.memory_mib);
            }
            AccessChange::CreateRole => {
                check_name("role", name)?;
                check_new("role", name, &self.roles)?;
                self.roles.insert(name.to_owned(), Vec::new());
            }
            AccessChange::DropRole => {
                self.roles
                    .remove(name)
                    .ok_or_else(|| missing("role", name))?;
                for user in self.users.values_mut() {
                    user.roles.remove(name);
                }
            }
            AccessChange::Grant(grant) => {
                // The new grant replaces an existing one for the same objects.
                self.revoke(name, &grant)?;
                self.grants_mut(name)?.push(grant);
            }
            AccessChange::Revoke(grant) => {
                let had_grant = self.revoke(name, &grant)?;
                if !had_grant {
                    return Err(Error::invalid(format!(
                        "role {name} has no grant with this scope and target; `kvorum role list` shows its grants"
                    )));
                }
            }
        }
        Ok(())
    }

    fn create_user(&mut self, id: u128, name: &str, user: UserRecord) -> Result<()> {
        check_user_name(name)?;
        if name == ROOT_USER {
            return Err(Error::invalid(
                "the user root is built in: choose another name",
            ));
        }
        check_new("user", name, &self.users)?;
        for role in &user.roles {
            self.check_role_exists(role)?;
        }
        self.users.insert(name.to_owned(), user);
        if self.dropped.take(name) {
            // The ids of changes are random.
            let identity = UserIdentity::successor(id as u32);
            self.identities.insert(name.to_owned(), identity);
        }
        Ok(())
    }

    /// Revokes a token. If there is no space for that, the user with the most revoked tokens gets a new key, which ends all
    /// its sessions.
    fn log_out(&mut self, name: &str, logout: &Logout) {
        // A token with an earlier key is already invalid.
        if self.users.get(name).map(|user| user.token_key) != Some(logout.key) {
            return;
        }
        for tokens in self.logouts.values_mut() {
            tokens.forget_expired(logout.now_unix_s);
        }
        let tokens = self.logouts.entry(name.to_owned()).or_default();
        tokens.insert(logout.token);

        if tokens.count() > MAX_LOGOUTS_PER_USER {
            self.replace_token_key(name, logout.spare_key);
        } else if codec::encode_message(&self.logouts).len() > MAX_LOGOUTS_BYTES {
            // The largest entry has at least the size that this logout has added.
            let entries = self.logouts.iter();
            let largest = entries.max_by_key(|entry| codec::encode_message(entry).len());
            let largest = largest.expect("a token was just added").0.clone();
            self.replace_token_key(&largest, logout.spare_key);
        }
    }

    fn replace_token_key(&mut self, name: &str, key: TokenKey) {
        if let Some(user) = self.users.get_mut(name) {
            user.token_key = key;
        }
        self.logouts.remove(name);
    }

    /// Removes the grants for the same objects as `grant`. Returns whether there were any.
    fn revoke(&mut self, role: &str, grant: &Grant) -> Result<bool> {
        let grants = self.grants_mut(role)?;
        let count = grants.len();

        // Grants for keys are compared by the keys that they cover, because a prefix and a range can name the same keys.
        // Other grants have no keys, and are compared by scope and target.
        let keys = grant.keys();
        grants.retain(|old| match keys {
            Some(_) => old.keys() != keys,
            None => old.scope != grant.scope || old.target != grant.target,
        });
        Ok(grants.len() < count)
    }

    fn check_role_exists(&self, name: &str) -> Result<()> {
        if !self.roles.contains_key(name) {
            return Err(missing("role", name));
        }
        Ok(())
    }

    fn user_mut(&mut self, name: &str) -> Result<&mut UserRecord> {
        self.users
            .get_mut(name)
            .ok_or_else(|| missing("user", name))
    }

    fn grants_mut(&mut self, name: &str) -> Result<&mut Vec<Grant>> {
        self.roles
            .get_mut(name)
            .ok_or_else(|| missing("role", name))
    }

    pub fn identity(&self, user: &str) -> UserIdentity {
        self.identities.get(user).cloned().unwrap_or_default()
    }

    pub fn revoked_tokens(&self, user: &str) -> RevokedTokens {
        self.logouts.get(user).cloned().unwrap_or_default()
    }

    /// Combines the grants of a user's roles.
    pub fn permissions(&self, user: &UserRecord) -> Permissions {
        let mut grants = Vec::new();
        for role in &user.roles {
            if let Some(of_role) = self.roles.get(role) {
                grants.extend_from_slice(of_role);
            }
        }
        Permissions::new(grants)
    }
}

/// Checks that a user can have this name.
///
/// # Errors
///
/// `Invalid` if the name is malformed, or reserved for nodes.
pub fn check_user_name(name: &str) -> Result<()> {
    if name == NODE_USER {
        return Err(Error::invalid(
            "the name node is reserved for nodes: choose another user name",
        ));
    }
    check_name("user", name)
}

fn check_name(kind: &str, name: &str) -> Result<()> {
    // Imported names, and the common names of certificates, often contain these characters.
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.:@".contains(&byte);
    if (1..=limits::MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "{:?} is not a valid {kind} name: use 1 to {} letters, digits or characters from _-.:@",
        name.chars()
            .take(2 * limits::MAX_NAME_BYTES)
            .collect::<String>(),
        limits::MAX_NAME_BYTES
    )))
}

fn check_new<T>(kind: &str, name: &str, existing: &BTreeMap<String, T>) -> Result<()> {
    if existing.contains_key(name) {
        Err(Error::invalid(format!(
            "{kind} {name} already exists, and was not changed"
        )))
    } else {
        Ok(())
    }
}

fn missing(kind: &str, name: &str) -> Error {
    Error::invalid(format!(
        "there is no {kind} {name:?}. Nothing was changed: see `kvorum {kind} list`"
    ))
}

#[cfg(test)]
mod tests;
