//! Standard output and standard error. Clippy forbids other modules to use them directly.

#![allow(clippy::disallowed_methods)]

use std::fmt::Display;
use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Stdout, Write};
use std::os::fd::AsFd;

use super::Text;
use kvorum_types::escape_controls;

const BUFFER_BYTES: usize = 64 * 1024;

/// Buffered standard output, for many lines.
pub struct BufferedOutput(BufWriter<Stdout>);

pub fn stdout() -> BufferedOutput {
    BufferedOutput(BufWriter::with_capacity(BUFFER_BYTES, io::stdout()))
}

impl BufferedOutput {
    pub fn print(&mut self, text: impl Into<Text>) -> io::Result<()> {
        write_lines(&mut self.0, &text.into())
    }

    /// Prints a part of a line. [`print`](Self::print) adds the rest.
    pub fn print_fragment(&mut self, text: impl Display) -> io::Result<()> {
        write!(self.0, "{}", escape_controls(&text.to_string()))
    }

    pub fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

fn write_lines(out: &mut impl Write, text: &Text) -> io::Result<()> {
    text.lines()
        .iter()
        .try_for_each(|line| writeln!(out, "{line}"))
}

/// Prints text. Ignores a closed pipe, so that the command finishes its work and keeps its exit code.
pub fn print_line(text: impl Into<Text>) -> io::Result<()> {
    match try_print_line(text) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

/// Like [`print_line`], but fails if the pipe is closed.
pub fn try_print_line(text: impl Into<Text>) -> io::Result<()> {
    let mut out = stdout();
    out.print(text)?;
    out.flush()
}

/// Prints text on standard error. Ignores errors, whereas `eprintln!` would panic.
pub fn note(text: impl Into<Text>) {
    let _ = write_lines(&mut io::stderr().lock(), &text.into());
}

/// Prints a question on standard error, without a line break.
pub fn prompt(question: &str) -> io::Result<()> {
    write!(io::stderr(), "{}", escape_controls(question))
}

/// Clears the terminal, and moves the cursor to its top left corner.
pub fn clear_screen() -> io::Result<()> {
    write!(io::stdout(), "\x1b[H\x1b[2J")
}

pub fn stdout_is_terminal() -> bool {
    io::stdout().is_terminal()
}

pub fn stderr_is_terminal() -> bool {
    io::stderr().is_terminal()
}

/// Returns standard output as a file, for operations such as a sync. To write, use [`ExactOutput`].
pub fn stdout_file() -> io::Result<File> {
    Ok(io::stdout().as_fd().try_clone_to_owned()?.into())
}

/// Standard output for values and files. A pipe or a file receives the exact bytes. On a terminal, invalid UTF-8 and all
/// control characters except line breaks and tabs are escaped, so each write must consist of whole characters.
pub struct ExactOutput {
    /// Unlike `Stdout`, a file doesn't hold back the beginning of a line.
    file: BufWriter<File>,
    is_terminal: bool,
}

impl ExactOutput {
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            file: BufWriter::with_capacity(BUFFER_BYTES, stdout_file()?),
            is_terminal: stdout_is_terminal(),
        })
    }
}

impl Write for ExactOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.is_terminal {
            return self.file.write(bytes);
        }
        for chunk in bytes.utf8_chunks() {
            for part in chunk.valid().split_inclusive(['\n', '\t']) {
                let (content, separator) = part.split_at(part.trim_end_matches(['\n', '\t']).len());
                write!(self.file, "{}{separator}", escape_controls(content))?;
            }
            write!(self.file, "{}", chunk.invalid().escape_ascii())?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
