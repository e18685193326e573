//! The checks at the end of a history.

use super::*;

impl HistoryModel {
    /// Recovers all transactions, and checks that no locks and no COMMITTED records are left.
    pub(super) fn drain(&mut self) {
        for txn in 0..self.txns.len() {
            for _ in 0..3 {
                self.recover(txn);
            }
            for shard in 0..SHARDS {
                self.resolve_locks(txn, shard);
            }
            self.forget(txn);
        }

        for state in &self.keeping.states {
            assert_eq!(
                state.counts,
                TxnCounts::default(),
                "locks or records are left"
            );
        }
        self.compacting.compact();
        assert_eq!(self.compacting.sums(), self.keeping.sums());
    }

    /// Executes all committed writes serially, in the order of their timestamps, and checks the results of
    /// all reads.
    pub(super) fn check(mut self) {
        let mut order = std::mem::take(&mut self.plain_writes);
        for (number, txn) in self.txns.iter().enumerate() {
            if let Some(acknowledged) = txn.acknowledged {
                let committed = Decision::Committed {
                    commit_ts: acknowledged,
                };
                assert_eq!(
                    txn.decided,
                    Some(committed),
                    "an acknowledged commit was lost: {:?}",
                    txn.id
                );
            }

            if let Some(Decision::Committed { commit_ts }) = txn.decided {
                assert!(commit_ts > txn.id.seen_ts);
                let committed = CommittedWrites {
                    txn: Some(number),
                    writes: txn.part.writes.clone(),
                };
                assert!(
                    order.insert(commit_ts, committed).is_none(),
                    "two transactions have the same commit timestamp"
                );
            }
        }

        let mut keys: BTreeMap<Bytes, Bytes> = BTreeMap::new();
        let mut reads_done = std::mem::take(&mut self.reads_done);
        reads_done.sort();
        let mut reads_done = reads_done.into_iter().peekable();
        for (commit_ts, CommittedWrites { txn, writes }) in &order {
            while let Some((at, key, saw)) = reads_done.next_if(|(at, ..)| at < commit_ts) {
                assert_eq!(saw.as_ref(), keys.get(&key), "a read of {key:?} at {at}");
            }
            if let Some(txn) = txn.map(|txn| &self.txns[txn]) {
                for (key, saw) in &txn.saw {
                    assert_eq!(saw.as_ref(), keys.get(key), "{:?} read {key:?}", txn.id);
                }
                for (range, saw) in txn.part.ranges.iter().zip(&txn.saw_ranges) {
                    let holds: Vec<_> = keys
                        .iter()
                        .filter(|(key, _)| range.contains(key))
                        .map(|(key, value)| (key.clone(), value.clone()))
                        .collect();
                    assert_eq!(saw, &holds, "{:?} read {range:?}", txn.id);
                }
            }

            for write in writes {
                match write {
                    TxnWrite::Put { key, value, .. } => {
                        keys.insert(key.clone(), value.clone());
                    }
                    TxnWrite::Delete { key } => drop(keys.remove(key)),
                    TxnWrite::Add { key, delta, .. } => {
                        let held = keys
                            .get(key)
                            .map_or("0".into(), |value| String::from_utf8_lossy(value));
                        let sum = held.parse::<i64>().expect("a counter") + delta;
                        keys.insert(key.clone(), sum.to_string().into());
                    }
                }
            }
        }

        let now = self.tick();
        let rows = self.scan(&KeyRange::all(), now);
        assert_eq!(rows, keys.into_iter().collect::<Vec<_>>());
    }
}
