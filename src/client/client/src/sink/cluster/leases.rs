//! Lets the copy of a leased key live as long as its lease in the source.
//!
//! The copy gets an expiry: the lease's remaining time, and a margin. Renewals are not in the changelog, so the sink asks
//! for the lease again after half of that time. If it was renewed, the sink writes the key again. Without the sink or the
//! source, nothing is extended, and the copy expires.
//!
//! ```text
//! second   remaining in the source   the copy expires at
//! 0        60                        65
//! 30       50, after a renewal       85
//! 55       25, no renewal since      85
//! ```
//!
//! The keys are listed only in memory. A process that has missed batches finds them with a scan of the source, and
//! writes them all again. This also brings back those that have expired while no process was running.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::txn::{Events, TargetTxn};
use crate::sink::batch::SinkBatch;
use crate::sink::checkpoint::{Checkpoint, Position};
use crate::sink::event::SinkEvent;
use crate::tuning::{LEASE_COPY_MARGIN, LEASE_PRECISION, LEASE_SEARCH_INTERVAL};
use crate::{Client, Row, ScanOptions};
use kvorum_types::{Expiry, Result, limits};

#[derive(Default)]
pub(super) struct LeasedKeys {
    keys: BTreeMap<Bytes, LeasedKey>,
    /// The positions before and after the last batch, whose commit may have failed.
    positions: Vec<Position>,
    /// Whether the copy may have leased keys that are not in `keys`.
    is_incomplete: bool,
    searched_at: Option<Instant>,
}

struct LeasedKey {
    lease: u64,
    /// The end of the lease that the copy's expiry is based on. `None` if the copy's expiry is unknown.
    copied_end: Option<Instant>,
    due_at: Instant,
}

/// The remaining times of some leases, as the source has reported them.
pub(super) struct LeaseTimes {
    asked_at: Instant,
    /// Lacks the leases that have ended.
    remaining: HashMap<u64, Duration>,
}

impl LeaseTimes {
    async fn read(source: &Client, leases: impl Iterator<Item = u64>) -> Result<Self> {
        let leases = leases.collect();
        Ok(Self {
            asked_at: Instant::now(),
            remaining: source.connection.remaining_lease_times(leases).await?,
        })
    }

    fn of(&self, lease: u64) -> Duration {
        self.remaining.get(&lease).copied().unwrap_or_default()
    }

    fn set_expiries(&self, events: &mut Events) {
        let longest = Duration::from_millis(limits::MAX_TTL_MS);
        for SinkEvent { change, .. } in events.values_mut() {
            if change.lease != 0 {
                change.expiry =
                    Expiry::from((self.of(change.lease) + LEASE_COPY_MARGIN).min(longest));
            }
        }
    }
}

impl LeasedKeys {
    /// Returns whether the copy may have leased keys.
    pub fn has_any(&self) -> bool {
        self.is_incomplete || !self.keys.is_empty()
    }

    /// Notes the positions of a batch. `has_leases` is from the record that the batch replaces.
    pub fn begin_batch(&mut self, batch: &SinkBatch<'_>, has_leases: bool) {
        let stored = batch
            .expected
            .and_then(|bytes| Checkpoint::decode(bytes).ok());
        let stored = stored.map(|checkpoint| checkpoint.position);
        if stored
            .as_ref()
            .is_none_or(|at| !self.positions.contains(at))
        {
            self.keys.clear();
            self.is_incomplete = has_leases;
        }
        self.positions = vec![batch.next.position.clone()];
        self.positions.extend(stored);
    }

    /// Gives the leased keys among `events` their expiries. Until [`written`](Self::written), they count as due.
    pub async fn prepare(&mut self, source: &Client, events: &mut Events) -> Result<LeaseTimes> {
        let leases = events.values().map(|event| event.change.lease);
        let times = LeaseTimes::read(source, leases).await?;
        times.set_expiries(events);
        for (key, event) in events {
            if event.change.lease != 0 {
                self.add_due(key, event.change.lease);
            }
        }
        Ok(times)
    }

    fn add_due(&mut self, key: &[u8], lease: u64) {
        let due = LeasedKey {
            lease,
            copied_end: None,
            due_at: Instant::now(),
        };
        // A slice would keep the whole message in memory.
        self.keys.insert(Bytes::copy_from_slice(key), due);
    }

    /// Notes that `events` have been committed.
    pub fn written(&mut self, events: &Events, times: &LeaseTimes) {
        for (key, event) in events {
            let lease = event.change.lease;
            if lease == 0 {
                self.forget(key);
            } else if let Some(leased) = self.keys.get_mut(key) {
                leased.copied_end = Some(times.asked_at + times.of(lease));
                leased.due_at = times.asked_at + times.of(lease) / 2;
            }
        }
    }

    pub fn forget(&mut self, key: &[u8]) {
        self.keys.remove(key);
    }

    /// Returns the keys whose leases must be requested again. The target must have committed `batch`.
    pub async fn due(&mut self, batch: &SinkBatch<'_>) -> Result<Vec<Bytes>> {
        if self.is_incomplete {
            for range in &batch.sink.ranges {
                let options = ScanOptions::within(range.clone()).at(batch.ts());
                let mut rows = batch.source.scan(options.keys_only());
                while let Some(Row { key, record }) = rows.next().await.transpose()? {
                    if record.lease != 0 {
                        self.add_due(&key, record.lease);
                    }
                }
            }
            self.is_incomplete = false;
            self.searched_at = None;
        }

        let now = Instant::now();
        if self
            .searched_at
            .is_some_and(|at| now < at + LEASE_SEARCH_INTERVAL)
        {
            return Ok(Vec::new());
        }
        self.searched_at = Some(now);
        let due = self.keys.iter().filter(|(_, leased)| leased.due_at <= now);
        Ok(due.map(|(key, _)| key.clone()).collect())
    }

    /// Requests the leases of keys that are due. Returns the keys that must be written again.
    pub async fn renewed(
        &mut self,
        source: &Client,
        due: &[Bytes],
    ) -> Result<(Vec<Bytes>, LeaseTimes)> {
        let leases = due.iter().filter_map(|key| Some(self.keys.get(key)?.lease));
        let times = LeaseTimes::read(source, leases).await?;
        let mut renewed = Vec::new();
        for key in due {
            let Some(leased) = self.keys.get_mut(key) else {
                continue;
            };
            // If the lease has ended, the deletion of the key follows in the changelog.
            let remaining = times.of(leased.lease);
            let end = times.asked_at + remaining;
            let is_current = leased
                .copied_end
                .is_some_and(|copied| end <= copied + LEASE_PRECISION);
            if remaining.is_zero() || is_current {
                leased.due_at = times.asked_at + remaining / 2;
            } else {
                renewed.push(key.clone());
            }
        }
        Ok((renewed, times))
    }

    /// Reads the first of the renewed `keys` from the source, as they were at the end of `batch`, and removes them from
    /// `keys`. Returns them with their new expiries.
    pub async fn read_renewed(
        &mut self,
        batch: &SinkBatch<'_>,
        keys: &mut Vec<Bytes>,
        times: &LeaseTimes,
    ) -> Result<Events> {
        let connection = &batch.source.connection;
        let records = connection
            .get_first_at(keys, batch.ts(), TargetTxn::STEP_BYTES)
            .await?;
        let name = batch.sink.name.as_str().into();
        let mut events = Events::new();
        for (key, record) in keys.drain(..records.len()).zip(records) {
            // The list is outdated for the keys of a batch that has failed.
            let Some(mut record) = record.filter(|record| record.lease != 0) else {
                self.forget(&key);
                continue;
            };
            if !times.remaining.contains_key(&record.lease) {
                self.add_due(&key, record.lease);
                continue;
            }
            // An unreadable value was refused in its batch.
            let Ok(value) = batch.sink.omitted.remove(&record.value) else {
                self.forget(&key);
                continue;
            };
            record.value = value;
            self.add_due(&key, record.lease);
            let row = Row { key, record };
            let event = SinkEvent::of_row(&name, &row, batch.ts(), 0);
            events.insert(row.key, event);
        }
        times.set_expiries(&mut events);
        Ok(events)
    }
}
