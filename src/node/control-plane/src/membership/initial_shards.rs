//! Determines the shards of a new cluster from the split keys and the nodes. By default, one shard contains
//! everything. If the user keyspace is split, the other keyspaces have shards of their own. For example, with
//! three nodes:
//!
//! ```text
//! shard 0     system records
//! shards 1-3  user keys, split at "h" and "p"
//! shard 4     derived rows
//! shards 5-7  partitions
//! ```

use bytes::Bytes;

use kvorum_types::codec::keyspace;
use kvorum_types::{Epoch, Error, KeyRange, NodeId, Result, ShardDescriptor, ShardId, limits};

/// Checks the keys at which the user keyspace is split. Each of them is the first key of a new shard.
///
/// # Errors
///
/// `Invalid` if the split keys are not sorted and unique; if a split key is empty or too long; or if there are
/// more shards than [`limits::MAX_SHARDS`].
pub fn check_split_keys(keys: &[Bytes]) -> Result<()> {
    if keys.len() >= limits::MAX_SHARDS {
        return Err(Error::invalid(format!(
            "{} shards are more than the limit of {}",
            keys.len() + 1,
            limits::MAX_SHARDS
        )));
    }
    if let Some(key) = keys
        .iter()
        .find(|key| key.is_empty() || key.len() > limits::MAX_KEY_BYTES)
    {
        return Err(Error::invalid(format!(
            "a split key has {} bytes, but must have 1 to {}",
            key.len(),
            limits::MAX_KEY_BYTES
        )));
    }
    if let Some(pair) = keys.windows(2).find(|pair| pair[0] >= pair[1]) {
        return Err(Error::invalid(format!(
            "split keys must be sorted and unique: {:?} precedes {:?}",
            pair[0], pair[1]
        )));
    }
    Ok(())
}

/// Returns the split keys for `shards` shards, each with about the same number of sample keys. Without sample keys,
/// the first two characters of the keys are assumed to be evenly distributed digits and lower-case letters.
pub fn even_keys(shards: usize, mut sample: Vec<Bytes>) -> Result<Vec<Bytes>> {
    if shards == 0 || shards > limits::MAX_SHARDS {
        return Err(Error::invalid(format!(
            "the number of shards is {shards}, but must be from 1 to {}",
            limits::MAX_SHARDS
        )));
    }

    if sample.is_empty() {
        let letters = || (b'0'..=b'9').chain(b'a'..=b'z');
        sample = letters()
            .flat_map(|a| letters().map(move |b| Bytes::copy_from_slice(&[a, b])))
            .collect();
    }

    sample.sort_unstable();
    sample.dedup();
    if sample.len() < shards {
        return Err(Error::invalid(format!(
            "{} distinct sample keys are not enough for {shards} shards: give more sample keys, or fewer \
             shards",
            sample.len()
        )));
    }

    let first_key_of = |shard: usize| sample[shard * sample.len() / shards].clone();
    Ok((1..shards).map(first_key_of).collect())
}

/// Returns the shards of a new cluster, in key order. Without `split_keys`, a single shard contains
/// everything. Otherwise, the user keys are split at `split_keys`, and there are separate shards for system
/// records, for derived rows and for partitions. The partitions get one shard for each node, but at most
/// the number of shards for user keys. The last shard has no upper bound.
///
/// Replicas are assigned to the nodes in turn. This also distributes the leaders, because the first replica
/// of a new shard starts the shard's first election. `nodes` has the ID and the zone of each node.
pub fn initial_shards(
    split_keys: &[Bytes],
    nodes: &[(NodeId, &str)],
    replicas: usize,
) -> Vec<ShardDescriptor> {
    let mut starts = vec![Bytes::new()];
    if !split_keys.is_empty() {
        starts.push(Bytes::from_static(&[keyspace::USER]));
        starts.extend(split_keys.iter().map(|key| keyspace::user_key(key)));
        starts.push(keyspace::derived_range().start);
        let user_shards = split_keys.len() + 1;
        let partition_shards = nodes.len().min(user_shards);
        starts.extend(keyspace::partition_shard_starts(partition_shards));
    }

    let shard = |index: usize| {
        // The system shard and the first shard of user keys have the same replicas.
        let first_node = index.saturating_sub(1);
        let in_turn = nodes.iter().copied().cycle().skip(first_node);
        ShardDescriptor {
            id: ShardId(index as u64),
            range: KeyRange::new(starts[index].clone(), starts.get(index + 1).cloned()),
            epoch: Epoch(1),
            replicas: spread_over_zones(in_turn.take(nodes.len()).collect(), replicas),
        }
    };
    (0..starts.len()).map(shard).collect()
}

/// Chooses up to `count` nodes, each time the first one whose zone has the fewest replicas. A node without a zone counts
/// as a zone of its own.
fn spread_over_zones(mut candidates: Vec<(NodeId, &str)>, count: usize) -> Vec<NodeId> {
    let mut chosen = Vec::new();
    let mut chosen_zones: Vec<&str> = Vec::new();
    while chosen.len() < count {
        let replicas_in = |zone: &str| chosen_zones.iter().filter(|other| **other == zone).count();
        let best = (0..candidates.len()).min_by_key(|position| {
            let (_, zone) = candidates[*position];
            replicas_in(zone)
        });
        let Some(best) = best else {
            break;
        };

        let (node, zone) = candidates.remove(best);
        chosen.push(node);
        if !zone.is_empty() {
            chosen_zones.push(zone);
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(list: &[&'static str]) -> Vec<Bytes> {
        list.iter()
            .map(|key| Bytes::from_static(key.as_bytes()))
            .collect()
    }

    #[test]
    fn shards_cover_every_key_once() {
        let nodes = [1, 2, 3].map(|id| (NodeId(id), ""));
        let split_keys = even_keys(8, vec![]).expect("valid");
        check_split_keys(&split_keys).expect("valid");
        let shards = initial_shards(&split_keys, &nodes, 3);
        assert_eq!(shards.len(), 13);
        assert!(shards[0].range.start.is_empty());
        assert!(
            shards
                .windows(2)
                .all(|pair| pair[0].range.end.as_ref() == Some(&pair[1].range.start))
        );
        assert_eq!(shards[8].range.end, Some(keyspace::derived_range().start));
        assert_eq!(
            shards[9].range.end,
            Some(keyspace::partitioned_range().start)
        );
        assert_eq!(shards[12].range.end, None);
        let two = initial_shards(&keys(&["m"]), &nodes, 3);
        assert_eq!(
            two.len(),
            6,
            "at most as many shards for partitions as for user keys"
        );
        for (first, _) in nodes {
            assert!(
                shards
                    .iter()
                    .filter(|shard| shard.replicas[0] == first)
                    .count()
                    >= 2
            );
        }
    }

    #[test]
    fn each_shard_uses_all_zones_however_six_nodes_are_distributed_over_three() {
        use std::collections::BTreeSet;
        let split_keys = even_keys(4, vec![]).expect("valid");
        for layout in 0..3_usize.pow(6) {
            let zone = |id: NodeId| ["a", "b", "c"][layout / 3_usize.pow(id.0 as u32 - 1) % 3];
            let nodes = [1, 2, 3, 4, 5, 6].map(NodeId).map(|id| (id, zone(id)));
            for shard in initial_shards(&split_keys, &nodes, 3) {
                assert_eq!(BTreeSet::from_iter(&shard.replicas).len(), 3);
                let used: BTreeSet<&str> = shard.replicas.iter().copied().map(zone).collect();
                assert_eq!(used, BTreeSet::from(nodes.map(|node| node.1)), "{nodes:?}");
            }
        }
    }

    #[test]
    fn without_split_keys_one_shard_contains_everything() {
        let shards = initial_shards(&[], &[(NodeId(1), ""), (NodeId(2), "")], 3);
        assert_eq!(shards.len(), 1);
        assert_eq!(
            (shards[0].id, &shards[0].range),
            (ShardId::SYSTEM, &KeyRange::all())
        );
        assert_eq!(shards[0].replicas, [NodeId(1), NodeId(2)]);
    }

    #[test]
    fn shards_have_equal_numbers_of_sample_keys() {
        let sample = (0..100).map(|n| Bytes::from(format!("k{n:03}"))).collect();
        let split = even_keys(4, sample).expect("valid");
        assert_eq!(split, keys(&["k025", "k050", "k075"]));
        assert_eq!(even_keys(1, vec![]).expect("valid"), keys(&[]));
    }

    #[test]
    fn invalid_splits_are_rejected() {
        let too_long = vec![Bytes::from(vec![b'k'; limits::MAX_KEY_BYTES + 1])];
        for split_keys in [
            keys(&["b", "a"]),
            keys(&["a", "a"]),
            keys(&["", "a"]),
            too_long,
        ] {
            assert!(check_split_keys(&split_keys).is_err(), "{split_keys:?}");
        }
        for (shards, sample) in [
            (0, vec![]),
            (limits::MAX_SHARDS + 1, vec![]),
            (3, keys(&["a", "b", "b"])),
        ] {
            assert!(even_keys(shards, sample).is_err(), "{shards} shards");
        }
    }
}
