//! Turns the changed documents of a batch into writes.
//!
//! This takes two rounds of reads: first the manifest and the entries with the ids of the removed documents, and then
//! the lists of deletions to extend, and the segments to merge.

use std::collections::BTreeMap;

use bytes::Bytes;
use integer_encoding::VarInt;
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use super::StoredRows;
use super::encoding::{TextDecoder, TextEncoder, malformed};
use super::manifest::{MAX_MERGED_BYTES, TextManifest, manifest_key};
use super::segment::{self, SegmentRow, SegmentView};
use crate::layout;
use kvorum_definitions::index::IndexDefinition;
use kvorum_types::Result;
use kvorum_types::codec::keyspace::INDEX_ENTRY;

/// Values by their internal keys. `None` deletes the row.
type TextWrites = BTreeMap<Bytes, Option<Bytes>>;
/// The offsets of newly deleted documents, by the position of their segment in the manifest.
type NewDeletions = BTreeMap<usize, Vec<u32>>;

/// What a `text` index stores for one user row.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct TextDocument {
    /// The user key.
    pub key: Bytes,
    /// The result of [`layout::entry_value`].
    pub covering: Bytes,
    /// The result of [`Analyser::row_words`](super::Analyser::row_words).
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
    /// How often to halve the size limit of merges.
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
        let extended = deletions
            .keys()
            .map(|at| manifest.segments[*at].key(self.definition, SegmentRow::Deletions));
        let merged = manifest
            .merges(MAX_MERGED_BYTES >> self.halvings)
            .into_iter()
            .flatten();
        let merged = merged.flat_map(|at| manifest.segments[at].keys(self.definition));
        Ok(extended.chain(merged).sorted_unstable().dedup().collect())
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

    /// Subtracts the removed documents from the statistics in the manifest.
    fn remove_from(
        &self,
        manifest: &mut TextManifest,
        stored: &StoredRows,
    ) -> Result<NewDeletions> {
        let mut deletions = NewDeletions::new();
        for document in &self.removed {
            let entry = stored.get(&document.entry_key(self.definition));
            let id = entry
                .and_then(|entry| entry.strip_prefix(&document.covering[..]))
                .ok_or_else(malformed)?;
            let id: u64 = TextDecoder(id).number()?;
            let mut remove = || {
                let at = manifest
                    .segments
                    .partition_point(|segment| segment.first_document <= id)
                    .checked_sub(1)?;
                let segment = &mut manifest.segments[at];
                segment.live_bytes = segment
                    .live_bytes
                    .checked_sub(document.uncompressed_bytes())?;
                manifest.documents = manifest.documents.checked_sub(1)?;
                manifest.words = manifest.words.checked_sub(document.word_count.into())?;
                Some((
                    at,
                    u32::try_from(id.checked_sub(segment.first_document)?).ok()?,
                ))
            };
            let (at, offset) = remove().ok_or_else(malformed)?;
            deletions.entry(at).or_default().push(offset);
        }
        Ok(deletions)
    }

    fn delete_and_merge(
        &self,
        manifest: &mut TextManifest,
        stored: &StoredRows,
        writes: &mut TextWrites,
    ) -> Result<()> {
        let definition = self.definition;
        let before = manifest.segments.clone();
        let view = |at: usize| SegmentView {
            definition,
            segment: before[at],
            stored,
        };
        let all_deletions = |at: usize, new: Vec<u32>| -> Result<Vec<u32>> {
            Ok(view(at)
                .deletions()?
                .into_iter()
                .chain(new)
                .sorted()
                .collect())
        };
        let mut deletions = self.remove_from(manifest, stored)?;
        // In reverse, so that the positions of the remaining runs stay valid.
        for run in manifest
            .merges(MAX_MERGED_BYTES >> self.halvings)
            .into_iter()
            .rev()
        {
            let mut documents = Vec::new();
            for at in run.clone() {
                documents.extend(view(at).restore(&all_deletions(
                    at,
                    deletions.remove(&at).unwrap_or_default(),
                )?)?);
                writes.extend(
                    view(at)
                        .segment
                        .keys(definition)
                        .into_iter()
                        .map(|key| (key, None)),
                );
            }
            manifest.segments.drain(run);
            self.add_segment(
                manifest,
                &documents
                    .iter()
                    .map(|(id, document)| (*id, document))
                    .collect_vec(),
                writes,
            );
        }
        manifest
            .segments
            .sort_by_key(|segment| segment.first_document);
        for (at, new) in deletions {
            let mut value = TextEncoder::default();
            value.sorted(all_deletions(at, new)?);
            writes.insert(
                before[at].key(definition, SegmentRow::Deletions),
                Some(value.0.into()),
            );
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
