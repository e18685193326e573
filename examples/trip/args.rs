//! A small parser for the command line.

use std::str::FromStr;

use crate::Result;

pub struct Args(Vec<String>);

impl Args {
    pub fn new(arguments: impl IntoIterator<Item = String>) -> Self {
        Self(arguments.into_iter().collect())
    }

    /// Consumes the first argument, unless it is an option.
    pub fn positional(&mut self) -> Option<String> {
        let is_positional = self
            .0
            .first()
            .is_some_and(|argument| !argument.starts_with('-'));
        is_positional.then(|| self.0.remove(0))
    }

    pub fn value(&mut self, name: &str) -> Result<Option<String>> {
        let Some(at) = self.0.iter().position(|argument| argument == name) else {
            return Ok(None);
        };
        if at + 1 >= self.0.len() {
            return Err(format!("{name} needs a value").into());
        }
        let value = self.0.remove(at + 1);
        self.0.remove(at);
        Ok(Some(value))
    }

    pub fn required(&mut self, name: &str) -> Result<String> {
        self.value(name)?
            .ok_or_else(|| format!("the option {name} is required").into())
    }

    /// Consumes an option with a number, and returns the number or the default.
    pub fn number<T: FromStr>(&mut self, name: &str, default: T) -> Result<T> {
        match self.value(name)? {
            Some(text) => text
                .parse()
                .map_err(|_| format!("{name} {text}: not a valid number").into()),
            None => Ok(default),
        }
    }

    pub fn finish(self) -> Result<()> {
        match self.0.first() {
            Some(argument) => Err(format!(
                "unknown argument {argument:?}; see the top of examples/trip/main.rs"
            )
            .into()),
            None => Ok(()),
        }
    }
}
