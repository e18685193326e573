//! Arguments and responses of saga operations, as recorded in a history.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use super::form::Form;

/// Arguments or response of a saga operation. The operation's key is the saga ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SagaValue {
    Start(StartArgs),
    Started {
        /// Whether an earlier request had already started the saga.
        already: bool,
    },
    Task(TaskAttempt),
    /// The outcome of a task attempt, as far as the worker knows.
    Outcome(AttemptOutcome),
    Effect(Effect),
    Report(TaskReport),
    /// The store's response to a reported result.
    Reported {
        /// Whether the store had already recorded a result of the task. If the report says that the task
        /// failed, the store's response does not contain this information. The value is then always true, so
        /// that the checker does not count the report as a newly accepted result.
        already: bool,
        /// The output that the store had already recorded; empty if there was none.
        recorded: String,
    },
    /// An operator's action on a paused saga.
    Intervene {
        /// `retry`, `done` or `not-done`.
        action: String,
        step: String,
    },
    Status(String),
    Read(Box<SagaSnapshot>),
    /// The statuses of all sagas, by ID.
    List(BTreeMap<String, String>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartArgs {
    /// The name of the saga definition.
    pub saga: String,
    pub input: i64,
    /// If the saga is started in a transaction, the transaction also writes a row. This is the number of the
    /// row, whose key is `row/ID/NUMBER`. `None` if the saga is started outside a transaction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub row: Option<i64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskAttempt {
    pub step: String,
    /// `action`, `compensation` or `check`.
    pub kind: String,
    /// The number of the attempt, starting at 1.
    pub attempt: u32,
    /// The fencing token of the attempt. It increases each time that a task of the saga is dispatched.
    pub fence: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AttemptOutcome {
    Done,
    /// The attempt failed and had no effect.
    NoEffect,
    /// The attempt failed and may have had an effect.
    Unknown,
}

/// A call of a saga task to the external service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Effect {
    pub step: String,
    /// `action` applies the effect. `compensation` undoes the effect, and `check` returns whether it is
    /// applied. After a compensation, or a check that finds no effect, the service rejects older attempts.
    pub kind: String,
    /// The fencing token of the attempt.
    pub fence: u64,
    /// Whether the service rejected the call because its fencing token was too old.
    #[serde(default, skip_serializing_if = "is_false")]
    pub refused: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskReport {
    pub task: TaskAttempt,
    /// The output of a successful task; `None` if it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SagaSnapshot {
    /// The name of the saga definition.
    pub saga: String,
    pub status: String,
    pub input: i64,
    /// The ID of the parent saga; empty if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub parent: String,
    /// The outputs of completed steps, by step name.
    pub outputs: BTreeMap<String, String>,
    /// The saga's own history.
    pub lines: Vec<SagaHistoryLine>,
}

/// One line of a saga's own history: step, event, task kind, attempt and details.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SagaHistoryLine(pub String, pub String, pub String, pub u32, pub String);

impl SagaHistoryLine {
    /// Returns the step; empty for events of the whole saga.
    pub fn step(&self) -> &str {
        &self.0
    }

    /// Returns the name of the event, such as `completed`.
    pub fn event(&self) -> &str {
        &self.1
    }

    /// Returns the task kind; empty for events without a task.
    pub fn kind(&self) -> &str {
        &self.2
    }

    pub fn attempt(&self) -> u32 {
        self.3
    }

    pub fn detail(&self) -> &str {
        &self.4
    }
}

fn is_false(flag: &bool) -> bool {
    !flag
}

pub(super) fn saga_to_form(saga: &SagaValue) -> Form {
    // Serialization of these types cannot fail.
    serde_json::to_value(saga).map_or(Form::Nil, |json| json_to_form(&json))
}

pub(super) fn saga_from_form(form: &Form) -> Option<SagaValue> {
    serde_json::from_value(form_to_json(form)?).ok()
}

fn json_to_form(json: &Json) -> Form {
    match json {
        Json::Null => Form::Nil,
        Json::Bool(flag) => Form::Bool(*flag),
        Json::Number(number) => {
            let whole = number
                .as_i64()
                .map(i128::from)
                .or(number.as_u64().map(i128::from));
            whole.map_or(Form::Nil, Form::Int)
        }
        Json::String(text) => Form::Str(text.clone()),
        Json::Array(parts) => Form::List(parts.iter().map(json_to_form).collect()),
        Json::Object(entries) => Form::Map(
            entries
                .iter()
                .map(|(key, value)| (Form::Str(key.clone()), json_to_form(value)))
                .collect(),
        ),
    }
}

fn form_to_json(form: &Form) -> Option<Json> {
    Some(match form {
        Form::Nil => Json::Null,
        Form::Bool(flag) => Json::Bool(*flag),
        Form::Int(number) => match (i64::try_from(*number), u64::try_from(*number)) {
            (Ok(number), _) => Json::from(number),
            (_, Ok(number)) => Json::from(number),
            _ => return None,
        },
        Form::Str(text) | Form::Keyword(text) => Json::String(text.clone()),
        Form::List(forms) => Json::Array(forms.iter().map(form_to_json).collect::<Option<_>>()?),
        Form::Map(entries) => {
            let entry = |(key, value): &(Form, Form)| Some((key.name()?, form_to_json(value)?));
            Json::Object(entries.iter().map(entry).collect::<Option<_>>()?)
        }
    })
}
