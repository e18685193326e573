//! Chooses the cluster of a new client. Its endpoints can disagree, for example after a node has lost its disk and
//! has created a new cluster.
//!
//! ```text
//! endpoint 1   endpoint 2   endpoint 3      result
//! cluster A    cluster A    not asked       A
//! cluster B    cluster A    cluster A       A
//! cluster A    down         down            A
//! cluster B    cluster A    down            denied
//! ```

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout_at};

use crate::Dialer;
use crate::tuning::{MAP_HEDGE_DELAY, STRANGER_TIMEOUT};
use kvorum_protocol::v1::GetMapReply;
use kvorum_types::{Error, ErrorKind, Result};

/// The cluster to which most endpoints belong.
pub struct ChosenCluster {
    /// The map from the first of these endpoints.
    pub map: GetMapReply,
    /// The endpoints that have replied as members of this cluster.
    pub endpoints: Vec<Arc<str>>,
}

/// Asks the endpoints for their clusters, until a majority agrees or no more replies are expected.
///
/// # Errors
/// `Denied` if no cluster has a majority of the replies. If there is no reply, the errors of all endpoints.
pub async fn choose_cluster(
    dialer: &dyn Dialer,
    endpoints: &[Arc<str>],
    until: Instant,
) -> Result<ChosenCluster> {
    let endpoints = without_duplicates(endpoints);
    let majority = endpoints.len() / 2 + 1;
    let mut rest = endpoints.iter();
    let mut requests = FuturesUnordered::new();
    let mut replies = EndpointReplies::default();
    let mut failures = Vec::new();
    while replies.most_votes() < majority {
        // Ask only as many endpoints as could complete a majority.
        while replies.most_votes() + requests.len() < majority
            && let Some(addr) = rest.next()
        {
            requests.push(fetch_map(dialer, addr.clone(), until));
        }

        // Wait for a reply. If none arrives in time, ask one more endpoint. If all have been asked, accept the *winner*:
        // the cluster with a majority of the replies so far. Without a winner, keep waiting.
        let has_asked_all = rest.as_slice().is_empty();
        let delay = if has_asked_all {
            replies.final_wait(endpoints.len())
        } else {
            MAP_HEDGE_DELAY
        };
        tokio::select! {
            reply = requests.next() => match reply {
                Some((addr, Ok(map))) => replies.maps.push((addr, map)),
                Some((addr, Err(error))) => failures.push((addr, error)),
                // All endpoints have replied or failed.
                None => break,
            },
            () = sleep(delay) => match rest.next() {
                Some(addr) => requests.push(fetch_map(dialer, addr.clone(), until)),
                None if replies.winner().is_some() => break,
                None => {}
            },
        }
    }

    if replies.maps.is_empty() {
        return Err(no_map_error(failures));
    }
    replies
        .maps
        .sort_by_key(|(addr, _)| endpoints.iter().position(|endpoint| endpoint == addr));
    replies.decide()
}

fn without_duplicates(endpoints: &[Arc<str>]) -> Vec<Arc<str>> {
    let mut distinct = Vec::new();
    for addr in endpoints {
        if !distinct.contains(addr) {
            distinct.push(addr.clone());
        }
    }
    distinct
}

/// The replies so far. Each is a vote for the cluster of its endpoint.
#[derive(Default)]
struct EndpointReplies {
    /// The address of each endpoint that has replied, with its map.
    maps: Vec<(Arc<str>, GetMapReply)>,
}

impl EndpointReplies {
    fn members(&self, cluster: &str) -> impl Iterator<Item = &Arc<str>> {
        self.maps
            .iter()
            .filter(move |(_, map)| map.cluster_id == cluster)
            .map(|(addr, _)| addr)
    }

    fn most_votes(&self) -> usize {
        self.maps
            .iter()
            .map(|(_, map)| self.members(&map.cluster_id).count())
            .max()
            .unwrap_or(0)
    }

    /// Returns a map of the cluster that has a majority of the replies so far.
    fn winner(&self) -> Option<&GetMapReply> {
        self.maps
            .iter()
            .map(|(_, map)| map)
            .find(|map| 2 * self.members(&map.cluster_id).count() > self.maps.len())
    }

    /// Returns how long to wait for silent endpoints after all have been asked. If the winner has fewer nodes than there
    /// are endpoints, the silent ones may belong to another cluster and outvote it, so they get more time.
    fn final_wait(&self, endpoint_count: usize) -> Duration {
        match self.winner() {
            Some(map) if map.nodes.len() >= endpoint_count => MAP_HEDGE_DELAY,
            _ => STRANGER_TIMEOUT,
        }
    }

    fn decide(&self) -> Result<ChosenCluster> {
        let clusters: Vec<_> = self
            .maps
            .iter()
            .map(|(addr, map)| format!("{addr}: {}", map.cluster_id))
            .collect();
        let disagreement = format!(
            "the endpoints belong to different clusters ({})",
            clusters.join("; ")
        );
        let map = self.winner().ok_or_else(|| {
            Error::denied(format!(
                "{disagreement}, and none of them has a majority. Nothing was done: correct the endpoints, or set the \
                 id of the cluster, for example in KVORUM_CLUSTER_ID"
            ))
        })?;
        let endpoints: Vec<_> = self.members(&map.cluster_id).cloned().collect();
        if endpoints.len() < self.maps.len() {
            tracing::warn!("{disagreement}: using the cluster of the majority");
        }

        Ok(ChosenCluster {
            map: map.clone(),
            endpoints,
        })
    }
}

/// Requests the map from one node. Returns the address together with the result.
pub async fn fetch_map(
    dialer: &dyn Dialer,
    addr: Arc<str>,
    until: Instant,
) -> (Arc<str>, Result<GetMapReply>) {
    let reply = match timeout_at(until, dialer.map(&addr)).await {
        Ok(Ok(map)) if map.cluster_id.is_empty() => Err(Error::unavailable(
            "the node doesn't belong to a cluster yet: create one with `kvorum cluster init`",
        )),
        Ok(reply) => reply,
        Err(_) => Err(Error::unavailable("no reply within the deadline")),
    };
    (addr, reply)
}

/// Returns the error for a client that couldn't get the shard map from any node. It is `Denied` if all nodes
/// belong to another cluster, and `Invalid` if none of the addresses is the gRPC port of a node. Otherwise,
/// it is `Unavailable`, and a retry may succeed.
pub fn no_map_error(failures: Vec<(Arc<str>, Error)>) -> Error {
    let all_are =
        |kind| !failures.is_empty() && failures.iter().all(|(_, error)| error.kind == kind);
    let kind = if all_are(ErrorKind::Denied) {
        ErrorKind::Denied
    } else if all_are(ErrorKind::Invalid) {
        ErrorKind::Invalid
    } else {
        ErrorKind::Unavailable
    };
    let details: Vec<_> = failures
        .iter()
        .map(|(addr, error)| format!("{addr}: {error}"))
        .collect();
    Error::new(
        kind,
        format!("no node provided the shard map ({})", details.join("; ")),
    )
}

#[cfg(test)]
mod tests {
    use futures::future::BoxFuture;

    use super::*;
    use crate::Link;
    use kvorum_protocol::v1::GetStatusReply;

    /// The node at `CLUSTER:DELAY` replies after this number of milliseconds. All other nodes are down.
    struct DelayedMaps;

    impl Dialer for DelayedMaps {
        fn link(&self, _: &crate::NodeAddress) -> Arc<dyn Link> {
            unreachable!("only maps are requested")
        }

        fn map(&self, addr: &str) -> BoxFuture<'static, Result<GetMapReply>> {
            let addr = addr.to_owned();
            Box::pin(async move {
                let (cluster, delay_ms) = addr
                    .split_once(':')
                    .ok_or_else(|| Error::unavailable("down"))?;
                sleep(Duration::from_millis(delay_ms.parse().expect("a number"))).await;
                Ok(GetMapReply {
                    cluster_id: cluster.to_owned(),
                    ..GetMapReply::default()
                })
            })
        }

        fn status(&self, _: &str) -> BoxFuture<'static, Result<GetStatusReply>> {
            unreachable!("only maps are requested")
        }
    }

    #[tokio::test]
    async fn the_majority_wins_even_if_it_is_slower() {
        for (endpoints, expected) in [
            ("b:0 a:400 a:800", Ok("a")),
            ("b:0 b:0 b:0 a:1 a:2", Ok("a")),
            ("b:99999 down a:0", Ok("a")),
            ("b:0 a:400 down", Err(ErrorKind::Denied)),
            ("a:0 b:0 c:0", Err(ErrorKind::Denied)),
            ("down", Err(ErrorKind::Unavailable)),
        ] {
            let addresses: Vec<Arc<str>> = endpoints.split(' ').map(Arc::from).collect();
            let chosen = choose_cluster(
                &DelayedMaps,
                &addresses,
                Instant::now() + Duration::from_secs(60),
            )
            .await;
            let found = chosen
                .as_ref()
                .map(|chosen| &*chosen.map.cluster_id)
                .map_err(|error| error.kind);
            assert_eq!(found, expected, "{endpoints}");
        }
    }
}
