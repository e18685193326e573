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
    let prefixes = search
        .phrases()
        .flat_map(|phrase| &phrase.0)
        .flat_map(SearchWord::term_prefixes);
    let pages = prefixes.flat_map(|prefix| {
        let first = directory
            .partition_point(|bound| **bound <= prefix[..])
            .saturating_sub(1);
        let end =
            directory.partition_point(|bound| **bound < prefix[..] || bound.starts_with(&prefix));
        first as u32..end as u32
    });
    pages.sorted_unstable().dedup().collect()
}

/// Advances `rest` to the item with a key, and returns this item. The items and the keys of all calls must ascend.
pub(super) fn seek<'s, T, K: Ord>(
    rest: &mut &'s [T],
    key: K,
    key_of: impl Fn(&T) -> K,
) -> Option<&'s T> {
    *rest = &rest[rest.iter().take_while(|item| key_of(item) < key).count()..];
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
    pub(super) fn frequencies(&mut self, phrase: &Phrase) -> Result<Frequencies> {
        let mut found = Frequencies::new();

        // A single word needs no positions.
        if let [word] = &phrase.0[..] {
            for (field, postings) in self.postings(word)? {
                let weight = self.weights[usize::from(field)];
                let weighted = postings
                    .repeats
                    .iter()
                    .map(|repeats| (f64::from(*repeats) + 1.0) * weight);
                found.extend(postings.offsets.iter().copied().zip(weighted));
            }
            found.sort_by_key(|(offset, _)| *offset);
        } else {
            let starts = self.phrase_starts(phrase)?.into_iter();
            found.extend(
                starts.map(|(offset, field, _)| (offset, self.weights[usize::from(field)])),
            );
        }

        // Add up the items of each document.
        found.dedup_by(|next, kept| {
            if next.0 == kept.0 {
                kept.1 += next.1;
            }
            next.0 == kept.0
        });

        let mut deleted = self.deleted;
        found.retain(|(offset, _)| seek(&mut deleted, *offset, |deleted| *deleted).is_none());
        Ok(found)
    }

    /// Returns the occurrences of the first word that are directly followed by the other words.
    fn phrase_starts(&mut self, phrase: &Phrase) -> Result<Vec<Occurrence>> {
        let mut starts = self.occurrences(&phrase.0[0])?;
        for (word, distance) in phrase.0[1..].iter().zip(1_u32..) {
            if starts.is_empty() {
                break;
            }
            let mut rest = &self.occurrences(word)?[..];
            starts.retain(|&(offset, field, start)| {
                seek(&mut rest, (offset, field, start + distance), |at| *at).is_some()
            });
        }
        Ok(starts)
    }

    fn occurrences(&mut self, word: &SearchWord) -> Result<Vec<Occurrence>> {
        let mut found = Vec::new();
        for (field, postings) in self.postings(word)? {
            self.cost
                .add_postings(postings.occurrences() - postings.offsets.len())?;
            found.extend(
                postings
                    .positions()?
                    .into_iter()
                    .map(|(offset, position)| (offset, field, position)),
            );
        }
        found.sort();
        Ok(found)
    }

    /// Returns the field and the postings of each term that matches.
    fn postings(&mut self, word: &SearchWord) -> Result<Vec<(u8, Postings<'m>)>> {
        let mut found = Vec::new();
        for prefix in word.term_prefixes() {
            let rest = &self.terms[self.terms.partition_point(|(term, _)| **term < prefix[..])..];
            for &(term, postings) in rest
                .iter()
                .take_while(|(term, _)| term.starts_with(&prefix))
            {
                let field = term
                    .last()
                    .filter(|field| usize::from(**field) < self.weights.len());
                self.cost.add_postings(TextDecoder(postings).number()?)?;
                found.push((*field.ok_or_else(malformed)?, Postings::decode(postings)?));
            }
        }
        Ok(found)
    }
}
