//! The execution of a full-text search as a state machine. Each stage needs one read of several keys:
//!
//! ```text
//! Manifest ──> Directories ──> Terms ──> Lengths ──> Filter ──> Hits
//!                   ^──────── the next segments ────────┘
//! ```
//!
//! A *segment* is an immutable part of the index, and the *manifest* lists the segments. Within a segment, a document is
//! identified by its *offset*. The stages up to `Filter` work on a *window*: a group of segments of limited size. When all
//! segments have been searched, their matches are ranked, and the best ones become the *hits* of the page. A page that is
//! part of an earlier page's [`Ranking`] begins at the stage `Hits`.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use itertools::Itertools;

use super::StoredRows;
use super::encoding::malformed;
use super::highlight::excerpt;
use super::manifest::{TextManifest, TextSegment, manifest_key};
use super::matching::{Frequencies, PhraseMatcher, SearchCost, seek, term_pages};
use super::plan::SearchPlan;
use super::ranking::{Bm25, Rank, RankedMatch, Ranking};
use super::segment::{SegmentRow, SegmentView, StoredDocument};
use super::words::Analyser;
use crate::items::{EntryItem, named_fields};
use crate::page_token::PageToken;
use crate::plan::QueryPlan;
use crate::tuning::{HITS_PER_READ, SEARCH_WINDOW_BYTES};
use crate::{Datum, FilterExpr, extract, layout};
use kvorum_types::json::{JsonObject, JsonValue};
use kvorum_types::{Result, Timestamp};

/// A result of a search.
#[derive(Clone, PartialEq, Debug)]
pub struct SearchHit {
    /// The user key and the covering fields.
    pub entry: EntryItem,
    /// The BM25 score. Higher is better.
    pub score: f64,
    /// HTML excerpts by field, after [`SearchReader::highlight`].
    pub highlights: Option<JsonObject>,
    /// The id of the document. Together with the score, it is the hit's position in a page token.
    id: u64,
    /// Whether no hit follows, neither on this page nor on a later one.
    is_last: bool,
}

impl SearchHit {
    /// Returns [`EntryItem::to_json`] with the additional members `score` and `highlights`.
    pub fn to_json(&self) -> JsonValue {
        let mut json = self.entry.to_json();
        if let JsonValue::Object(members) = &mut json {
            members.insert("score".into(), self.score.into());
            if let Some(highlights) = &self.highlights {
                members.insert("highlights".into(), highlights.clone().into());
            }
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

/// The state of the search in one segment.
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

impl SegmentSearch {
    /// Returns the rows of the segment that a stage needs.
    fn rows(&self, stage: SearchStage) -> Vec<SegmentRow> {
        match stage {
            SearchStage::Manifest | SearchStage::Hits => Vec::new(),
            SearchStage::Directories => match self.segment.deletions_row() {
                Some(deletions) => vec![deletions, SegmentRow::Directory],
                None => vec![SegmentRow::Directory],
            },
            SearchStage::Terms => {
                let pages = self.term_pages.iter().copied();
                pages.map(SegmentRow::Terms).collect()
            }
            SearchStage::Lengths => vec![SegmentRow::Lengths],
            SearchStage::Filter => {
                let pages = self.matches.iter().map(|document| document.page);
                pages.dedup().map(SegmentRow::Documents).collect()
            }
        }
    }

    /// Adds the documents that are in all of these sorted lists to the matches.
    fn add_intersection(&mut self, lists: &[Frequencies]) {
        let Some(shortest) = lists.iter().min_by_key(|list| list.len()) else {
            return;
        };

        // Walk the shortest list, and advance a cursor in each list to the same document.
        let mut cursors = lists.iter().map(Vec::as_slice).collect_vec();
        for &(offset, _) in shortest {
            let is_in_all = cursors
                .iter_mut()
                .all(|cursor| seek(cursor, offset, |(offset, _)| *offset).is_some());
            if !is_in_all {
                continue;
            }
            self.matches.push(MatchedDocument {
                offset,
                frequencies_at: self.frequencies.len() as u32,
                ..MatchedDocument::default()
            });
            for cursor in &cursors {
                let (_, frequency) = cursor[0];
                self.frequencies.push(frequency);
            }
        }
    }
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
    /// Empty before the stage `Hits`.
    ranking: Arc<Ranking>,
    /// The positions in `ranking` of the page's hits that have not been returned yet.
    unreturned: Range<usize>,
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
            ranking: Arc::default(),
            unreturned: 0..0,
            cost: SearchCost::default(),
        })
    }

    /// Takes the hits from a ranking, instead of searching for them. Returns false if the ranking lacks some of them. It
    /// must come from a reader for the same query, index version and timestamp. Call this before the first `push`.
    pub fn reuse(&mut self, ranking: Arc<Ranking>) -> bool {
        let Some(page) = ranking.page(self.last_returned(), self.plan.limit) else {
            return false;
        };
        self.stage = SearchStage::Hits;
        self.ranking = ranking;
        self.unreturned = page;
        true
    }

    /// Returns the ranking for [`reuse`](Self::reuse), unless all of its hits have been returned.
    pub fn ranking(&self) -> Option<&Arc<Ranking>> {
        (self.unreturned.start < self.ranking.matches.len()).then_some(&self.ranking)
    }

    /// Returns the rank of the previous page's last hit, which the page token contains.
    fn last_returned(&self) -> Option<Rank> {
        Rank::decode(&self.search.resume_at)
    }

    /// Whether all hits of the page have been returned.
    pub fn is_done(&self) -> bool {
        self.stage == SearchStage::Hits && self.unreturned.is_empty()
    }

    /// Returns the sorted keys to read next. There may be none.
    pub fn keys(&self) -> Vec<Bytes> {
        let definition = &self.plan.definition;
        let mut keys = Vec::new();
        if self.stage == SearchStage::Manifest {
            keys.push(manifest_key(definition));
        }
        for part in &self.window {
            for row in part.rows(self.stage) {
                keys.push(part.segment.key(definition, row));
            }
        }
        for position in self.unreturned.clone().take(HITS_PER_READ) {
            let hit = self.ranking.matches[position];
            let segment = self.ranking.segments[hit.segment_index as usize];
            keys.push(segment.key(definition, SegmentRow::Documents(hit.page)));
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
        if self.stage == SearchStage::Manifest {
            self.manifest = TextManifest::read(&self.plan.definition, stored)?;
        } else {
            self.search_window(stored)?;
        }
        self.advance_stage();
        Ok(Vec::new())
    }

    /// Runs the current stage for each segment of the window, and drops the segments that can't have a hit.
    fn search_window(&mut self, stored: &StoredRows) -> Result<()> {
        let definition = &self.plan.definition;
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

            if self.may_have_hits(&part) {
                self.window.push(part);
            }
        }
        Ok(())
    }

    /// Whether a segment is still worth searching after the current stage.
    fn may_have_hits(&self, part: &SegmentSearch) -> bool {
        // Matches are normally found in `Terms`, so there are none before that stage.
        if self.stage == SearchStage::Directories {
            return true;
        }
        // A search that only excludes words finds its matches later, in `Lengths`. It keeps all segments.
        if self.search.required.is_empty() {
            return true;
        }
        !part.matches.is_empty()
    }

    /// Moves to the next stage in the module's diagram.
    fn advance_stage(&mut self) {
        let has_filter = self.plan.filter != FilterExpr::default();
        match self.stage {
            SearchStage::Directories => self.stage = SearchStage::Terms,
            SearchStage::Terms => self.stage = SearchStage::Lengths,
            SearchStage::Lengths if has_filter => self.stage = SearchStage::Filter,
            SearchStage::Manifest | SearchStage::Lengths | SearchStage::Filter => {
                self.searched.append(&mut self.window);
                if self.manifest.segments.is_empty() {
                    let ranking = Arc::new(self.rank());
                    let has_page = self.reuse(ranking);
                    assert!(has_page, "a new ranking begins with the page");
                } else {
                    self.fill_window();
                    self.stage = SearchStage::Directories;
                }
            }
            SearchStage::Hits => {}
        }
    }

    /// Moves segments from the manifest to the window, until their size reaches [`SEARCH_WINDOW_BYTES`].
    fn fill_window(&mut self) {
        let mut left_bytes = SEARCH_WINDOW_BYTES;
        while left_bytes > 0
            && let Some(segment) = self.manifest.segments.pop()
        {
            left_bytes = left_bytes.saturating_sub(segment.total_bytes);
            self.window.push(SegmentSearch {
                segment,
                ..SegmentSearch::default()
            });
        }
    }

    /// Finds the documents of a segment that contain all required phrases.
    fn match_phrases(&mut self, part: &mut SegmentSearch, view: &SegmentView<'_>) -> Result<()> {
        let search = self.search;
        let mut terms = Vec::new();
        for page in &part.term_pages {
            terms.extend(view.terms(*page)?);
        }
        let mut matcher = PhraseMatcher {
            terms,
            deleted: &part.skipped,
            weights: &search.weights,
            cost: &mut self.cost,
        };
        let by_phrase: Vec<Frequencies> = search
            .phrases()
            .map(|phrase| matcher.frequencies(phrase))
            .collect::<Result<_>>()?;

        let (required, excluded) = by_phrase.split_at(search.required.len());
        for (total, documents) in self.phrase_documents.iter_mut().zip(required) {
            *total += documents.len();
        }
        for documents in excluded {
            part.skipped
                .extend(documents.iter().map(|(offset, _)| *offset));
        }
        part.skipped.sort();
        part.add_intersection(required);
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

        let skipped = std::mem::take(&mut part.skipped);
        let mut cursor = skipped.as_slice();
        part.matches
            .retain(|document| seek(&mut cursor, document.offset, |offset| *offset).is_none());

        for document in &mut part.matches {
            let Ok(index) = lengths.offsets.binary_search(&document.offset) else {
                return Err(malformed());
            };
            document.words = lengths.words[index];
            let next_page = lengths
                .page_starts
                .partition_point(|start| *start <= document.offset);
            document.page = next_page.saturating_sub(1) as u32;
        }
        Ok(())
    }

    /// Returns the matches whose covering fields meet the query's filter.
    fn filter(
        &self,
        matches: &[MatchedDocument],
        view: &SegmentView<'_>,
    ) -> Result<Vec<MatchedDocument>> {
        let mut kept = Vec::new();
        for in_page in matches.chunk_by(|a, b| a.page == b.page) {
            let page = view.documents(in_page[0].page)?;
            for document in in_page {
                let stored = find_document(&page, document.offset)?;
                let covering = layout::read_entry_value(view.definition, stored.covering)?;
                if self.plan.matches(stored.key, &[], &covering)? {
                    kept.push(*document);
                }
            }
        }
        Ok(kept)
    }

    /// Scores the matches of all segments, and selects the best ones after those of the previous pages.
    fn rank(&mut self) -> Ranking {
        let documents = self.manifest.documents as f64;
        let words = self.manifest.words as f64;
        let bm25 = &Bm25::new(documents, words, &self.phrase_documents);
        let searched = std::mem::take(&mut self.searched);
        let matches = searched.iter().zip(0..).flat_map(|(part, segment_index)| {
            part.matches.iter().map(move |document| {
                let frequencies = &part.frequencies[document.frequencies_at as usize..];
                let score = bm25.score(document.words, frequencies);
                RankedMatch {
                    rank: Rank::new(score, part.segment.document_id(document.offset)),
                    segment_index,
                    page: document.page,
                }
            })
        });
        let segments = searched.iter().map(|part| part.segment).collect();
        Ranking::new(segments, matches, self.last_returned(), self.plan.limit)
    }

    /// Returns the next ranked matches, with their keys and covering fields.
    fn take_hits(&mut self, stored: &StoredRows) -> Result<Vec<SearchHit>> {
        let definition = &self.plan.definition;
        let mut hits = Vec::new();
        while hits.len() < HITS_PER_READ
            && let Some(position) = self.unreturned.next()
        {
            let hit = self.ranking.matches[position];
            let segment = self.ranking.segments[hit.segment_index as usize];
            let view = SegmentView {
                definition,
                segment,
                stored,
            };
            let page = view.documents(hit.page)?;
            let offset = hit.rank.document_id - segment.first_document;
            let document = find_document(&page, offset as u32)?;
            let covering = layout::read_entry_value(definition, document.covering)?;
            let entry = EntryItem {
                key: Bytes::copy_from_slice(document.key),
                covering: named_fields(&definition.spec().covering, &covering),
                lacks_covering: covering.iter().any(Datum::has_unknown_part),
                ..EntryItem::default()
            };
            let is_last = self.ranking.ends_at(position + 1);
            hits.push(SearchHit {
                entry,
                score: hit.rank.score(),
                highlights: None,
                id: hit.rank.document_id,
                is_last,
            });
        }
        Ok(hits)
    }

    /// Returns the number of hits on all pages. It is final once there is a hit, or the reader is done.
    pub fn total_hits(&self) -> u64 {
        self.ranking.total_hits as u64
    }

    /// Returns the size of the rows and of the uncompressed postings that the search has processed so far.
    pub fn processed_bytes(&self) -> usize {
        self.cost.read_bytes + size_of::<u32>() * self.cost.postings
    }

    /// Whether the caller must pass each hit to [`highlight`](Self::highlight).
    pub fn needs_highlights(&self) -> bool {
        self.search.highlight_words > 0
    }

    /// Adds the excerpts to a hit. `value` is its user row at the watermark.
    pub fn highlight(&self, hit: &mut SearchHit, value: &[u8]) {
        let definition = &self.plan.definition;
        let texts_by_field = extract::texts(definition, &hit.entry.key, value);
        let mut highlights = JsonObject::new();
        for (field, texts) in definition.spec().on.iter().zip(texts_by_field) {
            if let Some(html) = excerpt(Analyser::of(definition), self.search, &texts) {
                highlights.insert(field.name.clone(), JsonValue::String(html));
            }
        }
        hit.highlights = Some(highlights);
    }

    /// Returns the token for the page that begins after a hit, or `None` if there are no further hits.
    pub fn page_token(
        &self,
        after: &SearchHit,
        read_ts: Timestamp,
        watermark: Timestamp,
    ) -> Option<Bytes> {
        if after.is_last {
            return None;
        }
        // `Rank::decode` reads this position.
        let bound = [after.score.to_be_bytes(), after.id.to_be_bytes()]
            .concat()
            .into();
        let token = PageToken {
            read_ts,
            watermark,
            bound,
        };
        Some(token.encode(&self.plan.definition, self.plan.digest))
    }
}

fn find_document<'v>(page: &[StoredDocument<'v>], offset: u32) -> Result<StoredDocument<'v>> {
    match page.binary_search_by_key(&offset, |document| document.offset) {
        Ok(index) => Ok(page[index]),
        Err(_) => Err(malformed()),
    }
}
