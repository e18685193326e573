//! The retry policy: decides what to do after a failed attempt. This module doesn't read the clock or create
//! random numbers: callers pass the remaining time and the jitter.
//!
//! The difficult case is a write whose first attempt got no reply. That attempt may have taken effect, even
//! if a later attempt fails:
//!
//! ```text
//! attempt 1: no reply       may or may not have taken effect
//! attempt 2: unavailable    attempt 2 had no effect
//! deadline                  undetermined
//! ```
//!
//! If attempt 2 succeeds instead, its result counts, because both attempts have the same id and the write
//! takes effect only once.

use std::time::Duration;

use crate::replica_reads::ReadRouting;
use crate::tuning::{AMPLE_RETRY_TIME, MAX_HOPS, MAX_ID_RENEWALS, MIN_RETRY_TIME};
use kvorum_pacing::Backoff;
use kvorum_types::{Error, ErrorCause, ErrorKind, RequestId};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AttemptFailure {
    /// The node's error. Without a reply, `Unavailable` if the request never reached a node, and otherwise `Undetermined`.
    pub error: Error,
    /// Whether the error contains a hint that names the leader.
    pub names_leader: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RetryDecision {
    Now,
    After(Duration),
    /// Retry with a new timestamp and a new id. Nothing was done under the old id.
    RenewId,
    /// Return this error to the caller.
    Fail(Error),
}

/// Which nodes may serve a request, and why it may be repeated.
#[derive(Clone, Copy)]
pub enum SendMode<'a> {
    LeaderRead,
    ReplicaRead(ReadRouting<'a>),
    /// A write that needs no id, because repeating it has no further effect and returns the same result. So the result
    /// of any attempt is valid for all attempts.
    Idempotent,
    /// A write that is idempotent only for this time after an attempt, so the retries end then.
    IdempotentFor(Duration),
    /// A write whose repetition could undo a concurrent change. It is retried only while it has certainly had no effect.
    Unrepeatable,
    /// Like `Idempotent`, but sent with this id, because the shard needs the timestamp in it.
    IdempotentAs(RequestId),
    /// All attempts have the same new id, so the write takes effect at most once (rule R8 in
    /// docs/architecture/rules.md).
    Write,
    /// A write whose id was chosen by the caller. The id is never renewed, because the caller may have sent the write
    /// before this call. With a new id, the write could take effect a second time.
    WriteAs(RequestId),
    /// The commit of a transaction. Its id is never renewed, because it contains the start timestamp.
    Commit(RequestId),
}

/// The state of a logical request across its attempts.
pub struct RetryState<'a> {
    mode: SendMode<'a>,
    backoff: Backoff,
    hops: u32,
    renewals: u32,
    /// The reason why an attempt got no reply. If this is set, a write may have taken effect.
    no_reply: Option<String>,
    /// The error of the previous attempt. `None` until an attempt has failed.
    last: Option<Error>,
    /// The time that must be left for another attempt.
    min_retry_time: Duration,
}

impl<'a> RetryState<'a> {
    pub fn new(mode: SendMode<'a>) -> Self {
        Self {
            mode,
            backoff: Backoff::REQUEST,
            hops: 0,
            renewals: 0,
            no_reply: None,
            last: None,
            min_retry_time: MIN_RETRY_TIME,
        }
    }

    pub fn is_commit(&self) -> bool {
        matches!(self.mode, SendMode::Commit(_))
    }

    fn is_read(&self) -> bool {
        matches!(self.mode, SendMode::LeaderRead | SendMode::ReplicaRead(_))
    }

    /// Returns whether there is enough time for another attempt. The first attempt is made even if only
    /// little time is left.
    pub fn has_time(&self, left: Duration) -> bool {
        if self.last.is_none() {
            return !left.is_zero();
        }
        left >= self.min_retry_time
    }

    /// Records how long an attempt took, and raises the time that must be left for another attempt of a write.
    ///
    /// While every attempt has got a reply, the call can fail with the certainty that nothing was done. An attempt that
    /// is cut off by the deadline would turn this into an unknown outcome. So no attempt is started with less time than
    /// an earlier one has needed, up to `AMPLE_RETRY_TIME`.
    pub fn record_duration(&mut self, duration: Duration) {
        if !self.is_read() && self.no_reply.is_none() {
            self.min_retry_time = self.min_retry_time.max(duration.min(AMPLE_RETRY_TIME));
        }
    }

    /// Decides what to do after a failure. `jitter` is a random number from 0 to 1.
    pub fn on_failure(&mut self, failure: AttemptFailure, jitter: f64) -> RetryDecision {
        let AttemptFailure {
            error,
            names_leader,
        } = failure;
        let decision = match self.decide(&error, names_leader, jitter) {
            // Add jitter to the node's recommendation too, so that rejected clients don't all return together.
            RetryDecision::After(pause) => {
                let recommended = Duration::from_millis(error.retry_after_ms.into());
                RetryDecision::After(pause.max(recommended.mul_f64(1.0 + jitter.clamp(0.0, 1.0))))
            }
            decision => decision,
        };
        self.last = Some(error);
        decision
    }

    fn decide(&mut self, error: &Error, names_leader: bool, jitter: f64) -> RetryDecision {
        // A final conflict means that the transaction was aborted for good. This also settles the outcome of
        // earlier attempts without a reply: none of them has committed the transaction (rule R8).
        let is_final = error
            .conflict
            .as_ref()
            .is_some_and(|conflict| conflict.is_final);
        if is_final && (self.is_commit() || error.is_duplicate()) {
            return RetryDecision::Fail(error.clone());
        }
        // A full disk says nothing about an earlier attempt. The shard can answer for it once the node has freed space.
        if error.disk_full && matches!(self.mode, SendMode::Write) && self.has_unknown_outcome() {
            return self.back_off(jitter);
        }
        if error.disk_full || error.has_cause(ErrorCause::RestoreUnfinished) {
            return RetryDecision::Fail(self.final_error(error.clone()));
        }

        match error.kind {
            // After a conflict, the whole transaction must run again. But if an earlier attempt got no reply,
            // the commit may have succeeded. To find out, send the same commit again.
            ErrorKind::Conflict if self.is_commit() && !self.has_unknown_outcome() => {
                RetryDecision::Fail(error.clone())
            }
            ErrorKind::Moved if names_leader && self.hops < MAX_HOPS => {
                self.hops += 1;
                RetryDecision::Now
            }
            ErrorKind::Moved | ErrorKind::Unavailable | ErrorKind::Conflict => {
                self.back_off(jitter)
            }
            ErrorKind::Undetermined if matches!(self.mode, SendMode::Unrepeatable) => {
                RetryDecision::Fail(Error::undetermined(format!(
                    "the change may or may not have taken effect ({}). It was not retried, because that could \
                     undo another change. Check the current state before you repeat it",
                    error.message
                )))
            }
            ErrorKind::Undetermined => {
                self.no_reply.get_or_insert_with(|| error.message.clone());
                self.back_off(jitter)
            }
            ErrorKind::TooOld if self.may_renew_id() => {
                self.renewals += 1;
                RetryDecision::RenewId
            }
            // These errors don't tell whether an earlier attempt without a reply has taken effect, because a
            // node can reject a request without asking the shard.
            ErrorKind::Invalid | ErrorKind::TooOld | ErrorKind::Denied | ErrorKind::Corrupt => {
                RetryDecision::Fail(self.final_error(error.clone()))
            }
        }
    }

    /// Whether a write whose id is too old may be sent again with a new id.
    ///
    /// This requires that every earlier attempt got a reply. Otherwise, the write may already have taken effect, and
    /// with a new id it could take effect again (rule R7).
    fn may_renew_id(&self) -> bool {
        matches!(self.mode, SendMode::Write)
            && self.renewals < MAX_ID_RENEWALS
            && !self.has_unknown_outcome()
    }

    /// Returns for how long after the start of the failed attempt a retry is safe, if there is a limit.
    pub fn retry_window(&self) -> Option<Duration> {
        match self.mode {
            SendMode::IdempotentFor(window) if self.has_unknown_outcome() => Some(window),
            _ => None,
        }
    }

    fn back_off(&mut self, jitter: f64) -> RetryDecision {
        self.hops = 0;
        // An id can become too old during any wait, because a full disk makes a shard forget its requests early.
        self.renewals = 0;
        RetryDecision::After(self.backoff.next_delay_with(jitter))
    }

    /// Whether this is a write that may have taken effect, because one of its attempts got no reply.
    fn has_unknown_outcome(&self) -> bool {
        self.no_reply.is_some() && !self.is_read()
    }

    /// Returns the error for a call whose last attempt failed with `error`. This is `error` itself, or
    /// `Undetermined` if an earlier attempt may have taken effect.
    pub fn final_error(&self, error: Error) -> Error {
        let is_idempotent = matches!(
            self.mode,
            SendMode::Idempotent | SendMode::IdempotentFor(_) | SendMode::IdempotentAs(_)
        );
        // An idempotent write gets the same result each time, so the last error also holds for an earlier attempt
        // without a reply. The exceptions are a full disk and offline keys: the node then refuses the request without
        // looking for the effect of an earlier attempt.
        let holds_for_all =
            is_idempotent && !error.disk_full && !error.has_cause(ErrorCause::RestoreUnfinished);
        match &self.no_reply {
            Some(why) if self.has_unknown_outcome() && !holds_for_all => Error {
                cause: (error.kind == ErrorKind::TooOld).then_some(ErrorCause::OutcomeForgotten),
                ..Error::undetermined(format!(
                    "the write may or may not have taken effect: one attempt got no reply ({why}), and a retry \
                     failed: {}. Read before you write again",
                    error.message
                ))
            },
            _ => error,
        }
    }

    pub fn deadline_error(&self) -> Error {
        let last = self
            .last
            .as_ref()
            .map_or("no attempt got a reply", |error| error.message.as_str());
        match (&self.no_reply, &self.last) {
            (Some(why), _) if self.has_unknown_outcome() => Error::undetermined(format!(
                "the write may or may not have taken effect: one attempt got no reply ({why}), and no retry \
                 could determine the outcome before the deadline (last error: {last}). Read before you \
                 write again"
            )),
            (_, Some(error)) if error.kind == ErrorKind::Conflict => Error {
                message: format!(
                    "other operations conflicted until the deadline; nothing was done (last error: {last})"
                ),
                ..error.clone()
            },
            _ => Error::unavailable(format!(
                "no node could serve the request before the deadline; nothing was done (last error: {last}). \
                 Retry later"
            )),
        }
    }
}

pub fn is_transient(error: &Error) -> bool {
    matches!(
        error.kind,
        ErrorKind::Unavailable | ErrorKind::Moved | ErrorKind::Undetermined | ErrorKind::Conflict
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::{Conflict, ConflictReason, Moved};

    const ID: RequestId = RequestId {
        seen_ts: kvorum_types::Timestamp(1),
        unique: 1,
    };

    fn error_reply(kind: ErrorKind) -> AttemptFailure {
        AttemptFailure {
            error: Error::new(kind, "test"),
            names_leader: false,
        }
    }

    fn no_reply() -> AttemptFailure {
        AttemptFailure {
            error: Error::undetermined("the stream broke"),
            names_leader: false,
        }
    }

    #[test]
    fn only_a_few_hints_in_a_row_are_followed_immediately() {
        let mut attempts = RetryState::new(SendMode::Write);
        let moved = || AttemptFailure {
            error: Error::moved("elsewhere", Moved::default()),
            names_leader: true,
        };
        for _ in 0..MAX_HOPS {
            assert_eq!(attempts.on_failure(moved(), 0.0), RetryDecision::Now);
        }
        assert!(matches!(
            attempts.on_failure(moved(), 0.0),
            RetryDecision::After(_)
        ));
        assert_eq!(attempts.on_failure(moved(), 0.0), RetryDecision::Now);
        assert_eq!(attempts.deadline_error().kind, ErrorKind::Unavailable);
    }

    #[test]
    fn backoff_doubles_up_to_the_maximum() {
        let mut attempts = RetryState::new(SendMode::LeaderRead);
        let waits: Vec<_> = (0..8)
            .map(
                |_| match attempts.on_failure(error_reply(ErrorKind::Unavailable), 1.0) {
                    RetryDecision::After(wait) => wait.as_millis(),
                    other => panic!("{other:?}"),
                },
            )
            .collect();
        assert_eq!(waits, [8, 16, 32, 64, 128, 250, 250, 250]);
        assert_eq!(
            attempts.on_failure(error_reply(ErrorKind::Unavailable), 0.0),
            RetryDecision::After(Duration::from_millis(125))
        );
    }

    #[test]
    fn writes_are_undetermined_only_after_an_attempt_without_a_reply() {
        let mut attempts = RetryState::new(SendMode::Write);
        assert_eq!(attempts.deadline_error().kind, ErrorKind::Unavailable);
        attempts.on_failure(error_reply(ErrorKind::Unavailable), 0.5);
        assert_eq!(attempts.deadline_error().kind, ErrorKind::Unavailable);
        assert!(matches!(
            attempts.on_failure(no_reply(), 0.5),
            RetryDecision::After(_)
        ));
        attempts.on_failure(error_reply(ErrorKind::Unavailable), 0.5);
        assert_eq!(attempts.deadline_error().kind, ErrorKind::Undetermined);
    }

    #[test]
    fn the_result_of_an_idempotent_request_is_valid_for_all_attempts() {
        let mut attempts = RetryState::new(SendMode::Idempotent);
        attempts.on_failure(no_reply(), 0.5);
        assert_eq!(attempts.deadline_error().kind, ErrorKind::Undetermined);
        let full = Error {
            disk_full: true,
            ..Error::unavailable("the disk is full")
        };
        assert_eq!(attempts.final_error(full).kind, ErrorKind::Undetermined);
        for kind in [ErrorKind::Invalid, ErrorKind::Denied] {
            let mut attempts = RetryState::new(SendMode::Idempotent);
            attempts.on_failure(no_reply(), 0.5);
            let decision = attempts.on_failure(error_reply(kind), 0.5);
            assert!(matches!(decision, RetryDecision::Fail(error) if error.kind == kind));
        }
    }

    #[test]
    fn a_write_that_keeps_waiting_can_renew_its_id_after_each_wait() {
        let mut attempts = RetryState::new(SendMode::Write);
        for _ in 0..10 * MAX_ID_RENEWALS {
            let decision = attempts.on_failure(error_reply(ErrorKind::TooOld), 0.5);
            assert!(matches!(decision, RetryDecision::RenewId));
            let decision = attempts.on_failure(error_reply(ErrorKind::Unavailable), 0.5);
            assert!(matches!(decision, RetryDecision::After(_)));
        }
    }

    #[test]
    fn a_write_without_a_reply_waits_for_a_full_disk_until_its_outcome_is_known_or_forgotten() {
        let full = || AttemptFailure {
            error: Error {
                disk_full: true,
                ..Error::unavailable("the disk is full")
            },
            names_leader: false,
        };
        let decision = RetryState::new(SendMode::Write).on_failure(full(), 0.5);
        assert!(matches!(decision, RetryDecision::Fail(error) if error.disk_full));

        let mut attempts = RetryState::new(SendMode::Write);
        attempts.on_failure(no_reply(), 0.5);
        let decision = attempts.on_failure(full(), 0.5);
        assert!(matches!(decision, RetryDecision::After(_)));
        assert!(
            !attempts
                .deadline_error()
                .has_cause(ErrorCause::OutcomeForgotten)
        );
        let decision = attempts.on_failure(error_reply(ErrorKind::TooOld), 0.5);
        assert!(
            matches!(decision, RetryDecision::Fail(error) if error.has_cause(ErrorCause::OutcomeForgotten))
        );
    }

    #[test]
    fn an_unrepeatable_write_is_retried_only_while_it_has_had_no_effect() {
        let mut attempts = RetryState::new(SendMode::Unrepeatable);
        for kind in [
            ErrorKind::Unavailable,
            ErrorKind::Moved,
            ErrorKind::Conflict,
        ] {
            assert!(matches!(
                attempts.on_failure(error_reply(kind), 0.5),
                RetryDecision::After(_)
            ));
        }
        let decision = attempts.on_failure(no_reply(), 0.5);
        assert!(
            matches!(decision, RetryDecision::Fail(error) if error.kind == ErrorKind::Undetermined)
        );
    }

    #[test]
    fn the_retry_window_applies_only_after_an_unknown_outcome() {
        let window = Duration::from_secs(30);
        let mut attempts = RetryState::new(SendMode::IdempotentFor(window));
        attempts.on_failure(error_reply(ErrorKind::Unavailable), 0.5);
        assert_eq!(attempts.retry_window(), None);
        assert!(matches!(
            attempts.on_failure(no_reply(), 0.5),
            RetryDecision::After(_)
        ));
        assert_eq!(attempts.retry_window(), Some(window));
        assert_eq!(attempts.deadline_error().kind, ErrorKind::Undetermined);
    }

    #[test]
    fn there_is_no_retry_without_enough_time() {
        let mut attempts = RetryState::new(SendMode::Write);
        assert!(attempts.has_time(Duration::from_millis(1)));
        assert!(!attempts.has_time(Duration::ZERO));
        attempts.on_failure(error_reply(ErrorKind::Unavailable), 0.5);
        assert!(attempts.has_time(MIN_RETRY_TIME));
        assert!(!attempts.has_time(Duration::from_millis(1)));
        assert_eq!(
            attempts.deadline_error().kind,
            ErrorKind::Unavailable,
            "the write was not made"
        );
    }

    #[test]
    fn undetermined_errors_count_as_missing_replies() {
        let mut attempts = RetryState::new(SendMode::Write);
        assert!(matches!(
            attempts.on_failure(error_reply(ErrorKind::Undetermined), 0.5),
            RetryDecision::After(_)
        ));
        assert_eq!(attempts.deadline_error().kind, ErrorKind::Undetermined);
    }

    #[test]
    fn reads_are_never_undetermined() {
        let mut attempts = RetryState::new(SendMode::LeaderRead);
        assert!(matches!(
            attempts.on_failure(no_reply(), 0.5),
            RetryDecision::After(_)
        ));
        assert_eq!(attempts.deadline_error().kind, ErrorKind::Unavailable);
        let decision = attempts.on_failure(error_reply(ErrorKind::TooOld), 0.5);
        assert!(matches!(decision, RetryDecision::Fail(error) if error.kind == ErrorKind::TooOld));
    }

    #[test]
    fn external_ids_are_never_renewed() {
        let decision =
            RetryState::new(SendMode::WriteAs(ID)).on_failure(error_reply(ErrorKind::TooOld), 0.5);
        assert!(matches!(decision, RetryDecision::Fail(error) if error.kind == ErrorKind::TooOld));
    }

    #[test]
    fn outdated_ids_are_renewed_only_if_every_attempt_got_a_reply() {
        let mut first = RetryState::new(SendMode::Write);
        for _ in 0..MAX_ID_RENEWALS {
            assert_eq!(
                first.on_failure(error_reply(ErrorKind::TooOld), 0.5),
                RetryDecision::RenewId
            );
        }
        let last = first.on_failure(error_reply(ErrorKind::TooOld), 0.5);
        assert!(matches!(last, RetryDecision::Fail(error) if error.kind == ErrorKind::TooOld));
        let mut later = RetryState::new(SendMode::Write);
        later.on_failure(no_reply(), 0.5);
        let decision = later.on_failure(error_reply(ErrorKind::TooOld), 0.5);
        assert!(
            matches!(decision, RetryDecision::Fail(error) if error.kind == ErrorKind::Undetermined)
        );
    }

    #[test]
    fn aborted_commits_are_retried_only_if_an_earlier_attempt_may_take_effect() {
        let conflict = |is_final| {
            let conflict = Conflict {
                reason: ConflictReason::Locked,
                key: None,
                ts: None,
                is_final,
            };
            AttemptFailure {
                error: Error::conflict("locked", conflict),
                names_leader: false,
            }
        };
        for is_final in [false, true] {
            let decision =
                RetryState::new(SendMode::Commit(ID)).on_failure(conflict(is_final), 0.5);
            assert!(
                matches!(decision, RetryDecision::Fail(error) if error.kind == ErrorKind::Conflict)
            );
        }

        let mut attempts = RetryState::new(SendMode::Commit(ID));
        attempts.on_failure(no_reply(), 0.5);
        assert!(matches!(
            attempts.on_failure(conflict(false), 0.5),
            RetryDecision::After(_)
        ));
        assert_eq!(attempts.deadline_error().kind, ErrorKind::Undetermined);
        let decision = attempts.on_failure(conflict(true), 0.5);
        assert!(
            matches!(decision, RetryDecision::Fail(error) if error.kind == ErrorKind::Conflict)
        );

        // After a conflict, a single-key write is retried until its deadline.
        assert!(matches!(
            RetryState::new(SendMode::Write).on_failure(conflict(false), 0.5),
            RetryDecision::After(_)
        ));
    }

    #[test]
    fn a_duplicate_settles_the_outcome_of_a_put_without_a_reply() {
        let conflict = Conflict {
            reason: ConflictReason::Duplicate,
            key: None,
            ts: None,
            is_final: true,
        };
        let error = Error::conflict("duplicate", conflict);
        let mut attempts = RetryState::new(SendMode::Write);
        attempts.on_failure(no_reply(), 0.5);
        let decision = attempts.on_failure(
            AttemptFailure {
                error,
                names_leader: false,
            },
            0.5,
        );
        assert!(matches!(decision, RetryDecision::Fail(error) if error.is_duplicate()));
    }

    #[test]
    fn invalid_requests_are_not_retried() {
        for kind in [ErrorKind::Invalid, ErrorKind::Denied, ErrorKind::Corrupt] {
            let decision = RetryState::new(SendMode::Write).on_failure(error_reply(kind), 0.5);
            assert!(matches!(decision, RetryDecision::Fail(error) if error.kind == kind));
        }

        // If an earlier attempt got no reply, the outcome is still unknown after one of these errors.
        for kind in [ErrorKind::Invalid, ErrorKind::Denied, ErrorKind::Corrupt] {
            let mut attempts = RetryState::new(SendMode::Write);
            attempts.on_failure(no_reply(), 0.5);
            let decision = attempts.on_failure(error_reply(kind), 0.5);
            assert!(
                matches!(decision, RetryDecision::Fail(error) if error.kind == ErrorKind::Undetermined)
            );
        }
    }
}
