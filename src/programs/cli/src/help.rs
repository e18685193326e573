//! The layout of the help on a terminal.
//!
//! `kvorum --help` fits a screen: it has one line for each group of commands. `kvorum help` also describes each
//! command, the details of the global options, and the exit codes. The help of a subcommand only refers to the
//! global options.
//!
//! Manual pages and completion scripts don't use this layout. They are generated from the plain definition.

use clap::builder::StyledStr;
use clap::{Arg, ArgAction, Command};

/// Commands that serve one purpose.
#[derive(Clone, Copy)]
pub struct CommandGroup {
    pub purpose: &'static str,
    pub commands: &'static [&'static str],
}

const GROUPS: &[CommandGroup] = &[
    CommandGroup {
        purpose: "Write and read keys",
        commands: &["put", "get", "delete", "scan", "lease"],
    },
    CommandGroup {
        purpose: "Update atomically, and read consistently",
        commands: &["cas", "add", "txn", "timestamp"],
    },
    CommandGroup {
        purpose: "Follow changes",
        commands: &["watch", "wait", "consumer", "sink"],
    },
    CommandGroup {
        purpose: "Use secondary indexes",
        commands: &["index", "query", "lookup"],
    },
    CommandGroup {
        purpose: "Run durable processes",
        commands: &["saga"],
    },
    CommandGroup {
        purpose: "Copy data in and out",
        commands: &["import", "verify", "export", "backup"],
    },
    CommandGroup {
        purpose: "Run a cluster",
        commands: &["serve", "cluster", "kubernetes"],
    },
    CommandGroup {
        purpose: "Check a cluster",
        commands: &["status", "doctor", "checksum", "bench"],
    },
    CommandGroup {
        purpose: "Find out how keys are used",
        commands: &["locks", "hot-keys", "size"],
    },
    CommandGroup {
        purpose: "Control access",
        commands: &["cert", "user", "role", "login", "logout"],
    },
    CommandGroup {
        purpose: "Set up your shell",
        commands: &["completion", "manual"],
    },
];

/// Returns groups that contain each command exactly once. A command of a feature is a group of its own.
pub fn groups() -> impl Iterator<Item = CommandGroup> {
    let registered = crate::registered::commands().map(|entry| CommandGroup {
        purpose: entry.purpose,
        commands: std::slice::from_ref(&entry.name),
    });
    GROUPS.iter().copied().chain(registered)
}

const ROOT_FOOTER: &str = "\
`kvorum COMMAND --help` explains one command. `kvorum help` describes all, and the exit codes.";

const SUBCOMMAND_TEMPLATE: &str = "\
{about-with-newline}
{usage-heading} {usage}

{all-args}

Global options, such as --endpoints and --output: see `kvorum --help`.{after-help}";

/// Applies the layout to the definition of `kvorum`. The result accepts the same arguments.
pub fn lay_out(root: Command) -> Command {
    // clap copies a global option to each subcommand, unless the subcommand has it already. So give them hidden copies.
    let mut inherited: Vec<Arg> = root
        .get_arguments()
        .map(|option| option.clone().hide(true))
        .collect();
    inherited.push(help_flag(ArgAction::Help).global(true));

    lay_out_root(root).mut_subcommands(|command| lay_out_subcommand(command.args(&inherited)))
}

fn lay_out_root(root: Command) -> Command {
    // clap can't group subcommands. So the template omits them, and the lists take the place of `before-help`.
    let header = *root.get_styles().get_header();
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n\
         {{before-help}}{header}Global options, before or after the command:{header:#}\n{{options}}{{after-help}}"
    );
    let summary = list_groups(&root);
    let details = list_commands(&root);
    let examples = root.get_after_help().cloned().unwrap_or_default();

    root.help_template(template)
        .before_help(summary)
        .before_long_help(details)
        .after_help(format!("{examples}\n\n{ROOT_FOOTER}"))
        // With clap's own flag, `--help` would print the long form.
        .disable_help_flag(true)
        .arg(help_flag(ArgAction::HelpShort))
}

fn lay_out_subcommand(command: Command) -> Command {
    command
        .help_template(SUBCOMMAND_TEMPLATE)
        .mut_subcommands(lay_out_subcommand)
}

fn help_flag(action: ArgAction) -> Arg {
    Arg::new("help")
        .short('h')
        .long("help")
        .help("Print help")
        .help_heading(None)
        .display_order(usize::MAX)
        .action(action)
}

/// Returns one line for each group, with the names of its commands.
fn list_groups(root: &Command) -> StyledStr {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();

    let mut lines = vec![format!("{header}Commands:{header:#}")];
    for group in groups() {
        let names = group.commands.join(", ");
        lines.push(format!("  {literal}{names:33}{literal:#}{}", group.purpose));
    }
    lines.join("\n").into()
}

/// Returns one section for each group, with the descriptions of its commands.
fn list_commands(root: &Command) -> StyledStr {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();

    let mut sections = Vec::new();
    for group in groups() {
        let mut section = format!("{header}{}:{header:#}", group.purpose);
        for name in group.commands {
            let about = root.find_subcommand(name).and_then(Command::get_about);
            let about = about.cloned().unwrap_or_default();
            section += &format!("\n  {literal}{name:12}{literal:#}{about}");
        }
        sections.push(section);
    }
    sections.join("\n\n").into()
}

#[cfg(test)]
mod tests {
    use clap::error::ErrorKind;
    use clap::{CommandFactory, FromArgMatches};
    use itertools::Itertools;

    use super::*;
    use crate::Cli;

    const SCREEN_COLUMNS: usize = 100;
    const SCREEN_LINES: usize = 50;
    const EVERYDAY_COMMANDS: [&str; 12] = [
        "put",
        "get",
        "delete",
        "scan",
        "cas",
        "add",
        "lease",
        "timestamp",
        "lookup",
        "export",
        "status",
        "doctor",
    ];

    fn help(line: &str) -> String {
        let root = lay_out(Cli::command()).term_width(SCREEN_COLUMNS);
        let error = root.try_get_matches_from(line.split(' ')).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::DisplayHelp, "{line}: {error}");
        error.to_string()
    }

    /// Returns `path`, and the paths of all commands below it, such as `kvorum saga queue set`.
    fn paths(path: &str, command: &Command) -> Vec<String> {
        let mut all = vec![path.to_owned()];
        for subcommand in command.get_subcommands() {
            all.extend(paths(&format!("{path} {subcommand}"), subcommand));
        }
        all
    }

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let root = Cli::command();
        let defined = root.get_subcommands().map(Command::get_name);
        let grouped = groups().flat_map(|group| group.commands).copied();
        assert_eq!(
            grouped.sorted().collect_vec(),
            defined.sorted().collect_vec()
        );
    }

    #[test]
    fn the_help_of_the_root_and_of_everyday_commands_fits_a_screen() {
        let mut lines = vec!["kvorum --help".to_owned()];
        lines.extend(EVERYDAY_COMMANDS.map(|name| format!("kvorum {name} --help")));
        for line in lines {
            let text = help(&line);
            let height = text.lines().count();
            assert!(height <= SCREEN_LINES, "{line} has {height} lines:\n{text}");
            assert!(text.contains("Examples:"), "{text}");
        }
    }

    #[test]
    fn the_long_help_describes_every_command_and_the_exit_codes() {
        let text = help("kvorum help");
        for command in Cli::command().get_subcommands() {
            let about = command.get_about().unwrap();
            assert!(
                text.contains(&format!("{:12}{about}\n", command.get_name())),
                "{command}:\n{text}"
            );
        }
        assert!(text.contains("Examples:") && text.contains("Exit codes:"));
    }

    #[test]
    fn only_the_root_lists_the_global_options() {
        for path in paths("kvorum", &Cli::command()) {
            let text = help(&format!("{path} --help"));
            let is_root = path == "kvorum";
            assert_eq!(text.contains("--log-format <FORMAT>"), is_root, "{text}");
            assert_eq!(text.contains("see `kvorum --help`"), !is_root, "{text}");
        }
    }

    #[test]
    fn global_options_are_accepted_at_every_position() {
        for line in [
            "kvorum --endpoints a:1,b:2 --hex saga queue list",
            "kvorum saga --endpoints a:1,b:2 queue --hex list",
            "kvorum --hex saga queue list --endpoints a:1,b:2",
            "kvorum --endpoints a:1,b:2 get key --hex",
        ] {
            let matches = lay_out(Cli::command()).try_get_matches_from(line.split(' '));
            let context = Cli::from_arg_matches(&matches.unwrap()).unwrap().context;
            assert_eq!(context.endpoints, ["a:1", "b:2"], "{line}");
            assert!(context.hex, "{line}");
        }
    }

    /// An argument of a command would replace the global option with the same ID.
    #[test]
    fn no_command_redefines_a_global_option() {
        let root = Cli::command();
        let global_ids = root.get_arguments().map(Arg::get_id).collect_vec();
        let mut commands = root.get_subcommands().collect_vec();
        while let Some(command) = commands.pop() {
            for id in command.get_arguments().map(Arg::get_id) {
                assert!(!global_ids.contains(&id), "{id} of {command}");
            }
            commands.extend(command.get_subcommands());
        }
    }
}
