//! Reads environment variables, paths and durations as people write them.
//!
//! An empty variable counts as not set, and white space around a value is ignored. A path can begin with `~`, which
//! only shells would expand.

use std::any::TypeId;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use clap::builder::{PathBufValueParser, Resettable, TypedValueParser};
use clap::error::{ContextKind, ContextValue};
use clap::{Arg, Command};

/// Applies these rules to all arguments of a command and its subcommands.
pub fn apply(command: Command) -> Command {
    command
        .mut_args(|argument| expand_paths(trim_variable(argument)))
        .mut_subcommands(apply)
}

fn trim_variable(argument: Arg) -> Arg {
    let Some(value) = argument.get_env().and_then(|name| std::env::var(name).ok()) else {
        return argument;
    };
    match value.trim() {
        "" => argument.env(Resettable::Reset),
        // The name of an existing file can really end with a space.
        trimmed if trimmed == value || (is_path(&argument) && Path::new(&value).exists()) => {
            argument
        }
        // clap can't change the value of a variable, but a default has the same precedence.
        trimmed => {
            let trimmed: &str = trimmed.to_owned().leak();
            argument
                .env(Resettable::Reset)
                .required(false)
                .default_value(trimmed)
        }
    }
}

fn is_path(argument: &Arg) -> bool {
    argument.get_value_parser().type_id() == TypeId::of::<PathBuf>()
}

fn expand_paths(argument: Arg) -> Arg {
    if !is_path(&argument) {
        return argument;
    }
    argument.value_parser(PathBufValueParser::new().try_map(expand_path))
}

/// Replaces `~` at the start of a path with the home directory. Rejects other syntax of shells there, because the path
/// would silently depend on the working directory.
pub fn expand_path(path: PathBuf) -> Result<PathBuf, String> {
    let shown = path.display();
    let first = match path.components().next() {
        None => return Err("the path is empty".to_owned()),
        Some(Component::Normal(first)) => first.to_string_lossy(),
        Some(_) => return Ok(path),
    };
    match path.strip_prefix("~") {
        Ok(_) if path.exists() => Err(format!(
            "~ can mean the home directory, or the directory named ~ in the working directory: write the full path, \
             or ./{shown}"
        )),
        Ok(rest) => match std::env::home_dir() {
            Some(home) => Ok(home.join(rest)),
            None => {
                Err("the home directory is unknown: write the full path instead of ~".to_owned())
            }
        },
        Err(_) if first.starts_with(['~', '$', '"', '\'', ' ']) && !path.exists() => Err(format!(
            "only a shell would expand or unquote {first:?}: write the full path, or ./{shown} for exactly this name"
        )),
        Err(_) => Ok(path),
    }
}

/// Returns a tip that names the variable which has the invalid value of a usage error.
pub fn variable_tip(error: &clap::Error, command: &Command) -> Option<String> {
    let (Some(ContextValue::String(option)), Some(ContextValue::String(invalid))) = (
        error.get(ContextKind::InvalidArg),
        error.get(ContextKind::InvalidValue),
    ) else {
        return None;
    };
    let long = option.strip_prefix("--")?.split(' ').next();
    let own = command.get_arguments().find_map(|argument| {
        let name = argument.get_env().filter(|_| argument.get_long() == long)?;
        let has_value = std::env::var(name).ok()?.trim() == invalid;
        has_value.then(|| {
            format!(
                "this value is in the environment variable {}",
                name.display()
            )
        })
    });
    own.or_else(|| {
        command
            .get_subcommands()
            .find_map(|command| variable_tip(error, command))
    })
}

/// Returns an environment variable without the white space around it, unless it is empty.
pub fn variable(name: &str) -> Option<String> {
    secret_variable(name).map(|value| value.trim().to_owned())
}

/// Like [`variable`], but removes only a line end, because a password can have spaces.
pub fn secret_variable(name: &str) -> Option<String> {
    let value = std::env::var(name)
        .ok()
        .filter(|value| !value.trim().is_empty())?;
    Some(value.trim_end_matches(['\r', '\n']).to_owned())
}

/// Removes white space and empty items from a list that was separated by commas.
pub fn list(items: Option<Vec<String>>) -> Vec<String> {
    let items = items.iter().flatten().map(|item| item.trim().to_owned());
    items.filter(|item| !item.is_empty()).collect()
}

/// Parses a duration with its units, such as `1h30m`.
pub fn duration(text: &str) -> Result<Duration, String> {
    let duration = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    // This is the only unit with a capital letter, and the library reads it as months.
    if text.contains('M') {
        return Err("M can mean minutes or months: write m or months".to_owned());
    }
    Ok(duration)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_capital_m_is_not_read_as_months() {
        assert_eq!(duration("1h30m"), Ok(Duration::from_mins(90)));
        assert!(duration("1month").is_ok());
        for text in ["30M", "1h 30 M"] {
            assert!(duration(text).is_err_and(|error| error.contains("minutes or months")));
        }
    }
}
