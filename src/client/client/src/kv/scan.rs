//! Range scans: one stream of rows over all shards, read page by page at one timestamp.
//!
//! Example: a scan of `a..z`. Shard 1 contains the keys below `m`, and shard 2 the other keys.
//!
//! ```text
//! page 1: a..m in shard 1, chooses timestamp 70; full after key f
//! page 2: f..m in shard 1 at 70; complete
//! page 3: m..z in shard 2 at 70; complete
//! ```
//!
//! A scan ends for one of two reasons: its range is exhausted, or it has reached the caller's `limit_rows` or
//! `limit_bytes`. The limits apply to the whole scan, so each request carries the part of them that is still unused. A
//! page that is merely full, like page 1, has not reached a limit.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream};
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use crate::Client;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{convert, v1, validate};
use kvorum_routing::calls::reads::{checked_level, level_to_proto, snapshot_level};
use kvorum_routing::replica_reads::ReadRouting;
use kvorum_routing::request::{SendMode, expect_reply};
use kvorum_routing::router::{Destination, RequestTarget};
use kvorum_types::{Error, KeyRange, NodeId, ReadAt, ReadInfo, Record, Result, Timestamp};

/// The range and the options of a scan. By default, a scan returns all keys in ascending order, as they are
/// when the scan begins.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[must_use]
#[non_exhaustive]
pub struct ScanOptions {
    /// The start of the range, inclusive. An empty key means that the range starts at the first key of the
    /// store.
    pub start: Bytes,
    /// The end of the range, exclusive; `None` means no end.
    pub end: Option<Bytes>,
    /// Only keys with this prefix are returned. The keys must also be between `start` and `end`. An empty
    /// prefix matches all keys.
    pub prefix: Bytes,
    /// Whether to return the rows in descending order of keys.
    pub reverse: bool,
    /// Whether to return the keys without their values.
    pub keys_only: bool,
    /// The maximum number of rows, at least 1.
    pub limit_rows: Option<u64>,
    /// The maximum total size of keys and values in bytes, at least 1. The first row is returned even if it
    /// is larger.
    pub limit_bytes: Option<u64>,
    /// The timestamp to read at. With `None`, the scan reads the latest data.
    pub at: Option<Timestamp>,
    /// See [`with_expired`](Self::with_expired).
    pub with_expired: bool,
}

impl ScanOptions {
    /// Selects all keys.
    pub fn all() -> Self {
        Self::default()
    }

    /// Selects the keys that begin with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        Self {
            prefix: Bytes::copy_from_slice(prefix.as_ref()),
            ..Self::default()
        }
    }

    /// Selects the keys from `start` (inclusive) to `end` (exclusive).
    pub fn range(start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Self {
        let end = Some(Bytes::copy_from_slice(end.as_ref()));
        Self {
            start: Bytes::copy_from_slice(start.as_ref()),
            end,
            ..Self::default()
        }
    }

    /// Selects the keys in `range`.
    pub fn within(range: KeyRange) -> Self {
        Self {
            start: range.start,
            end: range.end,
            ..Self::default()
        }
    }

    /// Selects `start` and all keys after it.
    pub fn from(start: impl AsRef<[u8]>) -> Self {
        Self {
            start: Bytes::copy_from_slice(start.as_ref()),
            ..Self::default()
        }
    }

    /// Makes the scan return the rows in descending order of keys.
    pub fn reverse(mut self) -> Self {
        self.reverse = true;
        self
    }

    /// Makes the scan return the keys without their values.
    pub fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    /// Also returns the keys that have expired, but are not deleted yet. The rows are then those that all changes up to
    /// the scan's timestamp have produced, as in an index or a sink. A count ignores this option.
    pub fn with_expired(mut self) -> Self {
        self.with_expired = true;
        self
    }

    /// Sets the maximum number of rows, at least 1.
    pub fn limit_rows(mut self, rows: u64) -> Self {
        self.limit_rows = Some(rows);
        self
    }

    /// Sets the maximum total size of keys and values in bytes, at least 1. The first row is returned even if
    /// it is larger.
    pub fn limit_bytes(mut self, bytes: u64) -> Self {
        self.limit_bytes = Some(bytes);
        self
    }

    /// Sets the timestamp to read at. By default, the scan reads the latest data.
    pub fn at(mut self, at: Timestamp) -> Self {
        self.at = Some(at);
        self
    }

    /// Returns the range of the keys that have the prefix and are between `start` and `end`. Returns `None`
    /// if this range is empty. Fails with `Invalid` if a bound or a limit is invalid.
    pub(crate) fn key_range(&self) -> Result<Option<KeyRange>> {
        validate::range(&self.start, self.end.as_deref())?;
        validate::bound("prefix", &self.prefix)?;
        validate::limit("limit_rows", self.limit_rows)?;
        validate::limit("limit_bytes", self.limit_bytes)?;
        let bounds = KeyRange::new(self.start.clone(), self.end.clone());
        Ok(bounds.intersect(&KeyRange::prefix(self.prefix.clone())))
    }
}

/// A row of a scan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Row {
    /// The key.
    pub key: Bytes,
    /// The value and its version. The value is empty in scans with `keys_only`.
    pub record: Record,
}

/// A stream of the rows of a scan, in order of their keys. Created by [`Client::scan`].
///
/// Rows are fetched in pages. While the application processes a page, the client fetches the next page, but
/// no further pages, so memory use is bounded. The client's deadline applies to each page, not to the whole
/// scan. After an error, the stream ends. To continue, start another scan after the last row, at the
/// timestamp [`at_ts`](Scan::at_ts).
pub struct Scan {
    rows: VecDeque<Row>,
    stage: ScanStage,
    at_ts: Option<Timestamp>,
    read_info: Option<ReadInfo>,
    /// Whether a limit has ended the scan. [`more`](Self::more) returns it, because the range may then have more rows.
    ended_at_limit: bool,
}

enum ScanStage {
    /// No page has been requested yet.
    Ready(Box<ScanCursor>),
    /// A page has been requested. It may already have arrived. The lock is never taken: it only makes a scan `Sync`.
    Fetching(Mutex<BoxFuture<'static, Result<FetchedPage>>>),
    /// The scan has ended. If the scan failed, this field contains the error until the stream returns it.
    Done(Option<Error>),
}

/// What the nodes do with the keys that a cursor passes.
#[derive(Clone)]
enum ScanPurpose {
    /// Any replica returns the rows.
    Read,
    /// Any replica returns only the number of keys.
    Count,
    /// The leader locks the keys for `owner`, and returns them.
    Lock { owner: Bytes },
}

/// The remaining part of a scan.
#[derive(Clone)]
struct ScanCursor {
    client: Client,
    range: KeyRange,
    reverse: bool,
    keys_only: bool,
    with_expired: bool,
    purpose: ScanPurpose,
    limits: RowBudget,
    at: ReadAt,
    /// The node that served the previous page. This node can serve the next page at the same timestamp
    /// without contacting the leader.
    served_by: Option<NodeId>,
}

struct FetchedPage {
    rows: Vec<Row>,
    /// The number of keys, if they are only counted.
    count: u64,
    at_ts: Timestamp,
    read_info: Option<ReadInfo>,
    /// The remaining part of the range; `None` if this page has reached its end.
    left: Option<Box<ScanCursor>>,
    /// Whether the scan ends after this page because it has reached a limit, even if `left` is set.
    ends_at_limit: bool,
}

impl Client {
    /// Scans a range of keys at one timestamp, over all shards. If the options are invalid, the stream yields
    /// only an error.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// use kvorum::client::ScanOptions;
    ///
    /// let mut users = client.scan(ScanOptions::prefix("user/"));
    /// while let Some(row) = users.next().await {
    ///     let row = row?;
    ///     println!("{:?}: {:?}", row.key, row.record.value);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn scan(&self, options: ScanOptions) -> Scan {
        let at = options.at.map_or(ReadAt::Latest, ReadAt::Snapshot);
        self.scan_as_of(options, at)
    }

    /// Returns the exact number of keys in a range at one timestamp. Replicas remember earlier counts, so only the first
    /// count of a range reads all of its keys.
    ///
    /// # Errors
    ///
    /// The errors of a [`scan`](Self::scan). `Invalid` if the options have `reverse` or a limit.
    pub async fn count(&self, options: ScanOptions) -> Result<u64> {
        // A new scan has sent nothing yet. Take its cursor, unless the options are invalid or the range is empty.
        let mut left = match self.scan(options).stage {
            ScanStage::Ready(cursor) => Some(cursor),
            ScanStage::Done(Some(error)) => return Err(error),
            ScanStage::Done(None) | ScanStage::Fetching(_) => None,
        };
        let mut count = 0;
        while let Some(mut cursor) = left {
            cursor.purpose = ScanPurpose::Count;
            let page = Box::pin(cursor.page()).await?;
            count += page.count;
            left = page.left;
        }
        Ok(count)
    }

    /// Locks up to `max_keys` keys in the first part of a range, and skips those that others have locked. Returns the
    /// keys, and the rest of the range.
    pub(crate) async fn lock_page(
        &self,
        range: KeyRange,
        reverse: bool,
        max_keys: usize,
        owner: u128,
    ) -> Result<(Vec<Bytes>, Option<KeyRange>)> {
        let cursor = Box::new(ScanCursor {
            client: self.clone(),
            range,
            reverse,
            keys_only: true,
            with_expired: false,
            purpose: ScanPurpose::Lock {
                owner: Bytes::copy_from_slice(&owner.to_be_bytes()),
            },
            limits: RowBudget::new(&ScanOptions::all().limit_rows(max_keys as u64)),
            at: ReadAt::Latest,
            served_by: None,
        });
        let page = Box::pin(cursor.page()).await?;
        Ok((
            page.rows.into_iter().map(|row| row.key).collect(),
            page.left.map(|left| left.range),
        ))
    }

    /// Starts a scan at any read level. Ignores `options.at`.
    pub(crate) fn scan_as_of(&self, options: ScanOptions, at: ReadAt) -> Scan {
        let range = match checked_level(at).and_then(|_| options.key_range()) {
            Ok(Some(range)) => range,
            Ok(None) => return Scan::new(ScanStage::Done(None)),
            Err(error) => return Scan::failed(error),
        };
        Scan::new(ScanStage::Ready(Box::new(ScanCursor {
            client: self.clone(),
            range,
            reverse: options.reverse,
            keys_only: options.keys_only,
            with_expired: options.with_expired,
            purpose: ScanPurpose::Read,
            limits: RowBudget::new(&options),
            at,
            served_by: None,
        })))
    }
}

impl Scan {
    fn new(stage: ScanStage) -> Self {
        Self {
            rows: VecDeque::new(),
            stage,
            at_ts: None,
            read_info: None,
            ended_at_limit: false,
        }
    }

    /// Returns a scan that only yields an error.
    pub(crate) fn failed(error: Error) -> Self {
        Self::new(ScanStage::Done(Some(error)))
    }

    /// Returns the next row, or `None` at the end.
    pub async fn next(&mut self) -> Option<Result<Row>> {
        futures::StreamExt::next(self).await
    }

    /// Collects the remaining rows in memory. Intended for scans that are known to be small.
    pub async fn collect_rows(self) -> Result<Vec<Row>> {
        futures::TryStreamExt::try_collect(self).await
    }

    /// Returns the timestamp of the scan, which is known once the first row has been returned.
    pub fn at_ts(&self) -> Option<Timestamp> {
        self.at_ts
    }

    /// Returns details about how the latest rows were read, such as the node that served them.
    pub fn read_info(&self) -> Option<ReadInfo> {
        self.read_info
    }

    /// Returns whether the scan ended because it reached a limit. If so, the range may contain more rows.
    /// Call this after the stream has ended.
    pub fn more(&self) -> bool {
        self.ended_at_limit
    }

    fn accept(&mut self, page: FetchedPage) {
        self.at_ts = Some(page.at_ts);
        self.read_info = page.read_info;
        assert!(
            self.rows.is_empty(),
            "a page is taken after the previous one"
        );
        self.rows = page.rows.into();
        self.ended_at_limit = page.ends_at_limit;
        self.stage = match page.left {
            Some(left) if !page.ends_at_limit => ScanStage::Fetching(Mutex::new(left.prefetch())),
            _ => ScanStage::Done(None),
        };
    }
}

impl Stream for Scan {
    type Item = Result<Row>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(row) = self.rows.pop_front() {
                return Poll::Ready(Some(Ok(row)));
            }

            match &mut self.stage {
                // The caller waits for the first page anyway, so it needs no task.
                ScanStage::Ready(cursor) => {
                    let page = kvorum_memory::inherit(cursor.clone().page());
                    self.stage = ScanStage::Fetching(Mutex::new(page.boxed()));
                }
                ScanStage::Fetching(page) => match ready!(page.get_mut().poll_unpin(cx)) {
                    Ok(page) => self.accept(page),
                    Err(error) => self.stage = ScanStage::Done(Some(error)),
                },
                ScanStage::Done(error) => return Poll::Ready(error.take().map(Err)),
            }
        }
    }
}

impl ScanCursor {
    /// Fetches the next page in the background, while the caller consumes the previous one.
    fn prefetch(self: Box<Self>) -> BoxFuture<'static, Result<FetchedPage>> {
        let task = AbortOnDropHandle::new(tokio::spawn(kvorum_memory::inherit(self.page())));
        Box::pin(async move {
            task.await.map_err(|stopped| {
                Error::unavailable(format!(
                    "the task of the scan stopped: {stopped}; start the scan again"
                ))
            })?
        })
    }

    /// Fetches the next page, and moves the cursor past it.
    async fn page(mut self: Box<Self>) -> Result<FetchedPage> {
        // Each attempt requests the part of the remaining range that is in its target shard. A retry may find other
        // shard boundaries, so remember the part that the last attempt has requested.
        let clip = Mutex::new(KeyRange::all());
        let build = |header, target: &RequestTarget| {
            let part = target.clip(&self.range);
            *clip.lock() = part.clone();
            Ok(self.page_request(header, part))
        };
        let destination = if self.reverse {
            Destination::Below(self.range.end.as_deref())
        } else {
            Destination::Key(&self.range.start)
        };
        let connection = &self.client.connection;
        let is_latest = self.at == ReadAt::Latest;
        let mode = match self.purpose {
            ScanPurpose::Read | ScanPurpose::Count => SendMode::ReplicaRead(ReadRouting {
                prefer: self.served_by,
                is_latest,
                ..connection.routing()
            }),
            ScanPurpose::Lock { .. } => SendMode::LeaderRead,
        };
        let reply = connection.send_with(mode, destination, &build).await?;
        let reply = expect_reply!(reply, Reply::ScanPage)?;
        let clip = clip.into_inner();

        // The next page is read at the same timestamp, and preferably from the same node.
        let at_ts = Timestamp(reply.at_ts);
        let read_info = reply
            .read_info
            .as_ref()
            .and_then(convert::read_info_from_proto);
        self.served_by = read_info.map(|info| info.node);

        // The timestamp is 0 if the requested range was empty.
        if at_ts > Timestamp::ZERO {
            self.at = snapshot_level(at_ts)?;
        }
        let received = reply.rows.into_decoded();
        let received_rows = received.len();
        let rows = self.admit_rows(received)?;
        let is_range_left = self.advance(clip, reply.next)?;

        // The node reports in `reply.limited` that it has stopped at a limit. But a limit also ends the scan if:
        //
        // - The node has sent rows that exceed it. A node always sends its first row, however large it is.
        // - No bytes are left. The scan can't continue, because nodes reject a request with a limit of 0 bytes.
        // - No rows are left, but a part of the range is. If the range is exhausted too, the scan is simply complete.
        let has_dropped_rows = rows.len() < received_rows;
        let is_at_byte_limit = self.limits.bytes_left == Some(0);
        let is_at_row_limit = is_range_left && self.limits.rows_left == Some(0);
        let ends_at_limit =
            reply.limited || has_dropped_rows || is_at_byte_limit || is_at_row_limit;

        let left = if is_range_left { Some(self) } else { None };
        Ok(FetchedPage {
            rows,
            count: reply.count,
            at_ts,
            read_info,
            left,
            ends_at_limit,
        })
    }

    /// Returns the request for the first page of `part`, which must be in one shard.
    fn page_request(&self, header: Option<v1::Header>, part: KeyRange) -> Request {
        let (at_ts, max_staleness_ms) = level_to_proto(self.at);
        let scan = v1::ScanRequest {
            header,
            start: part.start,
            end: part.end,
            prefix: Bytes::new(),
            reverse: self.reverse,
            keys_only: self.keys_only,
            limit_rows: self.limits.rows_left,
            limit_bytes: self.limits.bytes_left,
            at_ts,
            max_staleness_ms,
        };
        let lock_owner = match &self.purpose {
            ScanPurpose::Lock { owner } => owner.clone(),
            ScanPurpose::Read | ScanPurpose::Count => Bytes::new(),
        };
        Request::ScanPage(v1::ScanPageRequest {
            scan: Some(scan),
            count_only: matches!(self.purpose, ScanPurpose::Count),
            with_expired: self.with_expired,
            lock_owner,
            label: self.client.connection.label(),
        })
    }

    /// Counts the rows of a page against the scan's limits. Returns the rows before the first one that exceeds them.
    fn admit_rows(&mut self, rows: Vec<v1::Row>) -> Result<Vec<Row>> {
        let mut kept = Vec::with_capacity(rows.len());
        for row in rows {
            let (key, record) = convert::row_from_proto(row)?;
            let row = Row { key, record };
            if !self.limits.admit(&row) {
                break;
            }
            kept.push(row);
        }
        Ok(kept)
    }

    /// Shortens the remaining range by the part that a page has covered. Returns whether any part of the range
    /// is left, regardless of the limits.
    ///
    /// `clip` is the range that the page was requested for: the part of the remaining range in one shard. `next` is where
    /// the node says to continue. It is the new start of a forward scan, or the new, exclusive end of a reverse scan.
    fn advance(&mut self, clip: KeyRange, next: Option<Bytes>) -> Result<bool> {
        let makes_progress = |next: &Bytes| {
            if self.reverse {
                *next >= clip.start && self.range.contains(next)
            } else {
                *next > self.range.start && clip.end.as_ref().is_none_or(|end| next <= end)
            }
        };
        if let Some(next) = &next
            && !makes_progress(next)
        {
            return Err(Error::corrupt(format!(
                "a node returned a page that continues at {}, outside of the requested range",
                convert::printable(next)
            )));
        }
        // Without `next`, the page has covered all of the requested part `clip`.
        if self.reverse {
            self.range.end = next.or(Some(clip.start));
        } else {
            let Some(next) = next.or(clip.end) else {
                return Ok(false);
            };
            self.range.start = next;
        }
        Ok(!self.range.is_empty())
    }
}

/// The part of a scan's limits that is not used yet.
#[derive(Clone)]
pub(crate) struct RowBudget {
    pub rows_left: Option<u64>,
    bytes_left: Option<u64>,
    has_rows: bool,
}

impl RowBudget {
    pub fn new(options: &ScanOptions) -> Self {
        Self {
            rows_left: options.limit_rows,
            bytes_left: options.limit_bytes,
            has_rows: false,
        }
    }

    /// Counts a row against the limits. Returns whether the scan may return the row. The first row is always
    /// allowed.
    pub fn admit(&mut self, row: &Row) -> bool {
        let bytes = (row.key.len() + row.record.value.len()) as u64;
        if self.rows_left == Some(0)
            || (self.has_rows && self.bytes_left.is_some_and(|left| bytes > left))
        {
            return false;
        }
        self.has_rows = true;
        self.rows_left = self.rows_left.map(|left| left - 1);
        self.bytes_left = self.bytes_left.map(|left| left.saturating_sub(bytes));
        true
    }
}
