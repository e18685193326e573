//! Reads and scans, which must return the same results on both replicas.

use super::*;

impl HistoryModel {
    /// Returns whether a read sees the writes of the transaction that holds `lock`. No commands are in
    /// transit here, and later commands get later timestamps. A transaction that is still undecided can
    /// therefore no longer be committed at or below the timestamp of the read.
    fn visibility(&self, lock: &Lock) -> TxnVisibility {
        let replica = &self.keeping;
        let view = replica.engine.view();
        let home = &replica.states[shard_of(&lock.primary)];
        let status =
            shard::txn_status(view.as_ref(), home, &lock.primary, lock.txn).expect("reads");
        match status {
            TxnStatus::Committed { commit_ts, .. } => TxnVisibility::Committed { commit_ts },
            TxnStatus::Aborted | TxnStatus::Missing => TxnVisibility::NotVisible,
            TxnStatus::Staging { listed } => {
                let locked =
                    |key: &Bytes| shard::locked_at(view.as_ref(), key, lock.txn).expect("reads");
                let all: Option<Vec<_>> = listed.iter().map(locked).collect();
                let latest =
                    all.and_then(|all| all.into_iter().map(|window| window.prepare_ts).max());
                latest.map_or(TxnVisibility::NotVisible, |commit_ts| {
                    TxnVisibility::Committed { commit_ts }
                })
            }
        }
    }

    pub(super) fn get(&self, key: &Bytes, at: Timestamp) -> Option<Bytes> {
        let mut resolved = ResolvedTxns::new();
        loop {
            let read = |replica: &ModelReplica| {
                let counts = replica.states[shard_of(key)].counts;
                shard::read_key(replica.engine.view().as_ref(), counts, key, at, &resolved)
                    .expect("reads")
            };
            let seen = read(&self.keeping);
            assert_eq!(seen, read(&self.compacting), "a read at {at} of {key:?}");
            match seen {
                ReadAttempt::Read(record) => return record.map(|record| record.value),
                ReadAttempt::Locked(locks) => {
                    let [lock] = &locks[..] else {
                        panic!("a key has one write lock")
                    };
                    assert_eq!(resolved.insert(lock.txn, self.visibility(lock)), None);
                }
            }
        }
    }

    pub(super) fn scan(&self, range: &KeyRange, at: Timestamp) -> Vec<(Bytes, Bytes)> {
        let mut rows = Vec::new();
        for shard in 0..SHARDS {
            let Some(range) = range_of(shard).intersect(range) else {
                continue;
            };

            let direction = Direction::Forward;
            let mut request = PageRequest {
                range,
                direction,
                keys_only: false,
                at,
                max_rows: 2,
                max_bytes: usize::MAX,
                with_expired: false,
                is_bulk: false,
            };
            let mut resolved = ResolvedTxns::new();
            loop {
                let page = |replica: &ModelReplica| {
                    let counts = replica.states[shard].counts;
                    shard::scan_page(replica.engine.view().as_ref(), counts, &request, &resolved)
                        .expect("reads")
                };

                // The pages may end at different keys if tombstones were removed, so only the rows are
                // compared.
                let page = match (page(&self.keeping), page(&self.compacting)) {
                    (ReadAttempt::Read(page), ReadAttempt::Read(other)) => {
                        assert_eq!(page.rows, other.rows);
                        page
                    }
                    (ReadAttempt::Locked(locks), ReadAttempt::Locked(others)) => {
                        assert_eq!(locks, others);
                        for lock in locks {
                            assert_eq!(resolved.insert(lock.txn, self.visibility(&lock)), None);
                        }
                        continue;
                    }
                    differ => panic!("{differ:?}"),
                };
                rows.extend(
                    page.rows
                        .into_iter()
                        .map(|(key, record)| (key, record.value)),
                );
                match page.next {
                    Some(next) => request = request.rest(next),
                    None => break,
                }
            }
        }
        rows
    }
}
