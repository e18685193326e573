//! Runs the golden files in `src/testscripts`. A script defines a saga and sends events to it.
//!
//! The prefix `100:` sends an event at 100 ms. An event without such a prefix has the same time as the
//! previous event.

use std::collections::BTreeMap;
use std::path::Path;

use goldenscript::{Argument, ArgumentConsumer, Command, Context, Runner};

use super::machine::Machine;
use super::notation::{self, ParseResult};
use crate::{
    Definition, Failure, HistoryEntry, HistoryEntryKind, ParentSaga, SagaEvent, SagaOutcome,
    SagaState, Signal, StartOptions, TaskKind, TaskRef, TaskToken, TransitionError,
    task_definition,
};

#[derive(Default)]
struct Script {
    definition: Option<Definition>,
    machine: Option<Machine>,
    kept: Option<SagaState>,
    now_ms: u64,
}

fn word(argument: &Argument) -> String {
    match argument {
        Argument::KeyValue(key, value) => format!("{key}={value}"),
        Argument::Positional(value) => value.clone(),
        other => other.to_string(),
    }
}

fn show_error(error: &TransitionError) -> String {
    match error {
        TransitionError::Stale { why } => format!("stale: {why}"),
        TransitionError::NoChange => "no change".to_owned(),
        TransitionError::InvalidState { why } => format!("invalid state: {why}"),
        TransitionError::InvalidResult { why } => format!("invalid result: {why}"),
    }
}

fn effect_line(machine: &Machine, state: &SagaState, records: &[HistoryEntry]) -> String {
    let definition = &machine.definition;
    let tasks = notation::show_tasks(definition, state, Some(&machine.state));
    let records: Vec<String> = records
        .iter()
        .map(|record| notation::show_record(definition, record))
        .collect();
    format!(
        "{} [{tasks}] {}",
        notation::show_phase(definition, state),
        records.join("; ")
    )
}

/// Returns events of all kinds: for each task and step, and for a step that does not exist.
fn all_events(machine: &Machine) -> Vec<(String, u64, SagaEvent)> {
    let definition = &machine.definition;
    let now_ms = machine.now_ms;
    let mut events = Vec::new();
    let mut add = |name: String, event: SagaEvent| events.push((name, now_ms, event));
    let nowhere = TaskRef {
        step: 99,
        kind: TaskKind::Action,
    };
    let name_of = |at: TaskRef| {
        if at == nowhere {
            "nowhere".to_owned()
        } else {
            notation::show_task(definition, at)
        }
    };
    let exists =
        |at: &TaskRef| at.kind == TaskKind::Action || task_definition(definition, *at).is_some();
    let tasks: Vec<TaskRef> = machine.tasks().filter(exists).chain([nowhere]).collect();
    for task in &tasks {
        add(
            format!("dispatch {}", name_of(*task)),
            SagaEvent::Dispatch {
                task: *task,
                worker: "w".to_owned(),
            },
        );
    }
    let complete = |token, output: &'static str, is_committed| SagaEvent::Complete {
        token,
        output: output.into(),
        is_committed,
    };
    let events_with = |token: TaskToken| {
        let mut all = vec![
            ("return", SagaEvent::Return { token }),
            ("heartbeat", SagaEvent::Heartbeat { token }),
            (
                "fail",
                SagaEvent::Fail {
                    token,
                    failure: Failure::default(),
                },
            ),
            (
                "fail nothing",
                SagaEvent::Fail {
                    token,
                    failure: Failure {
                        did_nothing: true,
                        ..Failure::default()
                    },
                },
            ),
            (
                "fail final",
                SagaEvent::Fail {
                    token,
                    failure: Failure {
                        is_final: true,
                        ..Failure::default()
                    },
                },
            ),
            ("complete", complete(token, "", false)),
        ];
        match token.task.kind {
            TaskKind::Check => {
                all.push(("complete true", complete(token, "true", false)));
                all.push(("complete false", complete(token, "false", false)));
            }
            _ => all.push(("commit", complete(token, "", true))),
        }
        if token.task.kind == TaskKind::Action {
            for outcome in SagaOutcome::ALL {
                let created_ms = machine.state.created_ms;
                let event = SagaEvent::ChildClosed {
                    token,
                    created_ms,
                    outcome,
                    output: "".into(),
                };
                all.push((outcome.name(), event));
            }
        }
        all
    };
    for task in &tasks {
        let last = machine.state.task(*task).map_or(0, |task| task.fence);
        if last > 0 {
            for (name, event) in events_with(TaskToken {
                task: *task,
                fence: last,
            }) {
                add(format!("{name} {}", name_of(*task)), event);
            }
        }
    }
    // Invalid tokens: fence 0 is never issued, the fence after the last one has not been issued yet, and
    // fence 1 was issued for another task.
    let first = |kind| TaskRef { step: 0, kind };
    let action = first(TaskKind::Action);
    let undo = first(TaskKind::Compensation);
    for (task, fence) in [
        (action, 0),
        (action, machine.state.fence + 1),
        (undo, 1),
        (nowhere, 1),
    ] {
        for (name, event) in events_with(TaskToken { task, fence }) {
            add(format!("{name} {}@{fence}", name_of(task)), event);
        }
    }
    let signal = |id, name: &str| {
        SagaEvent::Signal(Signal {
            id,
            name: name.to_owned(),
            payload: "p".into(),
        })
    };
    add("signal go".to_owned(), signal(77, "go"));
    add("signal other".to_owned(), signal(77, "other"));
    if let Some(id) = machine.state.seen_requests.first() {
        add("signal again".to_owned(), signal(*id, "go"));
    }
    let reason = || "why-not".to_owned();
    add("cancel".to_owned(), SagaEvent::Cancel { reason: reason() });
    add(
        "terminate".to_owned(),
        SagaEvent::Terminate { reason: reason() },
    );
    add("pause".to_owned(), SagaEvent::Pause { reason: reason() });
    add("resume".to_owned(), SagaEvent::Resume);
    add("retry".to_owned(), SagaEvent::Retry { step: None });
    for at in tasks.iter().filter(|task| task.kind == TaskKind::Action) {
        let step = at.step;
        let name = name_of(*at);
        add(
            format!("retry {name}"),
            SagaEvent::Retry { step: Some(step) },
        );
        add(
            format!("resolve {name}"),
            SagaEvent::Resolve {
                step,
                is_done: true,
            },
        );
        add(
            format!("resolve {name} undone"),
            SagaEvent::Resolve {
                step,
                is_done: false,
            },
        );
        add(format!("reset {name}"), SagaEvent::Reset { step });
    }
    add(
        "delivered first".to_owned(),
        SagaEvent::MessageDelivered {
            id: machine.state.outbox.first().map_or(0, |entry| entry.id),
        },
    );
    add(
        "delivered nothing".to_owned(),
        SagaEvent::MessageDelivered { id: 99 },
    );
    add("takeover".to_owned(), SagaEvent::TakenOver);
    add("tick".to_owned(), SagaEvent::Tick);
    events.push((
        "tick in an hour".to_owned(),
        now_ms + 3_600_000,
        SagaEvent::Tick,
    ));
    events.push((
        "tick in a year".to_owned(),
        now_ms + 31_536_000_000,
        SagaEvent::Tick,
    ));
    events
}

/// Joins the names of events and groups them by kind. For example, `retry a`, `retry b` and `reset a` become
/// `retry a|b, reset a`.
fn group_names(names: &[String]) -> String {
    let mut by_verb: Vec<(String, Vec<String>)> = Vec::new();
    for name in names {
        let (verb, what) = name.rsplit_once(' ').unwrap_or((name, ""));
        match by_verb.iter_mut().find(|(known, _)| known == verb) {
            Some((_, all)) => all.push(what.to_owned()),
            None => by_verb.push((verb.to_owned(), vec![what.to_owned()])),
        }
    }
    let shown = by_verb
        .iter()
        .map(|(verb, all)| format!("{verb} {}", all.join("|")).trim_end().to_owned());
    shown.collect::<Vec<_>>().join(", ")
}

impl Script {
    fn machine(&mut self) -> ParseResult<&mut Machine> {
        Ok(self.machine.as_mut().ok_or("no saga was started")?)
    }

    fn define(&mut self, definition: Definition) -> String {
        let json = definition.to_json();
        assert_eq!(
            Definition::from_json(&json).expect("its own JSON"),
            definition
        );
        self.definition = Some(definition);
        self.machine = None;
        json
    }

    /// `start [parent=ID]`: starts the saga, as a child of `parent` if one is given.
    fn start(&mut self, args: &mut ArgumentConsumer<'_>) -> ParseResult<String> {
        let definition = self.definition.clone().ok_or("nothing is defined")?;
        let task = TaskRef {
            step: 0,
            kind: TaskKind::Action,
        };
        let token = TaskToken { task, fence: 1 };
        let parent = args.take_key("parent").map(|id| ParentSaga {
            id: id.to_owned(),
            created_ms: 7,
            token,
        });
        let (machine, change) = Machine::new(
            definition,
            StartOptions {
                parent,
                ..StartOptions::default()
            },
            self.now_ms,
        );
        let out = notation::show(&machine.definition, &machine.state, &change);
        self.machine = Some(machine);
        Ok(out)
    }

    fn send(&mut self, words: &[&str]) -> ParseResult<String> {
        let now_ms = self.now_ms;
        let machine = self.machine()?;
        let event = notation::event(machine, words)?;
        machine.now_ms = now_ms;
        Ok(match machine.send(event) {
            Ok(change) => notation::show(&machine.definition, &machine.state, &change),
            Err(error) => show_error(&error),
        })
    }

    /// `every`: sends each possible event to a new copy of the saga, and shows the effects. Rejected events
    /// are grouped by their error.
    fn every(&mut self) -> ParseResult<String> {
        let machine = self.machine()?;
        let mut lines: Vec<String> = Vec::new();
        let mut errors: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (name, now_ms, event) in all_events(machine) {
            match machine.attempt(now_ms, event) {
                Ok((state, _)) if state == machine.state => {
                    lines.push(format!("{name} => nothing"))
                }
                Ok((state, change)) => {
                    lines.push(format!(
                        "{name} => {}",
                        effect_line(machine, &state, &change.history)
                    ));
                }
                Err(error) => errors.entry(show_error(&error)).or_default().push(name),
            }
        }
        lines.extend(
            errors
                .iter()
                .map(|(error, names)| format!("{error} <= {}", group_names(names))),
        );
        Ok(lines.join("\n"))
    }

    /// `drive`: completes all tasks successfully until the saga ends. Returns the history.
    fn drive(machine: &mut Machine) -> Vec<HistoryEntry> {
        let mut records = Vec::new();
        for _ in 0..500 {
            let Some((now_ms, event)) = machine.next_success() else {
                return records;
            };
            machine.now_ms = now_ms;
            let change = machine
                .send(event.clone())
                .unwrap_or_else(|error| panic!("{event:?}: {error:?}"));
            records.extend(change.history);
        }
        panic!("the saga does not end: {:?}", machine.state);
    }

    /// `sweep EVENT`: sends EVENT at each point of a run in which all tasks succeed, and shows how the saga
    /// continues until its end.
    fn sweep(&mut self, words: &[&str]) -> ParseResult<String> {
        let definition = self.definition.clone().ok_or("nothing is defined")?;
        let mut out = Vec::new();
        let (mut machine, _) = Machine::new(definition.clone(), StartOptions::default(), 0);
        let mut last = "start".to_owned();
        loop {
            let state = machine.state.clone();
            let now_ms = machine.now_ms;
            let event = notation::event(&machine, words)?;
            let effect = match machine.send(event) {
                Err(error) => show_error(&error),
                Ok(change) => {
                    let mut records = change.history;
                    records.extend(Self::drive(&mut machine));
                    let is_shown = |record: &&HistoryEntry| {
                        !matches!(record.kind, HistoryEntryKind::Dispatched { .. })
                    };
                    let shown = records.iter().filter(is_shown);
                    let shown: Vec<_> = shown
                        .map(|record| notation::show_record(&definition, record))
                        .collect();
                    shown.join("; ")
                }
            };
            out.push(format!("{last} => {effect}"));
            machine.state = state;
            machine.now_ms = now_ms;
            let Some((now_ms, event)) = machine.next_success() else {
                break;
            };
            machine.now_ms = now_ms;
            let change = machine.send(event).map_err(|error| show_error(&error))?;
            let what = change
                .history
                .iter()
                .map(|record| notation::show_record(&definition, record));
            last = what.collect::<Vec<_>>().join("; ");
        }
        Ok(out.join("\n"))
    }
}

impl Runner for Script {
    type Command = Command;

    fn run(&mut self, command: &Command, context: &Context) -> ParseResult<String> {
        if let Some(prefix) = &context.prefix {
            self.now_ms = prefix.parse()?;
        }
        if command.name.starts_with('{') {
            return Ok(self.define(Definition::from_json(&command.name)?));
        }
        let mut args = command.consume_args();
        let words: Vec<String> = command.args.iter().map(word).collect();
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        match command.name.as_str() {
            "define" => {
                let definition = notation::spec(&words)?.check()?;
                self.define(definition);
                Ok(String::new())
            }
            "start" => self.start(&mut args),
            "keep" => {
                self.kept = Some(self.machine()?.state.clone());
                Ok(String::new())
            }
            // Returns to the state that `keep` saved.
            "back" => {
                self.machine()?.state = self.kept.clone().ok_or("nothing was kept")?;
                Ok(String::new())
            }
            "every" => self.every(),
            "sweep" => self.sweep(&words),
            "drive" => {
                let now_ms = self.now_ms;
                let machine = self.machine()?;
                machine.now_ms = now_ms;
                let records = Self::drive(machine);
                let show = |record: &HistoryEntry| {
                    format!(
                        "{}: {}",
                        record.at_ms,
                        notation::show_record(&machine.definition, record)
                    )
                };
                let shown: Vec<_> = records.iter().map(show).collect();
                self.now_ms = machine.now_ms;
                Ok(shown.join("\n"))
            }
            name => {
                let words: Vec<&str> = std::iter::once(name).chain(words).collect();
                self.send(&words)
            }
        }
    }
}

#[test]
fn scripts() {
    let dir = Path::new("src/testscripts");
    let entries = std::fs::read_dir(dir).expect("the directory of scripts");
    let mut paths: Vec<_> = entries
        .map(|entry| entry.expect("an entry").path())
        .collect();
    paths.sort();
    assert!(!paths.is_empty(), "no scripts in {}", dir.display());
    for path in paths {
        let mut script = Script::default();
        goldenscript::run(&mut script, &path)
            .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    }
}
