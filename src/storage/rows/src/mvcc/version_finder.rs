//! Finds the versions of keys at one timestamp, however often the keys were written since.
//!
//! There are two ways to such a version. A *walk* goes back from the latest version, with one lookup for each step, so it
//! suits keys that were rarely written. A *sweep* reads the history forwards from the timestamp, until the write that
//! superseded the version. It suits keys that are written often, because one sweep passes the versions of all of them:
//!
//! ```text
//! history after 10     11/a → a@3   12/b → b@7   13/a → a@11   ...   90/a → a@88   current a → a@90
//! sweep                a at 10      b at 10
//! walk for a                                     ◀── ... ──────────  ◀──────────   start
//! ```
//!
//! Which way is shorter is unknown in advance, so both advance in turn, at about the same cost. Together, they need at most
//! about twice as long as the better one.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::read::step_back;
use super::{VersionRow, VersionSummary};
use crate::engine::{Family, RowIter, View};
use crate::shard_history;
use kvorum_types::{Direction, Result, ShardId, Timestamp};

/// The sweep reads this many rows for each step of a walk.
const ROWS_PER_STEP: usize = 32;
/// The sweep begins after this many steps that have not reached their version, because opening it costs as much.
const STEPS_BEFORE_SWEEP: usize = 16;
/// The versions that the sweep keeps. This is more than a page of rows or changes needs.
const MAX_FOUND_BYTES: usize = 3 << 20;
const ENTRY_OVERHEAD_BYTES: usize = 96;

pub struct VersionFinder<'v> {
    view: &'v dyn View,
    ts: Timestamp,
    /// The order in which the caller asks for keys.
    direction: Direction,
    missed_steps: usize,
    /// One for each shard history that a walk has entered.
    sweeps: BTreeMap<ShardId, RowIter<'v>>,
    /// The encoded versions at `ts` that the sweeps have passed.
    found: BTreeMap<Bytes, Bytes>,
    found_bytes: usize,
}

impl<'v> VersionFinder<'v> {
    /// `ts` must not be below the safe point.
    pub fn new(view: &'v dyn View, ts: Timestamp, direction: Direction) -> Self {
        Self {
            view,
            ts,
            direction,
            missed_steps: 0,
            sweeps: BTreeMap::new(),
            found: BTreeMap::new(),
            found_bytes: 0,
        }
    }

    /// Returns the last version of `key` at or before the timestamp, which may be a tombstone. `newest` is its latest
    /// version. `is_wanted` tells whether the caller may ask for a key, now or later.
    ///
    /// # Errors
    ///
    /// Errors of the engine, and `Corrupt` if a row is malformed.
    pub fn find(
        &mut self,
        key: &[u8],
        newest: VersionRow,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<Option<VersionRow>> {
        let mut row = newest;
        while row.version.commit_ts > self.ts {
            if let Some(raw) = self.found.remove(key) {
                self.found_bytes -= entry_bytes(key, &raw);
                return VersionRow::decode(raw).map(Some);
            }
            match step_back(self.view, key, &row, self.ts)? {
                Some(older) => row = older,
                None => return Ok(None),
            }
            if row.version.commit_ts > self.ts {
                self.missed_steps += 1;
                if self.missed_steps > STEPS_BEFORE_SWEEP {
                    self.sweep(row.shard, key, &is_wanted)?;
                }
            }
        }
        Ok(Some(row))
    }

    /// Reads the next rows of a shard's history, and keeps the wanted versions from `next_key` on.
    fn sweep(
        &mut self,
        shard: ShardId,
        next_key: &[u8],
        is_wanted: &impl Fn(&[u8]) -> bool,
    ) -> Result<()> {
        let rows = self.sweeps.entry(shard).or_insert_with(|| {
            let range = shard_history::between(shard, self.ts, Timestamp::MAX);
            self.view.scan(Family::History, &range, Direction::Forward)
        });
        for _ in 0..ROWS_PER_STEP {
            let Some((row, raw)) = rows.advance()? else {
                break;
            };
            let key = row.get(shard_history::PREFIX_BYTES..).unwrap_or_default();
            let is_ahead = match self.direction {
                Direction::Forward => key >= next_key,
                Direction::Reverse => key <= next_key,
            };

            // The version was superseded after the timestamp. So if it is not later itself, it is the one at the timestamp.
            if is_ahead && VersionSummary::of(raw)?.commit_ts <= self.ts && is_wanted(key) {
                self.found_bytes += entry_bytes(key, raw);
                let copy = Bytes::copy_from_slice;
                self.found.insert(copy(key), copy(raw));
            }
        }

        // Forget the keys that would be asked for last.
        while self.found_bytes > MAX_FOUND_BYTES
            && let Some((key, raw)) = match self.direction {
                Direction::Forward => self.found.pop_last(),
                Direction::Reverse => self.found.pop_first(),
            }
        {
            self.found_bytes -= entry_bytes(&key, &raw);
        }
        Ok(())
    }
}

fn entry_bytes(key: &[u8], raw: &[u8]) -> usize {
    key.len() + raw.len() + ENTRY_OVERHEAD_BYTES
}
