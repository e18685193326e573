//! Keeps the first entries of a long, sorted list in memory: a shard's timers, or the tasks of one queue. The list's rows
//! are spread over the partitions of the shard, and are sorted by their *positions*.
//!
//! Each partition has a *cursor*: its rows before the cursor are in memory, or have been taken. An entry can be taken
//! once it precedes all cursors. Otherwise, the partitions with the lowest cursors must be read first. In this example,
//! the bars are the cursors:
//!
//! ```text
//! partition 0    3  8 | 12  20        in memory: 3, 5, 8 and 9
//! partition 1    5 | 7  9             3 and 5 can be taken; then partition 1 is read from 7
//! ```
//!
//! The driver also inserts the entries that it writes, such as 9. So nothing is read while the list fits into memory.
//!
//! A read has three steps: `begin_read` chooses the cursors, `read_pages` does the I/O, and `finish_read` adds the result.
//! The window may change between these steps.
//!
//! A read waits for the shard's writes in flight, and no entry can be taken meanwhile. If it covered only the partition that
//! blocks the next entry, each log entry would have the transitions of only one page. So it also reads ahead in others.
//!
//! An entry may be outdated, or be returned twice: the state of its process decides.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::try_join_all;

use crate::store::ShardStore;
use crate::task_index::row_key;
use crate::tuning::{CONCURRENT_WINDOW_PAGES, READ_AHEAD_ENTRIES, WINDOW_PAGE_ROWS};
use kvorum_types::{KeyRange, Result};

const ENTRY_OVERHEAD_BYTES: usize = 96;

#[derive(Clone, Copy)]
pub struct WindowEntry {
    pub partition: u8,
    /// The size of a task's message.
    pub size_bytes: u64,
    /// An entry without a row in this list can't be read again, so it is never dropped.
    pub is_stored: bool,
}

/// A position for each partition.
pub type PartitionCursors = BTreeMap<u8, Bytes>;

/// The entries that were read from a partition, and its new cursor.
pub struct WindowPage {
    partition: u8,
    /// The position of each entry, and the size of its task's message.
    entries: Vec<(Bytes, u64)>,
    next: Option<Bytes>,
}

#[derive(Clone, Default)]
pub struct PrefetchWindow {
    entries: BTreeMap<Bytes, WindowEntry>,
    /// Partitions without further rows have no cursor. Queues share the initial value.
    cursors: Arc<PartitionCursors>,
    /// The lowest of `cursors`.
    first_cursor: Option<Bytes>,
    /// For each partition, the first entry that `halve` has dropped since the last read began. That read may have missed
    /// the entry's row, which can be newer than its snapshot. So its result must not move the cursor past this position.
    dropped: PartitionCursors,
    size_bytes: usize,
}

/// Returns the memory that an entry counts towards the limit. Entries that can't be dropped don't count.
fn entry_bytes(position: &[u8], entry: WindowEntry) -> usize {
    if entry.is_stored {
        position.len() + ENTRY_OVERHEAD_BYTES
    } else {
        0
    }
}

/// Moves the cursor of a partition back to `position`, unless it is there or earlier already.
fn lower(cursors: &mut PartitionCursors, partition: u8, position: &Bytes) {
    if cursors
        .get(&partition)
        .is_none_or(|cursor| position < cursor)
    {
        cursors.insert(partition, position.clone());
    }
}

impl PrefetchWindow {
    pub fn unread(partitions: Range<u16>) -> Self {
        let cursors = PartitionCursors::from_iter(
            partitions.map(|partition| (partition as u8, Bytes::new())),
        );
        Self {
            first_cursor: cursors.values().min().cloned(),
            cursors: Arc::new(cursors),
            ..Self::default()
        }
    }

    /// Changes the cursors, but keeps them at or before the dropped entries.
    fn change_cursors(&mut self, change: impl FnOnce(&mut PartitionCursors)) {
        change(Arc::make_mut(&mut self.cursors));
        self.rewind_to_dropped();
    }

    /// Moves each cursor back to the first dropped entry of its partition, and updates `first_cursor`.
    fn rewind_to_dropped(&mut self) {
        let cursors = Arc::make_mut(&mut self.cursors);
        for (partition, position) in &self.dropped {
            lower(cursors, *partition, position);
        }
        self.first_cursor = cursors.values().min().cloned();
    }

    /// Saves the first reads if the list had no rows when the driver started.
    pub fn skip_initial_read(&mut self) {
        self.change_cursors(PartitionCursors::clear);
    }

    pub fn insert(&mut self, position: Bytes, entry: WindowEntry) {
        self.remove(&position);
        self.size_bytes += entry_bytes(&position, entry);
        self.entries.insert(position, entry);
    }

    pub fn remove(&mut self, position: &[u8]) {
        if let Some(entry) = self.entries.remove(position) {
            self.size_bytes -= entry_bytes(position, entry);
        }
    }

    /// Returns the first entry of the list. `None` if the list is empty, or must be read.
    pub fn first(&self) -> Option<(&Bytes, WindowEntry)> {
        let (position, entry) = self.entries.first_key_value()?;
        if let Some(cursor) = &self.first_cursor
            && position >= cursor
        {
            return None;
        }
        Some((position, *entry))
    }

    pub fn pop(&mut self) -> Option<(Bytes, WindowEntry)> {
        let (position, entry) = self.first()?;
        let position = position.clone();
        self.remove(&position);
        Some((position, entry))
    }

    /// Returns a position before which the list has no entries, or `None` if it is known to be empty.
    pub fn lower_bound(&self) -> Option<&Bytes> {
        self.first()
            .map(|(position, _)| position)
            .or(self.first_cursor.as_ref())
    }

    /// Whether all entries are in memory.
    pub fn is_complete(&self) -> bool {
        self.first_cursor.is_none()
    }

    pub fn must_read(&self) -> bool {
        !self.is_complete() && self.first().is_none()
    }

    /// The number of entries in memory.
    pub fn count(&self) -> usize {
        self.entries.len()
    }

    pub fn stored_positions(&self) -> impl Iterator<Item = &Bytes> {
        self.entries
            .iter()
            .filter(|(_, entry)| entry.is_stored)
            .map(|(position, _)| position)
    }

    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// Drops the later half of the entries from memory.
    pub fn halve(&mut self) {
        let mut later = Vec::new();
        for (position, entry) in self.entries.iter().skip(self.entries.len() / 2) {
            if entry.is_stored {
                later.push((position.clone(), entry.partition));
            }
        }

        for (position, partition) in later {
            self.remove(&position);
            lower(&mut self.dropped, partition, &position);

            // The row must be read again, so its partition's cursor must move back to it. Rewinding copies the
            // cursors if they are shared, so do it only if necessary.
            let cursor = self.cursors.get(&partition);
            if cursor.is_none_or(|cursor| position < cursor) {
                self.rewind_to_dropped();
            }
        }
    }

    /// Returns the cursors to read next, among those that `is_needed` accepts. Only one read may be in progress. It may
    /// be abandoned.
    pub fn begin_read(&mut self, is_needed: impl Fn(&Bytes) -> bool) -> PartitionCursors {
        self.dropped.clear();

        // The cursors at or before an entry keep it from being taken. Read the lowest of them.
        let horizon = self.entries.keys().nth(READ_AHEAD_ENTRIES);
        let mut cursors: Vec<_> = self.cursors.iter().collect();
        cursors.retain(|(_, cursor)| {
            horizon.is_none_or(|horizon| *cursor <= horizon) && is_needed(cursor)
        });
        cursors.sort_by_key(|(_, cursor)| *cursor);
        cursors.truncate(CONCURRENT_WINDOW_PAGES);
        cursors
            .into_iter()
            .map(|(partition, cursor)| (*partition, cursor.clone()))
            .collect()
    }

    pub fn finish_read(&mut self, pages: Vec<WindowPage>) {
        for WindowPage {
            partition,
            entries,
            next,
        } in pages
        {
            for (position, size_bytes) in entries {
                if !self.entries.contains_key(&position) {
                    self.insert(
                        position,
                        WindowEntry {
                            partition,
                            size_bytes,
                            is_stored: true,
                        },
                    );
                }
            }
            self.change_cursors(|cursors| {
                match next {
                    Some(next) => cursors.insert(partition, next),
                    None => cursors.remove(&partition),
                };
            });
        }
    }
}

/// Reads a page of `list` at each cursor.
///
/// An empty cursor means that its partition has never been read. If `first_end` is set, such a read stops before that
/// position, so that it doesn't load timers of the distant future.
pub async fn read_pages(
    store: &dyn ShardStore,
    list: &[u8],
    cursors: PartitionCursors,
    first_end: Option<&Bytes>,
) -> Result<Vec<WindowPage>> {
    let at = store.now().await?;
    let read = |(partition, cursor): (u8, Bytes)| async move {
        let all = KeyRange::prefix(row_key(partition, list, &[]));
        // Copy each position, because its key shares a buffer with the whole page.
        let position = |key: &[u8]| Bytes::copy_from_slice(&key[all.start.len()..]);
        let end = if cursor.is_empty() { first_end } else { None };
        let end_key = match end {
            Some(end) => Some(row_key(partition, list, end)),
            None => all.end.clone(),
        };
        let range = KeyRange::new(row_key(partition, list, &cursor), end_key);
        let (rows, next) = store.page(range, at, WINDOW_PAGE_ROWS).await?;
        let size_bytes = |value: &[u8]| value.try_into().map_or(0, u64::from_be_bytes);
        let entries = rows
            .iter()
            .map(|(key, row)| (position(key), size_bytes(&row.value)))
            .collect();
        // The new cursor is the rest of the page's range if there is one. Otherwise, it is the position at which a first
        // read was cut off, or `None` because the partition has been read to its end.
        let next = match next {
            Some(next) if all.contains(&next) => Some(position(&next)),
            _ => end.cloned(),
        };
        Ok(WindowPage {
            partition,
            entries,
            next,
        })
    };
    try_join_all(cursors.into_iter().map(read)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_that_is_dropped_during_a_read_is_read_again() {
        let mut window = PrefetchWindow::unread(0..1);
        window.begin_read(|_| true);
        window.insert(
            "b".into(),
            WindowEntry {
                partition: 0,
                size_bytes: 0,
                is_stored: true,
            },
        );
        window.halve();
        window.finish_read(vec![WindowPage {
            partition: 0,
            entries: vec![("a".into(), 0), ("c".into(), 0)],
            next: None,
        }]);
        assert_eq!(window.pop().expect("before the cursor").0, "a");
        assert!(window.pop().is_none() && window.must_read());
        assert_eq!(window.begin_read(|_| true)[&0], "b");
    }
}
