//! The execution of a full-text search as a state machine. Each stage needs one read of several keys:
//!
//! ```text
//! Manifest ──> Directories ──> Terms ──> Lengths ──> Filter ──> Hits
//!                   ^──────── the next segments ────────┘
//! ```
//!
//! The stages up to `Filter` work on a *window*: a group of segments of limited size.
//!
//! Scores are those of [`bm25()` in SQLite's FTS5](https://www.sqlite.org/fts5.html#the_bm25_function), but positive.
//! Deleted documents count nowhere, so a score depends only on the user rows at the watermark.

use std::cmp::Reverse;
use std::collections::VecDeque;

use bytes::Bytes;
use itertools::Itertools;

use super::StoredRows;
use super::encoding::malformed;
use super::highlight::excerpt;
use super::manifest::{TextManifest, TextSegment, manifest_key};
use super::matching::{Frequencies, PhraseMatcher, SearchCost, seek, term_pages};
use super::plan::SearchPlan;
use super::segment::{SegmentRow, SegmentView, StoredDocument};
use super::words::Analyser;
use crate::page_token::PageToken;
use crate::plan::QueryPlan;
use crate::reader::{EntryItem, named_fields};
use crate::{FilterExpr, extract, layout};
use kvorum_types::codec::ordered::take_u64;
use kvorum_types::json::{JsonObject, JsonValue};
use kvorum_types::{Result, Timestamp};

/// The parameters of BM25: how fast repetitions lose their effect, and how much the length of a document matters.
const K1: f64 = 1.2;
const B: f64 = 0.75;
/// The inverse document frequency of a phrase that is in at least half of the documents.
const MIN_IDF: f64 = 1e-6;
/// The uncompressed size of the segments that are searched at a time. Tests need several windows.
const WINDOW_BYTES: u64 = if cfg!(test) {
    8 * 1024
} else {
    64 * 1024 * 1024
};
const HITS_PER_READ: usize = 100;

/// The bits of a score, which is never negative, and the id of a document. The best hit has the smallest rank.
type Rank = (Reverse<u64>, u64);

/// A result of a search.
#[derive(Clone, PartialEq, Debug)]
pub struct SearchHit {
    /// The user key and the covering fields.
    pub entry: EntryItem,
    /// The BM25 score. Higher is better.
    pub score: f64,
    /// HTML excerpts by field, after [`SearchReader::highlight`].
    pub highlights: Option<JsonObject>,
    id: u64,
    is_last: bool,
}

impl SearchHit {
    /// Returns [`EntryItem::to_json`] with the additional members `score` and `highlights`.
    pub fn to_json(&self) -> JsonValue {
        let mut json = self.entry.to_json();
        if let JsonValue::Object(members) = &mut json {
            members.insert("score".into(), self.score.into());
            members.extend(
                self.highlights
                    .clone()
                    .map(|fields| ("highlights".to_owned(), fields.into())),
            );
        }
        json
    }
}

/// The rows that a search needs next.
#[derive(Clone, Copy, PartialEq, Debug)]
enum SearchStage {
    /// The list of segments.
    Manifest,
    /// The directory of each segment's term pages, and its deleted documents.
    Directories,
    /// The pages with the search's words, and their postings: the documents and positions at which they occur.
    Terms,
    /// The number of words in each document, which the score needs.
    Lengths,
    /// The covering fields of the matches. Skipped if the query has no filter.
    Filter,
    /// The keys and covering fields of the best matches.
    Hits,
}

/// A document that matches.
#[derive(Clone, Copy, Debug, Default)]
struct MatchedDocument {
    offset: u32,
    /// The position of its first value in [`SegmentSearch::frequencies`].
    frequencies_at: u32,
    /// The length of the document.
    words: u32,
    /// The segment's page of documents that contains it.
    page: u32,
}

#[derive(Debug, Default)]
struct SegmentSearch {
    segment: TextSegment,
    term_pages: Vec<u32>,
    /// The sorted offsets of deleted documents, and after the stage `Terms` also of those with excluded phrases.
    skipped: Vec<u32>,
    matches: Vec<MatchedDocument>,
    /// The weighted number of occurrences of each required phrase, for each match.
    frequencies: Vec<f64>,
}

/// Computes one page of a search. Read the [`keys`](Self::keys) and [`push`](Self::push) their rows, always at the
/// same timestamp, until it [is done](Self::is_done).
#[derive(Debug)]
pub struct SearchReader<'p> {
    plan: &'p QueryPlan,
    search: &'p SearchPlan,
    stage: SearchStage,
    /// Has only the segments that are neither in `window` nor `searched`.
    manifest: TextManifest,
    window: Vec<SegmentSearch>,
    searched: Vec<SegmentSearch>,
    /// The number of documents with each required phrase.
    phrase_documents: Vec<usize>,
    /// The hits of the page that have not been returned yet, each with its position in `searched`.
    ranked: VecDeque<(Rank, usize, MatchedDocument)>,
    has_next_page: bool,
    cost: SearchCost,
}

impl<'p> SearchReader<'p> {
    /// Starts a page. Returns `None` if the query has no search.
    pub fn start(plan: &'p QueryPlan) -> Option<Self> {
        let search = plan.search.as_ref()?;
        Some(Self {
            plan,
            search,
            stage: if search.phrases().next().is_some() {
                SearchStage::Manifest
            } else {
                SearchStage::Hits
            },
            manifest: TextManifest::default(),
            window: Vec::new(),
            searched: Vec::new(),
            phrase_documents: vec![0; search.required.len()],
            ranked: VecDeque::new(),
            has_next_page: false,
            cost: SearchCost::default(),
        })
    }

    /// Whether all hits of the page have been returned.
    pub fn is_done(&self) -> bool {
        self.stage == SearchStage::Hits && self.ranked.is_empty()
    }

    /// Returns the sorted keys to read next. There may be none.
    pub fn keys(&self) -> Vec<Bytes> {
        let definition = &self.plan.definition;
        let mut keys =
            Vec::from_iter((self.stage == SearchStage::Manifest).then(|| manifest_key(definition)));
        for part in &self.window {
            let rows = match self.stage {
                SearchStage::Manifest | SearchStage::Hits => Vec::new(),
                SearchStage::Directories => part
                    .segment
                    .deletions_row()
                    .into_iter()
                    .chain([SegmentRow::Directory])
                    .collect(),
                SearchStage::Terms => part
                    .term_pages
                    .iter()
                    .copied()
                    .map(SegmentRow::Terms)
                    .collect(),
                SearchStage::Lengths => vec![SegmentRow::Lengths],
                SearchStage::Filter => part
                    .matches
                    .iter()
                    .map(|found| found.page)
                    .dedup()
                    .map(SegmentRow::Documents)
                    .collect(),
            };
            keys.extend(
                rows.into_iter()
                    .map(|row| part.segment.key(definition, row)),
            );
        }
        for (_, at, found) in self.ranked.iter().take(HITS_PER_READ) {
            keys.push(
                self.searched[*at]
                    .segment
                    .key(definition, SegmentRow::Documents(found.page)),
            );
        }
        keys.into_iter().sorted_unstable().dedup().collect()
    }

    /// Processes the existing rows among the [`keys`](Self::keys). The last calls return the hits, the best first.
    ///
    /// # Errors
    ///
    /// `Invalid` if the search is too expensive, `Corrupt` for a malformed row, and `Unavailable` if the index has
    /// another [`text_format`](crate::text_format).
    pub fn push(&mut self, stored: &StoredRows) -> Result<Vec<SearchHit>> {
        if self.stage == SearchStage::Hits {
            return self.take_hits(stored);
        }
        self.cost
            .add_read_bytes(stored.values().map(Bytes::len).sum())?;
        let definition = &self.plan.definition;
        if self.stage == SearchStage::Manifest {
            self.manifest = TextManifest::read(definition, stored)?;
        }

        for mut part in std::mem::take(&mut self.window) {
            let view = SegmentView {
                definition,
                segment: part.segment,
                stored,
            };
            match self.stage {
                SearchStage::Manifest | SearchStage::Hits => {}
                SearchStage::Directories => {
                    part.term_pages = term_pages(self.search, &view.directory()?);
                    part.skipped = view.deletions()?;
                }
                SearchStage::Terms => self.match_phrases(&mut part, &view)?,
                SearchStage::Lengths => self.add_lengths(&mut part, &view)?,
                SearchStage::Filter => part.matches = self.filter(&part.matches, &view)?,
            }

            // Drop segments without matches. A search that only excludes words finds its matches in `Lengths`.
            if self.stage == SearchStage::Directories
                || self.search.required.is_empty()
                || !part.matches.is_empty()
            {
                self.window.push(part);
            }
        }

        self.stage = match self.stage {
            SearchStage::Directories => SearchStage::Terms,
            SearchStage::Terms => SearchStage::Lengths,
            SearchStage::Lengths if self.plan.filter != FilterExpr::default() => {
                SearchStage::Filter
            }
            _ => self.next_window(),
        };
        Ok(Vec::new())
    }

    /// Moves on to the next segments, or ranks the matches if none are left. Returns the next stage.
    fn next_window(&mut self) -> SearchStage {
        self.searched.append(&mut self.window);
        let mut left_bytes = WINDOW_BYTES;
        while let Some(segment) = self.manifest.segments.pop_if(|_| left_bytes > 0) {
            left_bytes = left_bytes.saturating_sub(segment.total_bytes);
            self.window.push(SegmentSearch {
                segment,
                ..SegmentSearch::default()
            });
        }
        if !self.window.is_empty() {
            return SearchStage::Directories;
        }

        // One extra match shows whether there is another page.
        self.ranked = self.best_matches(self.plan.limit + 1);
        self.has_next_page = self.ranked.len() > self.plan.limit;
        self.ranked.truncate(self.plan.limit);
        SearchStage::Hits
    }

    /// Finds the documents of a segment that contain all required phrases.
    fn match_phrases(&mut self, part: &mut SegmentSearch, view: &SegmentView<'_>) -> Result<()> {
        let search = self.search;
        let terms = part
            .term_pages
            .iter()
            .map(|page| view.terms(*page))
            .flatten_ok()
            .collect::<Result<_>>()?;
        let mut matcher = PhraseMatcher {
            terms,
            deleted: &part.skipped,
            weights: &search.weights,
            cost: &mut self.cost,
        };
        let all: Vec<Frequencies> = search
            .phrases()
            .map(|phrase| matcher.frequencies(phrase))
            .collect::<Result<_>>()?;

        let (required, excluded) = all.split_at(search.required.len());
        for (total, documents) in self.phrase_documents.iter_mut().zip(required) {
            *total += documents.len();
        }
        part.skipped
            .extend(excluded.iter().flatten().map(|(offset, _)| *offset));
        part.skipped.sort();

        // Intersect the sorted lists: walk the shortest one, and seek each of its documents in all of them.
        let mut cursors = required.iter().map(Vec::as_slice).collect_vec();
        for &(offset, _) in required
            .iter()
            .min_by_key(|documents| documents.len())
            .into_iter()
            .flatten()
        {
            if cursors
                .iter_mut()
                .all(|rest| seek(rest, offset, |document| document.0).is_some())
            {
                let frequencies_at = part.frequencies.len() as u32;
                part.matches.push(MatchedDocument {
                    offset,
                    frequencies_at,
                    ..MatchedDocument::default()
                });
                part.frequencies
                    .extend(cursors.iter().map(|rest| rest[0].1));
            }
        }
        Ok(())
    }

    /// Removes the skipped documents from the matches, and finds the lengths and pages of the others.
    fn add_lengths(&mut self, part: &mut SegmentSearch, view: &SegmentView<'_>) -> Result<()> {
        let lengths = view.lengths()?;
        if self.search.required.is_empty() {
            // The search only excludes words, so every document is a candidate.
            self.cost.add_postings(lengths.offsets.len())?;
            let all = lengths.offsets.iter().map(|&offset| MatchedDocument {
                offset,
                ..MatchedDocument::default()
            });
            part.matches = all.collect();
        }
        let mut skipped = &std::mem::take(&mut part.skipped)[..];
        part.matches
            .retain(|found| seek(&mut skipped, found.offset, |offset| *offset).is_none());
        for found in &mut part.matches {
            found.words = lengths.words[lengths
                .offsets
                .binary_search(&found.offset)
                .map_err(|_| malformed())?];
            found.page = lengths
                .page_starts
                .partition_point(|start| *start <= found.offset)
                .saturating_sub(1) as u32;
        }
        Ok(())
    }

    fn filter(
        &self,
        matches: &[MatchedDocument],
        view: &SegmentView<'_>,
    ) -> Result<Vec<MatchedDocument>> {
        let mut kept = Vec::new();
        for in_page in matches.chunk_by(|a, b| a.page == b.page) {
            let page = view.documents(in_page[0].page)?;
            for found in in_page {
                let (_, _, covering) = find(&page, found.offset)?;
                if self
                    .plan
                    .matches(&[], &layout::read_entry_value(view.definition, covering)?)
                {
                    kept.push(*found);
                }
            }
        }
        Ok(kept)
    }

    /// Returns the best matches after those of the previous pages.
    fn best_matches(&self, count: usize) -> VecDeque<(Rank, usize, MatchedDocument)> {
        let documents = self.manifest.documents as f64;
        let mean_words = self.manifest.words as f64 / documents;
        // Unlike `f64::ln`, `libm` has the same result on all platforms.
        let idfs = self
            .phrase_documents
            .iter()
            .map(|&n| libm::log((documents - n as f64 + 0.5) / (n as f64 + 0.5)));
        let idfs = idfs
            .map(|idf| if idf > 0.0 { idf } else { MIN_IDF })
            .collect_vec();
        let rank = &|part: &SegmentSearch, found: &MatchedDocument| -> Rank {
            let saturation = K1 * (1.0 - B + B * f64::from(found.words) / mean_words);
            let phrases = idfs
                .iter()
                .zip(&part.frequencies[found.frequencies_at as usize..]);
            let score = phrases.fold(0.0_f64, |sum, (idf, times)| {
                sum + idf * (times * (K1 + 1.0) / (times + saturation))
            });
            (
                Reverse(score.to_bits()),
                part.segment.document_id(found.offset),
            )
        };

        // The page token contains the rank of the previous page's last hit.
        let mut token = &self.search.resume_at[..];
        let after: Option<Rank> = take_u64(&mut token).map(Reverse).zip(take_u64(&mut token));
        let parts = self.searched.iter().enumerate();
        let all = parts.flat_map(|(at, part)| {
            part.matches
                .iter()
                .map(move |found| (rank(part, found), at, *found))
        });
        all.filter(|hit| Some(hit.0) > after)
            .k_smallest_by_key(count, |hit| hit.0)
            .collect()
    }

    fn take_hits(&mut self, stored: &StoredRows) -> Result<Vec<SearchHit>> {
        let definition = &self.plan.definition;
        let mut hits = Vec::new();
        while hits.len() < HITS_PER_READ
            && let Some(((Reverse(score), id), at, found)) = self.ranked.pop_front()
        {
            let page = SegmentView {
                definition,
                segment: self.searched[at].segment,
                stored,
            }
            .documents(found.page)?;
            let (_, key, covering) = find(&page, found.offset)?;
            let covering = named_fields(
                &definition.spec().covering,
                &layout::read_entry_value(definition, covering)?,
            );
            let entry = EntryItem {
                key: Bytes::copy_from_slice(key),
                covering,
                ..EntryItem::default()
            };
            let is_last = self.ranked.is_empty() && !self.has_next_page;
            hits.push(SearchHit {
                entry,
                score: f64::from_bits(score),
                highlights: None,
                id,
                is_last,
            });
        }
        Ok(hits)
    }

    /// Returns the number of hits on all pages. It is final once there is a hit, or the reader is done.
    pub fn total_hits(&self) -> u64 {
        self.searched
            .iter()
            .map(|part| part.matches.len() as u64)
            .sum()
    }

    /// Returns the size of the rows and of the uncompressed postings that the search has processed so far.
    pub fn processed_bytes(&self) -> usize {
        self.cost.read_bytes + size_of::<u32>() * self.cost.postings
    }

    /// Whether the caller must pass each hit to [`highlight`](Self::highlight).
    pub fn needs_highlights(&self) -> bool {
        self.search.highlight_words > 0
    }

    /// Adds the excerpts to a hit. `value` is its user row at the watermark. Fails if that can't be indexed.
    pub fn highlight(&self, hit: &mut SearchHit, value: &[u8]) -> Result<()> {
        let definition = &self.plan.definition;
        let fields =
            definition
                .spec()
                .on
                .iter()
                .zip(extract::texts(definition, &hit.entry.key, value)?);
        let excerpts = fields.filter_map(|(field, texts)| {
            Some((
                field.name.clone(),
                JsonValue::String(excerpt(Analyser::of(definition), self.search, &texts)?),
            ))
        });
        hit.highlights = Some(excerpts.collect());
        Ok(())
    }

    /// Returns the token for the page that begins after a hit, or `None` if there are no further hits.
    pub fn page_token(
        &self,
        after: &SearchHit,
        read_ts: Timestamp,
        watermark: Timestamp,
    ) -> Option<Bytes> {
        let bound = [after.score.to_be_bytes(), after.id.to_be_bytes()]
            .concat()
            .into();
        (!after.is_last).then(|| {
            PageToken {
                read_ts,
                watermark,
                bound,
            }
            .encode(&self.plan.definition, self.plan.digest)
        })
    }
}

fn find<'v>(page: &[StoredDocument<'v>], offset: u32) -> Result<StoredDocument<'v>> {
    Ok(page[page
        .binary_search_by_key(&offset, |document| document.0)
        .map_err(|_| malformed())?])
}
