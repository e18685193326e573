//! The commands of the golden scripts that run the commit protocol.

use super::*;

impl TxnScript {
    fn run_txn(
        &mut self,
        txn: &str,
        shard: usize,
        command: TxnCommand,
        args: &mut ArgumentConsumer<'_>,
    ) -> ScriptResult<Outcome> {
        let timestamp = self.tick(args)?;
        let id = self.txn(txn)?.id;
        let outcome = self.apply(
            shard,
            ShardCommand::new(id, timestamp, Operation::Txn(command)),
        )?;
        match &outcome {
            Outcome::Txn(TxnOutcome::Prepared(CommitWindow { prepare_ts, .. })) => {
                let prepared = &mut self.txn(txn)?.prepared;
                *prepared = (*prepared).max(Some(*prepare_ts));
            }
            Outcome::Txn(
                TxnOutcome::Committed { commit_ts } | TxnOutcome::Decided { commit_ts, .. },
            ) => self.txn(txn)?.committed = Some(*commit_ts),
            _ => {}
        }
        Ok(outcome)
    }

    /// Returns the shards that hold a part of the transaction. The shard of the primary key comes first.
    fn participants(&mut self, name: &str) -> ScriptResult<Vec<usize>> {
        let primary = self.txn(name)?.primary()?;
        let home = self.shard_of(&primary);
        let part = self.txn(name)?.part.clone();
        let others = (0..self.states.len()).filter(|shard| {
            *shard != home
                && !part
                    .within(&self.states[*shard].descriptor.range)
                    .is_empty()
        });
        Ok(std::iter::once(home).chain(others).collect())
    }

    fn spans(&mut self, name: &str) -> ScriptResult<Vec<KeyRange>> {
        let shards = self.participants(name)?;
        let part = self.txn(name)?.part.clone();
        let span = |shard: &usize| part.within(&self.states[*shard].descriptor.range).span();
        Ok(shards.iter().filter_map(span).collect())
    }

    /// Runs `T: prepare [shard=N] [staging=true]`.
    fn prepare(
        &mut self,
        name: &str,
        shard: usize,
        staging: bool,
        args: &mut ArgumentConsumer<'_>,
    ) -> ScriptResult<Outcome> {
        let range = self.states[shard].descriptor.range.clone();
        let txn = self.txn(name)?;
        let primary = txn.primary()?;
        let listed = (staging && range.contains(&primary)).then(|| txn.part.keys());
        let part = txn.part.within(&range);
        self.run_txn(
            name,
            shard,
            TxnCommand::Prepare {
                primary,
                part,
                listed,
            },
            args,
        )
    }

    /// Runs `T: commit`, which executes all commands of a coordinator.
    pub(super) fn commit(
        &mut self,
        name: &str,
        args: &mut ArgumentConsumer<'_>,
    ) -> ScriptResult<String> {
        let shards = self.participants(name)?;
        let primary = self.txn(name)?.primary()?;
        let part = self.txn(name)?.part.clone();
        if let [shard] = shards[..] {
            let outcome = self.run_txn(name, shard, TxnCommand::Commit { primary, part }, args)?;
            return Ok(self.show(&outcome));
        }

        let parallel = part.ranges.is_empty();
        let mut refused = None;
        for shard in &shards[usize::from(!parallel)..] {
            match self.prepare(name, *shard, parallel, args)? {
                Outcome::Txn(TxnOutcome::Prepared(_)) => {}
                outcome => refused = refused.or(Some(outcome)),
            }
        }

        let spans = self.spans(name)?;
        let decide = match refused {
            None if parallel => {
                let commit_ts = self.txn(name)?.prepared.ok_or("not prepared")?;
                TxnCommand::Decide {
                    primary,
                    commit_ts,
                    spans: spans.clone(),
                }
            }
            None => self.commit_primary(name)?,
            Some(_) => TxnCommand::Abort {
                primary,
                certain: true,
                spans: spans.clone(),
            },
        };
        let decided = self.run_txn(name, shards[0], decide, args)?;
        let decision = match decided {
            Outcome::Txn(
                TxnOutcome::Committed { commit_ts } | TxnOutcome::Decided { commit_ts, .. },
            ) => Decision::Committed { commit_ts },
            _ => Decision::Aborted,
        };
        for (shard, span) in shards.iter().zip(spans).skip(1) {
            self.run_txn(
                name,
                *shard,
                TxnCommand::ResolveLocks { span, decision },
                args,
            )?;
        }

        let primary = self.txn(name)?.primary()?;
        self.run_txn(name, shards[0], TxnCommand::Forget { primary }, args)?;
        Ok(self.show(&refused.unwrap_or(decided)))
    }

    /// Returns the command that commits a transaction in the shard of its primary key. All other participants
    /// must already be prepared.
    fn commit_primary(&mut self, name: &str) -> ScriptResult<TxnCommand> {
        let primary = self.txn(name)?.primary()?;
        let spans = self.spans(name)?.split_off(1);
        let home = self.states[self.shard_of(&primary)]
            .descriptor
            .range
            .clone();
        let part = self.txn(name)?.part.within(&home);
        let prepare_ts = self.txn(name)?.prepared;
        let prepared = PreparedShards {
            after: prepare_ts.ok_or("not prepared")?,
            spans,
            expires_at: None,
        };
        Ok(TxnCommand::CommitPrimary {
            primary,
            part,
            prepared,
        })
    }

    /// Runs a single command of the commit protocol. `decide` commits at the largest prepare timestamp.
    /// `resolve-locks` commits if an earlier command has committed the transaction, and aborts otherwise.
    /// With `commit=N`, both commit at the timestamp N.
    pub(super) fn step(
        &mut self,
        name: &str,
        step: &str,
        args: &mut ArgumentConsumer<'_>,
    ) -> ScriptResult<Outcome> {
        let shard: Option<usize> = testing::optional(args, "shard")?;
        let commit_ts = testing::optional_ts(args, "commit")?;
        if step == "write-marker" {
            let key = bytes(args.next_pos().ok_or("no key")?);
            return self.run_txn(
                name,
                self.shard_of(&key),
                TxnCommand::WriteRollbackMarker { key },
                args,
            );
        }

        let primary = self.txn(name)?.primary()?;
        let home = self.shard_of(&primary);
        let shard = shard.unwrap_or(home);
        let part = self.txn(name)?.part.clone();
        let command = match step {
            "prepare" => {
                let staging = testing::optional(args, "staging")?.unwrap_or(false);
                return self.prepare(name, shard, staging, args);
            }
            "commit-here" => TxnCommand::Commit { primary, part },
            "commit-primary" => self.commit_primary(name)?,
            "decide" => {
                let txn = self.txn(name)?;
                let commit_ts = commit_ts.or(txn.prepared).unwrap_or(txn.id.seen_ts);
                TxnCommand::Decide {
                    primary,
                    commit_ts,
                    spans: self.spans(name)?,
                }
            }
            "abort" => {
                let certain = testing::optional(args, "certain")?.unwrap_or(false);
                let spans = self.spans(name)?;
                TxnCommand::Abort {
                    primary,
                    certain,
                    spans,
                }
            }
            "resolve-locks" => {
                let part = part.within(&self.states[shard].descriptor.range);
                let span = part.span().ok_or("nothing in this shard")?;
                let commit_ts = commit_ts.or(self.txn(name)?.committed);
                let decision = commit_ts.map_or(Decision::Aborted, |commit_ts| {
                    Decision::Committed { commit_ts }
                });
                TxnCommand::ResolveLocks { span, decision }
            }
            "forget" => TxnCommand::Forget { primary },
            step => return Err(format!("unknown step {step}").into()),
        };
        self.run_txn(name, shard, command, args)
    }
}
