//! Runs the golden scripts in `src/testscripts`. A script acts as the driver: it starts a state machine, and
//! reports events for the calls that the state machine returns.

use std::fmt::Write as _;

use bytes::Bytes;
use goldenscript::{ArgumentConsumer, Command, Context, Runner};

use crate::{Coordinator, LockResolver, Recovery, TxnAction, TxnCommit, TxnEvent, TxnResult};
use kvorum_test_support::{self as testing, ScriptResult};
use kvorum_types::{
    AbortReason, CommitWindow, Decision, Expiry, KeyRange, Lock, Outcome, Refusal, Timestamp,
    TxnCommand, TxnId, TxnOutcome, TxnPart, TxnStatus, TxnWrite,
};

const TXN: TxnId = TxnId {
    seen_ts: Timestamp(10),
    unique: 7,
};

enum ActiveMachine {
    None,
    Coordinator(Box<Coordinator>),
    Recovery(Box<Recovery>),
    LockResolver(LockResolver),
}

struct ScriptDriver {
    shards: Vec<KeyRange>,
    machine: ActiveMachine,
}

/// Returns the key ranges of shards that are split at the given keys.
fn shards_at(at: impl Iterator<Item = String>) -> Vec<KeyRange> {
    let mut shards = Vec::new();
    let mut start = Bytes::new();
    for key in at {
        let end = Bytes::from(key);
        shards.push(KeyRange::new(start, Some(end.clone())));
        start = end;
    }
    shards.push(KeyRange::new(start, None));
    shards
}

fn positions(args: &mut ArgumentConsumer<'_>) -> Vec<String> {
    std::iter::from_fn(|| args.next_pos().map(str::to_owned)).collect()
}

fn keys(text: Option<&str>) -> Vec<Bytes> {
    text.into_iter()
        .flat_map(|text| text.split(','))
        .map(testing::bytes)
        .collect()
}

/// Parses ranges such as `a..c,m..`, where `m..` has no end.
fn ranges(text: Option<&str>) -> ScriptResult<Vec<KeyRange>> {
    let range = |text: &str| {
        let (start, end) = text.split_once("..").ok_or("a range is START..END")?;
        Ok(KeyRange::new(
            testing::bytes(start),
            (!end.is_empty()).then(|| testing::bytes(end)),
        ))
    };
    text.into_iter()
        .flat_map(|text| text.split(','))
        .map(range)
        .collect()
}

fn show_key(key: &[u8]) -> String {
    key.escape_ascii().to_string()
}

fn show_keys<'k>(keys: impl IntoIterator<Item = &'k Bytes>) -> String {
    keys.into_iter()
        .map(|key| show_key(key))
        .collect::<Vec<_>>()
        .join(",")
}

fn show_ranges(ranges: &[KeyRange]) -> String {
    let show = |range: &KeyRange| {
        format!(
            "{}..{}",
            show_key(&range.start),
            range
                .end
                .as_ref()
                .map_or(String::new(), |end| show_key(end))
        )
    };
    ranges.iter().map(show).collect::<Vec<_>>().join(",")
}

fn show_part(part: &TxnPart) -> String {
    let mut shown = Vec::new();
    if !part.reads.is_empty() {
        shown.push(format!("reads {}", show_keys(&part.reads)));
    }
    if !part.ranges.is_empty() {
        shown.push(format!("ranges {}", show_ranges(&part.ranges)));
    }
    if !part.writes.is_empty() {
        shown.push(format!(
            "writes {}",
            show_keys(part.writes.iter().map(TxnWrite::key))
        ));
    }
    shown.join(", ")
}

fn show_decision(decision: Decision) -> String {
    match decision {
        Decision::Committed { commit_ts } => format!("committed @{commit_ts}"),
        Decision::Aborted => "aborted".into(),
    }
}

fn show_command(command: &TxnCommand) -> String {
    match command {
        TxnCommand::Commit { primary, part } => {
            format!("commit {} primary {}", show_part(part), show_key(primary))
        }
        TxnCommand::Prepare {
            primary,
            part,
            listed,
        } => {
            let listed = listed
                .as_ref()
                .map(|listed| format!(" listing {}", show_keys(listed)));
            format!(
                "prepare {} primary {}{}",
                show_part(part),
                show_key(primary),
                listed.unwrap_or_default()
            )
        }
        TxnCommand::Decide {
            commit_ts, spans, ..
        } => {
            format!("decide @{commit_ts} spans {}", show_ranges(spans))
        }
        TxnCommand::Abort { certain, spans, .. } => {
            format!(
                "abort{} spans {}",
                if *certain { " certain" } else { "" },
                show_ranges(spans)
            )
        }
        TxnCommand::WriteRollbackMarker { key } => format!("write-marker {}", show_key(key)),
        TxnCommand::ResolveLocks { span, decision } => {
            format!(
                "resolve-locks {} {}",
                show_ranges(std::slice::from_ref(span)),
                show_decision(*decision)
            )
        }
        TxnCommand::Forget { .. } => "forget".into(),
        TxnCommand::CommitPrimary {
            primary,
            part,
            prepared,
        } => {
            let part = show_part(part);
            let primary = show_key(primary);
            let spans = show_ranges(&prepared.spans);
            format!(
                "commit last {part} primary {primary} after @{} spans {spans}",
                prepared.after
            )
        }
    }
}

fn show_result(result: &TxnResult) -> String {
    match result {
        TxnResult::Committed { commit_ts } => format!("committed @{commit_ts}"),
        TxnResult::Aborted {
            reason: AbortReason::Locked(lock),
        } => {
            format!("aborted, {} is locked", show_key(&lock.key))
        }
        TxnResult::Aborted {
            reason: AbortReason::Changed { key, .. },
        } => {
            format!("aborted, {} has changed", show_key(key))
        }
        TxnResult::Aborted { reason } => format!("aborted, {reason:?}"),
        TxnResult::AdditionFailed(failed) => format!("aborted, {failed:?}"),
        TxnResult::Refused(refusal) => format!("refused, {refusal:?}"),
        TxnResult::Undetermined => "undetermined".into(),
    }
}

fn show(action: &TxnAction) -> String {
    let when = |at: &Option<Timestamp>| at.map_or("latest".into(), |ts| format!("@{ts}"));
    match action {
        TxnAction::Send { call, to, command } => {
            format!("{call} → {}: {}", show_key(to), show_command(command))
        }
        TxnAction::QueryStatus { call, primary, at } => {
            format!("{call} → {}: query status, {}", show_key(primary), when(at))
        }
        TxnAction::QueryLock { call, key, at } => {
            format!("{call} → {}: query lock, {}", show_key(key), when(at))
        }
        TxnAction::Acknowledge(result) => format!("acknowledge {}", show_result(result)),
        TxnAction::Done => "done".into(),
    }
}

fn lock(key: &str, primary: &str) -> Lock {
    let key = testing::bytes(key);
    let primary = testing::bytes(primary);
    Lock {
        key,
        txn: TXN,
        primary,
        prepare_ts: Timestamp(20),
    }
}

fn foreign_lock(key: &str) -> Lock {
    Lock {
        txn: TxnId { unique: 8, ..TXN },
        ..lock(key, key)
    }
}

impl ScriptDriver {
    /// Starts a commit: `commit read=a,b range=c..d write=e,f add=g`.
    fn commit(&mut self, args: &mut ArgumentConsumer<'_>) -> ScriptResult<Vec<TxnAction>> {
        let put = |key: Bytes| TxnWrite::put(key, "v".into());
        let writes = keys(args.take_key("write")).into_iter().map(put);
        let added = keys(args.take_key("add"))
            .into_iter()
            .map(|key| TxnWrite::Add {
                key,
                delta: 1,
                expiry: Expiry::Never,
            });
        let part = TxnPart {
            reads: keys(args.take_key("read")),
            ranges: ranges(args.take_key("range"))?,
            writes: writes.chain(added).collect(),
            ..TxnPart::default()
        };
        let commit = TxnCommit { id: TXN, part }.normalise()?;
        let (machine, actions) = Coordinator::start(commit, &self.shards);
        self.machine = ActiveMachine::Coordinator(Box::new(machine));
        Ok(actions)
    }

    /// Starts a recovery or a lock resolution: `recover KEY primary=P`, `resolve KEY primary=P at=TS` or
    /// `resume primary=P at=TS spans=a..b,c..d`.
    fn start_other(
        &mut self,
        name: &str,
        args: &mut ArgumentConsumer<'_>,
    ) -> ScriptResult<Vec<TxnAction>> {
        let key = args.next_pos().unwrap_or_default().to_owned();
        let primary = args.take_key("primary").ok_or("no primary")?.to_owned();
        let at = testing::optional_ts(args, "at")?.unwrap_or_default();
        Ok(match name {
            "recover" => {
                let (machine, actions) = Recovery::start(&lock(&key, &primary), &self.shards);
                self.machine = ActiveMachine::Recovery(Box::new(machine));
                actions
            }
            "resume" => {
                let spans = ranges(args.take_key("spans"))?;
                let primary = testing::bytes(&primary);
                let (machine, actions) = Recovery::resume(primary, at, spans, &self.shards);
                self.machine = ActiveMachine::Recovery(Box::new(machine));
                actions
            }
            _ => {
                let (machine, actions) = LockResolver::start(&lock(&key, &primary), at);
                self.machine = ActiveMachine::LockResolver(machine);
                actions
            }
        })
    }

    fn handle(&mut self, event: TxnEvent) -> (Vec<TxnAction>, Option<String>) {
        let mut actions = Vec::new();
        let visibility = match &mut self.machine {
            ActiveMachine::Coordinator(machine) => {
                machine.handle(event, &mut actions);
                assert!(
                    machine.is_done() || !actions.contains(&TxnAction::Done),
                    "done too early"
                );
                None
            }
            ActiveMachine::Recovery(machine) => {
                machine.handle(event, &mut actions);
                None
            }
            ActiveMachine::LockResolver(machine) => machine.handle(event, &mut actions),
            ActiveMachine::None => None,
        };
        (
            actions,
            visibility.map(|resolution| {
                format!(
                    "{:?}{}",
                    resolution.visibility,
                    if resolution.confirm { ", confirm" } else { "" }
                )
            }),
        )
    }
}

/// Parses the outcome of a command, for example `prepared 20`, `aborted locked=b` or `locks-resolved b..c`.
fn outcome(name: &str, args: &mut ArgumentConsumer<'_>) -> ScriptResult<Outcome> {
    let ts = |args: &mut ArgumentConsumer<'_>| {
        testing::timestamp(args.next_pos().ok_or("no timestamp")?)
    };
    Ok(Outcome::Txn(match name {
        "prepared" => TxnOutcome::Prepared(CommitWindow::since(ts(args)?)),
        "committed" => TxnOutcome::Committed {
            commit_ts: ts(args)?,
        },
        "decided" => TxnOutcome::Decided {
            commit_ts: ts(args)?,
            covered: ranges(args.next_pos())?.pop().ok_or("no range")?,
        },
        "locked" => TxnOutcome::StillLocked(CommitWindow::since(ts(args)?)),
        "aborted" => TxnOutcome::Aborted {
            reason: match (args.take_key("locked"), args.take_key("changed")) {
                (Some(key), _) => AbortReason::Locked(foreign_lock(key)),
                (_, Some(key)) => AbortReason::Changed {
                    key: testing::bytes(key),
                    commit_ts: Timestamp(11),
                },
                _ => AbortReason::RolledBack,
            },
        },
        "late" => TxnOutcome::AbortedLate,
        "staging" => TxnOutcome::StillStaging {
            listed: keys(args.next_pos()),
        },
        "marker-written" => TxnOutcome::RollbackMarkerWritten,
        "not_prepared" => TxnOutcome::NotPrepared,
        "locks-resolved" => TxnOutcome::LocksResolved {
            covered: ranges(args.next_pos())?.remove(0),
        },
        "forgotten" => TxnOutcome::Forgotten,
        "out_of_range" => return Ok(Outcome::Refused(Refusal::OutOfRange)),
        "too_old" => return Ok(Outcome::Refused(Refusal::TooOld { age_ms: 600_001 })),
        "future" => {
            return Ok(Outcome::Refused(Refusal::FutureId {
                seen_ts: TXN.seen_ts,
            }));
        }
        "refused_locked" => {
            return Ok(Outcome::Refused(Refusal::Locked(foreign_lock(
                args.next_pos().ok_or("no key")?,
            ))));
        }
        name => return Err(format!("no command {name}").into()),
    }))
}

fn status(args: &mut ArgumentConsumer<'_>) -> ScriptResult<TxnStatus> {
    Ok(match args.next_pos().ok_or("no status")? {
        "missing" => TxnStatus::Missing,
        "staging" => TxnStatus::Staging {
            listed: keys(args.next_pos()),
        },
        "committed" => TxnStatus::Committed {
            commit_ts: testing::timestamp(args.next_pos().ok_or("no timestamp")?)?,
            spans: ranges(args.next_pos())?,
        },
        _ => TxnStatus::Aborted,
    })
}

impl Runner for ScriptDriver {
    type Command = Command;

    fn run(&mut self, command: &Command, _context: &Context) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let args = &mut args;
        let (actions, visibility) = match command.name.as_str() {
            "shards" => {
                self.shards = shards_at(positions(args).into_iter());
                (Vec::new(), None)
            }
            "commit" => (self.commit(args)?, None),
            name @ ("recover" | "resume" | "resolve") => (self.start_other(name, args)?, None),
            "resend" => self.handle(TxnEvent::Resend),
            "give_up" => self.handle(TxnEvent::GiveUp),
            name => {
                let call = args.next_pos().ok_or("no call")?.parse()?;
                let event = match name {
                    "failed" => TxnEvent::Failed { call },
                    "moved" => TxnEvent::Moved {
                        call,
                        shards: shards_at(positions(args).into_iter()),
                    },
                    "status" => TxnEvent::Status {
                        call,
                        status: status(args)?,
                    },
                    "lock_status" => TxnEvent::LockStatus {
                        call,
                        window: args
                            .next_pos()
                            .map(testing::timestamp)
                            .transpose()?
                            .map(kvorum_types::CommitWindow::since),
                    },
                    name => TxnEvent::Outcome {
                        call,
                        outcome: outcome(name, args)?,
                    },
                };
                self.handle(event)
            }
        };
        args.reject_next()?;
        let mut out = String::new();
        for action in &actions {
            writeln!(out, "{}", show(action))?;
        }
        if let Some(visibility) = visibility {
            writeln!(out, "resolved: {visibility}")?;
        }
        Ok(out)
    }
}

#[test]
fn scripts() {
    testing::run_scripts("src/testscripts", || ScriptDriver {
        shards: shards_at(std::iter::empty()),
        machine: ActiveMachine::None,
    });
}
