//! Parses and validates a search: its phrases, and the weights of the fields.

use std::fmt;

use bytes::Bytes;
use itertools::Itertools;

use super::words::Analyser;
use crate::query::Query;
use kvorum_definitions::index::{Field, IndexDefinition, IndexKind, check_limit};
use kvorum_types::{Error, Result};

const MAX_SEARCH_BYTES: usize = 2 * 1024;
/// Highlighting uses one bit of a `u32` for each phrase.
const MAX_PHRASES: usize = 32;
const MAX_WEIGHT: f64 = 1e6;
const MAX_HIGHLIGHT_WORDS: usize = 1_000;

#[derive(Clone, Debug)]
pub(crate) struct SearchPlan {
    pub(super) required: Vec<Phrase>,
    pub(super) excluded: Vec<Phrase>,
    /// One weight for each field in `on`.
    pub(super) weights: Vec<f64>,
    pub(super) highlight_words: usize,
    /// From the page token: the rank of the previous page's last hit.
    pub resume_at: Bytes,
}

/// One or more adjacent words.
#[derive(Clone, Debug)]
pub(super) struct Phrase(pub Vec<SearchWord>);

/// Matches a word of a row that equals `whole`, or begins with `prefix`. With stemming, `running*` needs both, because
/// the stem `run` lacks the prefix. No word matches both.
#[derive(Clone, Debug)]
pub(super) struct SearchWord {
    whole: Option<String>,
    prefix: Option<String>,
}

impl SearchWord {
    pub(super) fn matches(&self, word: &str) -> bool {
        self.whole.as_deref() == Some(word)
            || self
                .prefix
                .as_deref()
                .is_some_and(|prefix| word.starts_with(prefix))
    }

    /// Returns the prefixes of the stored terms that match.
    pub(super) fn term_prefixes(&self) -> impl Iterator<Item = Vec<u8>> {
        self.whole
            .iter()
            // In a stored term, a zero byte follows the word.
            .map(|word| format!("{word}\0"))
            .chain(self.prefix.clone())
            .map(String::into_bytes)
    }
}

impl fmt::Display for SearchWord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.prefix, &self.whole) {
            (Some(prefix), Some(whole)) => write!(f, "{prefix}*|{whole}"),
            (Some(prefix), None) => write!(f, "{prefix}*"),
            (None, Some(whole)) => f.write_str(whole),
            (None, None) => Ok(()),
        }
    }
}

impl SearchPlan {
    /// Returns `None` if the query has no search. Fails with `Invalid` if it doesn't suit the index, or exceeds a limit.
    pub(crate) fn of(definition: &IndexDefinition, query: &Query) -> Result<Option<Self>> {
        check_kind(definition, query)?;
        if query.search.is_empty() {
            return Ok(None);
        }
        check_limit("the search", query.search.len(), "bytes", MAX_SEARCH_BYTES)?;
        check_limit(
            "each highlight",
            query.highlight_words,
            "words",
            MAX_HIGHLIGHT_WORDS,
        )?;
        let mut plan = Self {
            required: Vec::new(),
            excluded: Vec::new(),
            weights: weights(definition, &query.weights)?,
            highlight_words: query.highlight_words,
            resume_at: Bytes::new(),
        };
        plan.add_phrases(Analyser::of(definition), &query.search);
        check_limit(
            "the search",
            plan.phrases().count(),
            "terms and phrases",
            MAX_PHRASES,
        )?;
        Ok(Some(plan))
    }

    /// Parses a search, such as `lamp "red desk" -used bright*`. A `-` excludes, and a `*` makes the last word a
    /// prefix. Every text is valid.
    fn add_phrases(&mut self, analyser: Analyser, search: &str) {
        let ends_with_star = |text: &str| text.trim_end().ends_with('*');

        // Unquoted and quoted parts alternate.
        let mut parts = search.split(['"', '“', '”', '„']).peekable();
        while let Some(unquoted) = parts.next() {
            for term in unquoted.split_whitespace() {
                let is_excluded = term.starts_with('-') && !term.starts_with("--");
                if let Some(phrase) = phrase(analyser, term, ends_with_star(term)) {
                    self.add_phrase(phrase, is_excluded);
                }
            }
            if let Some(quoted) = parts.next() {
                let is_excluded = unquoted.rsplit(char::is_whitespace).next() == Some("-");
                let star_follows = parts.peek().is_some_and(|rest| rest.starts_with('*'));
                let is_prefix = star_follows || ends_with_star(quoted);
                if let Some(phrase) = phrase(analyser, quoted, is_prefix) {
                    self.add_phrase(phrase, is_excluded);
                }
            }
        }
    }

    fn add_phrase(&mut self, phrase: Phrase, is_excluded: bool) {
        if is_excluded {
            self.excluded.push(phrase);
        } else {
            self.required.push(phrase);
        }
    }

    pub(super) fn phrases(&self) -> impl Iterator<Item = &Phrase> {
        self.required.iter().chain(&self.excluded)
    }

    pub(crate) fn explain(&self) -> Vec<String> {
        if self.phrases().next().is_none() {
            return vec!["range: none, since the search has no words".into()];
        }
        let show = |phrase: &Phrase| format!("\"{}\"", phrase.0.iter().join(" "));
        let excluded = self
            .excluded
            .iter()
            .map(|phrase| format!("not {}", show(phrase)));
        vec![
            format!(
                "search: {}",
                self.required.iter().map(show).chain(excluded).join(" and ")
            ),
            format!("weights of the fields: {}", self.weights.iter().join(", ")),
        ]
    }
}

/// Returns `None` if the text has no words. With `is_prefix`, the last word also matches longer words.
fn phrase(analyser: Analyser, text: &str, is_prefix: bool) -> Option<Phrase> {
    let mut words: Vec<_> = analyser
        .words(text)
        .into_iter()
        .map(|(_, word)| SearchWord {
            whole: Some(word),
            prefix: None,
        })
        .collect();
    let last = words.last_mut()?;
    if is_prefix {
        // The prefix is not stemmed. The stem is only needed as well if the prefix doesn't already match it.
        let (_, prefix) = Analyser::default().words(text).pop()?;
        last.whole.take_if(|stem| stem.starts_with(&prefix));
        last.prefix = Some(prefix);
    }
    Some(Phrase(words))
}

/// Parses a list such as `title=10, body=0.5`.
fn weights(definition: &IndexDefinition, text: &str) -> Result<Vec<f64>> {
    check_limit("the list of weights", text.len(), "bytes", MAX_SEARCH_BYTES)?;
    let fields = &definition.spec().on;
    let mut weights = vec![1.0; fields.len()];
    for item in text
        .split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
    {
        let Some((position, weight)) = parse_weight(fields, item) else {
            return Err(Error::invalid(format!(
                "invalid weight {item:?}: expected FIELD=NUMBER, with a number from 0 to {MAX_WEIGHT}, and one of \
                 the fields {}",
                fields.iter().map(|field| &field.name).join(", ")
            )));
        };
        weights[position] = weight;
    }
    Ok(weights)
}

/// Parses an item such as `title=10`. Returns the position of the field, and its weight.
fn parse_weight(fields: &[Field], item: &str) -> Option<(usize, f64)> {
    let (name, weight) = item.split_once('=')?;
    let position = fields.iter().position(|field| field.name == name.trim())?;
    let weight: f64 = weight.trim().parse().ok()?;
    (0.0..=MAX_WEIGHT)
        .contains(&weight)
        .then_some((position, weight))
}

/// Checks that only a `text` index is searched, and that a query of such an index uses only what it supports.
fn check_kind(definition: &IndexDefinition, query: &Query) -> Result<()> {
    let spec = definition.spec();
    let invalid = |problem: &str| {
        Error::invalid(format!(
            "index {} is a {} index and {problem}",
            spec.name,
            spec.kind.name()
        ))
    };
    if spec.kind != IndexKind::Text {
        if query.search.is_empty() {
            return Ok(());
        }
        return Err(invalid("can't search for words: create a text index"));
    }

    if !query.order.is_empty() {
        return Err(invalid("can't sort its results: remove the order"));
    }
    for condition in query.filter.conditions() {
        let name = &condition.field;
        let is_known = definition.partial().field(name).is_some()
            || spec.covering.iter().any(|field| field.is_called(name));
        if !is_known {
            return Err(invalid(&format!(
                "has no covering field {name:?} to filter by: use a search to find words"
            )));
        }
    }
    Ok(())
}
