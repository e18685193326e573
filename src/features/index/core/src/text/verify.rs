//! Makes a stored `text` index comparable with one that is computed from the user rows.
//!
//! The index has an *entry* for each user row, which contains the id of the row's document. The words of the documents
//! are in *segments*, which the *manifest* lists. Ids and segments depend on the order of past writes, so two correct
//! indexes of the same rows can differ. The *normalised* form doesn't:
//!
//! ```text
//! stored       entry of a key: covering fields, document id     segments, manifest
//! normalised   entry of a key: covering fields, words
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use itertools::Itertools;

use super::StoredRows;
use super::encoding::malformed;
use super::manifest::{TextManifest, manifest_key};
use super::segment::{self, SegmentView};
use super::update::TextDocument;
use kvorum_definitions::index::{IndexDefinition, IndexKind};
use kvorum_types::Result;
use kvorum_types::codec::keyspace::DERIVED;

/// Converts the dump of an index to the rows that [`from_scan`](crate::from_scan) computes. All keys lack their
/// keyspace byte. Only a `text` index changes: its segments depend on its history, so they are decoded into entries.
///
/// # Errors
///
/// `Corrupt` if the segments, the entries and the manifest contradict each other. `Unavailable` for another
/// [`text_format`](crate::text_format).
pub fn normalise_dump(
    definition: &IndexDefinition,
    dump: &BTreeMap<Bytes, Bytes>,
) -> Result<BTreeMap<Bytes, Bytes>> {
    if definition.spec().kind != IndexKind::Text {
        return Ok(dump.clone());
    }
    let mut rows: StoredRows = dump
        .iter()
        .map(|(key, value)| ([&[DERIVED], &key[..]].concat().into(), value.clone()))
        .collect();

    // Replace each entry by its normalised form, which is computed from the segments. Then remove the segments.
    let manifest = TextManifest::read(definition, &rows)?;
    let mut documents = 0;
    let mut words = 0;
    rows.remove(&manifest_key(definition));
    for segment in manifest.segments {
        let view = SegmentView {
            definition,
            segment,
            stored: &rows,
        };
        for (id, document) in live_documents(&view)? {
            let (key, value) = document.normalised_entry(definition);
            let stored_entry = rows.insert(key, value);

            // The entry that was just replaced must have referred to this document.
            if stored_entry != Some(document.entry_value(id)) {
                return Err(malformed());
            }
            documents += 1;
            words += u64::from(document.word_count);
        }
        for key in segment.keys(definition) {
            rows.remove(&key);
        }
    }

    if (manifest.documents, manifest.words) != (documents, words) {
        return Err(malformed());
    }
    Ok(rows
        .into_iter()
        .map(|(key, value)| (key.slice(1..), value))
        .collect())
}

/// Returns the documents that are not deleted. Also builds the segment again, to check its directory and its lengths.
fn live_documents(view: &SegmentView<'_>) -> Result<Vec<(u64, TextDocument)>> {
    // `restore` decodes the documents of the segment, except for those in its argument.
    let all = view.restore(&[])?;
    if !all.is_sorted_by(|(id, _), (next_id, _)| id < next_id) {
        return Err(malformed());
    }
    let all = all
        .iter()
        .map(|(id, document)| (*id, document))
        .collect_vec();
    let (_, rows) =
        segment::build(view.definition, view.segment.number, &all).ok_or_else(malformed)?;
    if rows
        .iter()
        .any(|(key, value)| view.stored.get(key) != Some(value))
    {
        return Err(malformed());
    }
    view.restore(&view.deletions()?)
}
