//! A list of sagas, read page by page from all shards at one timestamp.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::Connection;
use crate::request::expect_reply;
use crate::tuning::PAGE_SAGAS;
use kvorum_protocol::v1::saga_reply::What as ReplyKind;
use kvorum_protocol::v1::saga_request::What as RequestKind;
use kvorum_protocol::v1::{self, SagaFilter, SagaView};
use kvorum_types::Result;
use kvorum_types::codec::keyspace;

/// The sagas that match a filter, at one timestamp. Created by [`Connection::sagas`].
pub struct SagaList {
    client: Connection,
    filter: SagaFilter,
    at_ts: u64,
    /// The start of the next page, or `None` at the end.
    next: Option<Bytes>,
    page: VecDeque<SagaView>,
}

impl Connection {
    /// Returns the sagas that match a filter, in no particular order.
    pub fn sagas(&self, filter: SagaFilter) -> SagaList {
        let next = Some(keyspace::partitioned_range().start);
        SagaList {
            client: self.clone(),
            filter,
            at_ts: 0,
            next,
            page: VecDeque::new(),
        }
    }
}

impl SagaList {
    /// Returns the next saga, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<SagaView>> {
        loop {
            if let Some(saga) = self.page.pop_front() {
                return Ok(Some(saga));
            }
            let Some(key) = self.next.clone() else {
                return Ok(None);
            };

            let page = v1::SagaListPage {
                filter: Some(self.filter.clone()),
                limit: PAGE_SAGAS,
                at_ts: self.at_ts,
            };
            let reply = self
                .client
                .saga_request_at(&key, RequestKind::List(page))
                .await?;
            let page = expect_reply!(reply, ReplyKind::Page)?;
            self.at_ts = page.at_ts;
            self.page = page.sagas.into();
            self.next = Some(page.next).filter(|next| !next.is_empty());
        }
    }

    /// Omits the sagas that were started before `unix_ms` from the pages that have not been read yet. Nodes skip such
    /// sagas much faster than they return them.
    pub fn skip_older_than(&mut self, unix_ms: u64) {
        self.filter.from_unix_ms = self.filter.from_unix_ms.max(unix_ms);
    }

    /// Returns the `count` sagas that were started last, newest first. This reads all sagas that match the
    /// filter, but keeps only `count` of them in memory.
    pub async fn newest(mut self, count: usize) -> Result<Vec<SagaView>> {
        let mut newest = TopNSagas {
            count,
            sagas: BTreeMap::new(),
        };
        let mut largest_bytes = 0;
        while count > 0
            && let Some(saga) = self.next().await?
        {
            // On a node, reserve memory as if all kept sagas had the size of the largest one.
            let reserved_bytes = largest_bytes * newest.sagas.len();
            largest_bytes =
                largest_bytes.max(size_of::<SagaView>() + prost::Message::encoded_len(&saga));
            newest.add(saga);
            kvorum_memory::charge(largest_bytes * newest.sagas.len() - reserved_bytes)?;
            // Sagas that are older than all kept sagas can't be in the result. Exclude them from the
            // following pages.
            self.skip_older_than(newest.oldest_unix_ms());
        }
        Ok(newest.sagas.into_values().rev().collect())
    }

    /// Returns all remaining sagas.
    pub async fn all(mut self) -> Result<Vec<SagaView>> {
        let mut all = Vec::new();
        while let Some(saga) = self.next().await? {
            all.push(saga);
        }
        Ok(all)
    }
}

/// Keeps the `count` newest of the added sagas, sorted by start time and id.
struct TopNSagas {
    count: usize,
    sagas: BTreeMap<(u64, String), SagaView>,
}

impl TopNSagas {
    fn add(&mut self, saga: SagaView) {
        self.sagas
            .insert((saga.created_unix_ms, saga.id.clone()), saga);
        if self.sagas.len() > self.count {
            self.sagas.pop_first();
        }
    }

    /// Returns the start time of the oldest saga that is kept, or 0 while there are fewer than `count`. Sagas
    /// that were started earlier can be ignored.
    fn oldest_unix_ms(&self) -> u64 {
        if self.sagas.len() < self.count {
            return 0;
        }
        let oldest = self.sagas.keys().next();
        oldest.map_or(0, |(created_ms, _)| *created_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_sagas_are_kept_in_any_order() {
        let mut newest = TopNSagas {
            count: 3,
            sagas: BTreeMap::new(),
        };
        let mut from = Vec::new();
        for (created_unix_ms, id) in [(5, "e"), (1, "a"), (7, "g"), (7, "f"), (3, "c"), (9, "i")] {
            newest.add(SagaView {
                id: id.to_owned(),
                created_unix_ms,
                ..SagaView::default()
            });
            from.push(newest.oldest_unix_ms());
        }
        let ids: Vec<String> = newest.sagas.into_values().map(|saga| saga.id).collect();
        assert_eq!(ids, ["f", "g", "i"]);
        assert_eq!(from, [0, 0, 1, 5, 5, 7]);
    }
}
