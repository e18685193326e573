//! The rows of a segment. Their keys consist of the manifest's key, the segment's number, a [`SegmentRow`] and a page.
//!
//! A *term* is a word, a zero byte, and the position of a field in the definition. Its *postings* are three lists: the
//! offsets of the documents with the term, how often each of them repeats it, and the differences between its positions.

use std::collections::HashMap;

use bytes::{BufMut, Bytes};
use itertools::{Itertools, chain};

use super::StoredRows;
use super::encoding::{TextDecoder, TextEncoder, malformed};
use super::manifest::TextSegment;
use super::update::TextDocument;
use super::words::MAX_TEXT_BYTES;
use kvorum_definitions::index::IndexDefinition;
use kvorum_types::Result;
use kvorum_types::codec::keyspace::{INDEX_GROUP, index_prefix};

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

/// The offset, the user key and the encoded covering fields of a document.
pub(super) type StoredDocument<'v> = (u32, &'v [u8], &'v [u8]);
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

    pub(super) fn deletions_row(&self) -> Option<SegmentRow> {
        (self.live_bytes < self.total_bytes).then_some(SegmentRow::Deletions)
    }

    pub(super) fn keys(&self, definition: &IndexDefinition) -> Vec<Bytes> {
        let terms = 0..self.term_pages;
        let documents = 0..self.document_pages;
        let pages = terms
            .map(SegmentRow::Terms)
            .chain(documents.map(SegmentRow::Documents));
        let rows = chain!(
            [SegmentRow::Directory],
            self.deletions_row(),
            [SegmentRow::Lengths],
            pages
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
        Ok(TextDecoder(
            self.stored
                .get(&self.segment.key(self.definition, row))
                .ok_or_else(malformed)?,
        ))
    }

    pub(super) fn directory(&self) -> Result<Vec<&'v [u8]>> {
        self.row(SegmentRow::Directory)?.all(TextDecoder::bytes)
    }

    pub(super) fn deletions(&self) -> Result<Vec<u32>> {
        self.segment
            .deletions_row()
            .map_or(Ok(Vec::new()), |row| self.row(row)?.sorted())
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
        self.row(SegmentRow::Documents(page))?
            .all(|input| Ok((input.number()?, input.bytes()?, input.bytes()?)))
    }

    /// Reverses [`build`]: returns all documents with their ids, except for those at the sorted offsets `deleted`.
    pub(super) fn restore(&self, deleted: &[u32]) -> Result<Vec<(u64, TextDocument)>> {
        let pages = (0..self.segment.document_pages).map(|page| self.documents(page));
        let mut documents = pages.flatten_ok().collect::<Result<Vec<_>>>()?;
        documents.retain(|(offset, ..)| deleted.binary_search(offset).is_err());
        let offsets: Vec<u32> = documents.iter().map(|(offset, ..)| *offset).collect();

        // Put each occurrence of each term back at its place: `texts[document][field][position]`.
        let mut texts = vec![vec![Vec::new(); self.definition.spec().on.len()]; documents.len()];
        for term in (0..self.segment.term_pages)
            .map(|page| self.terms(page))
            .flatten_ok()
        {
            let ([word @ .., 0, field], postings) = term? else {
                return Err(malformed());
            };
            let word = str::from_utf8(word).map_err(|_| malformed())?;
            for (offset, position) in Postings::decode(postings)?.positions()? {
                let Ok(at) = offsets.binary_search(&offset) else {
                    continue;
                };
                let words = texts[at]
                    .get_mut(usize::from(*field))
                    .ok_or_else(malformed)?;
                words.resize(words.len().max(position as usize + 1), "");
                words[position as usize] = word;
            }
        }

        let restored = documents
            .into_iter()
            .zip(texts)
            .map(|((offset, key, covering), fields)| {
                let lines = fields
                    .iter()
                    .flat_map(|words| words.iter().flat_map(|word| [*word, " "]).chain(["\n"]));
                let document =
                    TextDocument::new(key, Bytes::copy_from_slice(covering), lines.collect());
                (self.segment.document_id(offset), document)
            });
        Ok(restored.collect())
    }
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
        let mut found = Vec::with_capacity(count);
        for (offset, repeats) in self.offsets.into_iter().zip(self.repeats) {
            let mut position = 0_u32;
            for difference in differences.by_ref().take(repeats as usize + 1) {
                position = position.saturating_add(difference);
                found.push((offset, position));
            }
            if position as usize > 2 * MAX_TEXT_BYTES {
                return Err(malformed());
            }
        }
        Ok(found)
    }
}

/// Encodes the sorted offsets and positions of a term.
fn encode_postings(occurrences: &[(u32, u32)], output: &mut TextEncoder) {
    let [mut offsets, mut repeats, mut differences] =
        [(); 3].map(|()| Vec::<u32>::with_capacity(occurrences.len()));
    for in_document in occurrences.chunk_by(|a, b| a.0 == b.0) {
        offsets.push(in_document[0].0);
        repeats.push(in_document.len() as u32 - 1);
        differences.push(in_document[0].1);
        differences.extend(in_document.windows(2).map(|pair| pair[1].1 - pair[0].1));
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
    let values = chain!([directory, lengths], term_pages, document_pages).map(Bytes::from);
    Some((
        segment,
        segment.keys(definition).into_iter().zip(values).collect(),
    ))
}

/// Returns the directory and the pages.
fn encode_terms(fields: usize, documents: &[(u32, &TextDocument)]) -> (Vec<u8>, Vec<Vec<u8>>) {
    // Collect the offsets and positions of each word, for each field.
    let mut by_field = vec![HashMap::<&[u8], Vec<(u32, u32)>>::new(); fields];
    for (offset, document) in documents {
        for (words, line) in by_field.iter_mut().zip(document.words.lines()) {
            let positions = line.as_bytes().split(|byte| *byte == b' ').zip(0..);
            for (word, position) in positions.filter(|(word, _)| !word.is_empty()) {
                words.entry(word).or_default().push((*offset, position));
            }
        }
    }
    let terms = by_field.into_iter().zip(0_u8..).flat_map(|(words, field)| {
        words
            .into_iter()
            .map(move |(word, occurrences)| ([word, &[0, field]].concat(), occurrences))
    });

    // Write the terms to pages in sorted order.
    let [mut directory, mut item, mut postings] = <[TextEncoder; 3]>::default();
    let mut pages = Vec::new();
    let mut previous = Vec::<u8>::new();
    for (term, occurrences) in terms.sorted_unstable() {
        postings.0.clear();
        encode_postings(&occurrences, &mut postings);
        item.bytes(&term);
        item.bytes(&postings.0);
        if move_to_page(&mut item, &mut pages) {
            // The page's bound is the shortest prefix of its first term that sorts after the previous term.
            directory.bytes(
                &term[..=term
                    .iter()
                    .zip(&previous)
                    .take_while(|(a, b)| a == b)
                    .count()],
            );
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
        if move_to_page(&mut item, &mut pages) {
            page_starts.push(*offset);
        }
    }
    let mut lengths = TextEncoder::default();
    lengths.sorted(documents.iter().map(|(offset, _)| *offset).collect());
    lengths.numbers(
        &documents
            .iter()
            .map(|(_, document)| document.word_count)
            .collect_vec(),
    );
    lengths.sorted(page_starts);
    (lengths.0, pages)
}

/// Returns whether the item starts a new page.
fn move_to_page(item: &mut TextEncoder, pages: &mut Vec<Vec<u8>>) -> bool {
    if let Some(page) = pages
        .last_mut()
        .filter(|page| page.len() + item.0.len() <= PAGE_BYTES)
    {
        page.append(&mut item.0);
        return false;
    }
    pages.push(std::mem::take(&mut item.0));
    true
}
