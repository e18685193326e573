//! Writes the reference for commands as Markdown. Examples and options that several commands share appear once.

use std::collections::HashMap;

use clap::{Arg, Command};
use itertools::Itertools;

use super::{help, syntax};
use crate::help::groups;

pub fn render(root: &Command) -> String {
    let mut page = CommandsPage::default();
    page.add_contents();
    page.add_section("kvorum", root);
    for name in groups().flat_map(|group| group.commands) {
        page.add_tree("kvorum", root.find_subcommand(name).unwrap());
    }
    page.paragraphs.join("\n\n")
}

#[derive(Default)]
struct CommandsPage {
    paragraphs: Vec<String>,
    /// For each block of examples and each description of an option, the command whose section contains it.
    first_uses: HashMap<String, String>,
}

impl CommandsPage {
    fn add_contents(&mut self) {
        let mut table = "| Purpose | Commands |\n| --- | --- |".to_owned();
        for group in groups() {
            let links = group
                .commands
                .iter()
                .map(|name| subcommand_link("kvorum", name))
                .join(", ");
            table += &format!("\n| {} | {links} |", group.purpose);
        }
        self.paragraphs.push(table);
    }

    /// Adds the sections of a command and of all commands below it.
    fn add_tree(&mut self, parent: &str, command: &Command) {
        let path = format!("{parent} {command}");
        self.add_section(&path, command);

        if command.has_subcommands() {
            let links = command
                .get_subcommands()
                .map(|subcommand| subcommand_link(&path, subcommand.get_name()))
                .join(", ");
            self.paragraphs.push(format!("Commands: {links}."));
        }
        for subcommand in command.get_subcommands() {
            self.add_tree(&path, subcommand);
        }
    }

    /// Adds the section of the command with this path, such as `kvorum saga start`.
    fn add_section(&mut self, path: &str, command: &Command) {
        let is_nested = path.split(' ').count() > 2;
        let level = if is_nested { "###" } else { "##" };
        self.paragraphs.push(format!("{level} `{path}`"));

        let about = command.get_long_about().or(command.get_about()).unwrap();
        self.paragraphs.push(sentence(&about.to_string()));

        let usage = command.clone().bin_name(path).render_usage().to_string();
        let forms = usage.trim_start_matches("Usage:").lines();
        self.paragraphs
            .push(forms.map(|form| format!("`{}`", form.trim())).join(" or "));

        self.add_arguments(path, command);

        if let Some(examples) = command.get_after_help() {
            let block = format!("```text\n{examples}\n```");
            let paragraph = match self.record_use(&block, path) {
                Some(earlier) => format!("For examples, see {}.", link(&earlier)),
                None => block,
            };
            self.paragraphs.push(paragraph);
        }
    }

    fn add_arguments(&mut self, path: &str, command: &Command) {
        let mut items = Vec::new();
        // The options that earlier sections describe, with the paths of these sections.
        let mut shared = Vec::new();
        for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
            let item = describe(arg);
            if let Some(name) = arg.get_long()
                && let Some(earlier) = self.record_use(&item, path)
            {
                shared.push((earlier, format!("`--{name}`")));
            } else {
                items.push(item);
            }
        }

        for (earlier, names) in shared.into_iter().into_group_map().into_iter().sorted() {
            items.push(format!("- {}: as in {}.", names.join(", "), link(&earlier)));
        }
        if !items.is_empty() {
            self.paragraphs.push(items.join("\n"));
        }
    }

    /// Records that the section of `path` needs `text`. If the section of another command already contains it, returns
    /// that command's path, so that the caller can link to it instead.
    fn record_use(&mut self, text: &str, path: &str) -> Option<String> {
        let first = self
            .first_uses
            .entry(text.to_owned())
            .or_insert_with(|| path.to_owned());
        (first != path).then(|| first.clone())
    }
}

/// Returns the list item for an argument.
fn describe(arg: &Arg) -> String {
    let mut item = format!("- {}: {}", syntax(arg), sentence(&help(arg)));

    let default = arg
        .get_default_values()
        .iter()
        .map(|value| value.display())
        .join(",");
    if !default.is_empty() && !arg.is_hide_default_value_set() {
        item += &format!(" [default: `{default}`]");
    }
    if let Some(name) = arg.get_env() {
        item += &format!(" [env: `{}`]", name.display());
    }

    if arg.get_action().takes_values() && !arg.is_hide_possible_values_set() {
        for value in arg.get_possible_values() {
            item += &format!("\n  - `{}`", value.get_name());
            if let Some(meaning) = value.get_help() {
                item += &format!(": {}", sentence(&meaning.to_string()));
            }
        }
    }
    item
}

/// Restores the full stop that clap removes from the end of a comment.
fn sentence(text: &str) -> String {
    if text.ends_with(['.', ']']) {
        text.to_owned()
    } else {
        format!("{text}.")
    }
}

fn link(path: &str) -> String {
    format!("[`{path}`](#{})", path.replace(' ', "-"))
}

fn subcommand_link(parent: &str, name: &str) -> String {
    format!("[`{name}`](#{}-{name})", parent.replace(' ', "-"))
}
