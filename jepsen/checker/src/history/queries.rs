//! Index queries and index contents, as recorded in a history.

use std::collections::BTreeMap;

use super::form::Form;

/// The arguments of an index query. The operation's key is the index name.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct QueryArgs {
    /// The group to query; `None` for all groups.
    pub group: Option<i64>,
    /// The result must include all writes up to this timestamp.
    pub at_least: Option<u64>,
}

/// The stored contents of an index at one timestamp, and the rows at the same timestamp.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct IndexContents {
    /// All rows, by key.
    pub rows: BTreeMap<String, i64>,
    /// The stored index entries. Keys and values are hexadecimal.
    pub stored: BTreeMap<String, String>,
    /// The index entries computed from `rows`. Keys and values are hexadecimal.
    pub computed: BTreeMap<String, String>,
}

pub(super) fn query_to_form(query: &QueryArgs) -> Form {
    let number = |number: Option<i128>| number.map_or(Form::Nil, Form::Int);
    Form::Map(vec![
        (Form::keyword("group"), number(query.group.map(i128::from))),
        (
            Form::keyword("at-least"),
            number(query.at_least.map(i128::from)),
        ),
    ])
}

/// Parses query arguments. Missing fields get their default values.
pub(super) fn query_from_form(form: &Form) -> Option<QueryArgs> {
    let number = |name| match form.get(name) {
        None | Some(Form::Nil) => Some(None),
        Some(Form::Int(number)) => Some(Some(*number)),
        Some(_) => None,
    };
    Some(QueryArgs {
        group: number("group")?.map(i64::try_from).transpose().ok()?,
        at_least: number("at-least")?.map(u64::try_from).transpose().ok()?,
    })
}

/// Converts query results to a list of `[name number]` entries.
pub(super) fn results_to_form(found: &[(String, i64)]) -> Form {
    let one = |(name, number): &(String, i64)| {
        Form::List(vec![Form::Str(name.clone()), Form::Int((*number).into())])
    };
    Form::List(found.iter().map(one).collect())
}

pub(super) fn results_from_form(forms: &[Form]) -> Option<Vec<(String, i64)>> {
    let one = |form: &Form| match form {
        Form::List(parts) => match parts.as_slice() {
            [name, Form::Int(number)] => Some((name.name()?, i64::try_from(*number).ok()?)),
            _ => None,
        },
        _ => None,
    };
    forms.iter().map(one).collect()
}

pub(super) fn contents_to_form(dump: &IndexContents) -> Form {
    let bytes = |map: &BTreeMap<String, String>| {
        Form::Map(
            map.iter()
                .map(|(key, value)| (text(key), text(value)))
                .collect(),
        )
    };
    let rows = dump
        .rows
        .iter()
        .map(|(key, value)| (text(key), Form::Int((*value).into())));
    Form::Map(vec![
        (Form::keyword("rows"), Form::Map(rows.collect())),
        (Form::keyword("stored"), bytes(&dump.stored)),
        (Form::keyword("computed"), bytes(&dump.computed)),
    ])
}

pub(super) fn contents_from_form(form: &Form) -> Option<IndexContents> {
    let bytes = |name| entries(form.get(name)?, Form::name);
    let number = |form: &Form| match form {
        Form::Int(number) => i64::try_from(*number).ok(),
        _ => None,
    };
    Some(IndexContents {
        rows: entries(form.get("rows")?, number)?,
        stored: bytes("stored")?,
        computed: bytes("computed")?,
    })
}

fn entries<T>(form: &Form, value: impl Fn(&Form) -> Option<T>) -> Option<BTreeMap<String, T>> {
    let Form::Map(entries) = form else {
        return None;
    };
    entries
        .iter()
        .map(|(key, entry)| Some((key.name()?, value(entry)?)))
        .collect()
}

fn text(text: &str) -> Form {
    Form::Str(text.to_owned())
}
