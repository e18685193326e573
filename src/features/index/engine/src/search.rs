//! Runs a full-text search: reads the index rows that its [`SearchReader`] asks for, and collects the *hits*, the best
//! matches, into a page.

use std::collections::BTreeMap;

use bytes::Bytes;
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, timeout_at};

use crate::query::{PageResults, complete};
use crate::ranking_cache::SearchId;
use crate::store::IndexStore;
use crate::tuning::SMALL_SEARCH_BYTES;
use kvorum_index_core::{QueryPlan, SearchHit, SearchReader};
use kvorum_protocol::v1;
use kvorum_types::{Error, ReadAt, Result, Timestamp, limits};

/// A search begins small. Once it has become large, it keeps its permit until the page is complete.
enum SearchSize<'a> {
    Small,
    Large { _permit: SemaphorePermit<'a> },
}

/// Reads one page of a search.
pub struct SearchDriver<'a> {
    pub store: &'a IndexStore,
    pub plan: &'a QueryPlan,
    pub reader: SearchReader<'a>,
    pub id: SearchId,
    pub watermark: Timestamp,
    pub deadline: Instant,
}

impl<'a> SearchDriver<'a> {
    /// Returns a page with only its items, its token and the number of hits.
    pub async fn page(mut self) -> Result<v1::IndexPage> {
        let rankings = &self.store.rankings;
        let is_reused = rankings
            .get(&self.id)
            .is_some_and(|ranking| self.reader.reuse(ranking));

        // Search the segments, unless the page is ranked already. Hits appear only after all matches have been ranked.
        let mut hits = Vec::new();
        let mut size = SearchSize::Small;
        while hits.is_empty() && !self.reader.is_done() {
            hits = self.step(&mut size).await?;
        }

        // Add hits, and read further ones, until the page is large enough.
        let mut results = PageResults::new();
        let mut last = None;
        while !hits.is_empty() {
            last = if self.reader.needs_highlights() {
                self.move_with_excerpts(&mut hits, &mut results).await?
            } else {
                self.move_plain(&mut hits, &mut results).await?
            };
            if results.is_enough() {
                break;
            }
            if hits.is_empty() && !self.reader.is_done() {
                hits = self.step(&mut size).await?;
            }
        }

        // The next page continues after the last hit of this one.
        let token = last.and_then(|hit| {
            self.reader
                .page_token(&hit, self.id.read_ts, self.watermark)
        });
        if token.is_none() {
            rankings.remove(&self.id);
        } else if !is_reused && let Some(ranking) = self.reader.ranking() {
            rankings.insert(self.id, ranking.clone());
        }
        Ok(v1::IndexPage {
            total_hits: Some(self.reader.total_hits()),
            ..results.into_page(token)
        })
    }

    /// Reads the index rows that the reader needs next, passes them to it, and returns the hits that this yields, if any.
    async fn step(&mut self, size: &mut SearchSize<'a>) -> Result<Vec<SearchHit>> {
        let store = self.store;
        let keys = self.reader.keys();
        let mut stored = BTreeMap::new();
        let mut unread = &keys[..];
        let mut size_bytes = self.reader.processed_bytes();
        while !unread.is_empty() {
            let (_, records) = store
                .read_first(unread, ReadAt::Snapshot(self.id.read_ts), self.deadline)
                .await?;
            let count = records.len();
            for (key, record) in unread.iter().zip(records) {
                if let Some(record) = record {
                    size_bytes += record.value.len();
                    stored.insert(key.clone(), record.value);
                }
            }
            unread = unread.get(count..).unwrap_or_default();

            if size_bytes > SMALL_SEARCH_BYTES && matches!(size, SearchSize::Small) {
                *size = SearchSize::Large {
                    _permit: large_search_permit(store, self.deadline).await?,
                };
            }
        }
        if matches!(size, SearchSize::Small) {
            return self.reader.push(&stored);
        }
        store.parsing.run(|| self.reader.push(&stored)).await
    }

    /// Like [`move_plain`](Self::move_plain), but adds an excerpt from its user row to each hit. The read of these rows is limited in size, so
    /// it may cover only the first hits. The others stay in `hits` for the next call.
    async fn move_with_excerpts(
        &self,
        hits: &mut Vec<SearchHit>,
        results: &mut PageResults,
    ) -> Result<Option<SearchHit>> {
        let rows = {
            let keys: Vec<Bytes> = hits.iter().map(|hit| hit.entry.key.clone()).collect();
            let client = self.store.client().await?;
            client
                .connection()
                .get_first_at(&keys, self.watermark, limits::MAX_PAGE_BYTES)
                .await?
        };

        let mut last = None;
        for row in rows {
            let mut hit = hits.remove(0);
            if let Some(row) = row {
                self.store
                    .parse(row.value.len(), || {
                        self.reader.highlight(&mut hit, &row.value)
                    })
                    .await;
                tokio::task::yield_now().await;
            }
            complete(self.store, self.plan, &mut hit.entry, self.watermark).await?;
            results.push(Some(hit.entry.key.clone()), &hit.to_json());
            last = Some(hit);
            if results.is_enough() {
                break;
            }
        }
        Ok(last)
    }

    /// Moves hits from the front of `hits` to the results, until those are large enough. Returns the last one that it has
    /// moved.
    async fn move_plain(
        &self,
        hits: &mut Vec<SearchHit>,
        results: &mut PageResults,
    ) -> Result<Option<SearchHit>> {
        let mut last = None;
        while !hits.is_empty() {
            let mut hit = hits.remove(0);
            complete(self.store, self.plan, &mut hit.entry, self.watermark).await?;
            results.push(Some(hit.entry.key.clone()), &hit.to_json());
            last = Some(hit);
            if results.is_enough() {
                break;
            }
        }
        Ok(last)
    }
}

async fn large_search_permit(store: &IndexStore, deadline: Instant) -> Result<SemaphorePermit<'_>> {
    let Ok(Ok(permit)) = timeout_at(deadline, store.large_searches.acquire()).await else {
        return Err(Error::unavailable(
            "the node is busy with other large searches; try again",
        ));
    };
    Ok(permit)
}
