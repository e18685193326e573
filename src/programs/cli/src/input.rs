//! Reads keys and values from arguments. Values can also come from files and from standard input. All of them
//! can be hexadecimal.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use bytes::Bytes;

use kvorum_client::ScanOptions;
use kvorum_command::exit::file_error;
use kvorum_protocol::validate;
use kvorum_types::KeyPrefix;
use kvorum_types::limits::MAX_VALUE_BYTES;
use kvorum_types::{Error, KeyRange, Result, tuple};

const MAX_SECRET_BYTES: usize = 64 * 1024;

/// Parses a key, in hexadecimal if `hex` is set, and checks its length.
pub fn key(argument: &OsStr, hex: bool) -> Result<Bytes> {
    let key = bound(argument, hex)?;
    validate::key(&key)?;
    Ok(key)
}

/// Parses a prefix, or the start or end of a range. Unlike a key, it may be empty. Both can be tuples.
pub fn bound(argument: &OsStr, hex: bool) -> Result<Bytes> {
    match packed_tuple(argument, hex)? {
        Some(key) => Ok(key),
        None => literal(argument.as_bytes(), "key", hex),
    }
}

/// Returns the key for an argument that is written as a tuple, and `None` for other arguments.
pub fn packed_tuple(argument: &OsStr, hex: bool) -> Result<Option<Bytes>> {
    if hex {
        return Ok(None);
    }
    let Some(text) = argument.to_str() else {
        return Ok(None);
    };
    tuple::parse(text).map_err(|error| {
        Error::invalid(format!(
            "{}. If it is not a tuple, use --hex",
            error.message
        ))
    })
}

/// Parses a prefix. A tuple selects whole elements.
pub fn prefix(argument: &OsStr, hex: bool) -> Result<KeyPrefix> {
    let bytes = bound(argument, hex)?;
    validate::bound("prefix", &bytes)?;
    Ok(KeyPrefix {
        bytes,
        is_tuple: packed_tuple(argument, hex)?.is_some(),
    })
}

/// Returns the keys that a prefix selects.
pub fn prefix_range(argument: &OsStr, hex: bool) -> Result<KeyRange> {
    Ok(prefix(argument, hex)?.range())
}

/// Returns the keys that the options `--prefix`, `--start` and `--end` select together.
pub fn selection([prefix, start, end]: [Option<&OsStr>; 3], hex: bool) -> Result<ScanOptions> {
    let prefix = prefix.unwrap_or_default();
    let mut bounds = KeyRange::new(
        bound(start.unwrap_or_default(), hex)?,
        optional_bound(end, hex)?,
    );
    validate::range(&bounds.start, bounds.end.as_deref())?;
    // A tuple selects only whole elements: `("a",)` must not match `("a\0b",)`, although its bytes are a prefix of that
    // key. `ScanOptions::prefix` compares only bytes, so for a tuple, also narrow the bounds to the tuple's range.
    let range = prefix_range(prefix, hex)?;
    if packed_tuple(prefix, hex)?.is_some() {
        let nothing = KeyRange::new(range.start.clone(), Some(range.start.clone()));
        bounds = bounds.intersect(&range).unwrap_or(nothing);
    }
    let mut options = ScanOptions::within(bounds);
    options.prefix = range.start;
    Ok(options)
}

/// Rejects a tuple as the value of `option`, which is a prefix for keys that are not tuples.
pub fn check_plain_prefix(option: &str, prefix: &[u8]) -> Result<()> {
    match std::str::from_utf8(prefix).map(tuple::parse) {
        Ok(Ok(Some(_))) => Err(Error::invalid(format!(
            "{option} is a tuple, but the keys that follow it are plain bytes: use a prefix such as app/"
        ))),
        _ => Ok(()),
    }
}

pub fn optional_bound(argument: Option<&OsStr>, hex: bool) -> Result<Option<Bytes>> {
    argument.map(|argument| bound(argument, hex)).transpose()
}

/// Parses a value: `-` reads it from standard input, `@FILE` reads it from a file, and `@@TEXT` is the text
/// `@TEXT`. Any other argument is the value itself. If `hex` is set, the value is decoded from hexadecimal
/// digits.
pub fn value(argument: &OsStr, hex: bool) -> Result<Bytes> {
    // Hexadecimal needs two digits for each byte. The few extra bytes allow for a line break at the end.
    let max_bytes = if hex {
        2 * MAX_VALUE_BYTES + 3
    } else {
        MAX_VALUE_BYTES
    };
    let content = match argument.as_bytes() {
        b"-" => read_limited(io::stdin(), Path::new("standard input"), max_bytes)?,
        [b'@', path @ ..] if !path.starts_with(b"@") => {
            // Don't convert the path to text, because a path on Unix can contain any bytes.
            let path = Path::new(OsStr::from_bytes(path));
            let file = File::open(path).map_err(|error| file_error(path, "open", &error))?;
            read_limited(file, path, max_bytes)?
        }
        [b'@', text @ ..] | text => return literal(text, "value", hex),
    };
    literal(
        if hex { content.trim_ascii() } else { &content },
        "value",
        hex,
    )
}

/// Returns the bytes of a key or value, which `what` names in errors.
pub fn literal(text: &[u8], what: &str, hex: bool) -> Result<Bytes> {
    if !hex {
        return Ok(Bytes::copy_from_slice(text));
    }
    hex::decode(text).map(Bytes::from).map_err(|error| {
        Error::invalid(format!(
            "the {what} is not hexadecimal ({error}): with --hex give pairs of the digits 0-9 and a-f"
        ))
    })
}

/// Opens a file. The path `-` is standard input.
pub fn open(path: &Path) -> io::Result<Box<dyn Read + Send>> {
    Ok(if path == Path::new("-") {
        Box::new(io::stdin())
    } else {
        Box::new(File::open(path)?)
    })
}

/// Reads a text file, or standard input for `-`. The lines of the result end with `\n`.
pub fn read_text(path: &Path, max_bytes: usize) -> io::Result<String> {
    kvorum_input_formats::text::read(open(path)?, max_bytes)
}

/// Reads a file with a key or another secret, without its last line end.
pub fn read_secret(path: &Path) -> Result<String> {
    let text =
        read_text(path, MAX_SECRET_BYTES).map_err(|error| file_error(path, "read", &error))?;
    Ok(text.trim_end_matches('\n').to_owned())
}

/// Reads up to one byte more than `max_bytes`, so that a later size check can reject the content.
fn read_limited(source: impl Read, name: &Path, max_bytes: usize) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = source.take(max_bytes as u64 + 1).read_to_end(&mut bytes);
    read.map(|_| bytes)
        .map_err(|error| file_error(name, "read", &error))
}

pub fn pair(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("give NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

#[cfg(test)]
mod tests {
    use std::any::TypeId;
    use std::ffi::OsString;

    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::Cli;

    /// The arguments of type `OsString` that are not parsed with [`value`], such as keys and the command of
    /// `watch --exec`.
    const NOT_VALUES: [&str; 7] = [
        "key",
        "prefix",
        "start",
        "end",
        "split_key",
        "dead_letters",
        "exec",
    ];

    fn check_values(command: &clap::Command, found: &mut Vec<String>) {
        for argument in command.get_arguments() {
            let id = argument.get_id().as_str();
            if NOT_VALUES.contains(&id)
                || argument.get_value_parser().type_id() != TypeId::of::<OsString>()
            {
                continue;
            }
            let help = argument
                .get_help()
                .map(ToString::to_string)
                .unwrap_or_default();
            let name = format!("{} {id}", command.get_name());
            assert!(
                help.contains("`@FILE` reads a file, `@@TEXT` is the literal `@TEXT`"),
                "{name}: {help}"
            );
            assert!(
                argument.is_allow_hyphen_values_set(),
                "{name} can't begin with a minus sign"
            );
            found.push(name);
        }
        command
            .get_subcommands()
            .for_each(|command| check_values(command, found));
    }

    #[test]
    fn all_value_arguments_accept_a_minus_sign_and_document_files() {
        let mut found = Vec::new();
        check_values(&Cli::command(), &mut found);
        assert!(
            found.contains(&"signal payload".to_owned()) && found.len() >= 6,
            "{found:?}"
        );
    }

    #[test]
    fn a_value_that_begins_with_a_minus_sign_is_not_an_option() {
        for line in [
            "kvorum saga signal trip-17 amount -5",
            "kvorum saga signal trip-17 amount -5 --output json",
            "kvorum saga signal trip-17 amount --output json -x",
            "kvorum saga start trip trip-17 --input -5",
            "kvorum saga cancel trip-17 --reason -",
            "kvorum saga show -- -trip",
            "kvorum put key -5",
            "kvorum cas key -5 --value -6",
            "kvorum add key -5",
        ] {
            if let Err(error) = Cli::try_parse_from(line.split(' ')) {
                panic!("{line}: {error}");
            }
        }
        let error =
            Cli::try_parse_from(["kvorum", "put", "-key", "value"]).expect_err("an unknown option");
        assert!(error.to_string().contains("-- -k"), "{error}");
    }

    #[test]
    fn values_are_read_from_arguments_and_files() {
        let parse = |text: &str, hex| value(OsStr::new(text), hex);
        assert!(key(OsStr::new(""), false).is_err() && bound(OsStr::new(""), false).is_ok());
        assert_eq!(parse("plain", false).expect("valid"), "plain");
        assert_eq!(parse("@@at", false).expect("valid"), "@at");
        assert_eq!(parse("00ff", true).expect("valid"), &b"\x00\xff"[..]);
        assert!(parse("0", true).is_err() && parse("@/no/such/file", false).is_err());
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(file.path(), "6162\n").expect("written");
        let argument = format!("@{}", file.path().display());
        assert_eq!(parse(&argument, false).expect("valid"), "6162\n");
        assert_eq!(parse(&argument, true).expect("valid"), "ab");
    }
}
