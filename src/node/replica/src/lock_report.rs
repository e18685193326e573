//! Describes who holds the locks of a shard and who waits for them, for people.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::clocks::now_unix_ms;
use crate::replica::Replica;
use crate::wait_times::WaitTimes;
use kvorum_types::{
    Error, ErrorKind, KeyRange, Lock, Operation, PublicTxnId, Result, Timestamp, limits,
};

/// The sender of a request, as far as this node knows it.
#[derive(Clone, Default, Debug)]
pub struct Requester {
    pub user: Option<Arc<str>>,
    pub addr: Option<SocketAddr>,
    /// The name that the application has given to its transaction, or an empty string.
    pub label: String,
}

/// A transaction, or a single write.
#[derive(Clone, Debug)]
pub struct LockOwner {
    pub id: PublicTxnId,
    pub requester: Requester,
}

impl LockOwner {
    /// Returns an owner of which only the unique part of its id is known.
    pub fn unknown(unique: u128) -> Self {
        Self {
            id: PublicTxnId::of(unique),
            requester: Requester::default(),
        }
    }
}

impl fmt::Display for LockOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Requester { user, addr, label } = &self.requester;
        write!(f, "transaction {}", self.id)?;
        if !label.is_empty() {
            write!(f, " {label:?}")?;
        }
        if let Some(user) = user {
            write!(f, " of user {user}")?;
        }
        if let Some(addr) = addr {
            write!(f, " from {addr}")?;
        }
        Ok(())
    }
}

/// Returns the error for a command that has waited in vain for the lock of a prepared transaction.
pub(crate) fn locked_too_long(operation: &Operation, lock: &Lock) -> Error {
    // The key of a lock can be the start of a range, which the sender of the command may have no permission to read.
    let keys = operation.keys();
    let own_key = match keys[..] {
        [only] => Some(only),
        _ => keys.into_iter().find(|key| **key == lock.key),
    };
    let what = match own_key {
        Some(key) => format!(
            "key {}",
            kvorum_types::printable(key.get(1..).unwrap_or_default())
        ),
        None => "a key of the request".to_owned(),
    };
    Error::new(
        ErrorKind::Conflict,
        format!(
            "{what} was locked by another transaction (since {}) for too long: the commit of {} is unfinished. Nothing \
             was done: retry",
            lock.prepare_ts,
            LockOwner::unknown(lock.txn.unique)
        ),
    )
}

/// A lock that is in the way of a request.
#[derive(Clone, Debug)]
pub struct Obstacle {
    /// The internal key that the request needs.
    pub key: Bytes,
    pub holder: LockOwner,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LockStatus {
    /// An unreplicated lock has been granted.
    Held,
    WaitingFor(PublicTxnId),
    /// The lock of a prepared transaction.
    Committing,
}

/// A lock, or a wait for one.
#[derive(Clone, Debug)]
pub struct ListedLock {
    /// Internal keys.
    pub range: KeyRange,
    pub owner: LockOwner,
    pub status: LockStatus,
    /// The time since the lock was requested.
    pub age: Duration,
}

/// The commands of a shard that wait for a lock of either kind.
#[derive(Default)]
pub(crate) struct WaitingCommands {
    commands: Mutex<BTreeMap<u64, WaitingCommand>>,
    next_number: AtomicU64,
}

struct WaitingCommand {
    unique: u128,
    requester: Requester,
    obstacle: Obstacle,
    since: Instant,
}

/// Lists a command until it is dropped.
pub(crate) struct ListedCommand<'a> {
    list: &'a WaitingCommands,
    number: u64,
}

impl WaitingCommands {
    /// Lists the command of the current request, and notes the obstacle for the log of slow requests.
    pub fn enter(&self, unique: u128, obstacle: Obstacle) -> ListedCommand<'_> {
        let request = WaitTimes::current();
        request.note_obstacle(obstacle.clone(), None);
        let command = WaitingCommand {
            unique,
            requester: request.requester().clone(),
            obstacle,
            since: Instant::now(),
        };
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        self.commands.lock().insert(number, command);
        ListedCommand { list: self, number }
    }
}

impl Drop for ListedCommand<'_> {
    fn drop(&mut self) {
        self.list.commands.lock().remove(&self.number);
    }
}

impl Replica {
    /// Returns the unreplicated locks, and all waits for locks.
    pub fn locks_in_memory(&self) -> Vec<ListedLock> {
        let mut listed = self.unreplicated_locks.list();
        for command in self.waiting_commands.commands.lock().values() {
            // The holder can have changed since the wait began.
            let range = KeyRange::single(command.obstacle.key.clone());
            let current = self
                .unreplicated_locks
                .obstacle(command.unique, std::slice::from_ref(&range));
            let holder = &current.as_ref().unwrap_or(&command.obstacle).holder;
            listed.push(ListedLock {
                range,
                owner: LockOwner {
                    id: PublicTxnId::of(command.unique),
                    requester: command.requester.clone(),
                },
                status: LockStatus::WaitingFor(holder.id),
                age: command.since.elapsed(),
            });
        }
        listed
    }

    /// Returns the first lock of each prepared transaction in a range of internal keys. This reads from the disk.
    ///
    /// # Errors
    ///
    /// Errors of the storage engine.
    pub fn prepared_locks(&self, range: &KeyRange) -> Result<Vec<ListedLock>> {
        let state = self.group.state();
        let Some(range) = range.intersect(&state.descriptor.range) else {
            return Ok(Vec::new());
        };
        let data = self.group.replica();
        let view = data.view()?;
        let limit = limits::MAX_ACTIVITY_ROWS;
        let locks = kvorum_shard::expired_locks(&*view, &range, Timestamp::MAX, limit, |_| false)?;
        let listed = locks.into_iter().map(|lock| ListedLock {
            range: KeyRange::single(lock.key),
            owner: LockOwner::unknown(lock.txn.unique),
            status: LockStatus::Committing,
            age: Duration::from_millis(now_unix_ms().saturating_sub(lock.prepare_ts.unix_ms())),
        });
        Ok(listed.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::codec::keyspace::user_key;
    use kvorum_types::{BatchStep, TxnId};

    #[test]
    fn the_error_of_a_blocked_command_names_only_its_own_keys() {
        let message = |operation: &Operation, locked: &[u8]| {
            let lock = Lock {
                key: user_key(locked),
                txn: TxnId {
                    seen_ts: Timestamp(1),
                    unique: 7,
                },
                primary: user_key(b"secret/primary"),
                prepare_ts: Timestamp(2),
            };
            locked_too_long(operation, &lock).message
        };
        let single = Operation::Delete {
            key: user_key(b"shop/1"),
        };
        let batch = Operation::Batch {
            conditions: Vec::new(),
            then: [b"shop/1", b"shop/2"]
                .map(|key| BatchStep::Get { key: user_key(key) })
                .into(),
            otherwise: Vec::new(),
        };
        for (message, start) in [
            (
                message(&single, b"secret/start"),
                r#"key "shop/1" was locked"#,
            ),
            (message(&batch, b"shop/2"), r#"key "shop/2" was locked"#),
            (
                message(&batch, b"secret/start"),
                "a key of the request was locked",
            ),
        ] {
            assert!(
                message.starts_with(start) && !message.contains("secret"),
                "{message}"
            );
        }
    }
}
