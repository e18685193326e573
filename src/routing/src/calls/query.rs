//! Executes queries of indexes.

use bytes::Bytes;

use super::index::not_built;
use crate::Connection;
use crate::request::expect_reply;
use kvorum_rpc::v1;
use kvorum_rpc::v1::index_version_reply::What as ReplyKind;
use kvorum_rpc::v1::index_version_request::What as RequestKind;
use kvorum_types::limits::PORTABLE_REPLY_BYTES;
use kvorum_types::{Error, ErrorKind, Result, Timestamp};

impl Connection {
    /// Returns a page of results that include all writes up to `at_least`. Ignores the request's `watermark`, because
    /// the sender may have set it to a wrong value.
    pub async fn query_index(
        &self,
        name: &str,
        request: v1::IndexQuery,
        at_least: Timestamp,
    ) -> Result<v1::IndexPage> {
        let request = v1::IndexQuery { watermark: 0, ..request };
        QueryCall { connection: self, name, request, at_least }.page().await
    }
}

#[derive(Clone)]
struct QueryCall<'a> {
    connection: &'a Connection,
    name: &'a str,
    request: v1::IndexQuery,
    at_least: Timestamp,
}

impl QueryCall<'_> {
    async fn page(&self) -> Result<v1::IndexPage> {
        if self.at_least > Timestamp::ZERO
            && (!self.request.page_token.is_empty() || self.request.read_ts > 0)
        {
            return Err(Error::invalid(
                "`at_least` can't be combined with a page token or a read timestamp, because these already \
                 determine the timestamp",
            ));
        }
        let mut active = self.active_version().await?;
        let page = match self.page_of(active).await {
            // The cached version may have been replaced, so retry with the current one.
            Err(error) if error.kind == ErrorKind::TooOld => {
                self.connection.shared.indexes.lock().remove(self.name);
                let current = self.active_version().await?;
                if current == active {
                    return Err(error);
                }
                active = current;
                self.page_of(current).await?
            }
            result => result?,
        };
        if self.request.with_rows { self.add_rows(active, page).await } else { Ok(page) }
    }

    /// Returns the id and the active version of the index.
    async fn active_version(&self) -> Result<(u64, u32)> {
        if let Some(active) = self.connection.shared.indexes.lock().get(self.name) {
            return Ok(*active);
        }
        let record = self.connection.require_index(self.name).await?;
        let Some(active) = &record.active else {
            return Err(if record.dropped {
                Error::invalid(format!("index {} was dropped", self.name))
            } else {
                not_built(self.name)
            });
        };
        let active = (record.id, active.number);
        self.connection.shared.indexes.lock().insert(self.name.to_owned(), active);
        Ok(active)
    }

    async fn page_of(&self, id: (u64, u32)) -> Result<v1::IndexPage> {
        let mut request = self.request.clone();
        if self.at_least > Timestamp::ZERO {
            // The node replies when the index has reached the timestamp.
            let reply =
                self.connection.index_version_request(id, RequestKind::ReachTs(self.at_least.0)).await?;
            let reached = expect_reply!(reply, ReplyKind::Reached)?;
            (request.read_ts, request.watermark) = (reached.read_ts, reached.watermark);
            request.max_staleness_ms = None;
        }
        let reply = self.connection.index_version_request(id, RequestKind::Query(request)).await?;
        expect_reply!(reply, ReplyKind::Page)
    }

    /// Adds the values of the rows at the page's watermark. If they are too large, returns a shorter page.
    async fn add_rows(&self, id: (u64, u32), mut page: v1::IndexPage) -> Result<v1::IndexPage> {
        let keys: Vec<Bytes> = page.items.iter().filter_map(|item| item.key.clone()).collect();
        let records =
            self.connection.get_first_at(&keys, Timestamp(page.watermark), PORTABLE_REPLY_BYTES).await?;
        if records.len() < keys.len() {
            // Repeat the query at the same timestamp with a lower limit, to get the token for the rest.
            let mut shorter = Self { at_least: Timestamp::ZERO, ..self.clone() };
            shorter.request.limit = records.len() as u32;
            if shorter.request.page_token.is_empty() {
                let request = &mut shorter.request;
                (request.read_ts, request.watermark) = (page.read_ts, page.watermark);
                request.max_staleness_ms = None;
            }
            page = shorter.page_of(id).await?;
        }
        for (item, record) in page.items.iter_mut().filter(|item| item.key.is_some()).zip(records) {
            item.value = record.map(|record| record.value);
        }
        Ok(page)
    }
}
