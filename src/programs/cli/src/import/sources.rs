//! The options of `kvorum import` that replace the file: those for etcd, and those that features have registered.

use clap::builder::ArgPredicate;
use clap::{Arg, ArgMatches, Command, FromArgMatches};

use kvorum_command::feature::ImportEntry;
use kvorum_server::FEATURES;

const ETCD_OPTIONS: &[&str] = if cfg!(feature = "etcd") {
    &["from_etcd", "from_etcd_snapshot"]
} else {
    &[]
};
const FILE_OPTIONS: [&str; 6] = ["file", "format", "key", "key_type", "delimiter", "prefix"];

fn registered() -> impl Iterator<Item = &'static ImportEntry> {
    FEATURES.iter().flat_map(|feature| feature.import_sources)
}

/// Returns the IDs of the options that select a source.
fn selectors() -> impl Iterator<Item = &'static str> {
    let of_features = registered().map(|source| source.option);
    ETCD_OPTIONS.iter().copied().chain(of_features)
}

/// Lets the user omit the file if there is another source. `SourceArgs` still needs a value, so it gets an unused one.
pub fn optional_with_other_sources(file: Arg) -> Arg {
    file.required(selectors().next().is_none())
        .required_unless_present_any(selectors())
        .default_value_ifs(selectors().map(|id| (id, ArgPredicate::IsPresent, "-")))
}

/// The source of a feature, if the user has selected one.
#[derive(Debug)]
pub enum FeatureSource {
    None,
    Selected(&'static ImportEntry, ArgMatches),
}

impl clap::Args for FeatureSource {
    fn augment_args(mut command: Command) -> Command {
        for source in registered() {
            // Unlike `mut_arg`, `mut_args` keeps the order of the options.
            command = (source.add_options)(command).mut_args(|option| {
                if option.get_id() != source.option {
                    return option;
                }
                let others = selectors().filter(|id| *id != source.option);
                option.conflicts_with_all(FILE_OPTIONS.into_iter().chain(others))
            });
        }
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for FeatureSource {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let selected = registered().find(|source| matches.contains_id(source.option));
        Ok(selected.map_or(Self::None, |source| Self::Selected(source, matches.clone())))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|parsed| *self = parsed)
    }
}
