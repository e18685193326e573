//! Hashes and checks passwords with Argon2id, and slows down guessing.
//!
//! After a few failures from one IP address, further attempts from it must wait. The pause doubles with each failure.
//! Failures from other addresses don't count, so an attacker can't lock a user out.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use argon2::Argon2;
use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::tuning;
use kvorum_gateway::machine_of;
use kvorum_pacing::Backoff;
use kvorum_platform::task;
use kvorum_types::{Error, Result};

const MIN_PASSWORD_BYTES: usize = 8;
const MAX_PASSWORD_BYTES: usize = 1024;

/// Whose failed logins are counted together.
#[derive(PartialEq, Eq, Hash)]
enum FailureScope {
    /// The failures of one user from one address.
    User(IpAddr, String),
    /// The users whose logins from one address have failed.
    Address(IpAddr),
}

struct RecentFailures {
    count: u32,
    last: Instant,
}

#[derive(Default)]
struct LoginFailures(HashMap<FailureScope, RecentFailures>);

impl LoginFailures {
    /// Returns how long the next attempt must still wait.
    fn pause(&self, addr: IpAddr, user: &str, now: Instant) -> Duration {
        let addr = machine_of(addr);
        let user = FailureScope::User(addr, user.to_owned());
        let of_user = self.pause_in(&user, tuning::FREE_FAILURES_PER_USER, now);
        let of_address = self.pause_in(
            &FailureScope::Address(addr),
            tuning::FREE_FAILURES_PER_ADDRESS,
            now,
        );
        of_user.max(of_address)
    }

    fn pause_in(&self, scope: &FailureScope, free_failures: u32, now: Instant) -> Duration {
        match self.0.get(scope) {
            Some(failures) if failures.count >= free_failures => {
                let doublings = failures.count - free_failures;
                let pause = Backoff::new(tuning::FIRST_LOGIN_PAUSE, tuning::MAX_LOGIN_PAUSE)
                    .ceiling(doublings);
                (failures.last + pause).saturating_duration_since(now)
            }
            _ => Duration::ZERO,
        }
    }

    fn record(&mut self, addr: IpAddr, user: &str, is_correct: bool, now: Instant) {
        let addr = machine_of(addr);
        let user = FailureScope::User(addr, user.to_owned());
        if is_correct {
            // Keep the count of the address. Otherwise, an attacker could reset it with an account of their own.
            self.0.remove(&user);
            return;
        }

        if self.0.len() >= tuning::MAX_TRACKED_FAILURES {
            self.0
                .retain(|_, failures| now.duration_since(failures.last) < tuning::MAX_LOGIN_PAUSE);
        }

        let failures_of_user = self.add_failure(user, now);

        // Only a user's first recent failure counts for the address. So a client that keeps sending an old password
        // doesn't block the other users on its machine.
        if failures_of_user == 1 {
            self.add_failure(FailureScope::Address(addr), now);
        }
    }

    /// Counts a failure in `scope`, and returns the new number of its recent failures.
    fn add_failure(&mut self, scope: FailureScope, now: Instant) -> u32 {
        let none = RecentFailures {
            count: 0,
            last: now,
        };
        let failures = self.0.entry(scope).or_insert(none);
        if now.duration_since(failures.last) >= tuning::FORGET_FAILURES_AFTER {
            failures.count = 0;
        }
        failures.count = failures.count.saturating_add(1);
        failures.last = now;
        failures.count
    }
}

pub struct PasswordAuthenticator {
    hashing: Arc<Semaphore>,
    failures: Arc<Mutex<LoginFailures>>,
}

impl Default for PasswordAuthenticator {
    fn default() -> Self {
        Self {
            hashing: Arc::new(Semaphore::new(tuning::HASHES_AT_A_TIME)),
            failures: Arc::default(),
        }
    }
}

impl PasswordAuthenticator {
    /// Hashes a new password. Returns `None` for an empty password, which stands for no password.
    ///
    /// # Errors
    ///
    /// `Invalid` if the password is too short or too long. `Unavailable` if too many hashes are being computed.
    pub async fn hash(&self, password: String) -> Result<Option<String>> {
        if password.is_empty() {
            return Ok(None);
        }
        if !(MIN_PASSWORD_BYTES..=MAX_PASSWORD_BYTES).contains(&password.len()) {
            return Err(Error::invalid(format!(
                "the password has {} bytes, but must have {MIN_PASSWORD_BYTES} to {MAX_PASSWORD_BYTES}. Nothing was changed",
                password.len()
            )));
        }
        let permit = self.acquire_permit().await?;
        let hash = run_blocking(permit, move || hash_password(&password)).await??;
        Ok(Some(hash))
    }

    /// Checks the password of a user. `hash` is `None` if the user doesn't exist or has no password. The caller can't
    /// tell this from a wrong password.
    ///
    /// # Errors
    ///
    /// `Denied` if the password is wrong. `Unavailable` if this attempt must wait.
    pub async fn verify(
        &self,
        addr: IpAddr,
        user: String,
        password: String,
        hash: Option<String>,
    ) -> Result<()> {
        self.check_pause(addr, &user)?;
        let permit = self.acquire_permit().await?;
        // Check again, because concurrent attempts may have failed in the meantime.
        self.check_pause(addr, &user)?;

        // Record the failure in the blocking task, which completes even if the caller disconnects.
        let failures = self.failures.clone();
        let verify = move || {
            // Without a hash, do the same work, so that the time doesn't show whether the user exists.
            static UNKNOWN_USER: LazyLock<String> =
                LazyLock::new(|| hash_password("").unwrap_or_default());
            let compared_hash = hash.as_deref().unwrap_or(&UNKNOWN_USER);
            let is_correct = is_match(&password, compared_hash) && hash.is_some();

            failures
                .lock()
                .record(addr, &user, is_correct, Instant::now());
            is_correct
        };
        if run_blocking(permit, verify).await? {
            Ok(())
        } else {
            Err(Error::denied("the user name or the password is wrong"))
        }
    }

    fn check_pause(&self, addr: IpAddr, user: &str) -> Result<()> {
        match self.failures.lock().pause(addr, user, Instant::now()) {
            Duration::ZERO => Ok(()),
            pause => Err(Error::overloaded(format!(
                "too many logins from {addr} have failed, so the password was not checked: retry in {} s",
                pause.as_millis().div_ceil(1000)
            ))
            .retry_after(pause)),
        }
    }

    async fn acquire_permit(&self) -> Result<OwnedSemaphorePermit> {
        match tokio::time::timeout(
            tuning::HASH_QUEUE_TIMEOUT,
            self.hashing.clone().acquire_owned(),
        )
        .await
        {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(Error::overloaded(
                "the node is checking too many passwords. Nothing was done: retry later",
            )
            .retry_after(tuning::HASH_QUEUE_TIMEOUT / 2)),
        }
    }
}

async fn run_blocking<T: Send + 'static>(
    permit: OwnedSemaphorePermit,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    let done = task::spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    done.await
        .map_err(|error| Error::unavailable(format!("hashing the password was aborted: {error}")))
}

fn hash_password(password: &str) -> Result<String> {
    let hash = Argon2::default().hash_password(password.as_bytes());
    hash.map(|hash| hash.to_string())
        .map_err(|error| Error::unavailable(format!("can't hash the password: {error}")))
}

fn is_match(password: &str, hash: &str) -> bool {
    let Ok(hash) = PasswordHash::new(hash) else {
        return false;
    };
    let verified = Argon2::default().verify_password(password.as_bytes(), &hash);
    verified.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tuning::{FIRST_LOGIN_PAUSE, FREE_FAILURES_PER_ADDRESS, MAX_LOGIN_PAUSE};
    use kvorum_types::ErrorKind;

    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));
    const ELSEWHERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));

    #[test]
    fn the_pause_doubles_with_each_failure_but_only_for_that_address() {
        let mut failures = LoginFailures::default();
        let now = Instant::now();
        let pauses_s = [(); 30].map(|()| {
            failures.record(HERE, "ada", false, now);
            failures.pause(HERE, "ada", now).as_secs()
        });
        assert_eq!(pauses_s[..10], [0, 0, 1, 2, 4, 8, 16, 32, 60, 60]);
        assert!(
            failures.pause(ELSEWHERE, "ada", now).is_zero()
                && failures.pause(HERE, "bob", now).is_zero()
        );
        assert!(failures.pause(HERE, "ada", now + MAX_LOGIN_PAUSE).is_zero());
    }

    #[test]
    fn trying_many_users_is_slowed_down_too() {
        let mut failures = LoginFailures::default();
        let now = Instant::now();
        for user in 0..FREE_FAILURES_PER_ADDRESS {
            failures.record(HERE, &format!("user-{user}"), false, now);
            failures.record(HERE, "own-account", true, now);
        }
        assert_eq!(failures.pause(HERE, "another", now), FIRST_LOGIN_PAUSE);
    }

    #[tokio::test]
    async fn only_the_right_password_of_an_existing_user_is_accepted() {
        let passwords = PasswordAuthenticator::default();
        let hash = passwords.hash("correct horse".into()).await.unwrap();
        assert!(
            hash.as_ref()
                .is_some_and(|hash| hash.starts_with("$argon2id$")),
            "{hash:?}"
        );
        let verify = async |password: &str, hash| {
            passwords
                .verify(HERE, "ada".into(), password.into(), hash)
                .await
        };
        assert_eq!(verify("correct horse", hash.clone()).await, Ok(()));
        let wrong = verify("wrong horse", hash).await.unwrap_err();
        assert_eq!(wrong.kind, ErrorKind::Denied);
        assert_eq!(verify("", None).await, Err(wrong));
    }
}
