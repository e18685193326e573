//! The steps of the commit protocol, as a coordinator or a recovering node runs them.

use super::*;

impl HistoryModel {
    fn run(&mut self, txn: usize, shard: usize, command: TxnCommand) -> TxnOutcome {
        let id = self.txns[txn].id;
        match self.apply(shard, id, Operation::Txn(command)) {
            Outcome::Txn(outcome) => {
                match &outcome {
                    TxnOutcome::Committed { commit_ts } | TxnOutcome::Decided { commit_ts, .. } => {
                        self.txns[txn].set_decision(Decision::Committed {
                            commit_ts: *commit_ts,
                        });
                    }
                    TxnOutcome::Prepared(CommitWindow { prepare_ts, .. }) => {
                        let earlier = self.txns[txn].prepared[shard].replace(*prepare_ts);
                        assert!(
                            earlier.is_none_or(|earlier| earlier == *prepare_ts),
                            "two different prepare timestamps"
                        );
                    }
                    _ => {}
                }
                outcome
            }
            // The command was blocked by a lock or was too old, so it had no effect.
            Outcome::Refused(Refusal::Locked(_) | Refusal::TooOld { .. }) => {
                TxnOutcome::NotPrepared
            }
            outcome => panic!("{outcome:?}"),
        }
    }

    pub(super) fn begin(
        &mut self,
        mut reads: Vec<Bytes>,
        range: Option<KeyRange>,
        writes: &[TxnWrite],
    ) {
        let id = self.new_id();
        reads.sort();
        reads.dedup();

        // Each write has a unique value.
        let value = Bytes::from(id.unique.to_string());
        let writes: BTreeMap<Bytes, TxnWrite> = writes
            .iter()
            .map(|write| match write {
                TxnWrite::Put { key, .. } => TxnWrite::put(key.clone(), value.clone()),
                write => write.clone(),
            })
            .map(|write| (write.key().clone(), write))
            .collect();
        let part = TxnPart {
            reads,
            ranges: range.into_iter().collect(),
            writes: writes.into_values().collect(),
            ..TxnPart::default()
        };
        let saw = part
            .reads
            .iter()
            .map(|key| (key.clone(), self.get(key, id.seen_ts)))
            .collect();
        let saw_ranges = part
            .ranges
            .iter()
            .map(|range| self.scan(range, id.seen_ts))
            .collect();
        self.txns.push(HistoryTxn {
            id,
            part,
            saw,
            saw_ranges,
            prepared: [None; SHARDS],
            certain: false,
            decided: None,
            acknowledged: None,
            finished: [false; SHARDS],
        });
    }

    /// Prepares the transaction in a shard, or commits it if it touches only one shard. The command may be a
    /// duplicate, or may arrive long after the end of the transaction.
    pub(super) fn prepare(&mut self, txn: usize, shard: usize) {
        let HistoryTxn { part, .. } = &self.txns[txn];
        let primary = self.txns[txn].primary();
        let participants = self.txns[txn].participants();
        if let [only] = participants[..] {
            let part = part.clone();
            match self.run(txn, only, TxnCommand::Commit { primary, part }) {
                TxnOutcome::Committed { commit_ts } => self.acknowledge(txn, commit_ts),
                TxnOutcome::Aborted { .. } => self.txns[txn].set_decision(Decision::Aborted),
                _ => {}
            }
            return;
        }
        if !self.txns[txn].prepared_first().contains(&shard) {
            return;
        }

        let staged = self.txns[txn].parallel() && shard_of(&primary) == shard;
        let listed = staged.then(|| part.keys());
        let part = part.within(&range_of(shard));
        match self.run(
            txn,
            shard,
            TxnCommand::Prepare {
                primary,
                part,
                listed,
            },
        ) {
            TxnOutcome::Prepared(_) if self.txns[txn].parallel() => {
                if let Some(commit_ts) = self.txns[txn].all_prepared() {
                    self.acknowledge(txn, commit_ts);
                }
            }
            TxnOutcome::Aborted { .. } => self.txns[txn].certain = true,
            _ => {}
        }
    }

    fn acknowledge(&mut self, txn: usize, commit_ts: Timestamp) {
        // A transaction can't be committed after a shard has refused one of its prepares.
        assert!(
            !self.txns[txn].certain || self.txns[txn].decided.is_some(),
            "{:?}",
            self.txns[txn].id
        );
        let earlier = self.txns[txn].acknowledged.replace(commit_ts);
        assert!(
            earlier.is_none_or(|earlier| earlier == commit_ts),
            "two different commit timestamps"
        );
    }

    fn spans(&self, txn: usize) -> Vec<KeyRange> {
        let txn = &self.txns[txn];
        let span = |shard| txn.part.within(&range_of(shard)).span();
        txn.prepared_first().into_iter().filter_map(span).collect()
    }

    pub(super) fn decide(&mut self, txn: usize) {
        let primary = self.txns[txn].primary();
        let spans = self.spans(txn);
        let Some(latest) = self.txns[txn].all_prepared() else {
            return;
        };
        if self.txns[txn].certain {
            return;
        }

        let shard = shard_of(&primary);
        let command = if self.txns[txn].parallel() {
            TxnCommand::Decide {
                primary,
                commit_ts: latest,
                spans,
            }
        } else {
            let part = self.txns[txn].part.within(&range_of(shard));
            TxnCommand::CommitPrimary {
                primary,
                part,
                prepared: PreparedShards {
                    after: latest,
                    spans,
                    expires_at: None,
                },
            }
        };
        match self.run(txn, shard, command) {
            TxnOutcome::Committed { commit_ts } => self.acknowledge(txn, commit_ts),
            TxnOutcome::Decided { commit_ts, .. } => {
                self.txns[txn].finished[shard] = true;
                self.acknowledge(txn, commit_ts);
            }
            TxnOutcome::Aborted { .. }
                if !self.txns[txn].parallel() && self.txns[txn].decided.is_none() =>
            {
                self.txns[txn].set_decision(Decision::Aborted);
            }
            _ => {}
        }
    }

    pub(super) fn abort(&mut self, txn: usize) {
        let primary = self.txns[txn].primary();
        let spans = self.spans(txn);
        let shard = shard_of(&primary);
        let certain = self.txns[txn].certain;
        match self.run(
            txn,
            shard,
            TxnCommand::Abort {
                primary,
                certain,
                spans,
            },
        ) {
            TxnOutcome::Aborted { .. } | TxnOutcome::AbortedLate
                if self.txns[txn].decided.is_none() =>
            {
                self.txns[txn].set_decision(Decision::Aborted);
            }
            _ => {}
        }
    }

    pub(super) fn write_marker(&mut self, txn: usize, key: Bytes) -> TxnOutcome {
        let outcome = self.run(txn, shard_of(&key), TxnCommand::WriteRollbackMarker { key });
        match outcome {
            TxnOutcome::RollbackMarkerWritten | TxnOutcome::Aborted { .. }
                if self.txns[txn].decided.is_none() =>
            {
                self.txns[txn].certain = true;
            }
            _ => {}
        }
        outcome
    }

    pub(super) fn resolve_locks(&mut self, txn: usize, shard: usize) {
        let Some(decision) = self.txns[txn].decided else {
            return;
        };
        let Some(span) = self.txns[txn].part.within(&range_of(shard)).span() else {
            return;
        };
        self.run(txn, shard, TxnCommand::ResolveLocks { span, decision });
        self.txns[txn].finished[shard] = true;
    }

    pub(super) fn forget(&mut self, txn: usize) {
        let primary = self.txns[txn].primary();
        let finished = self.txns[txn]
            .participants()
            .into_iter()
            .all(|shard| self.txns[txn].finished[shard]);
        if finished {
            self.run(txn, shard_of(&primary), TxnCommand::Forget { primary });
        }
    }

    /// Recovers a transaction in the same way as a node that has found an expired lock and knows only the
    /// primary key.
    pub(super) fn recover(&mut self, txn: usize) {
        let primary = self.txns[txn].primary();
        let id = self.txns[txn].id;
        if self.txns[txn].participants().len() == 1 {
            return;
        }

        let replica = &self.keeping;
        let home = &replica.states[shard_of(&primary)];
        let status =
            shard::txn_status(replica.engine.view().as_ref(), home, &primary, id).expect("reads");
        match status {
            TxnStatus::Committed { commit_ts, .. } => {
                self.txns[txn].set_decision(Decision::Committed { commit_ts })
            }
            TxnStatus::Aborted => self.txns[txn].set_decision(Decision::Aborted),
            TxnStatus::Missing => self.abort(txn),
            TxnStatus::Staging { listed } => {
                let mut latest = Some(Timestamp::ZERO);
                for key in listed {
                    match self.write_marker(txn, key) {
                        TxnOutcome::StillLocked(CommitWindow { prepare_ts, .. }) => {
                            latest = latest.map(|latest| latest.max(prepare_ts));
                        }
                        _ => latest = None,
                    }
                }
                match latest {
                    Some(commit_ts) => {
                        let spans = self.spans(txn);
                        let shard = shard_of(&primary);
                        let decide = TxnCommand::Decide {
                            primary,
                            commit_ts,
                            spans,
                        };
                        self.run(txn, shard, decide);
                    }
                    None => self.abort(txn),
                }
            }
        }
    }
}
