//! Runs the golden scripts in `src/testscripts`.
//!
//! The scripts run on the in-memory storage engine. The tests of the crate `storage-rocksdb` also run them on
//! RocksDB, and check that both engines return the same results.

use std::fmt::Write as _;

use goldenscript::{ArgumentConsumer, Command as Line, Context, Runner};

use super::*;
use crate::tuning::MAX_EXAMINED_ROWS;
use crate::{self as shard, PageRequest, ResolvedTxns, ScanPage, page::scan_page_examining};
use kvorum_rows::engine::{Family, Overlay, WriteBatch};
use kvorum_test_support::{self as testing, Engines, ScriptResult, bytes, show};
use kvorum_types::codec;
use kvorum_types::{BatchStep, Condition, Direction, Expect, Expiry, Record, Result};

struct ShardScript {
    engines: Engines,
    state: ShardState,
    /// The commands of lines with the tag `more`. The next line without this tag applies them together with
    /// its own command, in a single log entry.
    waiting: Vec<ShardCommand>,
    next_unique: u128,
}

impl ShardScript {
    fn new() -> Self {
        Self {
            engines: Engines::new(kvorum_test_support::other_engine()),
            state: new_state(),
            waiting: Vec::new(),
            next_unique: 1,
        }
    }

    /// Runs `step`, which applies a log entry. Returns its outcomes, and also its writes if `raw` is set.
    fn apply(
        &mut self,
        step: impl Fn(&mut ShardState, &mut Overlay<'_>) -> Result<Vec<Outcome>>,
        raw: bool,
    ) -> ScriptResult<String> {
        let (state, batch, outcomes) =
            self.engines
                .on_each(|engine| -> Result<(ShardState, WriteBatch, _)> {
                    let view = engine.view();
                    let mut overlay = Overlay::new(view.as_ref());
                    let mut state = self.state.clone();
                    let outcomes = step(&mut state, &mut overlay)?;
                    Ok((state, overlay.into_batch(), outcomes))
                })?;
        self.engines.write(&batch);
        self.state = state;
        let mut out = String::new();
        for outcome in outcomes {
            writeln!(out, "{outcome:?}")?;
        }
        if raw {
            out += &show_writes(&batch);
        }
        Ok(out)
    }

    /// Parses `OPERATION... ts=N [id=SEEN.UNIQUE]`. By default, the request id is new, and its `SEEN` is the
    /// closed timestamp.
    fn command(
        &mut self,
        name: &str,
        args: &mut ArgumentConsumer<'_>,
    ) -> ScriptResult<ShardCommand> {
        let timestamp = testing::optional_ts(args, "ts")?.ok_or("no ts")?;
        let id = match args.take_key("id") {
            Some(id) => testing::request_id(id)?,
            None => {
                self.next_unique += 1;
                RequestId {
                    seen_ts: self.state.closed,
                    unique: 1000 + self.next_unique,
                }
            }
        };
        Ok(ShardCommand::new(id, timestamp, operation(name, args)?))
    }

    /// Runs `get KEY [at=N]`.
    fn get(&self, args: &mut ArgumentConsumer<'_>) -> ScriptResult<String> {
        let at = testing::optional_ts(args, "at")?;
        let key = bytes(args.next_pos().ok_or("no key")?);
        let record = self.engines.on_each(|engine| {
            let at = at.unwrap_or(Timestamp::MAX);
            shard::read_key(
                engine.view().as_ref(),
                self.state.counts,
                &key,
                at,
                &ResolvedTxns::new(),
            )?
            .unlocked()
        })?;
        Ok(format!(
            "{} → {}",
            show(&key),
            record.map_or("nothing".into(), |record| show_record(&record))
        ))
    }

    /// Runs `scan [FROM [TO]] [at=N] [reverse=true] [keys=true] [rows=N] [bytes=N] [examine=N] [all=true]`,
    /// which returns one page or all of them.
    fn scan(&self, args: &mut ArgumentConsumer<'_>) -> ScriptResult<String> {
        let mut request = PageRequest {
            at: testing::optional_ts(args, "at")?.unwrap_or(Timestamp::MAX),
            direction: testing::direction(args)?,
            keys_only: testing::optional(args, "keys")?.unwrap_or(false),
            max_rows: testing::optional(args, "rows")?.unwrap_or(usize::MAX),
            max_bytes: testing::optional(args, "bytes")?.unwrap_or(usize::MAX),
            range: KeyRange::all(),
            with_expired: false,
            is_bulk: false,
        };
        let examine = testing::optional(args, "examine")?.unwrap_or(MAX_EXAMINED_ROWS);
        let all = testing::optional(args, "all")?.unwrap_or(false);
        request.range = testing::key_range(args);
        let mut out = String::new();
        loop {
            let page = self.engines.on_each(|engine| {
                let view = engine.view();
                let resolved = ResolvedTxns::new();
                scan_page_examining(
                    view.as_ref(),
                    self.state.counts,
                    &request,
                    &resolved,
                    examine,
                )?
                .unlocked()
            })?;
            show_page(&mut out, &page, request.direction)?;
            match page.next {
                Some(next) if all => request = request.rest(next),
                _ => return Ok(out),
            }
        }
    }

    fn show_state(&self) -> String {
        let ShardState {
            closed,
            ceiling,
            checksum,
            ..
        } = &self.state;
        format!("closed {closed} ceiling {ceiling} checksum {checksum:016x}")
    }
}

pub(super) fn operation(name: &str, args: &mut ArgumentConsumer<'_>) -> ScriptResult<Operation> {
    if name == "batch" {
        return batch(args);
    }

    let key = bytes(args.next_pos().ok_or("no key")?);
    Ok(match name {
        "put" => Operation::Put {
            key,
            value: bytes(args.next_pos().ok_or("no value")?),
            expiry: Expiry::Never,
        },
        "delete" => Operation::Delete { key },
        "add" => Operation::Add {
            key,
            delta: args.next_pos().ok_or("no delta")?.parse()?,
            expiry: Expiry::Never,
        },
        "cas" => {
            let value = args.next_pos().map(bytes);
            let (expect, with) = args.next_key().ok_or("nothing expected")?;
            Operation::CompareAndSwap {
                key,
                expect: expected(expect, with)?,
                value,
                expiry: Expiry::Never,
            }
        }
        name => return Err(format!("unknown command {name}").into()),
    })
}

/// Parses `absent=`, `present=`, `version=N`, `commit=N` or `value=V`.
fn expected(what: &str, with: &str) -> ScriptResult<Expect> {
    Ok(match what {
        "absent" => Expect::Absent,
        "present" => Expect::Present,
        "version" => Expect::Version(with.parse()?),
        "commit" => Expect::CommitTs(testing::timestamp(with)?),
        "value" => Expect::Value(bytes(with)),
        other => return Err(format!("unknown condition {other}").into()),
    })
}

/// Parses `if="KEY EXPECT=WITH" then="put KEY VALUE" else="get KEY"`. Each part may occur several times.
fn batch(args: &mut ArgumentConsumer<'_>) -> ScriptResult<Operation> {
    let mut conditions = Vec::new();
    let mut then = Vec::new();
    let mut otherwise = Vec::new();
    while let Some((part, text)) = args.next_key() {
        match part {
            "if" => {
                let (key, expect) = text
                    .split_once(' ')
                    .ok_or("a condition is KEY EXPECT=WITH")?;
                let (what, with) = expect
                    .split_once('=')
                    .ok_or("a condition is KEY EXPECT=WITH")?;
                conditions.push(Condition {
                    key: bytes(key),
                    expect: expected(what, with)?,
                });
            }
            "then" => then.push(step(text)?),
            "else" => otherwise.push(step(text)?),
            other => return Err(format!("unknown part of a batch: {other}").into()),
        }
    }

    Ok(Operation::Batch {
        conditions,
        then,
        otherwise,
    })
}

fn step(text: &str) -> ScriptResult<BatchStep> {
    let words: Vec<_> = text.split(' ').collect();
    Ok(match words[..] {
        ["put", key, value] => BatchStep::Put {
            key: bytes(key),
            value: bytes(value),
            expiry: Expiry::Never,
        },
        ["delete", key] => BatchStep::Delete { key: bytes(key) },
        ["add", key, delta] => BatchStep::Add {
            key: bytes(key),
            delta: delta.parse()?,
            expiry: Expiry::Never,
        },
        ["get", key] => BatchStep::Get { key: bytes(key) },
        _ => return Err(format!("unknown step {text:?}").into()),
    })
}

pub(super) fn show_record(record: &Record) -> String {
    let Record {
        value,
        commit_ts,
        create_ts,
        version,
        lease,
        ..
    } = record;
    let lease = if *lease == 0 {
        String::new()
    } else {
        format!(" lease {lease}")
    };
    format!(
        "{} @{commit_ts} created {create_ts} v{version}{lease}",
        show(value)
    )
}

fn show_page(out: &mut String, page: &ScanPage, direction: Direction) -> std::fmt::Result {
    for (key, record) in &page.rows {
        writeln!(out, "{} → {}", show(key), show_record(record))?;
    }
    match (&page.next, direction) {
        (None, _) => writeln!(out, "end"),
        (Some(next), Direction::Forward) => writeln!(out, "next from {}", show(next)),
        (Some(next), Direction::Reverse) => writeln!(out, "next before {}", show(next)),
    }
}

/// Formats the writes of an entry. The values of recorded outcomes are left out.
fn show_writes(batch: &WriteBatch) -> String {
    let shown = testing::show_batch(batch.entries());
    let lines = shown
        .lines()
        .map(|line| match line.strip_prefix("write txn ") {
            Some(row) => format!("record {}\n", row.split(" = ").next().unwrap_or_default()),
            None => format!("{line}\n"),
        });
    lines.collect()
}

impl Runner for ShardScript {
    type Command = Line;

    fn run(&mut self, line: &Line, context: &Context) -> ScriptResult<String> {
        let mut args = line.consume_args();
        let raw = context.tags.contains("raw");
        let out = match line.name.as_str() {
            "get" => self.get(&mut args)?,
            "scan" => self.scan(&mut args)?,
            "state" => self.show_state(),
            "dump" => self
                .engines
                .on_each(|engine| testing::dump(engine.view().as_ref())),
            "sum" => {
                let mut state = self.state.clone();
                state.descriptor.range = testing::key_range(&mut args);
                let sum = self
                    .engines
                    .on_each(|engine| shard::checksum_rows(engine.view().as_ref(), &state))?;
                format!("{} rows {:016x}", sum.rows, sum.hash)
            }
            "range" => {
                self.state.descriptor.range = testing::key_range(&mut args);
                String::new()
            }
            "raise" => {
                let ceiling = testing::timestamp(args.next_pos().ok_or("no ceiling")?)?;
                let entry = ShardEntry::RaiseCeiling { ceiling };
                self.apply(
                    |state, overlay| apply_to(state, overlay, &entry).map(|_| Vec::new()),
                    raw,
                )?
            }
            "outcomes" => self.recorded_outcomes()?,
            name => {
                let command = self.command(name, &mut args)?;
                self.waiting.push(command);
                if context.tags.contains("more") {
                    return Ok(String::new());
                }
                let commands = std::mem::take(&mut self.waiting);
                self.apply(
                    |state, overlay| Ok(execute(state, overlay, &commands)?.0),
                    raw,
                )?
            }
        };
        args.reject_next()?;
        Ok(out)
    }
}

impl ShardScript {
    fn recorded_outcomes(&self) -> ScriptResult<String> {
        self.engines
            .on_each(|engine| {
                let view = engine.view();
                let mut out = String::new();
                for row in view.scan(Family::Txn, &KeyRange::all(), Direction::Forward) {
                    let (key, _) = row.map_err(|error| error.message)?;
                    let mut input = &key[..];
                    let parts = (
                        codec::ordered::take_bytes(&mut input),
                        codec::ordered::take_u64(&mut input),
                        codec::ordered::take_u128(&mut input),
                    );
                    let (Some(key), Some(seen), Some(unique)) = parts else {
                        return Err("malformed".into());
                    };
                    writeln!(out, "{} {seen}.{unique}", show(&key))
                        .map_err(|error| error.to_string())?;
                }
                Ok::<_, String>(out)
            })
            .map_err(Into::into)
    }
}

#[test]
fn scripts() {
    testing::run_scripts("src/testscripts", ShardScript::new);
}
