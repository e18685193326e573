//! Encodes and decodes a *segment*: an immutable part of a full-text index, with a range of its documents.
//!
//! The key of each row consists of the manifest's key, the segment's number, a [`SegmentRow`] and a page. A document is
//! identified by its *offset* from the segment's first id.
//!
//! ```text
//! MANIFEST-KEY  00 00 00 00 00 00 00 07  03  00 00 00 02      segment 7, `Terms`, page 2
//! ```
//!
//! A *document* is the indexed text of one user row. The *manifest* is the row that lists the segments. A *page* is one row
//! of about 4 KiB, so that a search reads only the parts of a segment that it needs.
//!
//! A *term* is a word, a zero byte, and the position of a field in the definition. Its *postings* say where it occurs:
//!
//! ```text
//! the term is word 3 and word 10 of document 2, and word 0 of document 7
//!
//! offsets      2     7    the documents
//! repeats      1     0    the occurrences in each of them, minus one
//! positions    3 7   0    the first position in each document, and then the distances to the next ones
//! ```

use std::collections::HashMap;

use bytes::{BufMut, Bytes};
use itertools::{Itertools, chain};

use super::StoredRows;
use super::encoding::{TextDecoder, TextEncoder, malformed};
use super::manifest::TextSegment;
use super::update::TextDocument;
use super::words::MAX_TEXT_BYTES;
use kvorum_definitions::index::IndexDefinition;
use kvorum_definitions::index::keys::{INDEX_GROUP, index_prefix};
use kvorum_types::Result;

/// Only a page with a single item can be larger.
const PAGE_BYTES: usize = 4 * 1024;

#[derive(Clone, Copy)]
pub(super) enum SegmentRow {
    /// For each page of terms, a lower bound that is above all terms of earlier pages.
    Directory,
    /// The offsets of the deleted documents, if there are any. This is the only row that changes.
    Deletions,
    /// See [`DocumentLengths`].
    Lengths,
    /// A page of sorted terms, each with its postings.
    Terms(u32),
    /// A page of [`StoredDocument`]s.
    Documents(u32),
}

#[derive(Clone, Copy)]
pub(super) struct StoredDocument<'v> {
    pub offset: u32,
    /// The key of the user row.
    pub key: &'v [u8],
    /// The encoded covering fields.
    pub covering: &'v [u8],
}

/// The words of one field of a document, by position. Positions without an indexed word are empty.
type FieldWords<'v> = Vec<&'v str>;
/// The offset of a document, and the position of a word in one of its fields.
type Occurrence = (u32, u32);
/// A term and its postings.
pub(super) type StoredTerm<'v> = (&'v [u8], &'v [u8]);

pub(super) struct DocumentLengths {
    pub offsets: Vec<u32>,
    /// The number of words for each of the offsets.
    pub words: Vec<u32>,
    /// The first offset of each page of documents.
    pub page_starts: Vec<u32>,
}

impl TextSegment {
    pub(super) fn document_id(&self, offset: u32) -> u64 {
        self.first_document.saturating_add(offset.into())
    }

    pub(super) fn key(&self, definition: &IndexDefinition, row: SegmentRow) -> Bytes {
        let (kind, page) = match row {
            SegmentRow::Directory => (0, 0),
            SegmentRow::Deletions => (1, 0),
            SegmentRow::Lengths => (2, 0),
            SegmentRow::Terms(page) => (3, page),
            SegmentRow::Documents(page) => (4, page),
        };
        let mut key = index_prefix(definition.id(), definition.version(), INDEX_GROUP);
        key.put_u64(self.number);
        key.put_u8(kind);
        key.put_u32(page);
        key.freeze()
    }

    /// Returns the row of deletions if it exists. Deleting a document lowers `live_bytes`, but not `total_bytes`.
    pub(super) fn deletions_row(&self) -> Option<SegmentRow> {
        let has_deletions = self.live_bytes < self.total_bytes;
        has_deletions.then_some(SegmentRow::Deletions)
    }

    pub(super) fn keys(&self, definition: &IndexDefinition) -> Vec<Bytes> {
        let rows = chain!(
            [SegmentRow::Directory],
            self.deletions_row(),
            [SegmentRow::Lengths],
            (0..self.term_pages).map(SegmentRow::Terms),
            (0..self.document_pages).map(SegmentRow::Documents)
        );
        rows.map(|row| self.key(definition, row)).collect()
    }
}

/// Decodes those rows of a segment that have been read. All methods fail with `Corrupt`.
pub(super) struct SegmentView<'v> {
    pub definition: &'v IndexDefinition,
    pub segment: TextSegment,
    pub stored: &'v StoredRows,
}

impl<'v> SegmentView<'v> {
    fn row(&self, row: SegmentRow) -> Result<TextDecoder<'v>> {
        let key = self.segment.key(self.definition, row);
        let value = self.stored.get(&key).ok_or_else(malformed)?;
        Ok(TextDecoder(value))
    }

    pub(super) fn directory(&self) -> Result<Vec<&'v [u8]>> {
        self.row(SegmentRow::Directory)?.all(TextDecoder::bytes)
    }

    pub(super) fn deletions(&self) -> Result<Vec<u32>> {
        match self.segment.deletions_row() {
            Some(row) => self.row(row)?.sorted(),
            None => Ok(Vec::new()),
        }
    }

    pub(super) fn lengths(&self) -> Result<DocumentLengths> {
        let mut input = self.row(SegmentRow::Lengths)?;
        let offsets = input.sorted()?;
        Ok(DocumentLengths {
            words: input.numbers(offsets.len())?,
            page_starts: input.sorted()?,
            offsets,
        })
    }

    pub(super) fn terms(&self, page: u32) -> Result<Vec<StoredTerm<'v>>> {
        self.row(SegmentRow::Terms(page))?
            .all(|input| Ok((input.bytes()?, input.bytes()?)))
    }

    pub(super) fn documents(&self, page: u32) -> Result<Vec<StoredDocument<'v>>> {
        self.row(SegmentRow::Documents(page))?.all(|input| {
            Ok(StoredDocument {
                offset: input.number()?,
                key: input.bytes()?,
                covering: input.bytes()?,
            })
        })
    }

    /// Reverses [`build`]: returns all documents with their ids, except for those at the sorted offsets `deleted`.
    pub(super) fn restore(&self, deleted: &[u32]) -> Result<Vec<(u64, TextDocument)>> {
        let mut documents = Vec::new();
        for page in 0..self.segment.document_pages {
            documents.extend(self.documents(page)?);
        }
        documents.retain(|document| deleted.binary_search(&document.offset).is_err());
        let words = self.restore_words(&documents)?;

        let mut restored = Vec::with_capacity(documents.len());
        for (stored, fields) in documents.into_iter().zip(words) {
            let covering = Bytes::copy_from_slice(stored.covering);
            let document = TextDocument::new(stored.key, covering, join_words(&fields));
            restored.push((self.segment.document_id(stored.offset), document));
        }
        Ok(restored)
    }

    /// Puts each occurrence of each term back at its place. Returns the words of each field of each of the documents.
    fn restore_words(&self, documents: &[StoredDocument<'v>]) -> Result<Vec<Vec<FieldWords<'v>>>> {
        let offsets: Vec<u32> = documents.iter().map(|document| document.offset).collect();
        let field_count = self.definition.spec().on.len();
        let mut texts = vec![vec![FieldWords::new(); field_count]; documents.len()];
        for page in 0..self.segment.term_pages {
            for (term, postings) in self.terms(page)? {
                let [word @ .., 0, field] = term else {
                    return Err(malformed());
                };
                let word = str::from_utf8(word).map_err(|_| malformed())?;
                for (offset, position) in Postings::decode(postings)?.positions()? {
                    // A deleted document is not in the list.
                    let Ok(document) = offsets.binary_search(&offset) else {
                        continue;
                    };
                    let words = texts[document]
                        .get_mut(usize::from(*field))
                        .ok_or_else(malformed)?;
                    let position = position as usize;
                    if words.len() <= position {
                        words.resize(position + 1, "");
                    }
                    words[position] = word;
                }
            }
        }
        Ok(texts)
    }
}

/// Returns one line for each field, with a space after each word.
fn join_words(fields: &[FieldWords<'_>]) -> String {
    let mut text = String::new();
    for words in fields {
        for word in words {
            text.push_str(word);
            text.push(' ');
        }
        text.push('\n');
    }
    text
}

pub(super) struct Postings<'v> {
    pub offsets: Vec<u32>,
    /// The number of occurrences in each document, minus one.
    pub repeats: Vec<u32>,
    positions: TextDecoder<'v>,
}

impl<'v> Postings<'v> {
    pub(super) fn decode(stored: &'v [u8]) -> Result<Self> {
        let mut input = TextDecoder(stored);
        let offsets = input.sorted()?;
        Ok(Self {
            repeats: input.numbers(offsets.len())?,
            offsets,
            positions: input,
        })
    }

    pub(super) fn occurrences(&self) -> usize {
        self.repeats
            .iter()
            .map(|repeats| *repeats as usize + 1)
            .sum()
    }

    /// Returns the offset and the position of each occurrence, in ascending order.
    pub(super) fn positions(mut self) -> Result<Vec<(u32, u32)>> {
        let count = self.occurrences();
        let mut differences = self.positions.numbers(count)?.into_iter();
        let mut occurrences = Vec::with_capacity(count);
        for (offset, repeats) in self.offsets.into_iter().zip(self.repeats) {
            let mut position = 0_u32;
            for difference in differences.by_ref().take(repeats as usize + 1) {
                position = position.saturating_add(difference);
                occurrences.push((offset, position));
            }
            if position as usize > 2 * MAX_TEXT_BYTES {
                return Err(malformed());
            }
        }
        Ok(occurrences)
    }
}

/// Encodes the sorted offsets and positions of a term.
fn encode_postings(occurrences: &[Occurrence], output: &mut TextEncoder) {
    let mut offsets = Vec::with_capacity(occurrences.len());
    let mut repeats = Vec::with_capacity(occurrences.len());
    let mut differences = Vec::with_capacity(occurrences.len());
    for in_document in occurrences.chunk_by(|(left, _), (right, _)| left == right) {
        let (offset, _) = in_document[0];
        offsets.push(offset);
        repeats.push(in_document.len() as u32 - 1);
        let mut previous = 0;
        for &(_, position) in in_document {
            differences.push(position - previous);
            previous = position;
        }
    }
    output.sorted(offsets);
    output.numbers(&repeats);
    output.numbers(&differences);
}

/// Returns a new segment with its rows, or `None` without documents. The ids must ascend, and differ by less than 2^32.
pub(super) fn build(
    definition: &IndexDefinition,
    number: u64,
    documents: &[(u64, &TextDocument)],
) -> Option<(TextSegment, Vec<(Bytes, Bytes)>)> {
    let first_document = documents.first()?.0;
    let documents: Vec<_> = documents
        .iter()
        .map(|(id, document)| ((id - first_document) as u32, *document))
        .collect();
    let (directory, term_pages) = encode_terms(definition.spec().on.len(), &documents);
    let (lengths, document_pages) = encode_documents(&documents);
    let total_bytes = documents
        .iter()
        .map(|(_, document)| document.uncompressed_bytes())
        .sum();
    let segment = TextSegment {
        number,
        first_document,
        last_offset: documents.last()?.0,
        term_pages: term_pages.len() as u32,
        document_pages: document_pages.len() as u32,
        total_bytes,
        live_bytes: total_bytes,
    };

    // The values are in the order of `keys`. A new segment has no row of deletions.
    let values = chain!([directory, lengths], term_pages, document_pages).map(Bytes::from);
    let rows = segment.keys(definition).into_iter().zip(values).collect();
    Some((segment, rows))
}

/// Returns the sorted terms of the documents, each with its occurrences.
fn invert(
    field_count: usize,
    documents: &[(u32, &TextDocument)],
) -> Vec<(Vec<u8>, Vec<Occurrence>)> {
    let mut by_field = vec![HashMap::<&[u8], Vec<Occurrence>>::new(); field_count];
    for (offset, document) in documents {
        for (words, line) in by_field.iter_mut().zip(document.words.lines()) {
            for (position, word) in line.as_bytes().split(|byte| *byte == b' ').enumerate() {
                if !word.is_empty() {
                    words
                        .entry(word)
                        .or_default()
                        .push((*offset, position as u32));
                }
            }
        }
    }

    let mut terms = Vec::new();
    for (field, words) in by_field.into_iter().enumerate() {
        for (word, occurrences) in words {
            let term = [word, &[0, field as u8]].concat();
            terms.push((term, occurrences));
        }
    }
    terms.sort_unstable();
    terms
}

/// Returns the directory and the pages.
fn encode_terms(field_count: usize, documents: &[(u32, &TextDocument)]) -> (Vec<u8>, Vec<Vec<u8>>) {
    let mut directory = TextEncoder::default();
    let mut item = TextEncoder::default();
    let mut postings = TextEncoder::default();
    let mut pages = Vec::new();
    let mut previous = Vec::<u8>::new();
    for (term, occurrences) in invert(field_count, documents) {
        postings.0.clear();
        encode_postings(&occurrences, &mut postings);
        item.bytes(&term);
        item.bytes(&postings.0);
        let starts_page = move_to_page(&mut item, &mut pages);
        if starts_page {
            // The page's bound is the shortest prefix of its first term that sorts after the previous term.
            let common_len = term
                .iter()
                .zip(&previous)
                .take_while(|(a, b)| a == b)
                .count();
            directory.bytes(&term[..=common_len]);
        }
        previous = term;
    }
    (directory.0, pages)
}

/// Returns the lengths and the pages.
fn encode_documents(documents: &[(u32, &TextDocument)]) -> (Vec<u8>, Vec<Vec<u8>>) {
    let mut item = TextEncoder::default();
    let mut pages = Vec::new();
    let mut page_starts = Vec::new();
    for (offset, document) in documents {
        item.number(*offset);
        item.bytes(&document.key);
        item.bytes(&document.covering);
        let starts_page = move_to_page(&mut item, &mut pages);
        if starts_page {
            page_starts.push(*offset);
        }
    }

    let word_counts = documents
        .iter()
        .map(|(_, document)| document.word_count)
        .collect_vec();
    let mut lengths = TextEncoder::default();
    lengths.sorted(documents.iter().map(|(offset, _)| *offset).collect());
    lengths.numbers(&word_counts);
    lengths.sorted(page_starts);
    (lengths.0, pages)
}

/// Moves an item to the last page, or to a new page if it doesn't fit. Returns whether it starts a new page.
fn move_to_page(item: &mut TextEncoder, pages: &mut Vec<Vec<u8>>) -> bool {
    if let Some(page) = pages.last_mut()
        && page.len() + item.0.len() <= PAGE_BYTES
    {
        page.append(&mut item.0);
        return false;
    }
    pages.push(std::mem::take(&mut item.0));
    true
}
