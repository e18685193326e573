//! Executes queries of indexes, and lookups in unique indexes.
//!
//! A *projector* updates an index in the background, so the index lags behind the rows. Its *watermark* is the timestamp
//! up to which it includes all writes. A query has up to three steps:
//!
//! 1. Wait until the watermark has reached the writes that the caller wants to see, and read a page. An index that has
//!    *halted* makes no progress. If the caller allows incomplete results, its page is accepted without these writes,
//!    unless the caller has required them with `at_least`.
//! 2. If the caller wants the rows, read them at the page's watermark.
//! 3. An expired row stays in the index until its deletion has been applied. If the index has such a row, repeat the
//!    query until the row is gone. This also applies to an unsuitable row that has made the query fail.

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::index::not_built;
use crate::Connection;
use crate::request::expect_reply;
use crate::tuning::EXPIRY_POLL_INTERVAL;
use kvorum_definitions::index::{Freshness, IndexKind};
use kvorum_protocol::v1;
use kvorum_protocol::v1::index_version_reply::What as ReplyKind;
use kvorum_protocol::v1::index_version_request::What as RequestKind;
use kvorum_types::limits::PORTABLE_REPLY_BYTES;
use kvorum_types::{Error, ErrorKind, Result, Timestamp};

/// The version of an index that serves queries, as a client caches it.
#[derive(Clone)]
pub struct ActiveIndex {
    /// The id of the index, and the number of the version.
    pub id: (u64, u32),
    pub prefix: Bytes,
    is_unique: bool,
    /// Every linearizable read of this version has at least this watermark.
    stored_watermark: Timestamp,
}

/// The writes for which a query waits.
#[derive(Clone, Copy)]
enum AwaitedWrites {
    /// Those up to a timestamp. None if it is zero.
    UpTo(Timestamp),
    /// All acknowledged writes. The index's leader takes the timestamp for them, which saves the client a request.
    Latest,
}

impl Connection {
    /// Returns a page of results that include all writes up to `at_least`, and those that `freshness` selects. Ignores
    /// the request's `watermark`: it is valid only if it comes from the projector, and the caller could have set any value.
    pub async fn query_index(
        &self,
        name: &str,
        request: v1::IndexQuery,
        freshness: Freshness,
        at_least: Timestamp,
    ) -> Result<v1::IndexPage> {
        let request = &v1::IndexQuery {
            watermark: 0,
            ..request
        };
        let has_timestamp = !request.page_token.is_empty() || request.read_ts > 0;
        if at_least > Timestamp::ZERO && has_timestamp {
            return Err(Error::invalid(
                "`at_least` can't be combined with a page token or a read timestamp, because these already \
                 determine the timestamp",
            ));
        }

        // A request that fixes its timestamp, or that allows staleness, overrides the caller's `freshness`.
        let may_be_old = has_timestamp || request.max_staleness_ms.is_some();
        let effective = if may_be_old {
            Freshness::Stale
        } else {
            freshness
        };

        let until = self.deadline.until()?;
        let wanted = self.awaited_writes(effective, at_least).await?;
        let page = match self.query_page(name, request, wanted, at_least).await {
            Err(error)
                if error.kind == ErrorKind::Invalid
                    && !has_timestamp
                    && !request.allow_incomplete =>
            {
                let limited = self.with_deadline_at(until.into_std());
                let repeated = limited.repeat_after_expiries(name, request, effective, at_least);
                Box::pin(repeated).await?.ok_or(error)?
            }
            page => page?,
        };

        // A page at a fixed timestamp never changes, so it can't wait for expired rows to be deleted.
        let is_first_page_at_timestamp = request.read_ts > 0 && request.page_token.is_empty();
        if is_first_page_at_timestamp && !matches!(freshness, Freshness::Stale) {
            check_no_expired_row(name, &page, Timestamp(request.read_ts))?;
        }
        if has_timestamp || page.first_expiry_ts.is_none() {
            return Ok(page);
        }

        // The index has rows with an expiry, and some of them may have expired.
        let expired_by = match wanted {
            AwaitedWrites::Latest => Timestamp(page.watermark),
            AwaitedWrites::UpTo(_) => self.expiry_cutoff(name, effective, at_least).await?,
        };
        let limited = self.with_deadline_at(until.into_std());
        Box::pin(limited.wait_for_expiries(name, request, page, expired_by, at_least)).await
    }

    /// Repeats a query that may have failed because of an unsuitable row, once the expired rows have left the index.
    /// Returns `None` if the failure has another cause.
    async fn repeat_after_expiries(
        &self,
        name: &str,
        request: &v1::IndexQuery,
        freshness: Freshness,
        at_least: Timestamp,
    ) -> Result<Option<v1::IndexPage>> {
        let lenient = v1::IndexQuery {
            allow_incomplete: true,
            with_rows: false,
            ..request.clone()
        };
        let wanted = self.awaited_writes(freshness, at_least).await?;
        let page = match self.query_page(name, &lenient, wanted, at_least).await {
            Err(error) if error.kind == ErrorKind::Invalid => return Ok(None),
            page => page?,
        };
        if page.first_expiry_ts.is_some() {
            let expired_by = self.expiry_cutoff(name, freshness, at_least).await?;
            self.wait_for_expiries(name, &lenient, page, expired_by, at_least)
                .await?;
        }
        let page = self.query_page(name, request, wanted, at_least).await?;
        Ok(Some(page))
    }

    /// Returns the writes that a query with this freshness waits for, including those up to `at_least`.
    async fn awaited_writes(
        &self,
        freshness: Freshness,
        at_least: Timestamp,
    ) -> Result<AwaitedWrites> {
        let last_write = match freshness {
            Freshness::Stale => Timestamp::ZERO,
            Freshness::OwnWrites => self.shared.observed.last_write(),
            Freshness::Latest if at_least == Timestamp::ZERO => return Ok(AwaitedWrites::Latest),
            // `at_least` can be in the future.
            Freshness::Latest => self.timestamp().await?,
        };
        Ok(AwaitedWrites::UpTo(last_write.max(at_least)))
    }

    /// Returns the timestamp up to which expired rows must be gone from a result. Normally, that is now. A stale query
    /// needs only `at_least`, unless the index is unique.
    async fn expiry_cutoff(
        &self,
        name: &str,
        freshness: Freshness,
        at_least: Timestamp,
    ) -> Result<Timestamp> {
        if freshness == Freshness::Stale && !self.active_index(name).await?.is_unique {
            return Ok(at_least);
        }
        Ok(at_least.max(self.timestamp().await?))
    }

    /// Repeats the query for `page` until the index has halted, or has no row that has expired at `expired_by`.
    async fn wait_for_expiries(
        &self,
        name: &str,
        request: &v1::IndexQuery,
        mut page: v1::IndexPage,
        expired_by: Timestamp,
        at_least: Timestamp,
    ) -> Result<v1::IndexPage> {
        while let Some(expiry) = page.first_expiry_ts.map(Timestamp)
            && expiry <= expired_by
            && page.halted.is_empty()
        {
            // Leave time for the query after the pause.
            if Instant::now() + 2 * EXPIRY_POLL_INTERVAL >= self.deadline.until()? {
                return Err(Error::unavailable(format!(
                    "index {name} contains a row that expired at {expiry}, and was not deleted before the deadline; \
                     use a longer deadline, and check the metric kvorum_expiry_lag_seconds"
                )));
            }
            sleep(EXPIRY_POLL_INTERVAL).await;
            page = self
                .query_page(name, request, AwaitedWrites::Latest, at_least)
                .await?;
        }
        Ok(page)
    }

    /// Returns a page with the `wanted` writes, or those up to `at_least` if the index has halted.
    async fn query_page(
        &self,
        name: &str,
        request: &v1::IndexQuery,
        wanted: AwaitedWrites,
        at_least: Timestamp,
    ) -> Result<v1::IndexPage> {
        self.with_active_index(name, |index| async move {
            let page = match self
                .wait_for_index(name, &index, request.clone(), wanted)
                .await
            {
                Ok(request) => self.query_version(index.id, request).await?,
                // The wait fails with `Invalid` if the index has halted. Read a page anyway, which fails with the
                // details unless the caller allows incomplete results. If the page confirms the halt, it only has to
                // include `at_least`. Otherwise, it must include `wanted`, as usual.
                Err(error) if error.kind == ErrorKind::Invalid => {
                    let page = self.query_version(index.id, request.clone()).await?;
                    let needed = match wanted {
                        _ if !page.halted.is_empty() => at_least,
                        AwaitedWrites::UpTo(ts) => ts,
                        AwaitedWrites::Latest => return Err(error),
                    };
                    if page.watermark < needed.0 {
                        return Err(error);
                    }
                    page
                }
                Err(error) => return Err(error),
            };

            if request.with_rows {
                self.add_rows(index.id, request.clone(), page).await
            } else {
                Ok(page)
            }
        })
        .await
    }

    /// Finds a value in the active version of a unique index.
    pub async fn lookup(
        &self,
        name: &str,
        lookup: v1::UniqueLookup,
    ) -> Result<v1::UniqueLookupResult> {
        self.with_active_index(name, |index| self.lookup_in(index.id, lookup.clone()))
            .await
    }

    /// Finds a value in one version. Fails with `TooOld` if the version was not in use at the lookup's timestamp.
    pub async fn lookup_in(
        &self,
        id: (u64, u32),
        lookup: v1::UniqueLookup,
    ) -> Result<v1::UniqueLookupResult> {
        expect_reply!(
            self.index_version_request(id, RequestKind::Lookup(lookup))
                .await?,
            ReplyKind::Lookup
        )
    }

    /// Calls `read` with the cached version of an index, and again if that version has been replaced.
    pub async fn with_active_index<T, Fut: Future<Output = Result<T>>>(
        &self,
        name: &str,
        read: impl Fn(ActiveIndex) -> Fut,
    ) -> Result<T> {
        let cached = self.active_index(name).await?;
        let error = match read(cached.clone()).await {
            Err(error) if error.kind == ErrorKind::TooOld => error,
            result => return result,
        };
        self.shared.indexes.lock().remove(name);
        let current = self.active_index(name).await?;
        if current.id == cached.id {
            Err(error)
        } else {
            read(current).await
        }
    }

    async fn active_index(&self, name: &str) -> Result<ActiveIndex> {
        if let Some(active) = self.shared.indexes.lock().get(name) {
            return Ok(active.clone());
        }
        let record = self.require_index(name).await?;
        let Some(version) = record.active else {
            if record.dropped {
                return Err(Error::invalid(format!("index {name} was dropped")));
            }
            return Err(not_built(name));
        };

        let spec = version.spec.unwrap_or_default();
        let active = ActiveIndex {
            id: (record.id, version.number),
            is_unique: spec.kind == IndexKind::Unique.name(),
            prefix: spec.prefix,
            stored_watermark: Timestamp::ZERO,
        };
        self.shared
            .indexes
            .lock()
            .insert(name.to_owned(), active.clone());
        Ok(active)
    }

    /// Waits until an index has the `wanted` writes. Returns a request whose result includes them.
    ///
    /// There are two watermarks. The *stored* one is written with the index, and an ordinary read reports it. The
    /// projector may know a higher one, because it has seen that the later writes didn't change the index. If only that
    /// one is high enough, the returned request carries it, with the timestamp at which to read the index.
    async fn wait_for_index(
        &self,
        name: &str,
        index: &ActiveIndex,
        mut request: v1::IndexQuery,
        wanted: AwaitedWrites,
    ) -> Result<v1::IndexQuery> {
        if !matches!(wanted, AwaitedWrites::UpTo(Timestamp::ZERO)) {
            // A stale read could see the index as it was before it had these writes.
            request.max_staleness_ms = None;
        }
        let reach = match wanted {
            AwaitedWrites::UpTo(ts) if ts <= index.stored_watermark => return Ok(request),
            AwaitedWrites::UpTo(ts) => RequestKind::ReachTs(ts.0),
            AwaitedWrites::Latest => RequestKind::ReachLatest(true),
        };
        let reply = self.index_version_request(index.id, reach).await?;
        let reached = expect_reply!(reply, ReplyKind::Reached)?;
        // Remember the stored watermark, so that later queries don't have to ask again.
        let stored = Timestamp(reached.stored_watermark);
        if let Some(cached) = self.shared.indexes.lock().get_mut(name)
            && cached.id == index.id
        {
            cached.stored_watermark = cached.stored_watermark.max(stored);
        }
        if !matches!(wanted, AwaitedWrites::UpTo(ts) if ts <= stored) {
            request.read_ts = reached.read_ts;
            request.watermark = reached.watermark;
        }
        Ok(request)
    }

    async fn query_version(
        &self,
        id: (u64, u32),
        request: v1::IndexQuery,
    ) -> Result<v1::IndexPage> {
        expect_reply!(
            self.index_version_request(id, RequestKind::Query(request))
                .await?,
            ReplyKind::Page
        )
    }

    /// Adds the values of the rows at the page's watermark. If they are too large, returns a shorter page.
    async fn add_rows(
        &self,
        id: (u64, u32),
        mut request: v1::IndexQuery,
        mut page: v1::IndexPage,
    ) -> Result<v1::IndexPage> {
        let keys: Vec<Bytes> = page
            .items
            .iter()
            .filter_map(|item| item.key.clone())
            .collect();
        let records = self
            .get_first_at(&keys, Timestamp(page.watermark), PORTABLE_REPLY_BYTES)
            .await?;
        if records.len() < keys.len() {
            // Repeat the query at the same timestamp with a lower limit, to get the token for the rest.
            request.limit = records.len() as u32;
            if request.page_token.is_empty() {
                request.read_ts = page.read_ts;
                request.watermark = page.watermark;
                request.max_staleness_ms = None;
            }
            page = self.query_version(id, request).await?;
        }
        let items_with_keys = page.items.iter_mut().filter(|item| item.key.is_some());
        for (item, record) in items_with_keys.zip(records) {
            item.value = record.map(|record| record.value);
        }
        // A row that the index still lists is missing only if it has expired.
        page.items
            .retain(|item| item.key.is_none() || item.value.is_some());
        Ok(page)
    }
}

/// Fails if the index contained a row that had expired at the timestamp `at`. Waiting can't change an old snapshot.
fn check_no_expired_row(name: &str, page: &v1::IndexPage, at: Timestamp) -> Result<()> {
    match page.first_expiry_ts.map(Timestamp) {
        Some(expiry) if expiry <= at => Err(Error::invalid(format!(
            "at {at}, index {name} still contained a row that had expired at {expiry}: query it without a read \
             timestamp, or set `allow_stale` to accept expired rows"
        ))),
        _ => Ok(()),
    }
}
