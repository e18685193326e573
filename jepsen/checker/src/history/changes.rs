//! Changelog subscriptions and the events that they deliver, as recorded in a history.

use super::form::Form;

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct SubscriptionArgs {
    /// Whether the subscription starts with a scan of the current rows. Otherwise it starts with the oldest
    /// change.
    pub initial_scan: bool,
    /// Whether each change includes the key's previous value.
    pub before_images: bool,
    /// Subscribed key ranges, each with an inclusive start and an exclusive end. `None` means no upper bound.
    /// An empty list means all keys.
    pub ranges: Vec<(String, Option<String>)>,
}

impl SubscriptionArgs {
    /// Returns whether `key` is in a subscribed range.
    pub fn contains(&self, key: &str) -> bool {
        let includes = |(from, to): &(String, Option<String>)| {
            from.as_str() <= key && to.as_ref().is_none_or(|to| key < to.as_str())
        };
        self.ranges.is_empty() || self.ranges.iter().any(includes)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordedEvent {
    /// A row of the initial scan.
    Row { key: String, value: i64 },
    /// The changes of one transaction.
    Changes {
        /// The commit timestamp.
        at: u64,
        /// Changes to subscribed keys only.
        changes: Vec<RecordedChange>,
    },
    /// All transactions committed at or before this timestamp have been delivered. The first `Progress` event
    /// after the rows of a scan contains the scan's timestamp.
    Progress { at: u64 },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedChange {
    pub key: String,
    /// The new value; `None` if the key was deleted.
    pub value: Option<i64>,
    /// The previous value: `None` if it was not requested, `Some(None)` if the key did not exist.
    pub before: Option<Option<i64>>,
}

pub(super) fn subscription_to_form(args: &SubscriptionArgs) -> Form {
    let since = if args.initial_scan { "scan" } else { "start" };
    let range = |(from, to): &(String, Option<String>)| {
        Form::List(vec![
            text(from),
            to.as_ref().map_or(Form::Nil, |to| text(to)),
        ])
    };
    Form::Map(vec![
        (Form::keyword("since"), Form::keyword(since)),
        (
            Form::keyword("before-images"),
            Form::Bool(args.before_images),
        ),
        (
            Form::keyword("ranges"),
            Form::List(args.ranges.iter().map(range).collect()),
        ),
    ])
}

/// Parses the arguments of a subscription. Missing fields get their default values.
pub(super) fn subscription_from_form(form: &Form) -> Option<SubscriptionArgs> {
    let initial_scan = match form.get("since").map(Form::name) {
        None => false,
        Some(since) => match since?.as_str() {
            "start" => false,
            "scan" => true,
            _ => return None,
        },
    };
    let before_images = match form.get("before-images") {
        None => false,
        Some(Form::Bool(wanted)) => *wanted,
        Some(_) => return None,
    };
    let range = |form: &Form| match form {
        Form::List(bounds) => match bounds.as_slice() {
            [from, Form::Nil] => Some((from.name()?, None)),
            [from, to] => Some((from.name()?, Some(to.name()?))),
            _ => None,
        },
        _ => None,
    };
    let ranges = match form.get("ranges") {
        None => Vec::new(),
        Some(Form::List(ranges)) => ranges.iter().map(range).collect::<Option<_>>()?,
        Some(_) => return None,
    };
    Some(SubscriptionArgs {
        initial_scan,
        before_images,
        ranges,
    })
}

/// Converts an event to a list that starts with the event's name, such as `[progress 17]`.
pub(super) fn event_to_form(event: &RecordedEvent) -> Form {
    Form::List(match event {
        RecordedEvent::Row { key, value } => vec![Form::keyword("row"), text(key), int(*value)],
        RecordedEvent::Changes { at, changes } => {
            let changes = changes.iter().map(change_to_form).collect();
            vec![
                Form::keyword("changes"),
                Form::Int((*at).into()),
                Form::List(changes),
            ]
        }
        RecordedEvent::Progress { at } => vec![Form::keyword("progress"), Form::Int((*at).into())],
    })
}

/// Converts a change to `[key value]`, or to `[key value previous]` if the previous value was requested.
fn change_to_form(change: &RecordedChange) -> Form {
    let value = |value: Option<i64>| value.map_or(Form::Nil, int);
    let known = [text(&change.key), value(change.value)];
    Form::List(known.into_iter().chain(change.before.map(value)).collect())
}

pub(super) fn event_from_form(form: &Form) -> Option<RecordedEvent> {
    let Form::List(parts) = form else { return None };
    let (name, rest) = parts.split_first()?;
    Some(match (name.name()?.as_str(), rest) {
        ("row", [key, value]) => RecordedEvent::Row {
            key: key.name()?,
            value: optional_int(value)??,
        },
        ("changes", [at, Form::List(changes)]) => RecordedEvent::Changes {
            at: timestamp_of(at)?,
            changes: changes
                .iter()
                .map(change_from_form)
                .collect::<Option<_>>()?,
        },
        ("progress", [at]) => RecordedEvent::Progress {
            at: timestamp_of(at)?,
        },
        _ => return None,
    })
}

fn change_from_form(form: &Form) -> Option<RecordedChange> {
    let Form::List(parts) = form else { return None };
    let (key, value, before) = match parts.as_slice() {
        [key, value] => (key, value, None),
        [key, value, before] => (key, value, Some(optional_int(before)?)),
        _ => return None,
    };
    Some(RecordedChange {
        key: key.name()?,
        value: optional_int(value)?,
        before,
    })
}

/// Parses a number or nil. Returns `Some(None)` for nil, and `None` for any other form.
fn optional_int(form: &Form) -> Option<Option<i64>> {
    match form {
        Form::Nil => Some(None),
        Form::Int(number) => i64::try_from(*number).ok().map(Some),
        _ => None,
    }
}

fn timestamp_of(form: &Form) -> Option<u64> {
    let Form::Int(number) = form else { return None };
    u64::try_from(*number).ok()
}

fn text(text: &str) -> Form {
    Form::Str(text.to_owned())
}

fn int(number: i64) -> Form {
    Form::Int(number.into())
}
