//! This node's copy of the *rules*: all users and roles. The cache also verifies tokens against them.
//!
//! A change must take effect within a second, even on a node that is cut off from the others. So the copy may be used
//! only for a short time after it was read. While requests arrive, it is refreshed in the background. An idle node
//! doesn't refresh it, so that the system shard can hibernate.
//!
//! ```text
//! age of the copy:   0 ------- 300 ms ---------------- 900 ms ------------------->
//! a request:         uses it   uses it, and starts     waits for a refresh, and
//!                              a refresh               fails if there is none
//! ```
//!
//! The status and the metrics are needed most when the cluster is down. So requests for them, and for the cluster map
//! and the caller's own permissions, fall back to the *last known* rules: the newer of this copy and the record in the
//! node's own replica. These rules may be outdated, and admit only users who may read the status of the cluster.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::time::{Instant, sleep, timeout};

use super::record::read_rules;
use super::tokens::{RenewedTokens, unix_now_s, verify_token};
use crate::tuning;
use kvorum_access::{AccessLevel, AccessRules, GrantScope};
use kvorum_context::NodeContext;
use kvorum_gateway::{Credential, Principal, RulesFreshness, UserPermissions, VerifiedToken};
use kvorum_pacing::Backoff;
use kvorum_platform::task;
use kvorum_replica::wait_times::{WaitCause, WaitTimer};
use kvorum_types::{Error, Result, Timestamp};

#[derive(Default)]
pub struct RulesSnapshot {
    /// The commit timestamp of the record. Zero if there is none.
    version: Timestamp,
    pub rules: AccessRules,
    pub users: HashMap<String, Arc<UserPermissions>>,
}

impl RulesSnapshot {
    fn new(version: Timestamp, rules: AccessRules) -> Self {
        let mut users = HashMap::with_capacity(rules.users.len());
        for (name, record) in &rules.users {
            let identity = rules.identity(name);
            let rights = UserPermissions {
                name: name.clone(),
                account: identity.account(name),
                certificates: identity.certificates,
                revoked_tokens: rules.revoked_tokens(name),
                record: record.clone(),
                permissions: rules.permissions(record),
            };
            users.insert(name.clone(), Arc::new(rights));
        }
        Self {
            version,
            rules,
            users,
        }
    }

    /// Returns the user `name`, unless a certificate or an account belongs to another user with this name.
    fn identify(&self, name: &str, credential: &Credential) -> Result<Arc<UserPermissions>> {
        let Some(user) = self.users.get(name) else {
            return Err(Error::denied(format!(
                "there is no user {name:?}: create it with `kvorum user create`"
            )));
        };
        match credential {
            Credential::Certificate(key) if !user.certificates.includes(key) => {
                Err(Error::denied(format!(
                    "user {name} doesn't accept this certificate, because an earlier user had this name or the \
                     certificate was revoked. If it belongs to the current user, an administrator can allow it with \
                     `kvorum user set-certificates`"
                )))
            }
            Credential::Account(account) if **account != *user.account => Err(Error::denied(
                format!("user {name} was dropped, and another user has this name"),
            )),
            _ => Ok(user.clone()),
        }
    }
}

/// Rules, and the time at which the read that confirmed them began. There is no such time before the first read.
#[derive(Clone, Default)]
struct CurrentRules {
    snapshot: Arc<RulesSnapshot>,
    read_at: Option<Instant>,
}

/// The last known rules, and when a request fell back to them.
struct FallbackRules {
    snapshot: Arc<RulesSnapshot>,
    since: Instant,
}

pub struct RulesCache {
    context: Arc<NodeContext>,
    current: RwLock<CurrentRules>,
    /// Held during a read of the rules.
    refreshing: Arc<tokio::sync::Mutex<()>>,
    fallback: RwLock<Option<FallbackRules>>,
    renewed: Mutex<RenewedTokens>,
}

impl RulesCache {
    pub fn new(context: Arc<NodeContext>) -> Arc<Self> {
        Arc::new(Self {
            context,
            current: RwLock::default(),
            refreshing: Arc::default(),
            fallback: RwLock::default(),
            renewed: Mutex::default(),
        })
    }

    /// Returns the principal of a token.
    ///
    /// # Errors
    ///
    /// `Denied` if the token is invalid or has expired. `Unavailable` if the rules can't be read.
    pub async fn authenticate(
        self: &Arc<Self>,
        token: &str,
        freshness: RulesFreshness,
    ) -> Result<Principal> {
        let verify = |snapshot: &RulesSnapshot| {
            let key_of = |user: &str| Some(snapshot.users.get(user)?.record.token_key);
            verify_token(token, key_of)
        };
        let mut claim = match verify(&*self.snapshot(freshness).await?) {
            Some(claim) => claim,
            // Another node may have issued the token after a change that this node doesn't know yet.
            None => verify(&*self.latest().await?).ok_or_else(invalid_token)?,
        };

        // The lifetime of some tokens restarts when they are used. The signed expiry can't change, so this node keeps
        // the later expiry in memory, and uses it instead.
        if let Some(lifetime_s) = claim.renewal_s {
            let signed_unix_s = claim.token.expires_unix_s;
            let mut renewed = self.renewed.lock();
            claim.token.expires_unix_s =
                renewed.renew(token, signed_unix_s, lifetime_s, unix_now_s());
        }

        // `rights` also checks the expiry, and whether the token is revoked.
        let principal = Principal::User {
            name: claim.user.into(),
            credential: Credential::Token(claim.token),
        };
        self.rights(&principal, freshness).await?;
        Ok(principal)
    }

    /// Returns the current rights of a principal. Only users are restricted.
    ///
    /// # Errors
    ///
    /// `Denied` if the user doesn't exist, or if the credential is no longer valid. `Unavailable` if the rules can't be
    /// read.
    pub async fn rights(
        self: &Arc<Self>,
        principal: &Principal,
        freshness: RulesFreshness,
    ) -> Result<Arc<UserPermissions>> {
        let Principal::User { name, credential } = principal else {
            return Ok(UserPermissions::root());
        };

        // The user may have been created, or its certificate listed, after this node's copy was read.
        let found = self.snapshot(freshness).await?.identify(name, credential);
        let rights = match found {
            Ok(rights) => rights,
            Err(_) => self.latest().await?.identify(name, credential)?,
        };
        if let Credential::Token(token) = credential {
            check_token(&rights, token)?;
        }
        Ok(rights)
    }

    /// Waits until no node uses rules that were read before this call, except as its last known ones.
    pub async fn wait_for_all_nodes(&self) {
        sleep(tuning::MAX_RULES_AGE).await;
    }

    /// Returns rules that include all changes that were made before this call.
    pub async fn latest(&self) -> Result<Arc<RulesSnapshot>> {
        Box::pin(self.read_after(Instant::now(), Duration::ZERO)).await
    }

    /// Returns recent rules. If there are none, and `freshness` allows it, returns the last known ones.
    async fn snapshot(self: &Arc<Self>, freshness: RulesFreshness) -> Result<Arc<RulesSnapshot>> {
        if freshness == RulesFreshness::Current {
            return self.recent().await;
        }

        // If another request has just waited in vain, don't wait again.
        if let Some(fallback) = &*self.fallback.read()
            && fallback.since.elapsed() < tuning::RULES_FALLBACK_DELAY
        {
            return Ok(fallback.snapshot.clone());
        }
        if let Ok(Ok(recent)) = Box::pin(timeout(tuning::RULES_FALLBACK_DELAY, self.recent())).await
        {
            return Ok(recent);
        }

        let known = Arc::new(self.last_known());
        *self.fallback.write() = Some(FallbackRules {
            snapshot: known.clone(),
            since: Instant::now(),
        });
        Ok(known)
    }

    /// Returns the last known rules, with only the users who may read the status of the cluster.
    fn last_known(&self) -> RulesSnapshot {
        let cached = self.current.read().snapshot.clone();
        let stored = super::record::read_local_rules(&self.context).unwrap_or_else(|error| {
            tracing::debug!(%error, "can't read the users and roles from this node's replica");
            None
        });
        let mut known = match stored {
            Some((version, rules)) if version > cached.version => {
                RulesSnapshot::new(version, rules)
            }
            _ => RulesSnapshot::new(cached.version, cached.rules.clone()),
        };

        known.users.retain(|_, user| {
            user.permissions
                .allows_any(AccessLevel::Read, GrantScope::Cluster)
        });
        known
    }

    /// Returns rules that are at most `MAX_RULES_AGE` old.
    async fn recent(self: &Arc<Self>) -> Result<Arc<RulesSnapshot>> {
        let now = Instant::now();
        let CurrentRules { snapshot, read_at } = self.current.read().clone();
        let age = read_at.map_or(Duration::MAX, |read_at| now.duration_since(read_at));
        if age > tuning::MAX_RULES_AGE {
            return Box::pin(self.read_after(now, tuning::MAX_RULES_AGE)).await;
        }

        // Refresh the copy before it is too old, so that requests don't have to wait.
        if age > tuning::RULES_REFRESH_AGE
            && let Ok(refreshing) = self.refreshing.clone().try_lock_owned()
        {
            let cache = self.clone();
            task::spawn(async move {
                if let Err(error) = cache.refresh().await {
                    tracing::debug!(%error, "can't refresh the users and roles");
                    sleep(Backoff::URGENT.steady_delay()).await;
                }
                drop(refreshing);
            });
        }
        Ok(snapshot)
    }

    /// Waits for rules that were read at most `max_age` before `now`. Concurrent callers share one read.
    async fn read_after(&self, now: Instant, max_age: Duration) -> Result<Arc<RulesSnapshot>> {
        let _timer = WaitTimer::start(WaitCause::AccessRules);
        let mut last_error = "no reply".to_owned();
        let read = async {
            let _refreshing = self.refreshing.lock().await;
            let mut backoff = Backoff::REQUEST;
            loop {
                let CurrentRules { snapshot, read_at } = self.current.read().clone();
                if read_at.is_some_and(|read_at| read_at + max_age >= now) {
                    return snapshot;
                }
                if let Err(error) = self.refresh().await {
                    last_error = error.message;
                    backoff.wait().await;
                }
            }
        };
        timeout(tuning::RULES_WAIT_TIMEOUT, read).await.map_err(|_| {
            Error::unavailable(format!(
                "this node can't check permissions, because it can't read the users and roles from the leader of the \
                 system shard ({last_error}). Nothing was done: retry on another node"
            ))
        })
    }

    async fn refresh(&self) -> Result<()> {
        let started_at = Instant::now();
        let old = self.current.read().snapshot.clone();
        let read = timeout(
            tuning::RULES_ATTEMPT_TIMEOUT,
            read_rules(&self.context, old.version),
        )
        .await;
        let changed = read.map_err(|_| Error::unavailable("no reply"))??;
        let snapshot = match changed {
            Some((version, rules)) => Arc::new(RulesSnapshot::new(version, rules)),
            None => old,
        };

        *self.current.write() = CurrentRules {
            snapshot,
            read_at: Some(started_at),
        };
        *self.fallback.write() = None;
        Ok(())
    }
}

fn check_token(user: &UserPermissions, token: &VerifiedToken) -> Result<()> {
    let problem = if token.key != user.record.token_key {
        return Err(invalid_token());
    } else if token.expires_unix_s < unix_now_s() {
        "has expired"
    } else if user.revoked_tokens.contains(token.id) {
        "was revoked by a logout"
    } else {
        return Ok(());
    };
    Err(Error::denied(format!(
        "the token {problem}: get a new one with `kvorum login`"
    )))
}

fn invalid_token() -> Error {
    Error::denied(
        "the token is invalid, or the user's password has changed: get a new token with `kvorum login`",
    )
}
