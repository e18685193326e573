//! Timers: when each process is next due.
//!
//! *Stored* timers are rows. The earliest of them are kept in memory, in a [`PrefetchWindow`]. *Transient* timers exist
//! only in memory, and have two uses:
//!
//! - They retry work that has failed.
//! - They wake a process that is due later than its row says. For example, a heartbeat extends a timeout without moving
//!   the row. When the stored timer fires too early, a transient one takes over.

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::clock::EngineClock;
use crate::store::{EngineShard, ShardStore};
use crate::task_index::{parse_timer, partition, row_key, timer_position};
use crate::tuning;
use crate::window::{PartitionCursors, PrefetchWindow, WindowEntry, read_pages};
use kvorum_pacing::Backoff;
use kvorum_types::Result;

/// The default value has only transient timers.
#[derive(Default)]
pub struct Timers {
    /// The byte in a key that marks the rows of the timers.
    timer_kind: u8,
    /// The byte in a key that marks the *head*, the main row of a process. Its key identifies the process.
    head_kind: u8,
    inner: Mutex<TimersState>,
    /// Notified when a timer is set that is due before all others.
    earlier: Notify,
}

#[derive(Default)]
struct TimersState {
    stored: PrefetchWindow,
    /// The transient timers by their times.
    transient: BTreeSet<(u64, Bytes)>,
    /// The same timers by the keys of their processes.
    transient_ms: HashMap<Bytes, u64>,
}

/// The result of looking for a due timer in memory.
enum DueTimer {
    NothingDue,
    /// The timer of the process with this key was due, and has been removed from memory.
    Taken(Bytes),
    /// The first timer may be a row that is not in memory. These partitions must be read first.
    MustRead(PartitionCursors),
}

impl TimersState {
    /// Returns a time before which nothing is due, or `u64::MAX` if there are no timers. For stored timers that are not
    /// in memory, this is the time up to which their rows have been read.
    fn first_ms(&self) -> u64 {
        let stored_ms = self
            .stored
            .lower_bound()
            .map_or(u64::MAX, |position| parse_timer(position).0);
        self.transient
            .first()
            .map_or(stored_ms, |(at_ms, _)| stored_ms.min(*at_ms))
    }

    /// Removes the first transient timer if it is next to fire, and returns the key of its process. Normally it must be
    /// the first of all timers. With `MANY_TRANSIENT_TIMERS` timers, it only has to be due.
    fn take_transient(&mut self, now_ms: u64) -> Option<Bytes> {
        let (due_ms, key) = self.transient.first()?;
        let is_next = if self.transient.len() < tuning::MANY_TRANSIENT_TIMERS {
            *due_ms <= self.first_ms()
        } else {
            *due_ms <= now_ms
        };
        if !is_next {
            return None;
        }
        let key = key.clone();
        self.set(&key, None);
        Some(key)
    }

    /// Replaces the transient timer of a process, or removes it if `due_ms` is `None`.
    fn set(&mut self, key: &Bytes, due_ms: Option<u64>) {
        if let Some((key, before_ms)) = self.transient_ms.remove_entry(key) {
            self.transient.remove(&(before_ms, key));
        }
        if let Some(due_ms) = due_ms {
            self.transient_ms.insert(key.clone(), due_ms);
            self.transient.insert((due_ms, key.clone()));
        }
    }
}

impl Timers {
    /// Returns the timers in the rows of `timer_kind`. They belong to the keys of `head_kind` with the same names.
    pub fn stored(shard: &EngineShard, timer_kind: u8, head_kind: u8) -> Self {
        let state = TimersState {
            stored: PrefetchWindow::unread(shard.partitions()),
            ..TimersState::default()
        };
        Self {
            timer_kind,
            head_kind,
            inner: Mutex::new(state),
            earlier: Notify::new(),
        }
    }

    /// Changes the timers. Then limits their memory, and wakes `next_due` if the first timer has become earlier.
    fn change(&self, change: impl FnOnce(&mut TimersState)) {
        let mut inner = self.inner.lock();
        let before_ms = inner.first_ms();
        change(&mut inner);
        if inner.stored.size_bytes() > tuning::MAX_WINDOW_BYTES {
            inner.stored.halve();
        }
        if inner.first_ms() < before_ms {
            self.earlier.notify_one();
        }
    }

    pub(crate) fn skip_initial_read(&self) {
        self.change(|inner| inner.stored.skip_initial_read());
    }

    /// Records that a committed transaction has added, moved or deleted the row of a timer.
    pub fn move_stored(&self, key: &[u8], from_ms: Option<u64>, to_ms: Option<u64>) {
        self.change(|inner| {
            if let Some(from_ms) = from_ms {
                inner.stored.remove(&timer_position(key, from_ms));
            }
            if let Some(to_ms) = to_ms {
                let entry = WindowEntry {
                    partition: partition(key),
                    size_bytes: 0,
                    is_stored: true,
                };
                inner.stored.insert(timer_position(key, to_ms), entry);
            }
        });
    }

    /// Sets or removes a transient timer.
    pub(crate) fn set(&self, key: &Bytes, due_ms: Option<u64>) {
        self.change(|inner| inner.set(key, due_ms));
    }

    /// Sets a transient timer, unless it is already set to an earlier time. Waking a process too early does no harm.
    pub fn set_at_most(&self, key: &Bytes, due_ms: u64) {
        self.change(|inner| {
            let known_ms = inner.transient_ms.get(key).copied().unwrap_or(u64::MAX);
            inner.set(key, Some(due_ms.min(known_ms)));
        });
    }

    /// Returns a time before which nothing is due, or `None` if there are no timers.
    pub(crate) fn first_ms(&self) -> Option<u64> {
        match self.inner.lock().first_ms() {
            u64::MAX => None,
            first_ms => Some(first_ms),
        }
    }

    /// Removes a due timer from memory, and returns the key of its process. Only one task may call this.
    pub async fn pop_due(
        &self,
        store: &dyn ShardStore,
        clock: &EngineClock,
    ) -> Result<Option<Bytes>> {
        loop {
            let now_ms = clock.now_ms();
            let cursors = match self.take_from_memory(now_ms) {
                DueTimer::NothingDue => return Ok(None),
                DueTimer::Taken(key) => return Ok(Some(key)),
                DueTimer::MustRead(cursors) => cursors,
            };

            // The first read of a partition covers only `FIRST_READ_MS`. Until the rest is read, the end of this period
            // counts as the time of the next timer. A test clock that skips to the next timer would jump there, although
            // nothing is due. So with such a clock, the read has no end.
            let first_end = if clock.skips() {
                None
            } else {
                let end_ms = now_ms + tuning::FIRST_READ_MS;
                Some(Bytes::copy_from_slice(&end_ms.to_be_bytes()))
            };
            let pages = read_pages(store, &[self.timer_kind], cursors, first_end.as_ref()).await?;
            self.change(|inner| inner.stored.finish_read(pages));
        }
    }

    fn take_from_memory(&self, now_ms: u64) -> DueTimer {
        let mut inner = self.inner.lock();
        if inner.first_ms() > now_ms {
            return DueTimer::NothingDue;
        }
        if let Some(key) = inner.take_transient(now_ms) {
            return DueTimer::Taken(key);
        }

        // The first timer is a stored one. If it is not in memory, read the partitions that may have due rows.
        if let Some((position, entry)) = inner.stored.pop() {
            let (_, name) = parse_timer(&position);
            return DueTimer::Taken(row_key(entry.partition, &[self.head_kind], name));
        }
        let may_be_due = |cursor: &Bytes| parse_timer(cursor).0 <= now_ms;
        DueTimer::MustRead(inner.stored.begin_read(may_be_due))
    }

    /// Like [`pop_due`](Self::pop_due), but waits until a timer is due.
    pub(crate) async fn next_due(&self, store: &dyn ShardStore, clock: &EngineClock) -> Bytes {
        loop {
            if let Some(due) = Backoff::BACKGROUND
                .until_ok("read the next timers", || self.pop_due(store, clock))
                .await
            {
                return due;
            }
            match self.first_ms() {
                Some(_) if clock.skips() => tokio::time::sleep(tuning::TIMER_TICK).await,
                Some(first_ms) => {
                    let wait = clock
                        .until(first_ms)
                        .clamp(tuning::TIMER_TICK, tuning::MAX_TIMER_SLEEP);
                    _ = timeout(wait, self.earlier.notified()).await;
                }
                None => self.earlier.notified().await,
            }
        }
    }

    /// The number of timers in memory.
    pub(crate) fn count(&self) -> usize {
        let inner = self.inner.lock();
        inner.stored.count() + inner.transient.len()
    }
}
