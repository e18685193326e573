//! Reads and counts the keys of a range.
//!
//! A response has the number of all keys in the range, even if its limit lets it contain only a few. So a reader scans
//! until its collector needs no more keys, and then only counts the rest of the range.

use bytes::Bytes;
use tonic::Status;

use crate::call::EtcdCall;
use crate::errors::{self, OrStatus};
use crate::events::revision::timestamp;
use crate::keys::{detached, is_single, selected};
use crate::pb::{RangeRequest, RangeResponse};
use crate::semantics::RangeCollector;
use crate::tuning::RESERVATION_STEP_BYTES;
use kvorum_client::{Scan, ScanOptions};
use kvorum_types::{KeyRange, Timestamp, key_after};

/// The timestamp at which a range is read, and the revision for the header of the response.
pub type RangeTimes = (Timestamp, Timestamp);

/// Returns the timestamp for a read at `revision`, and the current timestamp.
pub async fn resolve(call: &EtcdCall, revision: i64) -> Result<RangeTimes, Status> {
    if revision <= 0 {
        let now = call.now().await?;
        return Ok((now, now));
    }
    let (record, now) = call.api.node.record().await.or_status()?;
    if timestamp(revision) > now {
        return Err(errors::future_revision());
    }
    if record
        .compacted
        .is_some_and(|compacted| revision < compacted)
    {
        return Err(errors::compacted());
    }
    Ok((timestamp(revision), now))
}

/// Reads a range page by page, and keeps only the keys that may be in the response.
pub struct RangeReader<'a> {
    call: &'a EtcdCall,
    pub collector: RangeCollector<'a>,
    /// The running scan. `None` if it has ended, or was never needed.
    rows: Option<Scan>,
    /// The end of the range, as a stored key.
    stored_end: Option<Bytes>,
    /// The keys that the scan skips because the collector needs no more. `finish` counts them.
    skipped: Option<KeyRange>,
    /// The timestamp at which the range is read.
    pub at: Timestamp,
    /// The revision for the header of the response.
    pub now: Timestamp,
}

impl<'a> RangeReader<'a> {
    /// Checks the permission, and begins the scan. Without `times`, the read is linearizable.
    pub async fn open(
        call: &'a EtcdCall,
        request: &'a RangeRequest,
        times: Option<RangeTimes>,
    ) -> Result<Self, Status> {
        let range = selected(&request.key, &request.range_end);
        call.check_read(&range).await?;
        let (at, now) = match times {
            Some(times) => times,
            None => resolve(call, request.revision).await?,
        };
        let collector = RangeCollector::new(request);
        let stored = call.prefix().stored_range(&range);
        let mut reader = Self {
            call,
            collector,
            rows: None,
            stored_end: stored.end.clone(),
            skipped: None,
            at,
            now,
        };
        if stored.is_empty() {
            return Ok(reader);
        }

        if reader.collector.needs_more() {
            reader.rows = Some(scan(call, stored, &reader.collector, at));
        } else {
            reader.skipped = Some(stored);
        }
        Ok(reader)
    }

    /// Reads until the collector has grown by `RESERVATION_STEP_BYTES`, or until the scan ends. Call this until it returns false,
    /// which means that the scan had already ended, and nothing was read.
    pub async fn read_step(&mut self) -> Result<bool, Status> {
        let Some(rows) = &mut self.rows else {
            return Ok(false);
        };

        let until_bytes = self.collector.size_bytes() + RESERVATION_STEP_BYTES;
        while let Some(row) = rows.next().await.transpose().or_status()? {
            self.collector.add(
                &self.call.prefix().key_value(&row.key, row.record),
                detached,
            );
            if !self.collector.needs_more() {
                self.skipped = Some(KeyRange::new(key_after(&row.key), self.stored_end.take()));
                break;
            }
            if self.collector.size_bytes() >= until_bytes {
                return Ok(true);
            }
        }
        self.rows = None;
        Ok(true)
    }

    /// Counts the keys that were not read, and returns the response.
    pub async fn finish(self) -> Result<RangeResponse, Status> {
        let skipped_keys = match self.skipped {
            Some(skipped) => count(self.call, skipped, self.at).await?,
            None => 0,
        };
        Ok(RangeResponse {
            header: self.call.header(self.now),
            ..self.collector.finish(skipped_keys)
        })
    }
}

/// Scans as many stored keys, with or without their values, as a collector may need.
pub fn scan(
    call: &EtcdCall,
    stored: KeyRange,
    collector: &RangeCollector<'_>,
    at: Timestamp,
) -> Scan {
    let mut options = ScanOptions::within(stored).at(at);
    options.limit_rows = collector.max_needed().map(|max| max as u64);
    options.keys_only = !collector.needs_values();
    call.client.scan(options)
}

pub async fn count(call: &EtcdCall, stored: KeyRange, at: Timestamp) -> Result<u64, Status> {
    if stored.is_empty() {
        return Ok(0);
    }
    if is_single(&stored) {
        let record = call.client.get_at(stored.start, at).await.or_status()?;
        return Ok(u64::from(record.is_some()));
    }
    call.client
        .count(ScanOptions::within(stored).at(at))
        .await
        .or_status()
}
