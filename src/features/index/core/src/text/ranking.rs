//! The order of a search's hits.
//!
//! Scores are those of [`bm25()` in SQLite's FTS5](https://www.sqlite.org/fts5.html#the_bm25_function), but positive.
//! Deleted documents count nowhere, so a score depends only on the user rows at the watermark.
//!
//! The best hits are known only once all matches have been scored. If each page did this, reading all pages would take
//! quadratic time. So a later page also ranks the hits of the pages that follow it, and returns them as a [`Ranking`]:
//!
//! ```text
//! page 1    scores all matches, and ranks only its own hits: most searches end here
//! page 2    scores all matches, and ranks up to `MAX_RANKED_AHEAD` further hits
//! page 3    takes its hits from the ranking of page 2, or does the same as page 2 if there is none
//! ```

use std::cmp::Reverse;
use std::ops::Range;

use itertools::Itertools;

use super::manifest::TextSegment;
use crate::tuning::MAX_RANKED_AHEAD;
use kvorum_types::codec::ordered::take_u64;

/// The parameters of BM25: how fast repetitions lose their effect, and how much the length of a document matters.
const K1: f64 = 1.2;
const B: f64 = 0.75;
/// The inverse document frequency of a phrase that is in at least half of the documents.
const MIN_IDF: f64 = 1e-6;

/// Sorts the best hit first, and hits with equal scores by their ids.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Rank {
    /// A score is never negative, so its bits sort like the score.
    score_bits: Reverse<u64>,
    pub document_id: u64,
}

impl Rank {
    pub(super) fn new(score: f64, document_id: u64) -> Self {
        Self {
            score_bits: Reverse(score.to_bits()),
            document_id,
        }
    }

    /// Decodes the position in a page token. Returns `None` for the first page, whose position is empty.
    pub(super) fn decode(mut position: &[u8]) -> Option<Self> {
        let score_bits = Reverse(take_u64(&mut position)?);
        let document_id = take_u64(&mut position)?;
        Some(Self {
            score_bits,
            document_id,
        })
    }

    pub(super) fn score(self) -> f64 {
        f64::from_bits(self.score_bits.0)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct RankedMatch {
    pub rank: Rank,
    /// The position of its segment in [`Ranking::segments`].
    pub segment_index: u32,
    /// The segment's page of documents that contains it.
    pub page: u32,
}

/// Consecutive hits of a search at one timestamp, the best first.
#[derive(Debug, Default)]
pub struct Ranking {
    pub(super) segments: Vec<TextSegment>,
    pub(super) matches: Vec<RankedMatch>,
    /// The number of hits on all pages.
    pub(super) total_hits: usize,
    /// The hit that precedes `matches`, or `None` if they begin with the best one.
    after: Option<Rank>,
    /// Whether no hit follows `matches`.
    reaches_end: bool,
}

impl Ranking {
    /// Selects the hits for the page of `limit` hits that follows `after`. `matches` are all matches of the search.
    pub(super) fn new(
        segments: Vec<TextSegment>,
        matches: impl Iterator<Item = RankedMatch>,
        after: Option<Rank>,
        limit: usize,
    ) -> Self {
        let count = match after {
            None => limit,
            Some(_) => limit + MAX_RANKED_AHEAD,
        };
        let mut total_hits = 0;
        let mut remaining_hits = 0;
        let mut matches = matches
            .inspect(|_| total_hits += 1)
            .filter(|hit| Some(hit.rank) > after)
            .inspect(|_| remaining_hits += 1)
            .k_smallest_relaxed_by_key(count, |hit| hit.rank)
            .collect_vec();
        matches.shrink_to_fit();
        Self {
            segments,
            reaches_end: matches.len() == remaining_hits,
            matches,
            total_hits,
            after,
        }
    }

    /// Returns the positions in `matches` of the `limit` hits that follow `after`, or `None` if some of them are missing.
    pub(super) fn page(&self, after: Option<Rank>, limit: usize) -> Option<Range<usize>> {
        let start = self.matches.partition_point(|hit| Some(hit.rank) <= after);
        let end = self.matches.len().min(start + limit);
        let is_whole = self.after <= after && (end - start == limit || self.reaches_end);
        is_whole.then_some(start..end)
    }

    /// Whether the search has no hits from this position in `matches` on.
    pub(super) fn ends_at(&self, position: usize) -> bool {
        self.reaches_end && position == self.matches.len()
    }

    /// Returns the memory that the ranking takes.
    pub fn size_bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(&self.segments[..]) + size_of_val(&self.matches[..])
    }
}

/// Scores the documents that match one search.
pub(super) struct Bm25 {
    mean_words: f64,
    /// The inverse document frequency of each phrase. Rare phrases have higher ones.
    idfs: Vec<f64>,
}

impl Bm25 {
    /// `documents` and `words` are the totals of the index. `phrase_documents` has the number of documents with each phrase.
    pub(super) fn new(documents: f64, words: f64, phrase_documents: &[usize]) -> Self {
        let idf = |&with_phrase: &usize| {
            let with_phrase = with_phrase as f64;
            // Unlike `f64::ln`, `libm` has the same result on all platforms.
            let idf = libm::log((documents - with_phrase + 0.5) / (with_phrase + 0.5));
            if idf > 0.0 { idf } else { MIN_IDF }
        };
        Self {
            mean_words: words / documents,
            idfs: phrase_documents.iter().map(idf).collect(),
        }
    }

    /// Scores a document with `words` words. `frequencies` begins with its number of occurrences of each phrase.
    pub(super) fn score(&self, words: u32, frequencies: &[f64]) -> f64 {
        let saturation = K1 * (1.0 - B + B * f64::from(words) / self.mean_words);
        let mut score = 0.0_f64;
        for (idf, frequency) in self.idfs.iter().zip(frequencies) {
            score += idf * (frequency * (K1 + 1.0) / (frequency + saturation));
        }
        score
    }
}
