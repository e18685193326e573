//! The random steps of the test, and their effect on the shard and the model.

use super::*;

/// A step of the test. Keys and prepared transactions are identified by their index.
#[derive(Clone, Debug)]
pub(super) enum ChangelogStep {
    Put(usize, u8),
    Delete(usize),
    CompareAndSwap(usize, u8),
    /// Prepares a transaction that writes two keys.
    Prepare(usize, usize, u8),
    /// Finishes a prepared transaction. Its commit timestamp is the prepare timestamp plus the given number.
    /// `None` aborts the transaction.
    ResolveLocks(usize, Option<u64>),
    /// Truncates the changelog up to the closed timestamp minus this number, and advances the safe point.
    Truncate(u64),
    SaveCounts,
    /// Splits the shard at a key. The test continues with the new shard if the flag is set, and with the
    /// other shard otherwise.
    Split(usize, bool),
    /// Merges the shard with its right neighbour if the flag is set, and with its left neighbour otherwise.
    Merge(bool),
    /// Reads the changelog page by page. The first page starts `back` timestamps before the last change.
    Read {
        back: u64,
        rows: usize,
        bytes: usize,
        start: usize,
        end: usize,
    },
}

pub(super) fn steps() -> impl Strategy<Value = Vec<ChangelogStep>> {
    let key = || 0..KEYS.len();
    let step = prop_oneof![
        4 => (key(), any::<u8>()).prop_map(|(key, value)| ChangelogStep::Put(key, value)),
        2 => key().prop_map(ChangelogStep::Delete),
        2 => (key(), any::<u8>()).prop_map(|(key, value)| ChangelogStep::CompareAndSwap(key, value)),
        3 => (key(), key(), any::<u8>()).prop_map(|(a, b, value)| ChangelogStep::Prepare(a, b, value)),
        3 => (0..4_usize, proptest::option::weighted(0.7, 0..30_u64))
            .prop_map(|(one, at)| ChangelogStep::ResolveLocks(one, at)),
        1 => (0..200_u64).prop_map(ChangelogStep::Truncate),
        1 => Just(ChangelogStep::SaveCounts),
        1 => (key(), any::<bool>()).prop_map(|(at, to_new)| ChangelogStep::Split(at, to_new)),
        1 => any::<bool>().prop_map(ChangelogStep::Merge),
        3 => (0..400_u64, 1..5_usize, 1..20_usize, key(), key())
            .prop_map(|(back, rows, bytes, start, end)| {
                ChangelogStep::Read { back, rows, bytes, start, end }
            }),
    ];
    proptest::collection::vec(step, 1..60)
}

impl ChangelogModel {
    fn note(&mut self, commit_ts: Timestamp, key: Bytes, value: Option<Bytes>) {
        let before = self.current.insert(key.clone(), value.clone()).flatten();
        if value.is_some() || before.is_some() {
            self.committed
                .entry(commit_ts)
                .or_default()
                .insert(key, (value, before));
        } else {
            self.tombstones_of_missing_keys += 1;
        }
    }

    pub(super) fn step(&mut self, step: &ChangelogStep) {
        let key = |index: &usize| Bytes::from_static(KEYS[*index].as_bytes());
        let value = |byte: &u8| Bytes::from(vec![*byte; usize::from(byte % 9)]);
        match step {
            ChangelogStep::Put(at, byte) => {
                let key = key(at);
                let value = value(byte);
                let (_, outcome) = self.apply(
                    None,
                    Operation::Put {
                        key: key.clone(),
                        value: value.clone(),
                        expiry: Expiry::Never,
                    },
                );
                if let Outcome::Put { commit_ts, .. } = outcome {
                    self.note(commit_ts, key, Some(value));
                }
            }
            ChangelogStep::Delete(at) => {
                let (_, outcome) = self.apply(None, Operation::Delete { key: key(at) });
                if let Outcome::Deleted {
                    commit_ts,
                    existed: true,
                } = outcome
                {
                    self.note(commit_ts, key(at), None);
                }
            }
            ChangelogStep::CompareAndSwap(at, byte) => {
                let key = key(at);
                let value = Some(value(byte));
                let expect = if byte % 2 == 0 {
                    Expect::Present
                } else {
                    Expect::Absent
                };
                let swap = Operation::CompareAndSwap {
                    key: key.clone(),
                    expect,
                    value: value.clone(),
                    expiry: Expiry::Never,
                };
                if let (_, Outcome::Put { commit_ts, .. }) = self.apply(None, swap) {
                    self.note(commit_ts, key, value);
                }
            }
            ChangelogStep::Prepare(a, b, byte) => self.prepare([key(a), key(b)], &value(byte)),
            ChangelogStep::ResolveLocks(which, at) => self.resolve_locks(*which, *at),
            ChangelogStep::Truncate(further) => self.truncate(*further),
            ChangelogStep::SaveCounts => self.earlier = (self.state.counts, self.state.closed),
            ChangelogStep::Split(at, to_new) => self.split(key(at), *to_new),
            ChangelogStep::Merge(with_right) => self.merge(*with_right),
            ChangelogStep::Read {
                back,
                rows,
                bytes,
                start,
                end,
            } => {
                let range = KeyRange::new(key(start.min(end)), Some(key(start.max(end))));
                for range in [KeyRange::all(), range] {
                    self.check(&range, *back, *rows, *bytes);
                }
            }
        }
    }

    pub(super) fn split(&mut self, at: Bytes, to_new: bool) {
        self.splits += 1;
        let child = ShardId(self.splits);
        self.apply(
            None,
            Operation::Split {
                at,
                child,
                by_operator: true,
            },
        );
        if let Some(new) = self.new_shards.pop() {
            let other = if to_new {
                std::mem::replace(&mut self.state, new)
            } else {
                new
            };
            self.others.push(other);
        }

        // The saved counts belong to the shard before the split, so replace them.
        self.earlier = (self.state.counts, self.state.closed);
    }

    pub(super) fn merge(&mut self, with_right: bool) {
        let range = self.state.descriptor.range.clone();
        let is_neighbour = |other: &ShardState| {
            if with_right {
                Some(&other.descriptor.range.start) == range.end.as_ref()
            } else {
                other.descriptor.range.end.as_ref() == Some(&range.start)
            }
        };
        let Some(at) = self.others.iter().position(is_neighbour) else {
            return;
        };

        let mut left = self.others.swap_remove(at);
        if with_right {
            std::mem::swap(&mut left, &mut self.state);
        }

        // Now, `self.state` is the right one of the two shards.
        let (_, outcome) = self.apply(
            None,
            Operation::Freeze {
                into: left.descriptor.id,
            },
        );
        assert!(matches!(outcome, Outcome::Frozen { .. }), "{outcome:?}");
        let right = std::mem::replace(&mut self.state, left);
        let (_, outcome) = self.apply(
            None,
            Operation::Absorb {
                state: codec::encode_message(&right).into(),
            },
        );
        assert!(matches!(outcome, Outcome::Absorbed { .. }), "{outcome:?}");
        self.gc_watermarks
            .publish(self.state.descriptor.id, self.state.retention());
        self.gc_watermarks.forget(right.descriptor.id);
        self.earlier = (self.state.counts, self.state.closed);
    }

    fn prepare(&mut self, keys: [Bytes; 2], value: &Bytes) {
        let [first, second] = keys;
        let mut writes = vec![(first.clone(), Some(value.clone()))];
        if second != first {
            // Delete the second key, which may not exist.
            writes.push((second, None));
        }
        let write = |(key, value): &(Bytes, Option<Bytes>)| match value {
            Some(value) => TxnWrite::put(key.clone(), value.clone()),
            None => TxnWrite::Delete { key: key.clone() },
        };
        let part = TxnPart {
            writes: writes.iter().map(write).collect(),
            ..TxnPart::default()
        };
        let id = RequestId {
            seen_ts: self.state.closed,
            unique: u128::from(self.state.closed.0) << 64,
        };
        let prepare = TxnCommand::Prepare {
            primary: "elsewhere".into(),
            part,
            listed: None,
        };
        if let (_, Outcome::Txn(TxnOutcome::Prepared(CommitWindow { prepare_ts, .. }))) =
            self.apply(Some(id), Operation::Txn(prepare))
        {
            self.open.push(PreparedTxn {
                id,
                prepare_ts,
                writes,
            });
        }
    }

    fn resolve_locks(&mut self, which: usize, at: Option<u64>) {
        if which >= self.open.len() {
            return;
        }

        let PreparedTxn {
            id,
            prepare_ts,
            writes,
        } = self.open.swap_remove(which);

        // Commit timestamps must be unique. If another change already has the chosen timestamp, abort the
        // transaction. The timestamps of commands are 7 apart, which leaves free timestamps between them.
        let is_used = |ts: &Timestamp| self.committed.contains_key(ts);
        let commit_ts = at.map(|later| Timestamp(prepare_ts.0 + later).min(self.state.closed));
        let decision = match commit_ts.filter(|ts| !is_used(ts)) {
            Some(commit_ts) => Decision::Committed { commit_ts },
            None => Decision::Aborted,
        };

        // After a split, the locks may be in several shards.
        for _ in 0..=self.others.len() {
            let span = self.state.descriptor.range.clone();
            self.apply(
                Some(id),
                Operation::Txn(TxnCommand::ResolveLocks { span, decision }),
            );
            if let Some(next) = self.others.pop() {
                self.others
                    .insert(0, std::mem::replace(&mut self.state, next));
            }
        }

        if let Decision::Committed { commit_ts } = decision {
            for (key, value) in writes {
                self.note(commit_ts, key, value);
            }
        }
    }

    /// Truncates the changelog, and deletes rows that are no longer needed. The time first jumps forward by
    /// more than the retention time, so that old versions can be deleted as well.
    fn truncate(&mut self, further: u64) {
        self.jump = Timestamp::from_ms(limits::RETENTION_MS + 1000).0;
        let safe_point = Timestamp(self.state.closed.0.saturating_sub(further.min(100)));
        let truncated = Timestamp(self.state.closed.0.saturating_sub(further));
        self.apply(
            None,
            Operation::AdvanceSafePoint {
                safe_point,
                truncated,
                is_urgent: false,
            },
        );
        for state in self.others.iter().chain([&self.state]) {
            self.gc_watermarks
                .publish(state.descriptor.id, state.retention());
        }

        self.check_spans();
        self.engine.compact_all().expect("compacts");
        for (family, range) in self.gc_watermarks.deletable() {
            self.engine
                .delete_files_in_range(family, &range)
                .expect("drops");
        }
    }
}
