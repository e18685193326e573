//! Prints the results of a script.

use bytes::Bytes;
use serde_json::{Value, json};

use kvorum_client::{CommitResult, Row};
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::{self, ObjectExt};
use kvorum_command::output::{self, BufferedOutput, OutputFormat, row_line};
use kvorum_types::Record;

pub fn print_results(
    context: &CliContext,
    result: &CommitResult<Vec<StatementResult>>,
    has_writes: bool,
) -> Result<Exit, CliError> {
    let CommitResult {
        value: statements,
        commit_ts,
        attempts,
        ..
    } = result;
    let mut out = output::stdout();
    if context.output == OutputFormat::Json {
        let results: Value = statements
            .iter()
            .map(|one| statement_json(one, context.hex))
            .collect();
        let object = json!({ "committed": true, "attempts": attempts, "results": results });
        let ts_name = if has_writes { "commit_ts" } else { "read_ts" };
        out.print(object.with(ts_name, commit_ts.0))?;
    } else {
        for statement in statements {
            print_statement(&mut out, statement, context.hex)?;
        }
        match (has_writes, attempts) {
            (false, _) => out.print(format!("read at {commit_ts}"))?,
            (true, 1) => out.print(format!("committed at {commit_ts}"))?,
            (true, _) => out.print(format!(
                "committed at {commit_ts} after {attempts} attempts"
            ))?,
        }
    }
    out.flush()?;
    Ok(Exit::Success)
}

pub fn print_failed_expectation(
    context: &CliContext,
    unmet: &FailedExpectation,
) -> Result<Exit, CliError> {
    let FailedExpectation {
        line,
        key,
        expected,
        found,
    } = unmet;
    let hex = context.hex;
    let shown = |value: Option<&Bytes>| {
        value.map_or("no value".into(), |value| output::line_bytes(value, hex))
    };
    let text = format!(
        "not committed: line {line}: key {}: found {}, expected {}",
        output::key(key, hex),
        shown(found.as_ref().map(|record| &record.value)),
        shown(expected.as_ref())
    );
    let found_json = found
        .as_ref()
        .map(|record| objects::record(record, false, hex));
    let object = objects::key(key, hex)
        .with("line", *line)
        .with_some_bytes("expected", expected, hex)
        .with("found", found_json);
    context.answer(false, text, json!({ "committed": false, "unmet": object }))
}

fn print_statement(
    out: &mut BufferedOutput,
    statement: &StatementResult,
    hex: bool,
) -> std::io::Result<()> {
    match statement {
        StatementResult::Get { key, record, .. } => match record {
            Some(record) => out.print(row_line(key, record, false, hex)),
            None => out.print(format!("key not found: {}", output::key(key, hex))),
        },
        StatementResult::Scan {
            rows, keys_only, ..
        } => rows
            .iter()
            .try_for_each(|row| out.print(row_line(&row.key, &row.record, *keys_only, hex))),
    }
}

fn statement_json(statement: &StatementResult, hex: bool) -> Value {
    match statement {
        StatementResult::Get { line, key, record } => {
            let object = record
                .as_ref()
                .map_or(json!({}), |record| objects::record(record, false, hex));
            object
                .and(objects::key(key, hex))
                .with("line", *line)
                .with("found", record.is_some())
        }
        StatementResult::Scan {
            line,
            rows,
            keys_only,
        } => {
            let rows = rows
                .iter()
                .map(|row| objects::row(&row.key, &row.record, *keys_only, hex));
            json!({ "line": line, "rows": rows.collect::<Value>() })
        }
    }
}

#[derive(Clone, Debug)]
pub enum StatementResult {
    Get {
        line: usize,
        key: Bytes,
        record: Option<Record>,
    },
    Scan {
        line: usize,
        rows: Vec<Row>,
        keys_only: bool,
    },
}

/// An `expect` or `expect-absent` that was not met.
#[derive(Clone, Debug)]
pub struct FailedExpectation {
    pub line: usize,
    pub key: Bytes,
    pub expected: Option<Bytes>,
    pub found: Option<Record>,
}
