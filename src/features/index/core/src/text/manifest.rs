//! The *manifest*: the row that lists the segments of a full-text index, and the policy for merging them.
//!
//! A *segment* is an immutable part of the index, with a range of its *documents*, the indexed user rows. Each batch adds
//! a segment. Adjacent segments are merged once they are together three times as large as the oldest of them:
//!
//! ```text
//! sizes, oldest first    9  1  1        nothing to merge
//!                        9  1  1  1     the last three are merged, which gives 9  3
//! ```

use std::ops::Range;

use bytes::Bytes;

use super::StoredRows;
use super::encoding::{TextDecoder, TextEncoder};
use super::words::text_format;
use crate::tuning::{MAX_MERGED_BYTES, MERGE_FACTOR};
use kvorum_definitions::index::IndexDefinition;
use kvorum_definitions::index::keys::{INDEX_GROUP, index_prefix};
use kvorum_types::{Error, Result};

#[derive(Debug, Default)]
pub(super) struct TextManifest {
    pub next_segment: u64,
    pub next_document: u64,
    /// The numbers of documents and of their words, without deleted documents.
    pub documents: u64,
    pub words: u64,
    /// In the order of their documents' ids.
    pub segments: Vec<TextSegment>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TextSegment {
    /// Identifies the rows of the segment, and is never reused.
    pub number: u64,
    pub first_document: u64,
    /// The id of the last document, minus `first_document`.
    pub last_offset: u32,
    pub term_pages: u32,
    pub document_pages: u32,
    /// The uncompressed size of all documents, and of those that are not deleted.
    pub total_bytes: u64,
    pub live_bytes: u64,
}

/// Returns the key of the manifest of a `text` index. The row is written together with the first document.
pub fn manifest_key(definition: &IndexDefinition) -> Bytes {
    index_prefix(definition.id(), definition.version(), INDEX_GROUP).freeze()
}

/// Describes the difference if a stored manifest has another [`text_format`] than this node. Fails with `Corrupt`.
pub fn text_format_mismatch(
    definition: &IndexDefinition,
    manifest: &[u8],
) -> Result<Option<String>> {
    let stored = String::from_utf8_lossy(TextDecoder(manifest).bytes()?);
    let own = text_format(definition);
    if stored == own {
        return Ok(None);
    }
    Ok(Some(format!(
        "index {} was built with {stored}, but this program has {own}",
        definition.name()
    )))
}

impl TextManifest {
    /// Fails with `Unavailable` if the index has another format, since this node could then find other words in a text.
    pub(super) fn read(definition: &IndexDefinition, stored: &StoredRows) -> Result<Self> {
        let Some(value) = stored.get(&manifest_key(definition)) else {
            return Ok(Self::default());
        };
        if let Some(mismatch) = text_format_mismatch(definition, value)? {
            return Err(Error::unavailable(format!(
                "{mismatch}; after an upgrade, the index is rebuilt automatically: see `kvorum index status`"
            )));
        }
        let mut input = TextDecoder(value);
        let _format = input.bytes()?;
        Ok(Self {
            next_segment: input.number()?,
            next_document: input.number()?,
            documents: input.number()?,
            words: input.number()?,
            segments: input.all(|input| {
                Ok(TextSegment {
                    number: input.number()?,
                    first_document: input.number()?,
                    last_offset: input.number()?,
                    term_pages: input.number()?,
                    document_pages: input.number()?,
                    total_bytes: input.number()?,
                    live_bytes: input.number()?,
                })
            })?,
        })
    }

    pub(super) fn encode(&self, definition: &IndexDefinition) -> Bytes {
        let mut output = TextEncoder::default();
        output.bytes(text_format(definition).as_bytes());
        for number in [
            self.next_segment,
            self.next_document,
            self.documents,
            self.words,
        ] {
            output.number(number);
        }
        for segment in &self.segments {
            output.number(segment.number);
            output.number(segment.first_document);
            output.number(segment.last_offset);
            output.number(segment.term_pages);
            output.number(segment.document_pages);
            output.number(segment.total_bytes);
            output.number(segment.live_bytes);
        }
        output.0.into()
    }

    /// Returns the runs of adjacent segments to merge, as positions in `segments`. Together, they cost at most
    /// `max_bytes`.
    pub(super) fn merges(&self, max_bytes: u64) -> Vec<Range<usize>> {
        let mut runs = Vec::new();
        let mut start = 0;
        let mut left_bytes = max_bytes;
        while start < self.segments.len() {
            let count = mergeable_count(&self.segments[start..], max_bytes);
            if count == 0 {
                start += 1;
                continue;
            }

            let run = start..start + count;
            let cost_bytes: u64 = self.segments[run.clone()]
                .iter()
                .map(merge_cost_bytes)
                .sum();
            if cost_bytes > left_bytes {
                break;
            }
            left_bytes -= cost_bytes;
            start = run.end;
            runs.push(run);
        }
        runs
    }
}

/// Estimates the work of merging a segment. Deleted documents are not written again, but they must be read and removed.
/// So a segment counts with at least half of its total size.
fn merge_cost_bytes(segment: &TextSegment) -> u64 {
    segment
        .live_bytes
        .max((segment.total_bytes / 2).min(MAX_MERGED_BYTES))
}

/// Returns how many segments to merge, starting with the first one:
///
/// - all that fit into one merge, if they cost at least [`MERGE_FACTOR`] times as much as the first one;
/// - otherwise 1, if the first one fits and more than half of it is deleted. Rewriting it drops the deleted documents;
/// - otherwise 0.
fn mergeable_count(segments: &[TextSegment], max_bytes: u64) -> usize {
    let first = &segments[0];
    let mut cost_bytes = 0;
    let mut count = 0;

    // Take segments while they fit into `max_bytes`, and their offsets into a `u32`.
    for segment in segments {
        let last_offset = segment
            .document_id(segment.last_offset)
            .wrapping_sub(first.first_document);
        if merge_cost_bytes(segment) > max_bytes - cost_bytes || last_offset > u64::from(u32::MAX) {
            break;
        }
        cost_bytes += merge_cost_bytes(segment);
        count += 1;
    }

    let is_worth_merging = cost_bytes / MERGE_FACTOR >= merge_cost_bytes(first);
    if is_worth_merging {
        return count;
    }
    let first_fits = count > 0;
    let is_mostly_deleted = first.live_bytes < first.total_bytes / 2;
    if first_fits && is_mostly_deleted {
        1
    } else {
        0
    }
}
