//! The [`Ranking`]s of the full-text searches whose pages are being read from this node.
//!
//! A ranking depends only on the index rows at one timestamp, so it never becomes outdated. A page that finds none
//! computes it again, so the pages of a search can come from any node, in any order.

use std::sync::Arc;

use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;
use tokio_util::task::AbortOnDropHandle;

use crate::tuning::{MAX_RANKING_AGE, RANKING_SHARE_DIVISOR};
use kvorum_index_core::{IndexVersionId, Ranking};
use kvorum_memory::{MemoryAccount, MemoryLimit, Purpose, Reservation};
use kvorum_platform::task::spawn;
use kvorum_types::Timestamp;

/// The memory of an entry without its ranking and its query. Most of it is the task that removes the entry.
const ENTRY_OVERHEAD_BYTES: usize = 1024;

/// Everything that determines the hits of a search.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct SearchId {
    pub version: IndexVersionId,
    pub read_ts: Timestamp,
    /// The whole text, and not its digest, so that a collision can't give one client the hits of another.
    pub query: Arc<str>,
    pub allows_incomplete: bool,
}

struct CachedRanking {
    ranking: Arc<Ranking>,
    memory: Reservation,
    _expiry: AbortOnDropHandle<()>,
}

#[derive(Clone)]
struct RankingWeighter;

impl Weighter<SearchId, CachedRanking> for RankingWeighter {
    fn weight(&self, _: &SearchId, cached: &CachedRanking) -> u64 {
        cached.memory.size_bytes() as u64
    }
}

/// Clones share their entries.
#[derive(Clone)]
pub struct RankingCache {
    entries: Arc<Mutex<Cache<SearchId, CachedRanking, RankingWeighter>>>,
    account: MemoryAccount,
}

impl RankingCache {
    pub fn new(limit: &MemoryLimit) -> Self {
        let account = limit.node_account().clone();
        let max_bytes = account.max_bytes() / RANKING_SHARE_DIVISOR;
        let entries = Cache::with_weighter(max_bytes as u64, RankingWeighter);
        Self {
            entries: Arc::new(Mutex::new(entries)),
            account,
        }
    }

    pub fn get(&self, search: &SearchId) -> Option<Arc<Ranking>> {
        Some(self.entries.lock().get(search)?.ranking.clone())
    }

    pub fn insert(&self, search: SearchId, ranking: Arc<Ranking>) {
        let mut memory = self.account.reservation(Purpose::Caches);
        memory.force_size(ranking.size_bytes() + search.query.len() + ENTRY_OVERHEAD_BYTES);

        let entries = Arc::downgrade(&self.entries);
        let expired = search.clone();
        let expiry = spawn(async move {
            tokio::time::sleep(MAX_RANKING_AGE).await;
            if let Some(entries) = entries.upgrade() {
                entries.lock().remove(&expired);
            }
        });
        let cached = CachedRanking {
            ranking,
            memory,
            _expiry: AbortOnDropHandle::new(expiry),
        };
        self.entries.lock().insert(search, cached);
    }

    pub fn remove(&self, search: &SearchId) {
        self.entries.lock().remove(search);
    }
}
