//! Finds the phrases of a search in one segment, and limits the cost of a search.
//!
//! A *term* is a word in one field. Its *postings* list the documents that contain it, and its positions in them. A
//! document is identified by its *offset* in the segment.

use itertools::Itertools;

use super::encoding::{TextDecoder, malformed};
use super::plan::{Phrase, SearchPlan, SearchWord};
use super::segment::{Postings, StoredTerm};
use kvorum_types::{Error, Result};

/// The limits for one page of a search.
const MAX_POSTINGS: usize = 4_000_000;
const MAX_READ_BYTES: usize = 256 * 1024 * 1024;

/// The sorted offsets of the documents with a phrase, each with the weighted number of occurrences.
pub(super) type Frequencies = Vec<(u32, f64)>;
/// The offset of a document, a field, and a position in this field.
type Occurrence = (u32, u8, u32);

/// The work of a search. It depends only on the stored rows, so all replicas reject the same searches.
#[derive(Debug, Default)]
pub(super) struct SearchCost {
    pub postings: usize,
    pub read_bytes: usize,
}

impl SearchCost {
    pub(super) fn add_postings(&mut self, count: usize) -> Result<()> {
        self.postings = self.postings.saturating_add(count);
        check(self.postings, "occurrences of its words", MAX_POSTINGS)
    }

    pub(super) fn add_read_bytes(&mut self, size_bytes: usize) -> Result<()> {
        self.read_bytes += size_bytes;
        check(self.read_bytes, "bytes of the index", MAX_READ_BYTES)
    }
}

fn check(count: usize, unit: &str, max: usize) -> Result<()> {
    if count <= max {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "the search is too expensive: it must read at least {count} {unit}, over the limit of {max}; leave out very \
         common words, or use longer prefixes"
    )))
}

/// Returns the sorted pages that can contain the terms of a search. `directory` has the lower bound of each page.
pub(super) fn term_pages(search: &SearchPlan, directory: &[&[u8]]) -> Vec<u32> {
    let words = search.phrases().flat_map(|phrase| &phrase.0);
    let mut pages = Vec::new();
    for prefix in words.flat_map(SearchWord::term_prefixes) {
        // Terms with the prefix lie in the page that would contain the prefix itself, and in those whose bounds begin
        // with it.
        let first = directory
            .partition_point(|bound| **bound <= prefix[..])
            .saturating_sub(1);
        let end =
            directory.partition_point(|bound| **bound < prefix[..] || bound.starts_with(&prefix));
        pages.extend(first as u32..end as u32);
    }
    pages.into_iter().sorted_unstable().dedup().collect()
}

/// Removes the items before `key` from the front of the sorted list `rest`. Returns the item with this key, if there is
/// one. Successive calls must have ascending keys.
pub(super) fn seek<'s, T, K: Ord>(
    rest: &mut &'s [T],
    key: K,
    key_of: impl Fn(&T) -> K,
) -> Option<&'s T> {
    let smaller_count = rest.iter().take_while(|item| key_of(item) < key).count();
    *rest = &rest[smaller_count..];
    rest.first().filter(|item| key_of(item) == key)
}

pub(super) struct PhraseMatcher<'m> {
    /// The contents of the [`term_pages`].
    pub terms: Vec<StoredTerm<'m>>,
    /// The sorted offsets of the deleted documents.
    pub deleted: &'m [u32],
    /// The weight of each field.
    pub weights: &'m [f64],
    pub cost: &'m mut SearchCost,
}

impl<'m> PhraseMatcher<'m> {
    /// Returns the documents that contain a phrase and are not deleted.
    pub(super) fn frequencies(&mut self, phrase: &Phrase) -> Result<Frequencies> {
        let mut frequencies = Frequencies::new();
        if let [word] = &phrase.0[..] {
            // A single word needs no positions.
            for (field, postings) in self.postings(word)? {
                let weight = self.weights[usize::from(field)];
                frequencies.reserve(postings.offsets.len());
                for (offset, repeats) in postings.offsets.iter().zip(&postings.repeats) {
                    frequencies.push((*offset, (f64::from(*repeats) + 1.0) * weight));
                }
            }
            frequencies.sort_by_key(|(offset, _)| *offset);
        } else {
            for (offset, field, _) in self.phrase_starts(phrase)? {
                frequencies.push((offset, self.weights[usize::from(field)]));
            }
        }

        // A document can have several adjacent items, one for each matching term or occurrence. Add them up into its first
        // item: `dedup_by` passes the later item first, and removes it if the closure returns true.
        frequencies.dedup_by(|(offset, frequency), (kept_offset, total)| {
            let is_same_document = offset == kept_offset;
            if is_same_document {
                *total += *frequency;
            }
            is_same_document
        });

        // Remove the deleted documents. Both lists are sorted, so `seek` passes through `deleted` only once.
        let mut deleted = self.deleted;
        frequencies.retain(|(offset, _)| seek(&mut deleted, *offset, |deleted| *deleted).is_none());
        Ok(frequencies)
    }

    /// Returns the occurrences of the first word that are directly followed by the other words.
    fn phrase_starts(&mut self, phrase: &Phrase) -> Result<Vec<Occurrence>> {
        let mut starts = self.occurrences(&phrase.0[0])?;
        for (word, distance) in phrase.0[1..].iter().zip(1_u32..) {
            if starts.is_empty() {
                break;
            }
            // Keep the starts for which this word occurs `distance` positions later in the same field. Both lists are
            // sorted, so `seek` passes through the occurrences only once.
            let mut rest = &self.occurrences(word)?[..];
            starts.retain(|&(offset, field, start)| {
                let expected = (offset, field, start + distance);
                seek(&mut rest, expected, |occurrence| *occurrence).is_some()
            });
        }
        Ok(starts)
    }

    fn occurrences(&mut self, word: &SearchWord) -> Result<Vec<Occurrence>> {
        let mut occurrences = Vec::new();
        for (field, postings) in self.postings(word)? {
            // The cost already includes the first occurrence in each document.
            self.cost
                .add_postings(postings.occurrences() - postings.offsets.len())?;
            let positions = postings.positions()?.into_iter();
            occurrences.extend(positions.map(|(offset, position)| (offset, field, position)));
        }
        occurrences.sort();
        Ok(occurrences)
    }

    /// Returns the field and the postings of each term that matches.
    fn postings(&mut self, word: &SearchWord) -> Result<Vec<(u8, Postings<'m>)>> {
        let mut matching = Vec::new();
        for prefix in word.term_prefixes() {
            let first = self.terms.partition_point(|(term, _)| **term < prefix[..]);
            for &(term, postings) in &self.terms[first..] {
                if !term.starts_with(&prefix) {
                    break;
                }

                // The postings begin with their number of documents, so the limit is checked before they are decoded.
                self.cost.add_postings(TextDecoder(postings).number()?)?;
                let field = match term.last() {
                    Some(&field) if usize::from(field) < self.weights.len() => field,
                    _ => return Err(malformed()),
                };
                matching.push((field, Postings::decode(postings)?));
            }
        }
        Ok(matching)
    }
}
