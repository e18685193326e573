//! The subcommands and options that features add to `kvorum`.

use std::time::Duration;

use clap::{ArgMatches, Command, FromArgMatches};
use futures::future::LocalBoxFuture;

use crate::context::CliContext;
use crate::exit::{CliError, Exit};
use kvorum_types::Error;

/// The arguments of a feature's subcommand. The type's doc comment is the help text.
pub trait FeatureCommand: clap::Args + 'static {
    const NAME: &'static str;
    /// A few words for the list in `kvorum --help`, such as "Follow changes".
    const PURPOSE: &'static str;

    fn run(self, context: &CliContext) -> impl Future<Output = Result<Exit, CliError>>;
}

/// The options with which `kvorum import` reads from another system instead of a file.
pub trait ImportSource: clap::Args + 'static {
    /// The ID of the option that selects this source.
    const OPTION: &'static str;

    fn run(
        self,
        context: &CliContext,
        retry_timeout: Duration,
    ) -> impl Future<Output = Result<Exit, CliError>>;
}

type CommandFuture<'a> = LocalBoxFuture<'a, Result<Exit, CliError>>;

/// A [`FeatureCommand`] in a registration.
#[derive(Debug)]
pub struct CommandEntry {
    pub name: &'static str,
    pub purpose: &'static str,
    pub add_arguments: fn(Command) -> Command,
    pub run: fn(&CliContext, ArgMatches) -> CommandFuture<'_>,
}

impl CommandEntry {
    pub const fn of<C: FeatureCommand>() -> Self {
        Self {
            name: C::NAME,
            purpose: C::PURPOSE,
            add_arguments: C::augment_args,
            run: |context, matches| {
                Box::pin(async move { parse::<C>(&matches)?.run(context).await })
            },
        }
    }
}

/// An [`ImportSource`] in a registration.
#[derive(Debug)]
pub struct ImportEntry {
    pub option: &'static str,
    pub add_options: fn(Command) -> Command,
    pub run: fn(&CliContext, ArgMatches, Duration) -> CommandFuture<'_>,
}

impl ImportEntry {
    pub const fn of<S: ImportSource>() -> Self {
        Self {
            option: S::OPTION,
            add_options: S::augment_args,
            run: |context, matches, retry_timeout| {
                Box::pin(async move { parse::<S>(&matches)?.run(context, retry_timeout).await })
            },
        }
    }
}

fn parse<A: FromArgMatches>(matches: &ArgMatches) -> Result<A, Error> {
    A::from_arg_matches(matches).map_err(|error| Error::invalid(error.to_string()))
}
