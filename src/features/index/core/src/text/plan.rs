//! Plans a search: what a row must contain, and which postings lead to such rows.

use std::cmp::Reverse;

use bytes::Bytes;

use super::{rows, words};
use crate::query::Query;
use kvorum_definitions::index::{IndexDefinition, IndexKind, check_limit};
use kvorum_types::limits::{MAX_QUERY_BYTES, MAX_QUERY_CONDITIONS};
use kvorum_types::{Error, KeyRange, Result};

/// The rarest word of a search is chosen among this many of its longest words.
const MAX_COMPARED_WORDS: usize = 8;

#[derive(Clone, Debug)]
pub(crate) struct SearchPlan {
    /// The substrings that the words of a matching row contain.
    pub patterns: Vec<String>,
    /// The postings of some words and prefixes. Each range has a posting for every matching row.
    pub ranges: Vec<KeyRange>,
    /// From the page token: one byte with the position in `ranges`, followed by the first key to scan.
    pub resume_at: Bytes,
}

impl SearchPlan {
    /// Returns `None` if the query has no search. Fails with `Invalid` if it doesn't suit the kind of the index.
    pub(crate) fn of(definition: &IndexDefinition, query: &Query) -> Result<Option<Self>> {
        check_kind(definition, query)?;
        if query.search.is_empty() {
            return Ok(None);
        }
        check_limit("the search", query.search.len(), "bytes", MAX_QUERY_BYTES)?;
        let patterns = words::patterns(&query.search);
        check_limit("the search", patterns.len(), "terms and phrases", MAX_QUERY_CONDITIONS)?;
        let mut words: Vec<&str> =
            patterns.iter().flat_map(|pattern| pattern.trim_start().split_inclusive(' ')).collect();
        words.sort_unstable_by_key(|word| (Reverse(word.len()), *word));
        words.dedup();
        let ranges =
            words.iter().take(MAX_COMPARED_WORDS).map(|word| rows::posting_range(definition, word)).collect();
        Ok(Some(Self { patterns, ranges, resume_at: Bytes::new() }))
    }

    pub(crate) fn explain(&self) -> Vec<String> {
        if self.patterns.is_empty() {
            return vec!["range: none, since the search has no words".into()];
        }
        let show = |pattern: &String| {
            format!("\"{}{}\"", pattern.trim(), if pattern.ends_with(' ') { "" } else { "*" })
        };
        let shown: Vec<String> = self.patterns.iter().map(show).collect();
        vec![format!("search: {}", shown.join(" and ")), "range: the entries of the rarest word".into()]
    }
}

fn check_kind(definition: &IndexDefinition, query: &Query) -> Result<()> {
    let spec = definition.spec();
    let mut filtered = query.filter.conditions().into_iter().map(|condition| &condition.field);
    let problem = if spec.kind != IndexKind::Text {
        (!query.search.is_empty()).then(|| "can't search for words: create a text index".to_owned())
    } else if !query.order.is_empty() {
        Some("can't sort its results: remove the order".to_owned())
    } else {
        let unknown = filtered.find(|name| spec.covering.iter().all(|field| field.name != **name));
        unknown.map(|name| format!("has no covering field {name:?} to filter by: use a search to find words"))
    };
    problem.map_or(Ok(()), |problem| {
        Err(Error::invalid(format!("index {} is a {} index and {problem}", spec.name, spec.kind.name())))
    })
}
