//! Parses the script of a transaction: one command per line. The module `words` has the rules for quoting.

use std::ffi::{OsStr, OsString};
use std::num::ParseIntError;
use std::ops::RangeInclusive;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;

use crate::index::lookup;
use crate::input;
use kvorum_client::ScanOptions;
use kvorum_input_formats::words::{self, Word};
use kvorum_protocol::validate;
use kvorum_types::counter::CounterBounds;
use kvorum_types::{Error, KeyRange, Result};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Statement {
    /// The line number, counted from 1.
    pub line: usize,
    pub command: Command,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command {
    Get(Bytes),
    Put(Bytes, Bytes),
    PutWithTtl(Bytes, Bytes, Duration),
    Delete(Bytes),
    DeleteRange(KeyRange),
    Add(Bytes, i64),
    AddWithin(Bytes, i64, RangeInclusive<i64>),
    AddWithTtl(Bytes, i64, Duration),
    Scan(ScanOptions),
    Lookup(lookup::Args),
    /// Locks and deletes the first rows that others have not locked.
    Take(ScanOptions),
    /// Abort the transaction unless the key has this value. With `None`, the key must not exist.
    Expect(Bytes, Option<Bytes>),
}

impl Command {
    pub fn writes(&self) -> bool {
        matches!(
            self,
            Self::Put(..)
                | Self::PutWithTtl(..)
                | Self::Take(_)
                | Self::Delete(_)
                | Self::DeleteRange(_)
                | Self::Add(..)
                | Self::AddWithin(..)
                | Self::AddWithTtl(..)
        )
    }
}

/// The arguments of a line, parsed by clap.
#[derive(Parser, Debug)]
#[command(
    no_binary_name = true,
    disable_help_flag = true,
    disable_help_subcommand = true
)]
enum ScriptLine {
    Get {
        key: OsString,
    },
    Put {
        key: OsString,
        #[arg(allow_hyphen_values = true)]
        value: OsString,
    },
    PutWithTtl {
        key: OsString,
        value: OsString,
        #[arg(value_parser = kvorum_command::settings::duration)]
        ttl: Duration,
    },
    Delete {
        key: OsString,
    },
    DeletePrefix {
        prefix: OsString,
    },
    DeleteRange {
        start: OsString,
        end: OsString,
    },
    AddWithin {
        key: OsString,
        delta: i64,
        #[arg(value_parser = |text: &str| counter_bound(text, i64::MIN))]
        min: i64,
        #[arg(value_parser = |text: &str| counter_bound(text, i64::MAX))]
        max: i64,
    },
    Add {
        key: OsString,
        #[arg(default_value_t = 1, allow_negative_numbers = true)]
        delta: i64,
    },
    AddWithTtl {
        key: OsString,
        #[arg(allow_negative_numbers = true)]
        delta: i64,
        #[arg(value_parser = kvorum_command::settings::duration)]
        ttl: Duration,
    },
    Scan(ScanArgs),
    Take(ScanArgs),
    Lookup(lookup::Args),
    Expect {
        key: OsString,
        #[arg(allow_hyphen_values = true)]
        value: OsString,
    },
    ExpectAbsent {
        key: OsString,
    },
}

/// Parses a minimum or a maximum. `-` stands for `unbounded`.
fn counter_bound(text: &str, unbounded: i64) -> Result<i64, ParseIntError> {
    if text == "-" {
        Ok(unbounded)
    } else {
        text.parse()
    }
}

#[derive(clap::Args, Debug)]
struct ScanArgs {
    #[arg(long)]
    prefix: Option<OsString>,
    #[arg(long)]
    start: Option<OsString>,
    #[arg(long)]
    end: Option<OsString>,
    #[arg(long)]
    reverse: bool,
    #[arg(long)]
    keys_only: bool,
    #[arg(long)]
    limit: Option<u64>,
}

impl ScanArgs {
    fn options(self, hex: bool) -> Result<ScanOptions> {
        let Self {
            prefix,
            start,
            end,
            reverse,
            keys_only,
            limit,
        } = self;
        validate::limit("--limit", limit)?;
        let mut options = input::selection([&prefix, &start, &end].map(Option::as_deref), hex)?;
        options.reverse = reverse;
        options.keys_only = keys_only;
        options.limit_rows = limit;
        Ok(options)
    }
}

/// Parses a script. If `hex` is set, keys and values are in hexadecimal.
///
/// # Errors
/// `Invalid` for the first invalid line, or if the script has no commands.
pub fn parse(script: &str, hex: bool) -> Result<Vec<Statement>> {
    let mut statements = Vec::new();
    for (number, text) in script.lines().enumerate() {
        let line = number + 1;
        let with_line = |error: Error| Error {
            message: format!("line {line}: {}", error.message),
            ..error
        };
        let words = words::split(text).map_err(with_line)?;
        if !words.is_empty() {
            check_value(&words, text).map_err(with_line)?;
            let command = command(arguments(words), text, hex).map_err(with_line)?;
            statements.push(Statement { line, command });
        }
    }
    if statements.is_empty() {
        return Err(Error::invalid(
            "the script has no commands: see `kvorum txn --help` for the available commands",
        ));
    }
    Ok(statements)
}

/// Rejects a `put` or `expect` without a value or with several words as the value. The error explains how to
/// quote the value.
fn check_value(words: &[Word], text: &str) -> Result<()> {
    let [verb, key, rest @ ..] = words else {
        return Ok(());
    };
    if !matches!(verb.text.as_str(), "put" | "expect") || is_separator(key) {
        return Ok(());
    }
    let verb = &verb.text;
    match rest {
        [] => Err(Error::invalid(format!(
            "{verb} needs KEY VALUE, but the value is missing: write '' for an empty value, and quote a \
             value that begins with #, which otherwise starts a comment"
        ))),
        [_] => Ok(()),
        [first, .., last] if !is_separator(first) => Err(Error::invalid(format!(
            "{verb} needs KEY VALUE, but the value has {} words: {}",
            rest.len(),
            words::quoting_advice(&text[first.span.start..last.span.end])
        ))),
        _ => Ok(()),
    }
}

/// Converts words to arguments for clap. Only `scan` and `take` have options; in other commands, a word that begins with
/// a hyphen is a key or a value.
fn arguments(words: Vec<Word>) -> Vec<OsString> {
    let has_options = words::has_options(&words[0].text) || words.iter().any(is_separator);
    let mut arguments: Vec<OsString> = words
        .into_iter()
        .map(|word| OsString::from(word.text))
        .collect();
    if !has_options {
        arguments.insert(1, "--".into());
    }
    arguments
}

/// Whether the word is an unquoted `--`, which ends the options of a command.
fn is_separator(word: &Word) -> bool {
    word.text == "--" && word.span.len() == 2
}

fn command(words: Vec<OsString>, text: &str, hex: bool) -> Result<Command> {
    let line = ScriptLine::try_parse_from(words).map_err(|error| usage_error(&error, text))?;
    let parse_key = |key: &OsStr| input::key(key, hex);
    // In a script, `@FILE` and `-` have no special meaning.
    let literal = |value: OsString| input::literal(&value.into_vec(), "value", hex);
    Ok(match line {
        ScriptLine::Get { key } => Command::Get(parse_key(&key)?),
        ScriptLine::Put { key, value } => {
            let key = parse_key(&key)?;
            let value = literal(value)?;
            validate::value(&key, &value)?;
            Command::Put(key, value)
        }
        ScriptLine::PutWithTtl { key, value, ttl } => {
            let key = parse_key(&key)?;
            let value = literal(value)?;
            validate::value(&key, &value)?;
            Command::PutWithTtl(key, value, ttl)
        }
        ScriptLine::Delete { key } => Command::Delete(parse_key(&key)?),
        ScriptLine::DeletePrefix { prefix } => {
            if prefix.is_empty() {
                return Err(Error::invalid(
                    "an empty prefix would delete every key in the store. To do that, use `kvorum delete --all`",
                ));
            }
            Command::DeleteRange(input::prefix_range(&prefix, hex)?)
        }
        ScriptLine::DeleteRange { start, end } => {
            let range = KeyRange::new(input::bound(&start, hex)?, Some(input::bound(&end, hex)?));
            validate::range(&range.start, range.end.as_deref())?;
            Command::DeleteRange(range)
        }
        ScriptLine::AddWithin {
            key,
            delta,
            min,
            max,
        } => {
            CounterBounds::new(min..=max)?;
            Command::AddWithin(parse_key(&key)?, delta, min..=max)
        }
        ScriptLine::Add { key, delta } => Command::Add(parse_key(&key)?, delta),
        ScriptLine::AddWithTtl { key, delta, ttl } => {
            Command::AddWithTtl(parse_key(&key)?, delta, ttl)
        }
        ScriptLine::Scan(args) => Command::Scan(args.options(hex)?),
        ScriptLine::Take(mut args) => {
            args.limit = args.limit.or(Some(1));
            Command::Take(args.options(hex)?)
        }
        ScriptLine::Lookup(args) => Command::Lookup(args),
        ScriptLine::Expect { key, value } => {
            Command::Expect(parse_key(&key)?, Some(literal(value)?))
        }
        ScriptLine::ExpectAbsent { key } => Command::Expect(parse_key(&key)?, None),
    })
}

/// Converts the first paragraph of clap's error to one line, and adds the list of commands.
fn usage_error(error: &clap::Error, line: &str) -> Error {
    let text = error.render().to_string();
    let lines: Vec<&str> = text
        .lines()
        .map(str::trim)
        .take_while(|line| !line.is_empty())
        .collect();
    let message = lines.join(" ");
    let remark = kvorum_input_formats::text::remark(line);
    let message = message.trim_start_matches("error: ");
    Error::invalid(format!(
        "{message}{remark}; the commands are get, put, delete, add, scan, lookup, expect, expect-absent, put-with-ttl, \
         add-with-ttl, add-within, delete-prefix, delete-range and take: see `kvorum txn --help`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::ErrorKind;

    fn commands(script: &str) -> Vec<(usize, Command)> {
        let statements = parse(script, false).expect("a valid script");
        statements
            .into_iter()
            .map(|statement| (statement.line, statement.command))
            .collect()
    }

    fn assert_invalid(script: &str, parts: &[&str]) {
        let error = parse(script, false).expect_err("an invalid script");
        assert_eq!(error.kind, ErrorKind::Invalid);
        for part in parts {
            assert!(
                error.message.contains(part),
                "{part:?} is not in {:?}",
                error.message
            );
        }
    }

    #[test]
    fn statements_have_their_line_numbers() {
        let script = "# a transfer\n\nexpect a/1 '10 of them'  # as before\nadd a/1 -3\r\nadd a/2\n  put log \
                      \"a \\\"b\\\"\"\ndelete old\nexpect-absent new\nget a/1\nput dash -\nscan --prefix a/ \
                      --limit 2 --reverse";
        let key = Bytes::from_static;
        assert_eq!(
            commands(script),
            [
                (3, Command::Expect(key(b"a/1"), Some("10 of them".into()))),
                (4, Command::Add(key(b"a/1"), -3)),
                (5, Command::Add(key(b"a/2"), 1)),
                (6, Command::Put(key(b"log"), "a \"b\"".into())),
                (7, Command::Delete(key(b"old"))),
                (8, Command::Expect(key(b"new"), None)),
                (9, Command::Get(key(b"a/1"))),
                (10, Command::Put(key(b"dash"), "-".into())),
                (
                    11,
                    Command::Scan(ScanOptions::prefix("a/").limit_rows(2).reverse())
                ),
            ]
        );
    }

    #[test]
    fn scripts_take_jobs_and_write_keys_that_expire() {
        let take = Command::Take(ScanOptions::prefix("job/").limit_rows(1));
        let put = Command::PutWithTtl("k".into(), "-1".into(), Duration::from_secs(60));
        assert!(take.writes() && put.writes());
        assert_eq!(
            commands("take --prefix job/\nput-with-ttl k -1 1m"),
            [(1, take), (2, put)]
        );
        let add = Command::AddWithTtl("k".into(), -1, Duration::from_secs(60));
        assert!(add.writes());
        assert_eq!(commands("add-with-ttl k -1 1m"), [(1, add)]);
    }

    #[test]
    fn scripts_delete_ranges_and_bound_their_additions() {
        let prefix = Command::DeleteRange(KeyRange::prefix("a/"));
        let range = Command::DeleteRange(KeyRange::new("a", Some("b".into())));
        let add = Command::AddWithin("k".into(), -1, -5..=i64::MAX);
        assert!(prefix.writes() && add.writes());
        assert_eq!(
            commands("delete-prefix a/\ndelete-range a b\nadd-within k -1 -5 -"),
            [(1, prefix), (2, range), (3, add)]
        );
        assert_invalid("delete-prefix ''", &["line 1", "every key"]);
        assert_invalid("delete-range b a", &["line 1", "reversed"]);
        assert_invalid("add-within k 1 5 4", &["line 1", "minimum 5"]);
        assert_invalid("add-within k 1 0", &["line 1", "MAX"]);
    }

    #[test]
    fn values_that_are_too_large_are_rejected() {
        let value = "v".repeat(kvorum_types::limits::MAX_VALUE_BYTES + 1);
        let parts = ["line 1", "the limit is"];
        assert_invalid(&format!("put k {value}"), &parts);
        assert_invalid(&format!("put-with-ttl k {value} 1m"), &parts);
    }

    #[test]
    fn options_can_have_quoted_values() {
        let scan = Command::Scan(ScanOptions::prefix("a b"));
        let take = Command::Take(ScanOptions::prefix("a b").limit_rows(1));
        assert_eq!(
            commands("scan --prefix='a b'\ntake --prefix='a b'"),
            [(1, scan), (2, take)]
        );
    }

    #[test]
    fn values_are_stored_exactly_as_written() {
        for (written, stored) in [
            (r#"{"name":"Ada"}"#, r#"{"name":"Ada"}"#),
            (
                r#"{"name": "Ada  L.", "tags": ["a b"]}"#,
                r#"{"name": "Ada  L.", "tags": ["a b"]}"#,
            ),
            (r#"'{"name":"Ada"}'"#, r#"{"name":"Ada"}"#),
            (r#"\{\"name\":\"Ada\"\}"#, r#"{"name":"Ada"}"#),
            ("a#b", "a#b"),
            ("'a  b'", "a  b"),
            ("''", ""),
            ("'--'", "--"),
            ("--help", "--help"),
            ("-- -5", "-5"),
        ] {
            for (verb, command) in [
                ("put", Command::Put("k".into(), stored.into())),
                ("expect", Command::Expect("k".into(), Some(stored.into()))),
            ] {
                assert_eq!(
                    commands(&format!("{verb} k {written}")),
                    [(1, command)],
                    "{written}"
                );
            }
        }
        assert_eq!(
            commands("get -k\nadd -k -3"),
            [
                (1, Command::Get("-k".into())),
                (2, Command::Add("-k".into(), -3)),
            ]
        );
    }

    #[test]
    fn errors_for_ambiguous_values_explain_how_to_quote_them() {
        assert_invalid("get a\nput k a  b", &["line 2", "2 words", "write 'a  b'"]);
        assert_invalid(
            "expect k two words # note",
            &["line 1", "write 'two words'"],
        );
        assert_invalid("put k #fff", &["VALUE", "quote a value that begins with #"]);
        assert_invalid("put k name=\"Ada\"", &["line 1", "write 'name=\"Ada\"'"]);
        assert_invalid(r"put k C:\temp", &[r"write 'C:\temp'"]);
        assert_invalid("put k it's", &["write \"it's\""]);
    }

    #[test]
    fn scripts_can_contain_binary_data() {
        let statements = parse("put 6b 00ff", true).expect("hexadecimal");
        assert_eq!(
            statements[0].command,
            Command::Put("k".into(), Bytes::from_static(b"\x00\xff"))
        );
        assert!(parse("put 6b 0", true).is_err());
    }

    #[test]
    fn errors_have_the_line_number() {
        assert_invalid("", &["no commands"]);
        assert_invalid("# nothing\n", &["no commands"]);
        assert_invalid("get a\nput a\n", &["line 2", "VALUE"]);
        assert_invalid("get a\nget a b", &["line 2", "'b'"]);
        assert_invalid("frobnicate a", &["line 1", "frobnicate", "expect-absent"]);
        assert_invalid("get 'a", &["line 1", "quote"]);
        assert_invalid("get ''", &["line 1", "empty"]);
        assert_invalid("add a ten", &["line 1", "ten"]);
        assert_invalid("scan --limit 0", &["line 1", "--limit"]);
        assert_invalid("scan --start b --end a", &["line 1", "reversed"]);
    }

    #[test]
    fn pasted_characters_are_named_unless_they_are_quoted() {
        for (script, name) in [
            ("add stock\u{a0}5", "no-break space"),
            ("add stock\u{3000}5", "U+3000"),
            ("delete \u{200b}key", "U+200B"),
            ("put k “word”", "curly quote"),
            ("add stock −5", "minus sign"),
            ("```sh", "Markdown"),
        ] {
            assert_invalid(script, &["line 1", name]);
        }
        assert_eq!(
            commands("put it’s '5\u{a0}kg' # a\u{a0}b"),
            [(1, Command::Put("it’s".into(), "5\u{a0}kg".into()))]
        );
    }
}
