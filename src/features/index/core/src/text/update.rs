//! Turns the changed documents of a batch into writes of a full-text index.
//!
//! A *document* is one state of a user row. Documents are stored in immutable *segments*, which the *manifest* lists. So a
//! removed document is only added to the *deletions* of its segment, and the added documents form a new segment. Each user
//! row also has an *entry*, with the id of its current document.
//!
//! This takes two rounds of reads:
//!
//! 1. The manifest, and the entries of the removed documents.
//! 2. The lists of deletions to extend, and the segments to merge.
//!
//! A *merge* replaces a *run* of adjacent segments with one that has only their remaining documents. Documents have
//! increasing ids. A list of deletions stores *offsets*: in a segment whose first document is 100, the document 103 has
//! the offset 3.

use std::collections::BTreeMap;

use bytes::Bytes;
use integer_encoding::VarInt;
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use super::StoredRows;
use super::encoding::{TextDecoder, TextEncoder, malformed};
use super::manifest::{TextManifest, manifest_key};
use super::segment::{self, SegmentRow, SegmentView};
use crate::layout;
use crate::tuning::MAX_MERGED_BYTES;
use kvorum_definitions::index::IndexDefinition;
use kvorum_definitions::index::keys::INDEX_ENTRY;
use kvorum_types::Result;

/// Values by their internal keys. `None` deletes the row.
type TextWrites = BTreeMap<Bytes, Option<Bytes>>;
/// The offsets of newly deleted documents, by the position of their segment in the manifest.
type NewDeletions = BTreeMap<usize, Vec<u32>>;

/// What a `text` index stores for one user row.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct TextDocument {
    /// The user key.
    pub key: Bytes,
    /// The covering fields, encoded by [`layout::entry_value`].
    pub covering: Bytes,
    /// The normalised words, from [`Analyser::row_words`](super::Analyser::row_words).
    pub words: String,
    pub word_count: u32,
}

impl TextDocument {
    pub(crate) fn new(key: &[u8], covering: Bytes, words: String) -> Self {
        let word_count = words.split_ascii_whitespace().count() as u32;
        Self {
            key: Bytes::copy_from_slice(key),
            covering,
            words,
            word_count,
        }
    }

    pub(crate) fn size_bytes(&self) -> usize {
        self.key.len() + self.covering.len() + self.words.len()
    }

    /// Returns the size with positions and a fixed overhead, which also limits the number of documents in a segment.
    pub(super) fn uncompressed_bytes(&self) -> u64 {
        self.size_bytes() as u64 + 4 * u64::from(self.word_count) + 128
    }

    pub(super) fn entry_key(&self, definition: &IndexDefinition) -> Bytes {
        layout::encode_key(definition, INDEX_ENTRY, &[], &self.key)
    }

    pub(super) fn entry_value(&self, id: u64) -> Bytes {
        [&self.covering[..], &id.encode_var_vec()].concat().into()
    }

    /// Returns the entry with the words in place of the id. It doesn't depend on the history of the index.
    pub(crate) fn normalised_entry(&self, definition: &IndexDefinition) -> (Bytes, Bytes) {
        (
            self.entry_key(definition),
            [&self.covering[..], self.words.as_bytes()].concat().into(),
        )
    }
}

/// The documents that a batch removes and adds, in key order. An updated row is in both lists.
pub(crate) struct TextChanges<'b> {
    pub definition: &'b IndexDefinition,
    pub removed: Vec<&'b TextDocument>,
    pub added: Vec<&'b TextDocument>,
    /// How often `MAX_MERGED_BYTES` is halved for this batch. Above 0 if earlier batches took too long.
    pub halvings: u32,
}

impl TextChanges<'_> {
    /// Returns the keys for the first round of reads.
    pub(crate) fn first_keys(&self) -> Vec<Bytes> {
        let entries = self
            .removed
            .iter()
            .map(|document| document.entry_key(self.definition));
        entries.chain([manifest_key(self.definition)]).collect()
    }

    /// Returns the keys for the second round of reads.
    pub(crate) fn segment_keys(&self, stored: &StoredRows) -> Result<Vec<Bytes>> {
        let mut manifest = TextManifest::read(self.definition, stored)?;
        let deletions = self.remove_from(&mut manifest, stored)?;

        // The lists of deletions that grow, and all rows of the segments that are merged.
        let mut keys = Vec::new();
        for &position in deletions.keys() {
            keys.push(manifest.segments[position].key(self.definition, SegmentRow::Deletions));
        }
        for run in manifest.merges(MAX_MERGED_BYTES >> self.halvings) {
            for segment in &manifest.segments[run] {
                keys.extend(segment.keys(self.definition));
            }
        }
        keys.sort_unstable();
        keys.dedup();
        Ok(keys)
    }

    /// Returns the writes, given the rows from both rounds.
    pub(crate) fn writes(&self, stored: &StoredRows) -> Result<TextWrites> {
        let mut manifest = TextManifest::read(self.definition, stored)?;
        let mut writes: TextWrites = self
            .removed
            .iter()
            .map(|old| (old.entry_key(self.definition), None))
            .collect();
        self.delete_and_merge(&mut manifest, stored, &mut writes)?;

        // The added documents get consecutive ids, and form a new segment.
        let added: Vec<_> = (manifest.next_document..)
            .zip(self.added.iter().copied())
            .collect();
        for (id, document) in &added {
            writes.insert(
                document.entry_key(self.definition),
                Some(document.entry_value(*id)),
            );
            manifest.next_document += 1;
            manifest.documents += 1;
            manifest.words += u64::from(document.word_count);
        }
        self.add_segment(&mut manifest, &added, &mut writes);

        writes.insert(
            manifest_key(self.definition),
            Some(manifest.encode(self.definition)),
        );
        Ok(writes)
    }

    /// Subtracts the removed documents from the statistics in the manifest, and returns their offsets by segment.
    ///
    /// The statistics decide which segments are merged. So `segment_keys` and `writes` each call this on their own copy
    /// of the manifest, and arrive at the same merges.
    fn remove_from(
        &self,
        manifest: &mut TextManifest,
        stored: &StoredRows,
    ) -> Result<NewDeletions> {
        let mut deletions = NewDeletions::new();
        for document in &self.removed {
            // An entry consists of the covering fields and the document's id.
            let entry = stored.get(&document.entry_key(self.definition));
            let encoded_id = entry
                .and_then(|entry| entry.strip_prefix(&document.covering[..]))
                .ok_or_else(malformed)?;
            let id: u64 = TextDecoder(encoded_id).number()?;

            let place = subtract_document(manifest, id, document).ok_or_else(malformed)?;
            deletions
                .entry(place.segment)
                .or_default()
                .push(place.offset);
        }
        Ok(deletions)
    }

    /// Records the removed documents in their segments, and merges the segments that are due.
    fn delete_and_merge(
        &self,
        manifest: &mut TextManifest,
        stored: &StoredRows,
        writes: &mut TextWrites,
    ) -> Result<()> {
        let definition = self.definition;
        let old_segments = manifest.segments.clone();
        let view_of = |position: usize| SegmentView {
            definition,
            segment: old_segments[position],
            stored,
        };
        let mut new_deletions = self.remove_from(manifest, stored)?;

        // Replace each run of segments by one with its remaining documents. In reverse, so that the positions of the
        // other runs stay valid.
        let runs = manifest.merges(MAX_MERGED_BYTES >> self.halvings);
        for run in runs.into_iter().rev() {
            let mut documents = Vec::new();
            for position in run.clone() {
                let view = view_of(position);
                let new = new_deletions.remove(&position).unwrap_or_default();
                documents.extend(view.restore(&all_deletions(&view, new)?)?);
                for key in view.segment.keys(definition) {
                    writes.insert(key, None);
                }
            }
            manifest.segments.drain(run);
            let remaining = documents.iter().map(|(id, document)| (*id, document));
            self.add_segment(manifest, &remaining.collect_vec(), writes);
        }
        manifest
            .segments
            .sort_by_key(|segment| segment.first_document);

        // The other segments only get longer lists of deletions.
        for (position, new) in new_deletions {
            let view = view_of(position);
            let mut list = TextEncoder::default();
            list.sorted(all_deletions(&view, new)?);
            let key = view.segment.key(definition, SegmentRow::Deletions);
            writes.insert(key, Some(list.0.into()));
        }
        Ok(())
    }

    fn add_segment(
        &self,
        manifest: &mut TextManifest,
        documents: &[(u64, &TextDocument)],
        writes: &mut TextWrites,
    ) {
        if let Some((segment, rows)) =
            segment::build(self.definition, manifest.next_segment, documents)
        {
            manifest.next_segment += 1;
            manifest.segments.push(segment);
            writes.extend(rows.into_iter().map(|(key, value)| (key, Some(value))));
        }
    }
}

/// Where a document is stored.
struct DocumentPlace {
    /// The position of the segment in the manifest.
    segment: usize,
    /// The difference between the document's id and the segment's first one.
    offset: u32,
}

/// Subtracts a document from the statistics. Returns `None` if the manifest can't contain the document.
fn subtract_document(
    manifest: &mut TextManifest,
    id: u64,
    document: &TextDocument,
) -> Option<DocumentPlace> {
    let segments = &mut manifest.segments;
    let next_position = segments.partition_point(|segment| segment.first_document <= id);
    let position = next_position.checked_sub(1)?;
    let segment = &mut segments[position];

    segment.live_bytes = segment
        .live_bytes
        .checked_sub(document.uncompressed_bytes())?;
    manifest.documents = manifest.documents.checked_sub(1)?;
    manifest.words = manifest.words.checked_sub(document.word_count.into())?;

    let offset = id.checked_sub(segment.first_document)?;
    Some(DocumentPlace {
        segment: position,
        offset: u32::try_from(offset).ok()?,
    })
}

/// Returns the sorted offsets of a segment's stored deletions, together with `new` ones.
fn all_deletions(view: &SegmentView<'_>, new: Vec<u32>) -> Result<Vec<u32>> {
    let stored = view.deletions()?;
    Ok(stored.into_iter().chain(new).sorted().collect())
}
