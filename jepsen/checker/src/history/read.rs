//! Reads histories line by line. Both file formats, EDN and JSON, use this module.

use std::io::{self, BufRead};

use super::form::Form;
use super::{History, HistoryBuilder, HistoryError, codec};

/// An error in a history file. Lines are counted from 1.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("line {line}: read failed: {source}")]
    Io { line: usize, source: io::Error },
    /// The line is not valid EDN or JSON, or not an operation.
    #[error("line {line}: {problem}")]
    Syntax { line: usize, problem: String },
    /// The operation is valid, but not at this position in the history.
    #[error("line {line}: {source}")]
    Malformed { line: usize, source: HistoryError },
}

/// Reads a history, parsing each line with `parse`. Empty lines and entries of the process `nemesis` are
/// skipped.
pub fn read_lines(
    from: impl BufRead,
    parse: impl Fn(&str) -> Result<Option<Form>, String>,
) -> Result<History, ReadError> {
    let mut builder = HistoryBuilder::default();
    for (position, text) in from.lines().enumerate() {
        let line = position + 1;
        let text = text.map_err(|source| ReadError::Io { line, source })?;
        let syntax = |problem| ReadError::Syntax { line, problem };
        let Some(form) = parse(&text).map_err(syntax)? else {
            continue;
        };
        let Some(op) = codec::from_form(&form, builder.next_index()).map_err(syntax)? else {
            continue;
        };
        builder
            .push(op)
            .map_err(|source| ReadError::Malformed { line, source })?;
    }
    Ok(builder.finish())
}
