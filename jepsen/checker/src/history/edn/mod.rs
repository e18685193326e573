//! Histories as EDN: one operation map per line, the format of Jepsen's checkers.
//!
//! The parser supports the subset of EDN that occurs in histories: nil, booleans, integers, strings,
//! keywords, symbols, vectors, lists, sets, maps and comments. Tags are ignored.

mod parse;

use std::io::{self, BufRead, Write};

use super::form::Form;
use super::read::{ReadError, read_lines};
use super::{History, Op, codec};

pub use super::form::print;
pub use parse::parse;

/// Writes one operation and a newline.
pub fn write_op(out: &mut impl Write, op: &Op) -> io::Result<()> {
    write_form(out, &codec::to_form(op))
}

pub(super) fn write_form(out: &mut impl Write, form: &Form) -> io::Result<()> {
    let mut line = String::with_capacity(128);
    print(form, &mut line);
    line.push('\n');
    out.write_all(line.as_bytes())
}

/// Reads a whole history. Entries of the process `:nemesis` are skipped.
pub fn read(from: impl BufRead) -> Result<History, ReadError> {
    read_lines(from, parse)
}
