//! Writes, deletions and counts of ranges of items. Items are consecutive keys on both sides of a shard boundary.

use std::ops::Range;

use bytes::Bytes;
use kvorum::Error;
use kvorum_etcd::pb::kv_client::KvClient;
use kvorum_etcd::pb::{DeleteRangeRequest, RangeRequest};
use kvorum_types::KeyRange;
use kvorum_types::codec::keyspace;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::connection::{EtcdNodes, put, revision};
use crate::history::{Function, OpValue};
use crate::workload::{KeySpace, RequestOutcome, WorkloadRequest};

pub const ITEMS: i64 = 512;
/// etcd's limit for the operations in a transaction.
const MAX_FILL: i64 = 128;

pub fn argument(items: Range<i64>) -> OpValue {
    OpValue::fields([("from", items.start), ("to", items.end)])
}

/// Returns a request for a random range.
pub fn request(f: Function, rng: &mut SmallRng) -> WorkloadRequest {
    let a = rng.random_range(0..ITEMS);
    let b = rng.random_range(0..ITEMS);
    let from = a.min(b);
    let to = a.max(b) + 1;
    if f != Function::Fill {
        // The store deletes many keys in another way than a few, so both cases must be frequent.
        return WorkloadRequest::new(
            f,
            argument(if rng.random_bool(0.3) {
                0..ITEMS
            } else {
                from..to
            }),
        );
    }
    let value = rng.random_range(0..1_i64 << 53);
    WorkloadRequest::new(
        f,
        OpValue::fields([
            ("from", from),
            ("to", to.min(from + MAX_FILL)),
            ("value", value),
        ]),
    )
}

pub struct ItemKeys {
    /// The first bucket of a shard.
    bucket: u8,
}

impl ItemKeys {
    pub fn new(split_keys: &[String]) -> Self {
        Self {
            bucket: split_keys
                .first()
                .and_then(|key| u8::from_str_radix(key, 16).ok())
                .unwrap_or(1),
        }
    }

    /// Other keys have a slash after their bucket, so none of them is between two items.
    fn key(&self, keys: &KeySpace, item: i64) -> String {
        let (bucket, mark) = if item < ITEMS / 2 {
            (self.bucket - 1, '~')
        } else {
            (self.bucket, '-')
        };
        keys.key_in(&format!("{bucket:02x}{mark}"), &format!("i{item:03}"))
    }

    /// Returns the range of all items, with the keyspace prefix.
    pub fn stored_range(&self, keys: &KeySpace) -> KeyRange {
        let stored_key = |item| keyspace::user_key(self.key(keys, item).as_bytes());
        KeyRange::new(stored_key(0), Some(stored_key(ITEMS)))
    }

    /// Returns `key` and `range_end` for the argument of a request. Without an argument, they cover all keys.
    pub fn bounds(&self, nodes: &EtcdNodes, argument: &OpValue) -> [Bytes; 2] {
        if *argument == OpValue::Nil {
            return nodes.all_keys();
        }
        ["from", "to"].map(|name| self.key(&nodes.keys, argument.field(name)).into())
    }

    pub async fn perform(
        &self,
        nodes: &EtcdNodes,
        request: &WorkloadRequest,
    ) -> Result<RequestOutcome, Error> {
        let [key, range_end] = self.bounds(nodes, &request.value);
        let (keys, at) = match request.f {
            Function::Fill => {
                let [from, to, value] =
                    ["from", "to", "value"].map(|name| request.value.field(name));
                let puts = (from..to)
                    .map(|item| put(&self.key(&nodes.keys, item), value, 0))
                    .collect();
                (
                    to - from,
                    nodes.write_if(Vec::new(), puts).await?.unwrap_or_default(),
                )
            }
            Function::Delete => {
                let request = DeleteRangeRequest {
                    key,
                    range_end,
                    prev_kv: rand::random_bool(0.2),
                };
                let response = nodes
                    .call(|node| async { KvClient::new(node).delete_range(request).await })
                    .await?;
                (response.deleted, revision(response.header))
            }
            _ => {
                let request = RangeRequest {
                    key,
                    range_end,
                    limit: 1,
                    count_only: rand::random(),
                    ..Default::default()
                };
                let response = nodes
                    .call(|node| async { KvClient::new(node).range(request).await })
                    .await?;
                (response.count, revision(response.header))
            }
        };
        Ok(RequestOutcome::Ok(
            OpValue::fields([("keys", keys)]),
            Some(at.cast_unsigned()),
        ))
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;
    use crate::workload::split_keys;

    #[test]
    fn the_stored_range_crosses_a_shard_boundary_and_covers_every_deletion() {
        let keys = KeySpace::default();
        let split_keys = split_keys(4);
        let items = ItemKeys::new(&split_keys);
        let stored_range = items.stored_range(&keys);
        assert!(stored_range.contains(&keyspace::user_key(split_keys[0].as_bytes())));

        let mut rng = SmallRng::seed_from_u64(1);
        for _ in 0..1000 {
            let argument = request(Function::Delete, &mut rng).value;
            let bound =
                |name| keyspace::user_key(items.key(&keys, argument.field(name)).as_bytes());
            let deleted = KeyRange::new(bound("from"), Some(bound("to")));
            assert!(stored_range.covers(&deleted), "{argument:?}");
        }
    }
}
