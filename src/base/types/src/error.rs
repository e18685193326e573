//! The error type of all crates. Errors are classified by what the caller should do next.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{NodeId, ShardDescriptor, Timestamp};

/// The result type of all crates.
pub type Result<T, E = Error> = std::result::Result<T, E>;

crate::named_enum! {
    /// The kind of an error, which tells the caller what to do next.
    #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum ErrorKind {
        /// Another operation conflicted with this one, and nothing was done. Retry. If the operation depends on
        /// data that was read before, read it again first.
        Conflict = "conflict",
        /// The request was sent to the wrong node, and nothing was done. Retry at the node that the error's field
        /// `moved` names; the client library does this automatically.
        Moved = "moved",
        /// No node or no quorum could be reached in time, and nothing was done. Retry later.
        Unavailable = "unavailable",
        /// The operation may or may not have taken effect, and this cannot be determined. Read the data before
        /// you repeat the operation.
        Undetermined = "undetermined",
        /// The request is invalid, and nothing was done. Correct it before you send it again.
        Invalid = "invalid",
        /// The requested data has been garbage-collected, or the request id is too old to recognise retries.
        /// Start again at a newer timestamp.
        TooOld = "too_old",
        /// The request is not allowed: for example, the credentials are wrong, the user lacks a permission, the
        /// request names another cluster, or another process has taken over the work, such as a consumer or a task.
        Denied = "denied",
        /// Stored data failed a check or has an unknown format. An operator must intervene.
        Corrupt = "corrupt",
    }
}

impl ErrorKind {
    /// Returns the exit code of the `kvorum` command for this kind. Code 0 means success, and 1 means a
    /// negative answer, such as a missing key or an unmet condition.
    pub const fn exit_code(self) -> u8 {
        match self {
            Self::Invalid => 2,
            Self::Unavailable => 3,
            Self::Conflict => 4,
            Self::Undetermined => 5,
            Self::TooOld => 6,
            Self::Denied => 7,
            Self::Corrupt => 8,
            Self::Moved => 9,
        }
    }
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A specific cause of an error, which callers treat differently from other errors of the same kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ErrorCause {
    /// The node belongs to another cluster than the request names. The kind is [`ErrorKind::Denied`].
    OtherCluster,
    /// This process has rejected the TLS certificate of a node. The kind is [`ErrorKind::Denied`].
    UntrustedCertificate,
    /// A read that must not block needs a row from disk. A node repeats the read, so clients never see this cause.
    NotCached,
    /// A restore or an import has not completed the keys. The kind is [`ErrorKind::Unavailable`]. The client library
    /// doesn't retry the request.
    RestoreUnfinished,
    /// A value is not of the requested type, and the message quotes it. The kind is [`ErrorKind::Corrupt`].
    UnexpectedValue,
    /// A write may have taken effect, but the shard no longer remembers it. It can't take effect later. The kind is
    /// [`ErrorKind::Undetermined`].
    OutcomeForgotten,
}

/// The presumed leader of a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaderHint {
    /// The leader's node id.
    pub node: NodeId,
    /// The leader's gRPC address, as `host:port`.
    pub grpc_addr: String,
}

/// Routing information from a node that could not serve a request.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Moved {
    /// The shard that holds the key, if known.
    pub shard: Option<ShardDescriptor>,
    /// The shard's leader, if known.
    pub leader: Option<LeaderHint>,
}

crate::named_enum! {
    /// The reason why a commit had no effect.
    #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
    pub enum ConflictReason {
        /// Data that the transaction had read was changed before the commit.
        Changed = "changed",
        /// Another transaction holds a conflicting lock.
        Locked = "locked",
        /// The transaction took too long. It was rolled back by a node that found its expired lock, or by its
        /// coordinator shortly before the client's deadline.
        RolledBack = "rolled_back",
        /// A locking read would have waited for a transaction that waits for this one.
        Deadlock = "deadlock",
        /// An addition failed because the value is not a counter or the sum does not fit in 64 bits. The error's
        /// kind is [`ErrorKind::Invalid`].
        Counter = "counter",
        /// Another key has the same value in a unique index. The error's kind is [`ErrorKind::Invalid`].
        Duplicate = "duplicate",
        /// An addition would have passed its minimum or maximum. The error's kind is [`ErrorKind::Invalid`].
        OutOfBounds = "out_of_bounds",
        /// Any other reason, which this version of kvorum does not know.
        Other = "other",
    }
}

/// Machine-readable details of a commit that had no effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Conflict {
    /// The reason.
    pub reason: ConflictReason,
    /// The user key that caused the conflict. If the conflict is a lock on a range, this is the start of the
    /// range. `None` if no single key caused the conflict, or if the key was too long to transmit.
    pub key: Option<Bytes>,
    /// The timestamp at which the key was changed or locked, if known.
    pub ts: Option<Timestamp>,
    /// Whether the result is final: no attempt with the same request id has committed or will commit. If
    /// false, only the failed attempt is known to have no effect, and another attempt may still commit.
    pub is_final: bool,
}

/// The value that a unique index has rejected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DuplicateValue {
    /// The name of the index.
    pub index: String,
    /// The value as the index compares it, or an array of values for an index with several fields. `None` if it has more
    /// than 2 KiB as JSON, or if the index can't be built because of the existing rows.
    pub value: Option<crate::json::JsonValue>,
    /// The error's message for users who may not read the other key. It is not sent to clients or other nodes.
    #[doc(hidden)]
    pub message_without_key: Option<String>,
}

/// An error. The message says what is wrong, whether anything was done, and what to do next. If a limit is
/// exceeded, the message contains the limit and the actual value.
///
/// `{}` prints the message. `{:?}` prints the kind and the message, which is what a program shows if its
/// `main` returns the error. `{:#?}` prints all fields.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The kind, which tells the caller what to do next.
    pub kind: ErrorKind,
    /// The human-readable description.
    pub message: String,
    /// The specific cause, if it is one that callers need to recognise.
    pub cause: Option<ErrorCause>,
    /// Where to send the request instead. Set only for [`ErrorKind::Moved`].
    pub moved: Option<Box<Moved>>,
    /// Why a commit had no effect. Set for [`ErrorKind::Conflict`], and for [`ErrorKind::Invalid`] if an
    /// addition failed, a value is a duplicate, or the commit exceeded a budget.
    pub conflict: Option<Box<Conflict>>,
    /// The index and the value, if the error [is a duplicate](Self::is_duplicate).
    pub duplicate: Option<Box<DuplicateValue>>,
    /// Whether the node is overloaded. Set only for [`ErrorKind::Unavailable`]. Retry at another node, and
    /// send fewer requests to this one.
    pub overloaded: bool,
    /// Whether a write was refused because a disk is full. Set only for [`ErrorKind::Unavailable`]. The client library
    /// doesn't retry such a write.
    pub disk_full: bool,
    /// How long to wait before a retry, in milliseconds. 0 unless the node is [overloaded](Self::overloaded).
    pub retry_after_ms: u32,
    /// The changelog contains only changes after this timestamp. Set only for [`ErrorKind::TooOld`], if a
    /// consumer requested older changes. The consumer must start again with a scan.
    pub oldest: Option<Timestamp>,
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !f.alternate() {
            return write!(f, "{}: {}", self.kind, self.message);
        }
        f.debug_struct("Error")
            .field("kind", &self.kind)
            .field("message", &self.message)
            .field("cause", &self.cause)
            .field("moved", &self.moved)
            .field("conflict", &self.conflict)
            .field("duplicate", &self.duplicate)
            .field("overloaded", &self.overloaded)
            .field("disk_full", &self.disk_full)
            .field("retry_after_ms", &self.retry_after_ms)
            .field("oldest", &self.oldest)
            .finish()
    }
}

/// Removes the middle of a message that quotes long input. Otherwise, the message would not fit into the headers of a
/// reply. The end is kept, because it says what to do.
fn shortened(message: String) -> String {
    const KEPT_BYTES: usize = 2 * 1024;
    if message.len() <= 2 * KEPT_BYTES + 64 {
        return message;
    }

    let head = message.floor_char_boundary(KEPT_BYTES);
    let tail = message.floor_char_boundary(message.len() - KEPT_BYTES);
    format!(
        "{}... ({} bytes omitted) ...{}",
        &message[..head],
        tail - head,
        &message[tail..]
    )
}

impl Error {
    /// Creates an error of the given kind. A message of more than about 4 KiB is shortened.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: shortened(message.into()),
            cause: None,
            moved: None,
            conflict: None,
            duplicate: None,
            overloaded: false,
            disk_full: false,
            retry_after_ms: 0,
            oldest: None,
        }
    }

    /// Creates an [`ErrorKind::Invalid`] error.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    /// Creates an [`ErrorKind::Unavailable`] error.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Unavailable, message)
    }

    /// Creates an [`ErrorKind::Unavailable`] error of an overloaded node.
    pub fn overloaded(message: impl Into<String>) -> Self {
        Self {
            overloaded: true,
            ..Self::unavailable(message)
        }
    }

    /// Creates an [`ErrorKind::Unavailable`] error for a write that needs space on a full disk.
    pub fn disk_full(message: impl Into<String>) -> Self {
        Self {
            disk_full: true,
            ..Self::unavailable(message)
        }
    }

    /// Creates the error for keys that a restore or an import has taken offline.
    pub fn offline() -> Self {
        let message = "the data is offline, because a restore or an import is unfinished. This attempt did nothing. If \
                       that command is no longer running, repeat `kvorum backup restore` or `kvorum import` with the same \
                       arguments, or give it up with `kvorum backup abandon-restore`";
        Self::unavailable(message).with_cause(ErrorCause::RestoreUnfinished)
    }

    /// Sets the specific cause.
    #[must_use]
    pub fn with_cause(self, cause: ErrorCause) -> Self {
        Self {
            cause: Some(cause),
            ..self
        }
    }

    /// Returns whether the error has this specific cause.
    pub fn has_cause(&self, cause: ErrorCause) -> bool {
        self.cause == Some(cause)
    }

    /// Recommends that the caller waits for `pause` before a retry.
    #[must_use]
    pub fn retry_after(self, pause: Duration) -> Self {
        Self {
            retry_after_ms: u32::try_from(pause.as_micros().div_ceil(1000)).unwrap_or(u32::MAX),
            ..self
        }
    }

    /// Creates an [`ErrorKind::Undetermined`] error.
    pub fn undetermined(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Undetermined, message)
    }

    /// Creates an [`ErrorKind::Denied`] error.
    pub fn denied(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Denied, message)
    }

    /// Creates an [`ErrorKind::Corrupt`] error.
    pub fn corrupt(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Corrupt, message)
    }

    /// Creates an [`ErrorKind::TooOld`] error for changes that have been truncated. `oldest` is the start of
    /// the changelog.
    pub fn truncated(message: impl Into<String>, oldest: Timestamp) -> Self {
        Self {
            oldest: Some(oldest),
            ..Self::new(ErrorKind::TooOld, message)
        }
    }

    /// Creates an [`ErrorKind::Moved`] error with routing information.
    pub fn moved(message: impl Into<String>, moved: Moved) -> Self {
        Self {
            moved: Some(Box::new(moved)),
            ..Self::new(ErrorKind::Moved, message)
        }
    }

    /// Creates the error of a unique index. `other_key` is the user key that has the value.
    pub fn duplicate(
        message: impl Into<String>,
        mut duplicate: DuplicateValue,
        other_key: Option<Bytes>,
    ) -> Self {
        /// Larger values would not fit into the headers of a reply.
        const MAX_VALUE_BYTES: usize = 2 * 1024;
        duplicate
            .value
            .take_if(|value| value.to_string().len() > MAX_VALUE_BYTES);
        duplicate.message_without_key = duplicate.message_without_key.map(shortened);
        let conflict = Conflict {
            reason: ConflictReason::Duplicate,
            key: other_key,
            ts: None,
            is_final: true,
        };
        Self {
            duplicate: Some(Box::new(duplicate)),
            ..Self::conflict(message, conflict)
        }
    }

    /// Returns whether a unique index has rejected the write. [`Conflict::key`] is then the other key with the same
    /// value, if the user may read it.
    pub fn is_duplicate(&self) -> bool {
        self.conflict
            .as_ref()
            .is_some_and(|conflict| conflict.reason == ConflictReason::Duplicate)
    }

    /// Returns whether an addition has failed because the sum would have passed its minimum or maximum.
    /// [`Conflict::key`] is then the counter.
    pub fn is_out_of_bounds(&self) -> bool {
        self.conflict
            .as_ref()
            .is_some_and(|conflict| conflict.reason == ConflictReason::OutOfBounds)
    }

    /// Returns this error with a message that quotes no values, for a log. The message can still name keys.
    #[must_use]
    pub fn without_values(&self) -> Self {
        let conflict = self.conflict.as_deref();
        let key = conflict.and_then(|conflict| conflict.key.as_ref());
        let mut message = match conflict.map(|conflict| conflict.reason) {
            Some(ConflictReason::Duplicate) => match &self.duplicate {
                Some(found) => format!("duplicate value in the unique index {}", found.index),
                None => "duplicate value in a unique index".to_owned(),
            },
            Some(ConflictReason::Counter | ConflictReason::OutOfBounds) => {
                "an addition to a counter has failed".to_owned()
            }
            Some(_) if self.kind == ErrorKind::Invalid && key.is_some() => {
                "a unique index can't check a value".to_owned()
            }
            _ if self.has_cause(ErrorCause::UnexpectedValue) => {
                "a value is not of the expected type".to_owned()
            }
            _ => return self.clone(),
        };
        if let Some(key) = key {
            message += &format!(", because of the key {}", crate::printable(key));
        }
        Self {
            message,
            ..self.clone()
        }
    }

    /// Creates an error for a commit that had no effect. Its kind is [`ErrorKind::Invalid`] for a failed
    /// addition or a duplicate, and [`ErrorKind::Conflict`] for all other reasons.
    pub fn conflict(message: impl Into<String>, conflict: Conflict) -> Self {
        let kind = match conflict.reason {
            ConflictReason::Counter | ConflictReason::OutOfBounds | ConflictReason::Duplicate => {
                ErrorKind::Invalid
            }
            _ => ErrorKind::Conflict,
        };
        Self {
            conflict: Some(Box::new(conflict)),
            ..Self::new(kind, message)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_shows_kind_and_message() {
        let error = Error::invalid("no endpoints: name at least one node as host:port");
        assert_eq!(
            format!("{error:?}"),
            "invalid: no endpoints: name at least one node as host:port"
        );
        assert_eq!(
            error.to_string(),
            "no endpoints: name at least one node as host:port"
        );
        let conflict = Conflict {
            reason: ConflictReason::Locked,
            key: None,
            ts: None,
            is_final: true,
        };
        let error = Error::conflict("locked", conflict);
        assert!(
            format!("{error:#?}").contains("is_final: true"),
            "{error:#?}"
        );
    }
}
