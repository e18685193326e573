//! Runs the golden scripts in `src/txn_testscripts`: transactions over several shards. By default, each
//! command and each `begin` gets a timestamp that is 10 higher than the previous one.
//!
//! The scripts run on the in-memory storage engine. The tests of the crate `storage-rocksdb` also run them on
//! RocksDB, and check that both engines return the same results.

mod output;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use goldenscript::{ArgumentConsumer, Command as Line, Context, Runner};

use super::script_txn::ScriptTxn;
use super::scripts::{operation, show_record};
use super::*;
use crate::participant::lock;
use crate::participant::lock_row::LockKind;
use crate::participant::record;
use crate::{self as shard, PageRequest, TxnVisibility};
use kvorum_rows::engine::{Family, GcPolicy, View, WriteBatch};
use kvorum_rows::mvcc::{self, GcWatermarks};
use kvorum_test_support::{self as testing, Engines, ScriptResult, bytes, show};
use kvorum_types::{
    CommitWindow, Decision, Direction, Expiry, Lock, PreparedShards, Result, TxnCommand, TxnId,
    TxnOutcome, TxnPart, TxnStatus, TxnWrite, codec,
};

/// Several shards in one storage engine, as on a node.
struct TxnScript {
    engines: Engines,
    states: Vec<ShardState>,
    txns: BTreeMap<String, ScriptTxn>,
    resolved: ResolvedTxns,
    gc_watermarks: std::sync::Arc<GcWatermarks>,
    protected_reads: Vec<mvcc::ProtectedRead>,
    now: Timestamp,
    next_unique: u128,
    /// The state that the last `absorb` contained.
    last_absorbed: Bytes,
}

impl TxnScript {
    fn new() -> Self {
        let engines = Engines::new(kvorum_test_support::other_engine());
        let gc_watermarks = GcWatermarks::new(shard::may_drop);
        engines.on_each(|engine| engine.gc().set_policy(gc_watermarks.clone()));
        Self {
            engines,
            states: vec![new_state()],
            txns: BTreeMap::new(),
            resolved: ResolvedTxns::new(),
            gc_watermarks,
            protected_reads: Vec::new(),
            now: Timestamp(0),
            next_unique: 100,
            last_absorbed: Bytes::new(),
        }
    }

    /// Returns the next timestamp, or the timestamp in the argument `ts=N`.
    fn tick(&mut self, args: &mut ArgumentConsumer<'_>) -> ScriptResult<Timestamp> {
        self.now = testing::optional_ts(args, "ts")?.unwrap_or(self.now.plus(10));
        Ok(self.now)
    }

    /// Runs `shards KEY...`, which separates the shards at these keys. It must come first.
    fn split(&mut self, args: &mut ArgumentConsumer<'_>) {
        let mut start = Bytes::new();
        self.states.clear();
        loop {
            let end = args.next_pos().map(bytes);
            let mut state = new_state();
            state.descriptor.id = ShardId(self.states.len() as u64);
            state.descriptor.range = KeyRange {
                start,
                end: end.clone(),
            };
            self.states.push(state);
            match end {
                Some(end) => start = end,
                None => return,
            }
        }
    }

    fn shard_of(&self, key: &[u8]) -> usize {
        let holds = |state: &ShardState| state.stored_range().contains(key);
        self.states
            .iter()
            .position(holds)
            .expect("the shards cover all keys")
    }

    fn apply(&mut self, shard: usize, command: ShardCommand) -> ScriptResult<Outcome> {
        let (state, batch, (mut outcomes, mut applied)) =
            self.engines
                .on_each(|engine| -> Result<(ShardState, WriteBatch, _)> {
                    let view = engine.view();
                    let mut overlay = Overlay::new(view.as_ref());
                    let mut state = self.states[shard].clone();
                    let applied =
                        execute(&mut state, &mut overlay, std::slice::from_ref(&command))?;
                    Ok((state, overlay.into_batch(), applied))
                })?;
        self.engines.write(&batch);
        self.states[shard] = state;
        for new in applied.new_shards.drain(..) {
            self.states.insert(shard + 1, new);
            self.check_counts(shard + 1);
        }
        for absorbed in applied.absorbed.drain(..) {
            self.states.retain(|state| state.descriptor.id != absorbed);
        }
        self.check_counts(shard);
        Ok(outcomes.pop().ok_or("no outcome")?)
    }

    fn check_counts(&self, shard: usize) {
        let state = &self.states[shard];
        let range = state.stored_range();
        let (locks, read_locks, range_locks) = self.engines.on_each(|engine| {
            let view = engine.view();
            let locks: Vec<_> = lock::scan(view.as_ref(), range, Direction::Forward)
                .map(|held| held.expect("a lock"))
                .collect();
            let ranges = locks
                .iter()
                .filter(|held| matches!(held.kind, LockKind::Range { .. }))
                .count();
            let reads = locks
                .iter()
                .filter(|held| held.kind == LockKind::Read)
                .count();
            (locks.len() as u64, reads as u64, ranges as u64)
        });
        let committed = self.engines.on_each(|engine| {
            shard::unfinished_txns(engine.view().as_ref(), range, usize::MAX, |_| false)
        });
        let found = committed.expect("reads").total.expect("no limit");
        let committed = state.counts.committed;
        let was_split = state.descriptor.epoch > Epoch(1);
        assert!(
            found == committed || (was_split && found < committed),
            "{found} of {committed} records"
        );
        assert_eq!(
            state.counts,
            TxnCounts {
                locks,
                read_locks,
                range_locks,
                deletion_locks: 0,
                committed
            }
        );
    }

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

    fn txn(&mut self, name: &str) -> ScriptResult<&mut ScriptTxn> {
        Ok(self
            .txns
            .get_mut(name)
            .ok_or_else(|| format!("no transaction {name}"))?)
    }

    fn name(&self, id: TxnId) -> String {
        let name = self
            .txns
            .iter()
            .find(|(_, txn)| txn.id == id)
            .map(|(name, _)| name.clone());
        name.unwrap_or_else(|| id.to_string())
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
    fn commit(&mut self, name: &str, args: &mut ArgumentConsumer<'_>) -> ScriptResult<String> {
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
    fn step(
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

    fn read_key(&self, key: &Bytes, at: Timestamp) -> ScriptResult<String> {
        let state = &self.states[self.shard_of(key)];
        if let Err(error) = shard::check_readable(state, at) {
            return Ok(format!("{}: {}", error.kind, error.message));
        }

        let seen = self.engines.on_each(|engine| {
            shard::read_key(
                engine.view().as_ref(),
                state.counts,
                key,
                at,
                &self.resolved,
            )
        })?;
        Ok(match seen {
            ReadAttempt::Read(None) => format!("{} → nothing", show(key)),
            ReadAttempt::Read(Some(record)) => format!("{} → {}", show(key), show_record(&record)),
            ReadAttempt::Locked(locks) => format!("{} → {}", show(key), self.show_lock(&locks[0])),
        })
    }

    fn scan(
        &self,
        range: &KeyRange,
        at: Timestamp,
        direction: Direction,
        rows: usize,
    ) -> ScriptResult<String> {
        let mut out = String::new();
        let mut states: Vec<_> = self.states.iter().collect();
        if direction == Direction::Reverse {
            states.reverse();
        }
        for state in states {
            let Some(range) = state.descriptor.range.intersect(range) else {
                continue;
            };

            let mut request = PageRequest {
                range,
                direction,
                keys_only: false,
                at,
                max_rows: rows,
                max_bytes: usize::MAX,
                with_expired: false,
                is_bulk: false,
            };
            loop {
                let read = self.engines.on_each(|engine| {
                    shard::scan_page(
                        engine.view().as_ref(),
                        state.counts,
                        &request,
                        &self.resolved,
                    )
                })?;
                let page = match read {
                    ReadAttempt::Read(page) => page,
                    ReadAttempt::Locked(locks) => {
                        for lock in locks {
                            writeln!(out, "{} {}", show(&lock.key), self.show_lock(&lock))?;
                        }
                        break;
                    }
                };
                for (key, record) in &page.rows {
                    writeln!(out, "{} → {}", show(key), show_record(record))?;
                }
                match page.next {
                    Some(next) => request = request.rest(next),
                    None => break,
                }
            }
        }
        Ok(out)
    }

    /// Runs the commands of a client: `T: begin`, reads and writes. Reads are added to the transaction's read
    /// set, and writes are buffered until the commit.
    fn client(
        &mut self,
        name: &str,
        line: &str,
        args: &mut ArgumentConsumer<'_>,
    ) -> ScriptResult<String> {
        if line == "begin" {
            let seen = self.tick(args)?;
            let unique = self.txns.len() as u128 + 1;
            let id = TxnId {
                seen_ts: seen,
                unique,
            };
            let part = TxnPart::default();
            let txn = ScriptTxn {
                id,
                part,
                prepared: None,
                committed: None,
            };
            self.txns.insert(name.to_owned(), txn);
            return Ok(String::new());
        }

        let at = self.txn(name)?.id.seen_ts;
        if line == "scan" {
            let range = testing::key_range(args);
            self.txn(name)?.part.ranges.push(range.clone());
            return self.scan(&range, at, Direction::Forward, usize::MAX);
        }

        let key = bytes(args.next_pos().ok_or("no key")?);
        match line {
            "get" => {
                self.txn(name)?.read(key.clone());
                return self.read_key(&key, at);
            }
            "put" => {
                let value = bytes(args.next_pos().ok_or("no value")?);
                self.txn(name)?.write(match args.take_key("lease") {
                    Some(lease) => TxnWrite::leased_put(
                        key,
                        value,
                        kvorum_types::PutLease::new(lease.parse()?),
                    ),
                    None => TxnWrite::put(key, value),
                });
            }
            "delete" => self.txn(name)?.write(TxnWrite::Delete { key }),
            "add" => {
                let delta = args.next_pos().ok_or("no delta")?.parse()?;
                self.txn(name)?.write(TxnWrite::Add {
                    key,
                    delta,
                    expiry: Expiry::Never,
                });
            }
            line => return Err(format!("unknown command {line}").into()),
        }
        Ok(String::new())
    }

    fn transaction(
        &mut self,
        name: &str,
        line: &Line,
        args: &mut ArgumentConsumer<'_>,
    ) -> ScriptResult<String> {
        Ok(match line.name.as_str() {
            "commit" => self.commit(name, args)?,
            "status" => self.status(name)?,
            "lock" => {
                let key = bytes(args.next_pos().ok_or("no key")?);
                let id = self.txn(name)?.id;
                let held = self
                    .engines
                    .on_each(|engine| shard::locked_at(engine.view().as_ref(), &key, id))?;
                format!("{held:?}\n")
            }
            "resolve" => {
                let visibility = match testing::optional_ts(args, "commit")? {
                    Some(commit_ts) => TxnVisibility::Committed { commit_ts },
                    None => TxnVisibility::NotVisible,
                };
                let id = self.txn(name)?.id;
                self.resolved.insert(id, visibility);
                String::new()
            }
            step @ ("prepare" | "commit-here" | "commit-primary" | "decide" | "abort"
            | "write-marker" | "resolve-locks" | "forget") => {
                let outcome = self.step(name, step, args)?;
                self.show(&outcome)
            }
            line => self.client(name, line, args)?,
        })
    }

    /// Runs a command that is not part of a transaction. The argument `id=SEEN.UNIQUE` sets its request id.
    /// By default, the command gets a new id.
    fn plain(&mut self, name: &str, args: &mut ArgumentConsumer<'_>) -> ScriptResult<String> {
        let timestamp = self.tick(args)?;
        let id = args.take_key("id").map(testing::request_id).transpose()?;
        let operation = match name {
            "safepoint" => {
                let safe_point = testing::timestamp(args.next_pos().ok_or("no timestamp")?)?;
                Operation::AdvanceSafePoint {
                    safe_point,
                    truncated: safe_point,
                    is_urgent: false,
                }
            }
            "split" => {
                let at = bytes(args.next_pos().ok_or("no key")?);
                Operation::Split {
                    at,
                    child: ShardId(self.states.len() as u64),
                    by_operator: true,
                }
            }
            name => operation(name, args)?,
        };
        self.next_unique += 1;
        let new = RequestId {
            seen_ts: Timestamp(timestamp.0 - 1),
            unique: self.next_unique,
        };
        let id = id.unwrap_or(new);
        let shards = match operation.keys().first() {
            Some(key) => vec![self.shard_of(key)],
            None => (0..self.states.len()).collect(),
        };
        let mut out = String::new();
        for shard in shards {
            let outcome = self.apply(shard, ShardCommand::new(id, timestamp, operation.clone()))?;
            out += &self.show(&outcome);
        }
        Ok(out)
    }

    /// Runs `freeze KEY`, `unfreeze KEY` or `absorb KEY`. The key is the first key of the right one of two
    /// neighbouring shards, which is frozen, unfrozen or absorbed. `resend` repeats the last `absorb`.
    fn merge(&mut self, step: &str, args: &mut ArgumentConsumer<'_>) -> ScriptResult<String> {
        let timestamp = self.tick(args)?;
        let key = bytes(args.next_pos().ok_or("no key")?);
        let right = self.shard_of(&key);
        let left = right.checked_sub(1).ok_or("this is the first shard")?;
        let (shard, operation) = match step {
            "freeze" => (
                right,
                Operation::Freeze {
                    into: self.states[left].descriptor.id,
                },
            ),
            "unfreeze" => {
                let frozen_at = self.states[right]
                    .frozen
                    .as_ref()
                    .map_or(Timestamp::ZERO, |frozen| frozen.at);
                (right, Operation::Unfreeze { frozen_at })
            }
            "absorb" => {
                self.last_absorbed = codec::encode_message(&self.states[right]).into();
                (
                    left,
                    Operation::Absorb {
                        state: self.last_absorbed.clone(),
                    },
                )
            }
            _ => (
                left,
                Operation::Absorb {
                    state: self.last_absorbed.clone(),
                },
            ),
        };
        self.next_unique += 1;
        let id = RequestId {
            seen_ts: timestamp.prev(),
            unique: self.next_unique,
        };
        let outcome = self.apply(shard, ShardCommand::new(id, timestamp, operation))?;
        Ok(self.show(&outcome))
    }

    /// Removes garbage, and checks that all checksums remain the same.
    fn compact(&mut self) -> ScriptResult<String> {
        let sums = |shards: &Self| -> Vec<_> {
            let states = shards.states.iter();
            states
                .map(|state| {
                    shards
                        .engines
                        .on_each(|engine| shard::checksum_rows(engine.view().as_ref(), state))
                })
                .collect()
        };
        let before = sums(self);
        for state in &self.states {
            self.gc_watermarks
                .publish(state.descriptor.id, state.retention());
        }

        assert!(
            self.gc_watermarks.filter_for(Family::Lock).is_none(),
            "locks are never removed"
        );
        self.engines.on_each(|engine| engine.compact_all())?;
        assert_eq!(before, sums(self));
        Ok(String::new())
    }
}

impl Runner for TxnScript {
    type Command = Line;

    fn run(&mut self, line: &Line, context: &Context) -> ScriptResult<String> {
        let mut args = line.consume_args();
        if let Some(name) = &context.prefix {
            let out = self.transaction(name, line, &mut args)?;
            args.reject_next()?;
            return Ok(out);
        }

        let out = match line.name.as_str() {
            "shards" => {
                self.split(&mut args);
                String::new()
            }
            "get" => {
                let at = testing::optional_ts(&mut args, "at")?.unwrap_or(Timestamp::MAX);
                let key = bytes(args.next_pos().ok_or("no key")?);
                self.read_key(&key, at)?
            }
            "scan" => {
                let at = testing::optional_ts(&mut args, "at")?.unwrap_or(Timestamp::MAX);
                let direction = testing::direction(&mut args)?;
                let rows = testing::optional(&mut args, "rows")?.unwrap_or(usize::MAX);
                self.scan(&testing::key_range(&mut args), at, direction, rows)?
            }
            "clear-resolved" => {
                self.resolved.clear();
                String::new()
            }
            "locks" => self.locks()?,
            "records" => self.records()?,
            "expired" => self.expired(&mut args)?,
            "dump" => self
                .engines
                .on_each(|engine| testing::dump(engine.view().as_ref())),
            "protect" => {
                let at = testing::optional_ts(&mut args, "at")?.ok_or("no timestamp")?;
                match self.gc_watermarks.protect(ShardId(0), at) {
                    Ok(read) => self.protected_reads.push(read),
                    Err(error) => return Ok(format!("{}: {}", error.kind, error.message)),
                }
                String::new()
            }
            "unprotect" => {
                self.protected_reads.clear();
                String::new()
            }
            "compact" => self.compact()?,
            step @ ("freeze" | "unfreeze" | "absorb" | "resend") => self.merge(step, &mut args)?,
            name => self.plain(name, &mut args)?,
        };
        args.reject_next()?;
        Ok(out)
    }
}

#[test]
fn scripts() {
    testing::run_scripts("src/txn_testscripts", TxnScript::new);
}
