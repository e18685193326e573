//! Text and tables whose content is escaped.
//!
//! Everything that is printed is first converted to a [`Text`]. A string always becomes one line, in which all control
//! characters are escaped, including `\n`. So only the methods of `Text` produce line breaks and tabs, and users' data can't.

use std::fmt::Display;

use comfy_table::{ContentArrangement, presets};
use itertools::Itertools;

use kvorum_types::escape_controls;

/// Lines that are safe to print. It doesn't implement `Display`, because formatting would merge its lines.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Text {
    lines: Vec<String>,
}

impl Text {
    /// Returns one line whose columns are separated by tabs.
    pub fn columns(columns: impl IntoIterator<Item = impl Display>) -> Self {
        Self {
            lines: vec![columns.into_iter().map(escaped).join("\t")],
        }
    }

    /// Adds lines.
    pub fn push(&mut self, more: impl Into<Self>) {
        self.lines.extend(more.into().lines);
    }

    /// Adds lines, with an empty line between them and any existing lines.
    pub fn paragraph(&mut self, more: impl Into<Self>) {
        let more = more.into();
        if !self.lines.is_empty() && !more.lines.is_empty() {
            self.push("");
        }
        self.push(more);
    }

    /// Like [`push`](Self::push), for chains of calls.
    pub fn and(mut self, more: impl Into<Self>) -> Self {
        self.push(more);
        self
    }

    pub fn lines(&self) -> &[String] {
        &self.lines
    }
}

impl<T: Display> From<T> for Text {
    fn from(line: T) -> Self {
        Self {
            lines: vec![escaped(line)],
        }
    }
}

impl<T: Into<Self>> FromIterator<T> for Text {
    fn from_iter<I: IntoIterator<Item = T>>(parts: I) -> Self {
        parts.into_iter().fold(Self::default(), Self::and)
    }
}

fn escaped(content: impl Display) -> String {
    escape_controls(&content.to_string()).into_owned()
}

/// A table without borders, which `cut` and `awk` can process. Each row is one line.
#[allow(clippy::disallowed_types, reason = "the cells are escaped")]
pub struct Table(comfy_table::Table);

pub fn table(header: &[&str]) -> Table {
    let mut table = Table(Default::default());
    table
        .0
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled)
        .set_header(header.iter().copied());
    table
}

impl Table {
    pub fn add_row(&mut self, cells: impl IntoIterator<Item = impl Display>) {
        self.0.add_row(cells.into_iter().map(escaped));
    }

    /// Returns the lines without trailing spaces.
    pub fn trim_fmt(&self) -> Text {
        self.0.trim_fmt().lines().collect()
    }
}

impl From<Table> for Text {
    fn from(table: Table) -> Self {
        table.0.lines().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_never_adds_lines_or_columns() {
        let mut text = Text::from("a\nb").and(Text::columns(["c\td", "\x1b"]));
        text.paragraph(Text::default());
        let mut rows = table(&["KEY", "N"]);
        rows.add_row(["e\nf", "1"]);
        text.paragraph(rows.trim_fmt());
        assert_eq!(
            text.lines(),
            ["a\\nb", "c\\td\t\\u001b", "", " KEY   N", " e\\nf  1"]
        );
    }
}
