//! Compares a target with the source, as it was at the target's checkpoint. Neither side has to stop.
//!
//! This is a merge join of two sorted streams. The target pushes its rows, and the source is read one row ahead:
//!
//! ```text
//! source: a b d     start     reads a
//! target: b c       row(b)    a is missing; compares b; reads d
//!                   row(c)    c is extra
//!                   finish    d is missing
//! ```

use bytes::Bytes;

use super::checkpoint::Checkpoint;
use super::info::SinkInfo;
use crate::tuning::LEASES_PER_LOOKUP;
use crate::{ChangeEvent, ChangeStream, Client, Cursor, CursorState, Row, Since, SubscribeOptions};
use kvorum_protocol::convert;
use kvorum_types::{Error, Expiry, Record, Result, Timestamp};

/// The maximum length of [`Verification::examples`].
const MAX_EXAMPLES: usize = 100;

kvorum_types::named_enum! {
    /// How a key differs between the source and the target.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub enum Difference {
        /// Only the source has the key.
        Missing = "missing",
        /// Only the target has the key.
        Extra = "extra",
        /// The values differ, or the expiries in another cluster.
        Changed = "changed",
    }
}

/// The result of [`SinkBuilder::verify`](super::SinkBuilder::verify).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Verification {
    /// The timestamp of the target's checkpoint, at which the source was read.
    pub ts: Timestamp,
    /// The number of keys that are equal on both sides.
    pub equal: u64,
    /// The number of keys that differ.
    pub differences: u64,
    /// Up to 100 keys that differ, in key order.
    pub examples: Vec<(Bytes, Difference)>,
}

/// A comparison in progress, to which [`Target::verify`](super::Target::verify) passes the target's rows.
pub struct Comparison {
    client: Client,
    sink: SinkInfo,
    /// `None` before [`start`](Self::start), and after the source's last row.
    source: Option<ChangeStream>,
    /// The first row of the source that has not been compared.
    next: Option<Row>,
    previous_key: Option<Vec<u8>>,
    /// The time of a target that expires keys by itself. It may have deleted the keys that expire up to this time, and those
    /// whose leases have ended.
    pub(super) expired_unix_ms: Option<u64>,
    /// The leased keys that such a target lacks, each with its lease, which has not been looked up yet.
    missing_leased: Vec<(Bytes, u64)>,
    /// Whether the target passes only some of its rows, so that no row counts as missing.
    is_partial: bool,
    result: Verification,
}

impl Comparison {
    pub(super) fn new(client: Client, sink: SinkInfo) -> Self {
        Self {
            client,
            sink,
            source: None,
            next: None,
            previous_key: None,
            expired_unix_ms: None,
            missing_leased: Vec::new(),
            is_partial: false,
            result: Verification::default(),
        }
    }

    /// Starts to compare some of the target's rows with the current rows of the source.
    pub(super) async fn of_some_rows(client: Client, sink: SinkInfo) -> Result<Self> {
        let now = client.timestamp().await?;
        let mut comparison = Self::new(client, sink);
        comparison.is_partial = true;
        comparison.start_at(now).await?;
        Ok(comparison)
    }

    /// Starts to read the source at the target's checkpoint. `None` means that the target has no checkpoint.
    ///
    /// # Errors
    ///
    /// `Invalid` if the target has no complete snapshot. `TooOld` if the source can't be read at the checkpoint.
    pub async fn start(&mut self, checkpoint: Option<&[u8]>) -> Result<()> {
        let checkpoint = checkpoint.map(Checkpoint::decode).transpose()?;
        if let Some(checkpoint) = &checkpoint {
            checkpoint.check(&self.sink)?;
        }
        let at = checkpoint.and_then(|checkpoint| checkpoint.position.watermark()).ok_or_else(|| {
            Error::invalid(format!(
                "the target has no complete snapshot of the sink {:?}: check the name, or run the sink first",
                self.sink.name
            ))
        })?;
        self.start_at(at).await
    }

    async fn start_at(&mut self, at: Timestamp) -> Result<()> {
        // A subscription with this cursor first delivers all rows at `at`, in key order.
        let state = CursorState::Scanning {
            at,
            next: Bytes::new(),
        };
        let since = Since::Cursor(Cursor::new(self.sink.cluster, &self.sink.ranges, state));
        let options = SubscribeOptions::ranges(self.sink.ranges.clone()).since(since);
        self.source = Some(
            self.client
                .subscribe_bounded(options, 1, crate::Oversized::Omit)?,
        );
        self.result.ts = at;
        self.advance().await
    }

    /// Compares the next row of the target. Keys must be passed in ascending byte order. If the source has the key,
    /// `matches` receives the source's value, and returns whether the target's row represents it.
    ///
    /// # Errors
    ///
    /// `Invalid` if the keys are out of order, and the errors of a scan of the source.
    pub async fn row(
        &mut self,
        key: &[u8],
        matches: impl FnOnce(&[u8]) -> bool + Send,
    ) -> Result<()> {
        self.compare(key, |source| matches(&source.value)).await
    }

    /// Like [`row`](Self::row), for a row of another cluster, which must also have the right expiry.
    pub(super) async fn copied_row(&mut self, Row { key, record: copy }: &Row) -> Result<()> {
        let matches = |source: &Record| {
            let has_right_expiry = match source.lease {
                0 => copy.expiry == source.expiry,
                _ => copy.expiry != Expiry::Never,
            };
            has_right_expiry && copy.value == source.value
        };
        self.compare(key, matches).await
    }

    async fn compare(
        &mut self,
        key: &[u8],
        matches: impl FnOnce(&Record) -> bool + Send,
    ) -> Result<()> {
        let previous = self.previous_key.replace(key.to_vec());
        if previous.is_some_and(|previous| previous.as_slice() >= key) {
            let key = convert::printable(key);
            return Err(Error::invalid(format!(
                "the target returned the key {key} twice or out of order"
            )));
        }
        self.record_missing_before(Some(key)).await?;
        let Some(row) = self.next.take_if(|row| row.key == key) else {
            self.record(key, Difference::Extra);
            return Ok(());
        };

        // The sink omits some fields of the values, so the target is compared with a value without them.
        let is_equal = self
            .sink
            .omitted
            .remove(&row.record.value)
            .is_ok_and(|value| {
                matches(&Record {
                    value,
                    ..row.record
                })
            });
        if is_equal {
            self.result.equal += 1;
        } else {
            self.record(key, Difference::Changed);
        }
        self.advance().await
    }

    pub(super) async fn finish(mut self) -> Result<Verification> {
        // Only `start` sets the timestamp.
        let was_started = self.result.ts != Timestamp::ZERO;
        if !was_started {
            return Err(Error::invalid(
                "the target's `verify` must call `Comparison::start`",
            ));
        }
        self.record_missing_before(None).await?;
        self.record_missing_leased().await?;
        self.result.examples.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(self.result)
    }

    /// Returns the differences among the rows so far.
    pub(super) fn into_result(self) -> Verification {
        self.result
    }

    /// Records the source's rows before `end` as missing from the target. `None` means all remaining rows.
    async fn record_missing_before(&mut self, end: Option<&[u8]>) -> Result<()> {
        let is_before_end = |key: &[u8]| end.is_none_or(|end| key < end);
        while let Some(row) = self.next.take_if(|row| is_before_end(&row.key)) {
            let expiry_unix_ms = row.record.expiry.unix_ms();
            match self.expired_unix_ms {
                _ if self.is_partial => {}
                Some(now) if expiry_unix_ms.is_some_and(|expiry| expiry <= now) => {}
                Some(_) if row.record.lease != 0 => {
                    let key = Bytes::copy_from_slice(&row.key);
                    self.missing_leased.push((key, row.record.lease));
                }
                _ => self.record(&row.key, Difference::Missing),
            }
            if self.missing_leased.len() >= LEASES_PER_LOOKUP {
                self.record_missing_leased().await?;
            }
            self.advance().await?;
        }
        Ok(())
    }

    /// Records those of `missing_leased` whose leases are still running.
    async fn record_missing_leased(&mut self) -> Result<()> {
        let missing = std::mem::take(&mut self.missing_leased);
        let leases = missing.iter().map(|(_, lease)| *lease).collect();
        let running = self.client.connection.remaining_lease_times(leases).await?;
        for (key, lease) in missing {
            if running.contains_key(&lease) {
                self.record(&key, Difference::Missing);
            }
        }
        Ok(())
    }

    /// Reads the source's next row into `self.next`. Any other event means that there are no more rows.
    async fn advance(&mut self) -> Result<()> {
        let Some(source) = &mut self.source else {
            return Ok(());
        };
        let until = self.client.connection.deadline.until()?;
        let Ok(delivery) = tokio::time::timeout_at(until, source.recv()).await else {
            return Err(Error::unavailable(
                "the source sent no rows before the deadline: retry",
            ));
        };
        match delivery?.event {
            ChangeEvent::Row(row) => self.next = Some(row),
            ChangeEvent::Changes(_) | ChangeEvent::Progress(_) => self.source = None,
        }
        Ok(())
    }

    fn record(&mut self, key: &[u8], difference: Difference) {
        self.result.differences += 1;
        if self.result.examples.len() < MAX_EXAMPLES {
            self.result
                .examples
                .push((Bytes::copy_from_slice(key), difference));
        }
    }
}
