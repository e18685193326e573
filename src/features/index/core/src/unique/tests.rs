//! Compares the assignment of owners with a model of optimistic transactions.

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;

use super::*;

/// User rows and owner rows, each with the time of its last write. A user row contains the keys of its owner rows.
type ModelRows = BTreeMap<Bytes, (usize, BTreeSet<Bytes>)>;

fn has_duplicates(rows: &ModelRows) -> bool {
    let mut seen = BTreeSet::new();
    rows.iter()
        .filter(|(key, _)| key[0] == b'k')
        .flat_map(|(_, row)| &row.1)
        .any(|value| !seen.insert(value))
}

proptest! {
    #[test]
    fn concurrent_transactions_are_rejected_exactly_if_they_create_duplicates(
        txns in vec((0..3_usize, btree_map(0..4_u8, vec(0..4_u8, 0..3), 1..3)), 1..60),
    ) {
        let mut snapshots = vec![ModelRows::new()];
        for (age, writes) in txns {
            let now = snapshots.len();
            let start = snapshots.len().saturating_sub(1 + age);
            let get = |key: &Bytes| snapshots[start].get(key).map(|row| row.1.clone()).unwrap_or_default();
            let name = |kind: u8, number: u8| Bytes::from(vec![kind, number]);
            let written = writes.into_iter().map(|(key, value)| (name(b'k', key), value.into_iter().map(|value| name(b'v', value)).collect())).collect();
            let mut txn = OwnerAssignment { written, owners: BTreeMap::new() };
            txn.owners = txn.owner_rows().into_iter().filter_map(|row| Some((row.clone(), get(&row).pop_first()?))).collect();
            let others = txn.other_owners(&[]).into_iter().map(|key| (key.clone(), get(&key))).collect();
            let (part, duplicates) = txn.assign(&others);
            let with_writes = |mut rows: ModelRows| {
                rows.extend(txn.written.clone().into_iter().map(|(key, value)| (key, (now, value))));
                rows
            };
            prop_assert_eq!(!duplicates.is_empty(), has_duplicates(&with_writes(snapshots[start].clone())));
            let latest = snapshots[now - 1].clone();
            let is_changed = |key: &Bytes| latest.get(key).is_some_and(|row| row.0 > start);
            if !duplicates.is_empty() || part.reads.iter().any(is_changed) {
                continue;
            }
            let mut rows = with_writes(latest);
            for write in part.writes {
                let TxnWrite::Put { key, value, .. } = write else { panic!("{write:?}") };
                rows.insert(key, (now, [value].into()));
            }
            prop_assert!(!has_duplicates(&rows), "{:?}", rows);
            snapshots.push(rows);
        }
    }
}
