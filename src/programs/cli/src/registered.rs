//! The subcommands that features have registered.

use clap::error::ErrorKind;
use clap::{ArgMatches, Command, FromArgMatches, Subcommand};

use kvorum_command::feature::CommandEntry;
use kvorum_server::FEATURES;

pub fn commands() -> impl Iterator<Item = &'static CommandEntry> {
    FEATURES.iter().flat_map(|feature| feature.commands)
}

/// One of the [`commands`], with its arguments.
#[derive(Debug)]
pub struct RegisteredCommand {
    pub entry: &'static CommandEntry,
    pub matches: ArgMatches,
}

impl Subcommand for RegisteredCommand {
    fn augment_subcommands(root: Command) -> Command {
        root.subcommands(commands().map(|entry| (entry.add_arguments)(Command::new(entry.name))))
    }

    fn augment_subcommands_for_update(root: Command) -> Command {
        Self::augment_subcommands(root)
    }

    fn has_subcommand(name: &str) -> bool {
        commands().any(|entry| entry.name == name)
    }
}

impl FromArgMatches for RegisteredCommand {
    fn from_arg_matches(root: &ArgMatches) -> Result<Self, clap::Error> {
        let selected = commands().find_map(|entry| {
            let matches = root.subcommand_matches(entry.name)?.clone();
            Some(Self { entry, matches })
        });
        selected.ok_or_else(|| clap::Error::new(ErrorKind::InvalidSubcommand))
    }

    fn update_from_arg_matches(&mut self, root: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(root).map(|parsed| *self = parsed)
    }
}
