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
//! about twice as long as the better one. If the recent writes of a key suggest a long walk, the sweep gets the first turn.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::read::step_back;
use super::{VersionRow, VersionSummary};
use crate::engine::{Family, RowIter, View};
use crate::shard_history;
use crate::tuning::{MAX_FOUND_BYTES, ROWS_PER_STEP, STEPS_PER_TURN};
use kvorum_types::{Direction, Result, ShardId, Timestamp};

const ENTRY_OVERHEAD_BYTES: usize = 96;

pub struct VersionFinder<'v> {
    view: &'v dyn View,
    ts: Timestamp,
    /// The order in which the caller asks for keys.
    direction: Direction,
    asked_keys: usize,
    /// The steps, taken or expected, for which the sweep has not had a turn yet.
    credit_steps: u64,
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
            asked_keys: 0,
            credit_steps: 0,
            sweeps: BTreeMap::new(),
            found: BTreeMap::new(),
            found_bytes: 0,
        }
    }

    /// Returns the last version of `key` at or before the timestamp, which may be a tombstone. `read_newest` returns its
    /// latest version, and is called only if a walk is needed. `is_wanted` tells whether the caller may ask for a key, now or
    /// later.
    ///
    /// # Errors
    ///
    /// Errors of the engine and of `read_newest`, and `Corrupt` if a row is malformed.
    pub fn find(
        &mut self,
        key: &[u8],
        read_newest: impl FnOnce() -> Result<Option<VersionRow>>,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<Option<VersionRow>> {
        self.asked_keys += 1;
        if let Some(row) = self.take_found(key)? {
            return Ok(Some(row));
        }
        let mut row = match read_newest()? {
            Some(newest) if newest.version.commit_ts > self.ts => newest,
            newest => return Ok(newest),
        };
        if row.estimate_writes_since(self.ts) > STEPS_PER_TURN {
            self.credit_steps += STEPS_PER_TURN;
        }

        loop {
            if self.credit_steps >= STEPS_PER_TURN {
                self.credit_steps -= STEPS_PER_TURN;
                self.sweep(row.shard, key, &is_wanted)?;
                if let Some(row) = self.take_found(key)? {
                    return Ok(Some(row));
                }
            }
            match step_back(self.view, key, &row, self.ts)? {
                Some(older) if older.version.commit_ts > self.ts => row = older,
                older => return Ok(older),
            }
            self.credit_steps += 1;
        }
    }

    fn take_found(&mut self, key: &[u8]) -> Result<Option<VersionRow>> {
        let Some(raw) = self.found.remove(key) else {
            return Ok(None);
        };
        self.found_bytes -= entry_bytes(key, &raw);
        VersionRow::decode(raw).map(Some)
    }

    /// Reads the rows of one turn from a shard's history, and keeps the wanted versions from `next_key` on.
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
        for _ in 0..STEPS_PER_TURN * ROWS_PER_STEP {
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

                // A get needs no further rows.
                if self.asked_keys == 1 && key == next_key {
                    break;
                }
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
