//! Describes a query plan as text, so that users can find out why a query is slow.

use bytes::Bytes;
use itertools::Itertools;

use super::columns::describe_fields;
use super::{FilterExpr, QueryPlan};
use kvorum_types::{Direction, KeyRange};

const SHOWN_RANGES: usize = 4;

impl QueryPlan {
    /// Returns the plan as lines of text. They show the index, the key ranges to read, the filter conditions,
    /// the order and the groups. The conditions that the key ranges already guarantee are listed separately
    /// from those that are checked on each index row.
    pub fn explain(&self) -> Vec<String> {
        let spec = self.definition.spec();
        let columns: Vec<_> = self.definition.entry_columns().collect();
        let fields = if columns.is_empty() {
            spec.on.iter().join(", ")
        } else {
            describe_fields(&columns)
        };
        let mut lines = vec![format!(
            "index: {} version {}, {} on {fields}",
            spec.name,
            self.definition.version(),
            spec.kind.name()
        )];
        if !spec.filter.is_empty() {
            lines.push(format!("partial: only rows with {}", spec.filter));
        }
        lines.extend(self.explain_ranges());
        lines.push(format!(
            "conditions served by the ranges: {}",
            conjunction(self.served.iter())
        ));
        let residual = self
            .filter
            .conjuncts()
            .iter()
            .filter(|part| !self.served.contains(part));
        lines.push(format!(
            "conditions checked on each index row: {}",
            conjunction(residual)
        ));
        lines.push(match self.direction {
            _ if self.search.is_some() => "order: by BM25 score".into(),
            Direction::Forward => "order: as in the index".into(),
            Direction::Reverse => "order: reversed".into(),
        });
        lines.extend(self.explain_groups());
        lines.push(match (&self.grouping, self.with_rows) {
            (None, true) => "rows: read one by one".into(),
            (Some(_), true) => "rows: not read, groups don't have any".into(),
            (_, false) => "rows: not read".into(),
        });
        lines
    }

    fn explain_ranges(&self) -> Vec<String> {
        if let Some(search) = &self.search {
            return search.explain();
        }
        let what = if self.definition.spec().kind.has_entries() {
            "entries"
        } else {
            "groups"
        };
        if self.ranges.is_empty() {
            return vec!["range: none, since no row can match or all pages have been read".into()];
        }
        let whole = KeyRange::prefix(self.header.clone());
        let line = |range: &KeyRange| {
            if *range == whole {
                format!("range: all {what}")
            } else {
                format!("range: {what} {}", self.show_range(range))
            }
        };
        let mut lines: Vec<String> = self.ranges.iter().take(SHOWN_RANGES).map(line).collect();
        if self.ranges.len() > SHOWN_RANGES {
            lines.push(format!(
                "range: and {} more",
                self.ranges.len() - SHOWN_RANGES
            ));
        }
        lines
    }

    /// Formats a range without the header that all keys of the index share.
    fn show_range(&self, range: &KeyRange) -> String {
        let show = |bound: &Bytes| match bound.strip_prefix(&self.header[..]) {
            Some(fields) => format!("\"{}\"", fields.escape_ascii()),
            None => "the end".into(),
        };
        let end = range.end.as_ref().map_or("the end".into(), show);
        format!("from {} up to {end}", show(&range.start))
    }

    fn explain_groups(&self) -> Option<String> {
        let grouping = self.grouping.as_ref()?;
        let on = &self.definition.spec().on;
        let shown: Vec<_> = grouping
            .shown
            .iter()
            .filter_map(|column| on.get(*column))
            .map(|field| field.name.as_str())
            .collect();
        let aggregates: Vec<_> = grouping
            .aggregates
            .iter()
            .map(|aggregate| aggregate.name())
            .collect();
        let by = if shown.is_empty() {
            "all rows in one".into()
        } else {
            format!("by {}", shown.join(", "))
        };
        let has_entries = self.definition.spec().kind.has_entries();
        let read = if has_entries && grouping.skips {
            "one entry read per value"
        } else if has_entries {
            "every entry read"
        } else if grouping.fields == on.len() {
            "one index row read per group"
        } else {
            "combined from smaller groups"
        };
        let only = if grouping.duplicates {
            "; only groups of several rows, without null"
        } else {
            ""
        };
        Some(format!(
            "groups: {by}; {}; {read}{only}",
            aggregates.join(", ")
        ))
    }
}

/// Joins conditions with `and`.
fn conjunction<'c>(parts: impl Iterator<Item = &'c FilterExpr>) -> String {
    let text = FilterExpr::all(parts.cloned()).to_string();
    if text.is_empty() { "none".into() } else { text }
}
