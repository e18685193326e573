//! The words of a row that a `text` index contains only in part, or not at all.

use std::collections::BTreeSet;

use itertools::Itertools;

use super::plan::{Phrase, SearchPlan};
use super::words::{Analyser, MAX_TEXT_BYTES};
use kvorum_types::json::JsonValue;

/// Two sets of normalised words. Spaces separate the words of each.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct GapWords {
    /// The words that the index contains for the row.
    pub listed: String,
    /// The words in the parts of the row that the index lacks, or `None` if they are unknown.
    pub missing: Option<String>,
}

impl Analyser {
    /// Returns the distinct words of texts, or `None` if they exceed [`MAX_TEXT_BYTES`].
    pub(crate) fn distinct_words<'t>(
        self,
        texts: impl IntoIterator<Item = &'t String>,
    ) -> Option<String> {
        let mut words = BTreeSet::new();
        let mut size_bytes = 0;
        for text in texts {
            self.for_each_word(text, |_, word| {
                if size_bytes <= MAX_TEXT_BYTES && !words.contains(word) {
                    size_bytes += word.len();
                    words.insert(word.to_owned());
                }
            });
        }
        (size_bytes <= MAX_TEXT_BYTES).then(|| words.iter().join(" "))
    }
}

/// Adds the strings, numbers and booleans at all levels of a value to `texts`.
pub(crate) fn add_texts(value: JsonValue, texts: &mut Vec<String>) {
    match value {
        JsonValue::Null => {}
        JsonValue::String(text) => texts.push(text),
        JsonValue::Bool(_) | JsonValue::Number(_) => texts.push(value.to_string()),
        JsonValue::Array(items) => items.into_iter().for_each(|item| add_texts(item, texts)),
        JsonValue::Object(members) => members
            .into_values()
            .for_each(|member| add_texts(member, texts)),
    }
}

impl SearchPlan {
    /// Whether the missing words of a row could add it to the hits, or remove it from them. `is_listed` is whether the
    /// index has a document for the row.
    pub(crate) fn may_differ(&self, words: &GapWords, is_listed: bool) -> bool {
        if self.phrases().next().is_none() {
            return false;
        }
        let Some(missing) = &words.missing else {
            return true;
        };

        // The sets have no positions, so only a phrase of one word is certain to occur.
        let is_certain =
            |phrase: &Phrase, words: &str| phrase.0.len() == 1 && may_occur(phrase, words);
        let is_possible = |phrase| may_occur(phrase, &words.listed) || may_occur(phrase, missing);
        let is_excluded =
            |phrase| is_certain(phrase, &words.listed) || !is_listed && is_certain(phrase, missing);
        let is_new = |phrase| may_occur(phrase, missing) && !is_certain(phrase, &words.listed);
        self.required.iter().all(is_possible)
            && !self.excluded.iter().any(is_excluded)
            && (!is_listed || self.phrases().any(is_new))
    }
}

fn may_occur(phrase: &Phrase, words: &str) -> bool {
    let mut wanted = phrase.0.iter();
    wanted.all(|wanted| {
        words
            .split_ascii_whitespace()
            .any(|word| wanted.matches(word))
    })
}
