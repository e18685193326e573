//! The "hot" shard and its leader. The hot shard contains more of the benchmark's keys than any other shard.
//! Some measurements read only keys in this shard.

use std::ops::Range;
use std::time::Duration;

use kvorum_protocol::v1;
use kvorum_types::codec::keyspace;

use crate::data::key;
use crate::{KEYS, Result};

/// The id of the shard that contains the shard map and assigns timestamps.
const SYSTEM_SHARD: u64 = 0;
/// The maximum number of requests for the shard map. The requests end earlier if the map names the leaders of
/// both the hot shard and the system shard.
const MAX_ATTEMPTS: u32 = 50;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Debug)]
pub struct HotShard {
    pub id: u64,
    /// Each key of the benchmark has a number (see [`key`]). This shard contains the keys with these
    /// numbers.
    pub keys: Range<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Leaders {
    pub hot: u64,
    pub system: u64,
}

impl HotShard {
    /// Returns the shard that contains the most keys of the benchmark.
    pub async fn choose(client: &kvorum::Client) -> Result<Self> {
        let map = client.connection().map().await?;
        let shards = map
            .shards
            .into_iter()
            .filter_map(|placement| placement.shard);
        let candidates = shards.map(|shard| Self {
            id: shard.id,
            keys: keys_in(&shard),
        });
        let hot = candidates.max_by_key(|shard| (shard.keys.end - shard.keys.start, shard.id));
        hot.filter(|shard| !shard.keys.is_empty())
            .ok_or_else(|| "no shard contains any of the keys".into())
    }

    pub async fn leaders(&self, client: &kvorum::Client) -> Result<Leaders> {
        for _ in 0..MAX_ATTEMPTS {
            let map = client.connection().map().await?;
            if let (Some(hot), Some(system)) = (leader(&map, self.id), leader(&map, SYSTEM_SHARD)) {
                return Ok(Leaders { hot, system });
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Err(format!(
            "the shard map has no leader for shard {} or for the system shard",
            self.id
        )
        .into())
    }
}

impl Leaders {
    /// Returns a node that leads neither the hot shard nor the system shard.
    pub fn idle_follower(self, nodes: &[u64]) -> Result<u64> {
        let leads = |node: u64| node == self.hot || node == self.system;
        nodes
            .iter()
            .copied()
            .find(|node| !leads(*node))
            .ok_or_else(|| "every node leads the hot shard or the system shard".into())
    }
}

fn leader(map: &v1::GetMapReply, id: u64) -> Option<u64> {
    let has_id =
        |placement: &&v1::Placement| placement.shard.as_ref().is_some_and(|shard| shard.id == id);
    map.shards
        .iter()
        .find(has_id)
        .map(|placement| placement.leader)
        .filter(|node| *node != 0)
}

/// Returns the numbers of the keys that a shard contains (see [`HotShard::keys`]). They are consecutive,
/// because the keys are sorted by number.
fn keys_in(shard: &v1::Shard) -> Range<u64> {
    let is_in = |number: &u64| {
        let key = keyspace::user_key(key(*number).as_bytes());
        key >= shard.start && shard.end.as_ref().is_none_or(|end| key < *end)
    };
    match (0..KEYS).find(is_in) {
        Some(first) => first..first + (first..KEYS).take_while(is_in).count() as u64,
        None => 0..0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shard(id: u64, start: &str, end: Option<&str>) -> v1::Shard {
        let internal = |key: &str| keyspace::user_key(key.as_bytes());
        v1::Shard {
            id,
            start: internal(start),
            end: end.map(internal),
            ..Default::default()
        }
    }

    #[test]
    fn a_shard_holds_the_keys_of_its_range() {
        let first = shard(1, "", Some(&key(70)));
        let last = shard(2, &key(70), None);
        assert_eq!((keys_in(&first), keys_in(&last)), (0..70, 70..KEYS));
        assert!(keys_in(&shard(3, "x", None)).is_empty());
        let system = v1::Shard {
            start: [0].to_vec().into(),
            end: Some([1].to_vec().into()),
            ..first
        };
        assert!(keys_in(&system).is_empty());
    }

    #[test]
    fn the_slow_node_leads_neither_shard() {
        for (leaders, slow) in [((1, 1), 2), ((1, 2), 3), ((2, 1), 3), ((3, 1), 2)] {
            let leaders = Leaders {
                hot: leaders.0,
                system: leaders.1,
            };
            assert_eq!(
                leaders
                    .idle_follower(&[1, 2, 3])
                    .expect("a node that leads neither shard"),
                slow
            );
        }
        assert!(
            Leaders { hot: 1, system: 2 }
                .idle_follower(&[1, 2])
                .is_err()
        );
    }
}
