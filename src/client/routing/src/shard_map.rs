//! The cached shard map, how it is fetched, and the links to the nodes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::RwLock;
use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep};

use crate::endpoints::{choose_cluster, fetch_map, no_map_error};
use crate::router::{Destination, RequestTarget, ShardRouter};
use crate::tuning::{MAP_HEDGE_DELAY, MAP_REFRESH_TIMEOUT, MIN_MAP_REFRESH_PAUSE};
use crate::{ConnectionState, Dialer, Link};
use kvorum_pacing::Backoff;
use kvorum_protocol::v1;
use kvorum_types::{ClusterId, Error, ErrorKind, Moved, NodeId, Result, ShardId};

/// A link, and the address for which it was created.
type AddressedLink = (Arc<str>, Arc<dyn Link>);

pub struct MapCache {
    dialer: Arc<dyn Dialer>,
    endpoints: Vec<Arc<str>>,
    router: RwLock<Arc<ShardRouter>>,
    links: RwLock<BTreeMap<NodeId, AddressedLink>>,
    /// The id of the expected cluster. If the options don't specify one, this is the cluster of most
    /// endpoints.
    cluster: OnceLock<String>,
    refreshing: AtomicBool,
    is_denied_everywhere: AtomicBool,
}

impl MapCache {
    pub fn new(
        dialer: Arc<dyn Dialer>,
        endpoints: Vec<Arc<str>>,
        expected: Option<ClusterId>,
    ) -> Self {
        let cluster = match expected {
            Some(expected) => OnceLock::from(expected.to_string()),
            None => OnceLock::new(),
        };
        Self {
            dialer,
            endpoints,
            router: RwLock::default(),
            links: RwLock::default(),
            cluster,
            refreshing: AtomicBool::new(false),
            is_denied_everywhere: AtomicBool::new(false),
        }
    }

    /// Replaces the cached map with that of another client of the same cluster.
    pub fn start_from(&self, other: &Self) {
        *self.router.write() = other.router();
    }

    pub fn dialer(&self) -> &dyn Dialer {
        &*self.dialer
    }

    pub fn cluster_id(&self) -> String {
        self.cluster.get().cloned().unwrap_or_default()
    }

    pub fn router(&self) -> Arc<ShardRouter> {
        Arc::clone(&self.router.read())
    }

    pub fn pick(
        &self,
        destination: Destination<'_>,
        tried: &[NodeId],
        salt: usize,
    ) -> Option<RequestTarget> {
        self.router.read().pick(destination, tried, salt)
    }

    /// Returns the link to a node. Creates it if there is none, or if the node's address has changed.
    pub fn link(&self, target: &RequestTarget) -> Arc<dyn Link> {
        let find = |links: &BTreeMap<NodeId, AddressedLink>| {
            links
                .get(&target.node)
                .filter(|(addr, _)| *addr == target.addr)
                .map(|(_, link)| Arc::clone(link))
        };
        if let Some(link) = find(&self.links.read()) {
            return link;
        }

        let mut links = self.links.write();
        let to = crate::NodeAddress {
            cluster_id: self.cluster_id(),
            node: target.node,
            addr: target.addr.clone(),
        };
        // Search again, because another caller may have created the link between the two locks.
        let link = find(&links).unwrap_or_else(|| self.dialer.link(&to));
        links.insert(to.node, (to.addr, Arc::clone(&link)));
        link
    }

    /// Updates the map from a `Moved` error. Returns whether the error names the shard's leader.
    pub fn apply_hint(&self, shard: Option<ShardId>, moved: &Moved) -> bool {
        Arc::make_mut(&mut *self.router.write()).apply_hint(shard, moved)
    }

    pub fn forget_leader(&self, shard: ShardId, node: NodeId) {
        Arc::make_mut(&mut *self.router.write()).forget_leader(shard, node);
    }

    /// Fetches the map. Retries until a node provides it or the deadline passes.
    pub async fn fetch_until(&self, until: Instant) -> Result<v1::GetMapReply> {
        // Retry only if there is enough time for another attempt. Otherwise, return the last error, because it is
        // more specific than a timeout.
        let has_time =
            || Instant::now() + Backoff::REQUEST.ceiling(u32::MAX) + MIN_MAP_REFRESH_PAUSE < until;
        Backoff::REQUEST
            .retry(
                || self.fetch(until),
                |error| error.kind == ErrorKind::Unavailable && has_time(),
            )
            .await
    }

    /// Fetches the map. The first successful call chooses the cluster, unless the options specify it.
    pub async fn fetch(&self, until: Instant) -> Result<v1::GetMapReply> {
        self.fetch_avoiding(None, until).await
    }

    /// Like [`fetch`](Self::fetch), but asks the node at the address `avoided` last.
    async fn fetch_avoiding(
        &self,
        avoided: Option<&str>,
        until: Instant,
    ) -> Result<v1::GetMapReply> {
        if self.cluster.get().is_none() {
            let map = choose_cluster(self.dialer(), &self.endpoints, until)
                .await?
                .map;
            self.install(&map)?;
            return Ok(map);
        }
        let map = self.fetch_from_any(avoided, until).await;
        let is_denied = map
            .as_ref()
            .is_err_and(|error| error.kind == ErrorKind::Denied);
        self.is_denied_everywhere
            .store(is_denied, Ordering::Relaxed);
        map
    }

    /// Whether all nodes have denied the last request for the map, for example because another cluster has replaced
    /// this one.
    pub fn is_denied_everywhere(&self) -> bool {
        self.is_denied_everywhere.load(Ordering::Relaxed)
    }

    /// Requests the map from one node after the other until one of them provides it, and caches it. The next node is
    /// asked when a request fails, or after `MAP_HEDGE_DELAY` without a reply. Earlier requests keep running.
    async fn fetch_from_any(
        &self,
        avoided: Option<&str>,
        until: Instant,
    ) -> Result<v1::GetMapReply> {
        let mut candidates = self.candidates();
        // The sort is stable, so it only moves the avoided address to the end.
        candidates.sort_by_key(|addr| Some(&**addr) == avoided);
        let mut rest = candidates.into_iter().peekable();
        let mut requests = FuturesUnordered::new();
        let mut failures = Vec::new();
        loop {
            match rest.next() {
                Some(addr) => requests.push(fetch_map(self.dialer(), addr, until)),
                None if requests.is_empty() => return Err(no_map_error(failures)),
                None => {}
            }
            tokio::select! {
                Some((addr, reply)) = requests.next() => {
                    match reply.and_then(|map| self.install(&map).map(|()| map)) {
                        Ok(map) => return Ok(map),
                        Err(error) => failures.push((addr, error)),
                    }
                }
                () = sleep(MAP_HEDGE_DELAY), if rest.peek().is_some() => {}
            }
        }
    }

    /// Returns the addresses to ask for the map: the known nodes in random order, alternating with the remaining
    /// endpoints. Behind a proxy, only an endpoint replies.
    fn candidates(&self) -> Vec<Arc<str>> {
        let mut addresses: Vec<_> = self.router.read().addresses().map(Arc::clone).collect();
        addresses.shuffle(&mut kvorum_platform::rng());
        for (nth, endpoint) in self.endpoints.iter().enumerate() {
            if !addresses.contains(endpoint) {
                // The endpoints take the positions 1, 3, 5 and so on, or go to the end if the list is shorter.
                addresses.insert(addresses.len().min(2 * nth + 1), Arc::clone(endpoint));
            }
        }
        addresses
    }

    /// Replaces the cached map. Fails if the new map is from another cluster.
    fn install(&self, map: &v1::GetMapReply) -> Result<()> {
        let expected = self.cluster.get_or_init(|| map.cluster_id.clone());
        if *expected != map.cluster_id {
            return Err(Error::denied(format!(
                "the node belongs to cluster {}, but cluster {expected} is expected: connect to a node of \
                 that cluster",
                map.cluster_id
            )));
        }
        let mut router = self.router.write();
        let new = ShardRouter::from_map(map, &router)?;
        self.links
            .write()
            .retain(|node, (addr, _)| new.address_of(*node) == Some(addr));
        *router = Arc::new(new);
        Ok(())
    }
}

impl ConnectionState {
    /// Refreshes the map in the background, unless a refresh is already running. `suspect` is asked last.
    pub fn refresh_map(self: &Arc<Self>, suspect: Option<&RequestTarget>) {
        if self.map.refreshing.swap(true, Ordering::AcqRel) {
            return;
        }

        let shared = Arc::clone(self);
        let avoided = suspect.map(|target| Arc::clone(&target.addr));
        tokio::spawn(async move {
            if let Err(error) = shared
                .map
                .fetch_avoiding(avoided.as_deref(), Instant::now() + MAP_REFRESH_TIMEOUT)
                .await
            {
                tracing::debug!(%error, "the shard map could not be refreshed");
            }
            sleep(MIN_MAP_REFRESH_PAUSE).await;
            shared.map.refreshing.store(false, Ordering::Release);
            shared.replicas.retain(&shared.map.router().nodes());
        });
    }
}
