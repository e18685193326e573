//! Runs the golden scripts in `src/txn_testscripts`: transactions over several shards. By default, each
//! command and each `begin` gets a timestamp that is 10 higher than the previous one.
//!
//! The scripts run on the in-memory storage engine. The tests of the crate `storage-rocksdb` also run them on
//! RocksDB, and check that both engines return the same results.

mod client;
mod coordinator;
mod output;
mod shards;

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
