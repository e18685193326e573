//! The order of a search's hits.
//!
//! Scores are those of [`bm25()` in SQLite's FTS5](https://www.sqlite.org/fts5.html#the_bm25_function), but positive.
//! Deleted documents count nowhere, so a score depends only on the user rows at the watermark.

use std::cmp::Reverse;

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
