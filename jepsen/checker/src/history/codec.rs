//! Converts operations to [`Form`]s, and back. Files in EDN and in JSON Lines both consist of these forms.

use super::changes::{
    event_from_form, event_to_form, subscription_from_form, subscription_to_form,
};
use super::form::{Form, print};
use super::queries::{
    contents_from_form, contents_to_form, query_from_form, query_to_form, results_from_form,
    results_to_form,
};
use super::saga::{saga_from_form, saga_to_form};
use super::{Function, MicroOp, Op, OpType, OpValue, ReadValue};

pub fn to_form(op: &Op) -> Form {
    let mut entries = vec![
        (Form::keyword("process"), Form::Int(op.process.into())),
        (Form::keyword("type"), Form::keyword(op.kind.name())),
        (Form::keyword("f"), Form::keyword(op.f.name())),
    ];
    if let Some(key) = &op.key {
        entries.push((Form::keyword("key"), Form::Str(key.clone())));
    }
    entries.push((Form::keyword("value"), value_to_form(&op.value)));
    entries.push((Form::keyword("time"), Form::Int(op.time_ns.into())));
    entries.push((Form::keyword("index"), Form::Int(op.index.into())));
    if let Some(timestamp) = op.timestamp {
        entries.push((Form::keyword("timestamp"), Form::Int(timestamp.into())));
    }
    if let Some(node) = &op.node {
        entries.push((Form::keyword("node"), Form::Str(node.clone())));
    }
    if let Some(staleness_ms) = op.staleness_ms {
        entries.push((
            Form::keyword("staleness-ms"),
            Form::Int(staleness_ms.into()),
        ));
    }
    if let Some(error) = &op.error {
        entries.push((Form::keyword("error"), Form::Str(error.clone())));
    }
    Form::Map(entries)
}

/// Returns an entry of the nemesis, in Jepsen's format.
pub fn fault_to_form(f: &str, what: &str, time_ns: u64, index: u64) -> Form {
    Form::Map(vec![
        (Form::keyword("process"), Form::keyword("nemesis")),
        (Form::keyword("type"), Form::keyword("info")),
        (Form::keyword("f"), Form::keyword(f)),
        (
            Form::keyword("value"),
            if what.is_empty() {
                Form::Nil
            } else {
                Form::Str(what.to_owned())
            },
        ),
        (Form::keyword("time"), Form::Int(time_ns.into())),
        (Form::keyword("index"), Form::Int(index.into())),
    ])
}

pub fn value_to_form(value: &OpValue) -> Form {
    match value {
        OpValue::Nil => Form::Nil,
        OpValue::Int(number) => int(*number),
        OpValue::Cas { old, new } => Form::List(vec![old.map_or(Form::Nil, int), int(*new)]),
        OpValue::List(elements) => list(elements),
        OpValue::Map(balances) => Form::Map(
            balances
                .iter()
                .map(|(account, amount)| (key_form(account), int(*amount)))
                .collect(),
        ),
        OpValue::Transfer { from, to, amount } => Form::Map(vec![
            (Form::keyword("from"), key_form(from)),
            (Form::keyword("to"), key_form(to)),
            (Form::keyword("amount"), int(*amount)),
        ]),
        OpValue::Txn(steps) => Form::List(steps.iter().map(step_to_form).collect()),
        OpValue::Subscription(args) => subscription_to_form(args),
        OpValue::Events(events) => Form::List(events.iter().map(event_to_form).collect()),
        OpValue::Query(query) => query_to_form(query),
        OpValue::Results(found) => results_to_form(found),
        OpValue::Dump(dump) => contents_to_form(dump),
        OpValue::Saga(saga) => saga_to_form(saga),
    }
}

fn step_to_form(step: &MicroOp) -> Form {
    Form::List(match step {
        MicroOp::Append { key, value } => vec![Form::keyword("append"), key_form(key), int(*value)],
        MicroOp::Write { key, value } => vec![Form::keyword("w"), key_form(key), int(*value)],
        MicroOp::Add { key, delta } => vec![Form::keyword("add"), key_form(key), int(*delta)],
        MicroOp::Delete { key } => vec![Form::keyword("delete"), key_form(key), Form::Nil],
        MicroOp::Read { key, seen } => {
            vec![Form::keyword("r"), key_form(key), read_value_to_form(seen)]
        }
    })
}

fn read_value_to_form(seen: &ReadValue) -> Form {
    match seen {
        ReadValue::Nothing => Form::Nil,
        ReadValue::One(value) => int(*value),
        ReadValue::List(elements) => list(elements),
    }
}

fn list(elements: &[i64]) -> Form {
    Form::List(elements.iter().copied().map(int).collect())
}

fn int(number: i64) -> Form {
    Form::Int(number.into())
}

/// Converts a key that occurs inside a value. A key with the syntax of a number or keyword becomes a number
/// or keyword, and any other key becomes a string. Converting the result back returns the same key.
fn key_form(key: &str) -> Form {
    match key.parse::<i64>() {
        Ok(number) if number.to_string() == key => int(number),
        _ if is_keyword(key) => Form::keyword(key),
        _ => Form::Str(key.to_owned()),
    }
}

fn is_keyword(key: &str) -> bool {
    key.starts_with(|first: char| first.is_ascii_alphabetic())
        && key
            .chars()
            .all(|letter| letter.is_ascii_alphanumeric() || "-_.*+!?".contains(letter))
}

/// Parses an operation. Returns `None` for a fault, which is recorded under the process `nemesis`. An
/// operation without an index gets `index`.
pub fn from_form(form: &Form, index: u64) -> Result<Option<Op>, String> {
    if !matches!(form, Form::Map(_)) {
        return Err("an operation must be a map with process, type, f, value and time".to_owned());
    }
    let process = match form.get("process") {
        Some(Form::Keyword(name) | Form::Str(name)) if name == "nemesis" => return Ok(None),
        other => natural("process", other)?,
    };
    let kind_name = named("type", form.get("type"))?;
    let kind = OpType::from_name(&kind_name).ok_or_else(|| {
        format!("unknown type {kind_name:?}; expected one of: invoke, ok, fail, info")
    })?;
    let f_name = named("f", form.get("f"))?;
    let f = Function::from_name(&f_name).ok_or_else(|| {
        format!(
            "unknown f {f_name:?}; expected one of: {}",
            Function::ALL.map(|f| f.name()).join(", ")
        )
    })?;
    let value = form.get("value").unwrap_or(&Form::Nil);
    Ok(Some(Op {
        index: form
            .get("index")
            .map_or(Ok(index), |found| natural("index", Some(found)))?,
        process,
        kind,
        f,
        key: optional_name("key", form.get("key"))?,
        value: value_from_form(f, value).ok_or_else(|| bad_value(f, value))?,
        time_ns: form
            .get("time")
            .map_or(Ok(0), |found| natural("time", Some(found)))?,
        timestamp: form
            .get("timestamp")
            .map(|found| natural("timestamp", Some(found)))
            .transpose()?,
        node: optional_name("node", form.get("node"))?,
        staleness_ms: form
            .get("staleness-ms")
            .map(|found| natural("staleness-ms", Some(found)))
            .transpose()?,
        error: form.get("error").map(form_to_text),
    }))
}

fn natural(field: &str, form: Option<&Form>) -> Result<u64, String> {
    match form {
        Some(Form::Int(number)) => u64::try_from(*number)
            .map_err(|_| format!("{field} {number} must be between 0 and {}", u64::MAX)),
        Some(other) => Err(format!(
            "{field} must be a whole number, but is {}",
            form_to_text(other)
        )),
        None => Err(format!("{field} is missing")),
    }
}

fn named(field: &str, form: Option<&Form>) -> Result<String, String> {
    match form {
        Some(Form::Keyword(name) | Form::Str(name)) => Ok(name.clone()),
        Some(other) => Err(format!(
            "{field} must be a name, but is {}",
            form_to_text(other)
        )),
        None => Err(format!("{field} is missing")),
    }
}

fn optional_name(field: &str, form: Option<&Form>) -> Result<Option<String>, String> {
    match form {
        None | Some(Form::Nil) => Ok(None),
        Some(form) => match form.name() {
            Some(name) => Ok(Some(name)),
            None => Err(format!(
                "{field} must be a name or a number, but is {}",
                form_to_text(form)
            )),
        },
    }
}

fn form_to_text(form: &Form) -> String {
    if let Form::Str(text) = form {
        return text.clone();
    }
    let mut text = String::new();
    print(form, &mut text);
    text
}

fn bad_value(f: Function, value: &Form) -> String {
    let expected = match f {
        Function::Read => {
            "nil, a number, a list of numbers, or a map from accounts to balances or from keys to values"
        }
        Function::Write => "a number, or a map from accounts to opening balances",
        Function::Cas => "a list of the old value (nil for none) and the new one",
        Function::Add => "a number",
        Function::Transfer => "a map with from, to and amount",
        Function::Txn => {
            "a list of [append key number], [w key number], [add key number], [delete key nil] and [r key \
             value]"
        }
        Function::Consume => {
            "a map with since, before-images and ranges, or a list of [row key number], [changes timestamp \
             list] and [progress timestamp]"
        }
        Function::Create => "nil",
        Function::Query => "a map with group and at-least, or a list of [name number]",
        Function::Dump => "nil, or a map with rows, stored and computed",
        Function::Cancel => "nil, or 1 or 0",
        Function::Signal => "nil, or a number",
        Function::Lock | Function::Lease | Function::Fill | Function::Delete | Function::Count => {
            "nil, or a map from names to numbers"
        }
        Function::Start
        | Function::Await
        | Function::Inspect
        | Function::List
        | Function::Work
        | Function::Report
        | Function::Effect
        | Function::Intervene => {
            "nil, or a map with one of start, started, task, outcome, effect, report, reported, intervene, \
             status, read and list"
        }
    };
    format!(
        "the value of {f} must be {expected}, but is {}",
        form_to_text(value)
    )
}

fn value_from_form(f: Function, form: &Form) -> Option<OpValue> {
    Some(match (f, form) {
        (_, Form::Nil) => OpValue::Nil,
        (Function::Read | Function::Write | Function::Add, Form::Int(_)) => {
            OpValue::Int(int_of(form)?)
        }
        (Function::Read, Form::List(elements)) => OpValue::List(ints_of(elements)?),
        (Function::Consume, Form::Map(_)) if form.get("from").is_none() => {
            OpValue::Subscription(subscription_from_form(form)?)
        }
        (
            Function::Read
            | Function::Write
            | Function::Consume
            | Function::Lock
            | Function::Lease
            | Function::Fill
            | Function::Delete
            | Function::Count,
            Form::Map(entries),
        ) => {
            let balance =
                |(account, amount): &(Form, Form)| Some((account.name()?, int_of(amount)?));
            OpValue::Map(entries.iter().map(balance).collect::<Option<_>>()?)
        }
        (Function::Cas, Form::List(pair)) => match pair.as_slice() {
            [Form::Nil, new] => OpValue::Cas {
                old: None,
                new: int_of(new)?,
            },
            [old, new] => OpValue::Cas {
                old: Some(int_of(old)?),
                new: int_of(new)?,
            },
            _ => return None,
        },
        (Function::Transfer, Form::Map(_)) => OpValue::Transfer {
            from: form.get("from")?.name()?,
            to: form.get("to")?.name()?,
            amount: int_of(form.get("amount")?)?,
        },
        (Function::Consume, Form::List(events)) => {
            OpValue::Events(events.iter().map(event_from_form).collect::<Option<_>>()?)
        }
        (Function::Query, Form::Map(_)) => OpValue::Query(query_from_form(form)?),
        (Function::Query, Form::List(found)) => OpValue::Results(results_from_form(found)?),
        (Function::Dump, Form::Map(_)) => OpValue::Dump(contents_from_form(form)?),
        (
            Function::Start | Function::Signal | Function::Cancel | Function::Inspect,
            Form::Int(_),
        ) => OpValue::Int(int_of(form)?),
        (
            Function::Start
            | Function::Await
            | Function::Inspect
            | Function::List
            | Function::Work
            | Function::Report
            | Function::Effect
            | Function::Intervene,
            Form::Map(_),
        ) => OpValue::Saga(saga_from_form(form)?),
        (Function::Txn, Form::List(steps)) => {
            OpValue::Txn(steps.iter().map(step_from_form).collect::<Option<_>>()?)
        }
        _ => return None,
    })
}

fn step_from_form(form: &Form) -> Option<MicroOp> {
    let Form::List(parts) = form else { return None };
    let [Form::Keyword(f) | Form::Str(f), key, value] = parts.as_slice() else {
        return None;
    };
    let key = key.name()?;
    Some(match f.as_str() {
        "append" => MicroOp::Append {
            key,
            value: int_of(value)?,
        },
        "w" => MicroOp::Write {
            key,
            value: int_of(value)?,
        },
        "add" => MicroOp::Add {
            key,
            delta: int_of(value)?,
        },
        "delete" if *value == Form::Nil => MicroOp::Delete { key },
        "r" => MicroOp::Read {
            key,
            seen: read_value_from_form(value)?,
        },
        _ => return None,
    })
}

fn read_value_from_form(form: &Form) -> Option<ReadValue> {
    Some(match form {
        Form::Nil => ReadValue::Nothing,
        Form::Int(_) => ReadValue::One(int_of(form)?),
        Form::List(elements) => ReadValue::List(ints_of(elements)?),
        _ => return None,
    })
}

fn ints_of(forms: &[Form]) -> Option<Vec<i64>> {
    forms.iter().map(int_of).collect()
}

fn int_of(form: &Form) -> Option<i64> {
    let Form::Int(number) = form else { return None };
    i64::try_from(*number).ok()
}
