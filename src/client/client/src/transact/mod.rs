//! Transactions. A closure reads at one timestamp, and its writes are committed atomically. After a conflict,
//! the closure runs again.
//!
//! ```text
//!          reads at S                       commit at C > S
//! closure -----------> buffered writes ---> if no key that was read has changed since S: done
//!    ^                                      otherwise: conflict
//!    |                                         |
//!    +------- backoff with jitter <------------+
//! ```

mod backoff;
mod buffer;
mod deleted_ranges;
mod lock_plan;
mod lookup;
mod reader;
mod requirements;
mod scan;
mod skip_locked;
mod snapshot;
mod txn;

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

pub use scan::TxnScan;
pub use snapshot::TxnSnapshot;
pub use txn::Txn;

use crate::Client;
use crate::tuning::{AMPLE_ATTEMPT_TIME, MIN_ATTEMPT_TIME};
use backoff::ConflictBackoff;
use kvorum_routing::Deadline;
use kvorum_types::{Error, ErrorKind, Result, Timestamp};
use lock_plan::LockPlan;

/// The priority of a transaction. After a conflict, a transaction with a higher priority waits for a shorter
/// time before its next attempt. This makes it more likely that the transaction is committed, but doesn't
/// guarantee it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Priority {
    /// After a conflict, waits on average four times as long as a transaction with normal priority.
    Low,
    /// The default priority.
    #[default]
    Normal,
    /// After a conflict, waits on average a quarter as long as a transaction with normal priority.
    High,
}

/// The result of a committed transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct CommitResult<T> {
    /// The value that the closure returned.
    pub value: T,
    /// The transaction's position in the serial order of all transactions. All of its writes took effect at
    /// this timestamp. For a transaction without writes, it is the timestamp of the reads, or 0 if there were
    /// no reads.
    pub commit_ts: Timestamp,
    /// How many times the closure ran. More than 1 means that there were conflicts.
    pub attempts: u32,
}

/// Ends an attempt even if its future is dropped, so that the remaining clones of its handle refuse all calls.
struct EndOnDrop<'t>(&'t Txn);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.0.inner.buffer.lock().end();
    }
}

/// The state of a transaction across its attempts.
struct TxnRetryState {
    until: Instant,
    attempts: u32,
    /// The start of the current attempt.
    began: Instant,
    backoff: ConflictBackoff,
    /// The error of the previous attempt.
    last: Option<Error>,
}

/// The options of a transaction. Created by [`Client::transaction`]; [`run`](Self::run) executes it.
#[derive(Clone, Debug)]
#[must_use]
pub struct TransactionBuilder {
    client: Client,
    priority: Priority,
    max_attempts: u32,
    read_only: bool,
    is_optimistic: bool,
}

impl Client {
    /// Runs a transaction over any keys and shards. Transactions are strictly serializable.
    ///
    /// The closure reads and writes through the [`Txn`] that it receives. When it returns `Ok`, its writes
    /// are committed atomically at one timestamp, unless a key that it read has changed in the meantime. In
    /// that case, the closure runs again, until the client's deadline. So all effects of the closure outside
    /// the store must be safe to repeat. When the closure returns an error, nothing is written.
    ///
    /// After two conflicts, the transaction locks the conflicting keys and ranges before it reads, like
    /// [`Txn::get_for_update`]. Transactions that only use ordinary reads never conflict.
    ///
    /// Write the closure as `async |txn| { ... }`. It then borrows the variables that it uses, so that it can
    /// run several times.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// let moved = client
    ///     .transact(async |txn| {
    ///         let held = txn.get("stock/here").await?;
    ///         txn.delete("stock/here")?;
    ///         if let Some(record) = &held {
    ///             txn.put("stock/there", record.value.clone())?;
    ///         }
    ///         Ok(held.is_some())
    ///     })
    ///     .await?;
    /// println!("moved: {}, at {}, attempt {}", moved.value, moved.commit_ts, moved.attempts);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The error of the closure, or of the commit:
    /// - `Conflict` if other transactions conflicted with every attempt until the deadline. Nothing was
    ///   written.
    /// - `Unavailable` if no node could commit the transaction before the deadline. Nothing was written.
    /// - `Undetermined` if the commit was sent, but its outcome could not be determined before the deadline.
    /// - `Invalid` if the transaction exceeds a limit, or if an addition fails.
    /// - `Denied` if the transaction was [cancelled](crate::Activity::cancel). Nothing was written.
    pub async fn transact<T, F, Fut>(&self, body: F) -> Result<CommitResult<T>>
    where
        F: FnMut(Txn) -> Fut,
        Fut: Future<Output = Result<T>>,
    {
        self.transaction().run(body).await
    }

    /// Like [`transact`](Self::transact), for a closure with its own error type, such as a rejection by
    /// business rules. If the closure returns an error, nothing is written.
    ///
    /// ```no_run
    /// #[derive(Debug)]
    /// enum OrderError {
    ///     SoldOut,
    ///     Store(kvorum::Error),
    /// }
    ///
    /// impl From<kvorum::Error> for OrderError {
    ///     fn from(error: kvorum::Error) -> Self {
    ///         Self::Store(error)
    ///     }
    /// }
    ///
    /// # async fn example(client: kvorum::Client) -> Result<(), OrderError> {
    /// client
    ///     .try_transact(async |txn| {
    ///         let left = txn.get("stock/7").await?.map_or(Ok(0), |record| record.counter())?;
    ///         if left == 0 {
    ///             return Err(OrderError::SoldOut);
    ///         }
    ///         txn.add("stock/7", -1)?;
    ///         Ok(())
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The error of the closure, or an error of [`transact`](Self::transact), converted with `From`.
    pub async fn try_transact<T, E, F, Fut>(&self, body: F) -> Result<CommitResult<T>, E>
    where
        E: From<Error>,
        F: FnMut(Txn) -> Fut,
        Fut: Future<Output = Result<T, E>>,
    {
        self.transaction().try_run(body).await
    }

    /// Runs a closure that only reads. All of its reads are made at the same timestamp. The closure never
    /// conflicts with other transactions, and its writes fail with `Invalid`.
    ///
    /// # Errors
    /// The error of the closure.
    pub async fn read_only<T, F, Fut>(&self, body: F) -> Result<CommitResult<T>>
    where
        F: FnMut(Txn) -> Fut,
        Fut: Future<Output = Result<T>>,
    {
        self.transaction().read_only().run(body).await
    }

    /// Returns a builder for a transaction with options such as a priority or a maximum number of attempts.
    pub fn transaction(&self) -> TransactionBuilder {
        TransactionBuilder {
            client: self.clone(),
            priority: Priority::default(),
            max_attempts: u32::MAX,
            read_only: false,
            is_optimistic: false,
        }
    }
}

impl TransactionBuilder {
    /// Sets a name that appears in errors, in the logs of nodes, and in the [list of locks](crate::Activity::locks). Nodes
    /// keep its first 128 bytes.
    pub fn label(mut self, label: impl Into<String>) -> Self {
        self.client.connection.label = Some(label.into().into());
        self
    }

    /// Sets the priority, which determines how long the transaction waits between attempts after conflicts.
    pub fn priority(mut self, priority: Priority) -> Self {
        self.priority = priority;
        self
    }

    /// Sets the time limit for all attempts together, at most five minutes. The default is the client's
    /// deadline.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.client.connection.deadline = Deadline::After(deadline);
        self
    }

    /// Sets the maximum number of attempts. By default, there is no maximum: the transaction is retried until
    /// its deadline.
    pub fn max_attempts(mut self, attempts: u32) -> Self {
        self.max_attempts = attempts;
        self
    }

    /// Makes the transaction read-only: it needs no commit and never conflicts, and writes fail with
    /// `Invalid`.
    pub fn read_only(mut self) -> Self {
        self.read_only = true;
        self
    }

    /// Makes the transaction lock only the keys of [`Txn::get_for_update`], even after repeated conflicts.
    pub fn optimistic(mut self) -> Self {
        self.is_optimistic = true;
        self
    }

    /// Runs the transaction; see [`Client::transact`].
    ///
    /// # Errors
    /// As for [`Client::transact`]. Also `Conflict` after the [maximum number of
    /// attempts](Self::max_attempts).
    pub async fn run<T, F, Fut>(self, body: F) -> Result<CommitResult<T>>
    where
        F: FnMut(Txn) -> Fut,
        Fut: Future<Output = Result<T>>,
    {
        self.try_run(body).await
    }

    /// Like [`run`](Self::run), for a closure with its own error type; see [`Client::try_transact`].
    ///
    /// # Errors
    /// The error of the closure, or an error of [`run`](Self::run), converted with `From`.
    pub async fn try_run<T, E, F, Fut>(self, mut body: F) -> Result<CommitResult<T>, E>
    where
        E: From<Error>,
        F: FnMut(Txn) -> Fut,
        Fut: Future<Output = Result<T, E>>,
    {
        let until = self.client.connection.deadline.until()?;
        let mut plan = LockPlan::new(
            self.client.with_deadline_at(until.into_std()),
            !self.is_optimistic,
        );
        let mut state = TxnRetryState {
            until,
            attempts: 0,
            began: Instant::now(),
            backoff: ConflictBackoff::new(self.priority),
            last: None,
        };
        loop {
            state.attempts += 1;
            state.began = Instant::now();
            let txn = plan.begin_attempt();
            let _ending = EndOnDrop(&txn);
            if self.read_only {
                txn.read_only()?;
            }
            let locks = &txn.inner.reader.locks;
            let Ok(result) = timeout_at(until, body(txn.clone())).await else {
                let error = match locks.wait_timeout() {
                    Some(waiting) => self.add_label(waiting),
                    None => self.timeout_error(state.attempts),
                };
                return Err(error.into());
            };

            let error = match result {
                Ok(value) => match txn.commit(until).await {
                    Ok(commit_ts) => {
                        return Ok(CommitResult {
                            value,
                            commit_ts,
                            attempts: state.attempts,
                        });
                    }
                    Err(error) => error,
                },
                // The closure's error is final only if its reads were valid. `abandon` fails if the closure may have
                // seen a wrong value, such as one from another transaction whose commit has then failed. In that case,
                // the closure's error is dropped, and the attempt is treated like a failed commit.
                Err(rejection) => match txn.abandon().await {
                    Ok(()) => return Err(rejection),
                    Err(error) => error,
                },
            };

            let mut error = locks.explain(error);
            // A wait for a lock has used up the time. The conflicts that are then reported may not name this lock.
            if let Some(waiting) = locks.wait_timeout() {
                let errors = [Some(&mut error), state.last.as_mut()]
                    .into_iter()
                    .flatten();
                for conflict in errors.filter(|error| error.kind == ErrorKind::Conflict) {
                    conflict.message.clone_from(&waiting.message);
                }
            }

            // An attempt that locks more keys waits for these locks, so it needs no backoff.
            let locks_more = plan.after_failure(&txn, &error, state.attempts);
            let wait = self.wait_after(error, &mut state)?;
            if !locks_more {
                sleep(wait).await;
            }
        }
    }

    /// Returns the wait before the next attempt, or the final error if there won't be another attempt.
    fn wait_after(&self, error: Error, state: &mut TxnRetryState) -> Result<Duration> {
        tracing::debug!(
            label = self.client.connection.label.as_deref(), attempts = state.attempts,
            error = %error.without_values(),
            "the attempt was not committed"
        );
        if let Some(ts) = error.conflict.as_ref().and_then(|conflict| conflict.ts) {
            // Remember the timestamp of the conflict, so that the next attempt gets a larger id than the
            // conflicting transaction. The attempt then counts as younger, and may wait for the locks of that
            // transaction (rule R9 in docs/architecture/rules.md).
            self.client.connection.shared.observed.observe(ts.0);
        }

        let left = state.until.saturating_duration_since(Instant::now());
        self.discard_timestamp_if_outdated(&error);

        // After these errors, the failed attempt has written nothing, and another one may succeed.
        let can_retry = matches!(error.kind, ErrorKind::Conflict | ErrorKind::TooOld);
        if !can_retry {
            // If the deadline has cut this attempt off, the previous conflict explains more.
            let ran_out = error.kind == ErrorKind::Unavailable && left.is_zero();
            return Err(match state.last.take() {
                Some(last) if ran_out => self.give_up_error(last, state.attempts),
                _ => self.add_label(error),
            });
        }

        // Start another attempt only if it is likely to finish in time, judging by the duration of this one. A commit
        // that is cut off by the deadline has an unknown outcome, which is worse than a conflict.
        let needed = state
            .began
            .elapsed()
            .clamp(MIN_ATTEMPT_TIME, AMPLE_ATTEMPT_TIME);
        if state.attempts >= self.max_attempts || left < needed {
            return Err(self.give_up_error(error, state.attempts));
        }

        let wait = state
            .backoff
            .next_wait(&error, state.began.elapsed(), kvorum_pacing::jitter());
        state.last = Some(error);

        // Leave time for the next attempt.
        Ok(wait.min(left / 2))
    }

    /// Makes the client fetch a new timestamp if the last one that it has seen may have caused the error. A transaction
    /// without reads uses that timestamp as its start timestamp, so its next attempt could fail in the same way.
    fn discard_timestamp_if_outdated(&self, error: &Error) {
        // Some conflicts, such as that with a change of a unique index, have neither a key nor a timestamp. The client
        // therefore learns no newer timestamp from them.
        let is_unspecific = error
            .conflict
            .as_ref()
            .is_some_and(|conflict| conflict.key.is_none() && conflict.ts.is_none());
        if error.kind == ErrorKind::TooOld || is_unspecific {
            self.client.connection.shared.observed.invalidate();
        }
    }

    fn name(&self) -> String {
        match &self.client.connection.label {
            Some(label) => format!("the transaction {label:?}"),
            None => "the transaction".to_owned(),
        }
    }

    /// Adds the transaction's label to an error, if the transaction has a label.
    fn add_label(&self, error: Error) -> Error {
        match &self.client.connection.label {
            Some(_) => Error {
                message: format!("{}: {}", self.name(), error.message),
                ..error
            },
            None => error,
        }
    }

    fn give_up_error(&self, last: Error, attempts: u32) -> Error {
        let limit = if attempts >= self.max_attempts {
            "(the maximum)"
        } else {
            "before the deadline"
        };
        let message = format!(
            "{} conflicted with others in {attempts} attempts {limit}; nothing was written (last: {}). \
             Retry later, or allow more time",
            self.name(),
            last.message
        );
        Error { message, ..last }
    }

    fn timeout_error(&self, attempts: u32) -> Error {
        Error::unavailable(format!(
            "the deadline passed during attempt {attempts} of {}, before its commit; nothing was \
             written. Allow more time, or do less in the transaction",
            self.name()
        ))
    }
}

#[cfg(test)]
mod tests;
