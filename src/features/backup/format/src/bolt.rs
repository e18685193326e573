//! The files of bolt, which is etcd's database: a B+ tree of buckets, each of which is a B+ tree of rows.
//!
//! ```text
//! meta pages 0 and 1 -> root bucket -> "key"  -> branch pages -> leaf pages
//!                                      "meta" -> a leaf page inside the value (an inline bucket)
//! ```
//!
//! A branch or leaf page has a header, one *element* for each child or row, and then the keys and values. The header and
//! each element have 16 bytes. An element locates its key by the distance from its own start:
//!
//! ```text
//! leaf page        header | element 1 | element 2 | key 1 | value 1 | key 2 | value 2
//! header           page id (8) | kind (2) | number of elements (2) | number of overflow pages (4)
//! leaf element     flags (4) | distance (4) | key size (4) | value size (4)
//! branch element   distance (4) | key size (4) | page id of the child (8)
//! ```

use bytes::Bytes;

use crate::envelope::damaged;
use crate::file::{UntrustedFile, encode_numbers, numbers};
use kvorum_types::Result;

const MAGIC: u64 = 0xED0C_DAED;
const VERSION: u64 = 2;
const BRANCH_PAGE: u64 = 1;
const LEAF_PAGE: u64 = 2;
const META_PAGE: u64 = 4;
const FREE_LIST_PAGE: u64 = 16;
const BUCKET_FLAG: u64 = 1;
/// The size of the header of a page, an element or a bucket.
const HEADER_BYTES: usize = 16;
/// The sizes of a page's id, kind, number of elements, and number of further pages.
const PAGE_FIELDS: [usize; 4] = [8, 2, 2, 4];
/// The sizes of the magic number, version, page size, flags, root, sequence, free list, page count and transaction id.
const META_FIELDS: [usize; 9] = [4, 4, 4, 4, 8, 8, 8, 8, 8];
const META_BYTES: usize = 56;
/// The sizes of an element's flags, relative offset, key size and value size.
const LEAF_FIELDS: [usize; 4] = [4; 4];
const MAX_DEPTH: usize = 32;
/// The page size of the databases that [`encode`] creates.
pub const PAGE_BYTES: usize = 4096;

pub struct BoltRow {
    pub key: Bytes,
    pub value: Bytes,
    pub value_offset: u64,
}

type RowVisitor<'a> = dyn FnMut(BoltRow) -> Result<()> + 'a;

pub struct BoltReader {
    pub file: UntrustedFile,
    page_bytes: u64,
    root: u64,
}

impl BoltReader {
    pub fn open(file: UntrustedFile) -> Result<Self> {
        // Transactions write the two meta pages in turn.
        let first = read_meta(&file, 0)?;
        let second = read_meta(&file, first.page_bytes)?;
        let newest = first.max(second);
        Ok(Self {
            file,
            page_bytes: first.page_bytes,
            root: newest.root,
        })
    }

    /// Visits the rows of a bucket in order. Returns whether the bucket exists.
    pub fn visit(&self, name: &str, visit: &mut RowVisitor<'_>) -> Result<bool> {
        // The root bucket has one row for each bucket.
        let mut bucket = None;
        let mut unread_bytes = self.file.content_bytes()?;
        self.visit_tree(self.root, 0, &mut unread_bytes, &mut |row| {
            if row.key == name {
                bucket = Some(row);
            }
            Ok(())
        })?;
        let Some(BoltRow {
            value,
            value_offset,
            ..
        }) = bucket
        else {
            return Ok(false);
        };

        // The value begins with the id of the bucket's root page. 0 means that the page is inline.
        match numbers(&value, 0, [8, 8])? {
            [0, _] => visit_leaf(
                &value.slice(HEADER_BYTES..),
                value_offset + HEADER_BYTES as u64,
                visit,
            )?,
            [root, _] => self.visit_tree(root, 0, &mut unread_bytes, visit)?,
        }
        Ok(true)
    }

    /// Visits the rows below the page `id`.
    ///
    /// In a damaged file, pages can refer to each other in a cycle, or share children. A valid tree can't be larger than
    /// the file. So each page is subtracted from `unread_bytes`, and the walk fails when that is used up.
    fn visit_tree(
        &self,
        id: u64,
        depth: usize,
        unread_bytes: &mut u64,
        visit: &mut RowVisitor<'_>,
    ) -> Result<()> {
        let offset = id.saturating_mul(self.page_bytes);
        let mut page = self.file.read(offset, self.page_bytes)?;
        let [stored_id, kind, count, more_pages] = numbers(&page, 0, PAGE_FIELDS)?;
        let size_bytes = (more_pages + 1) * self.page_bytes;
        if stored_id != id || depth > MAX_DEPTH || size_bytes > *unread_bytes {
            return Err(damaged(format!("page {id} doesn't belong in its tree")));
        }
        *unread_bytes -= size_bytes;
        if more_pages > 0 {
            page = self.file.read(offset, size_bytes)?;
        }

        if kind != BRANCH_PAGE {
            return visit_leaf(&page, offset, visit);
        }
        let children = (1..=count as usize)
            .map(move |number| numbers(&page, number * HEADER_BYTES, [4, 4, 8]));
        for [_, _, child] in children.collect::<Result<Vec<_>>>()? {
            self.visit_tree(child, depth + 1, unread_bytes, visit)?;
        }
        Ok(())
    }
}

/// The fields of a meta page that a reader needs. The page of a later transaction is greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct MetaPage {
    transaction: u64,
    root: u64,
    page_bytes: u64,
}

fn read_meta(file: &UntrustedFile, offset: u64) -> Result<MetaPage> {
    let meta = file.read(offset + HEADER_BYTES as u64, META_BYTES as u64 + 8)?;
    let [magic, version, page_bytes, _, root, .., transaction] = numbers(&meta, 0, META_FIELDS)?;
    if magic != MAGIC || version != VERSION || meta[META_BYTES..] != fnv(&meta[..META_BYTES]) {
        return Err(damaged(
            "it doesn't begin with the meta pages of etcd's database",
        ));
    }
    Ok(MetaPage {
        transaction,
        root,
        page_bytes,
    })
}

fn visit_leaf(page: &Bytes, offset: u64, visit: &mut RowVisitor<'_>) -> Result<()> {
    let malformed = || damaged(format!("the page at offset {offset} is malformed"));
    let [_, LEAF_PAGE, count, _] = numbers(page, 0, PAGE_FIELDS)? else {
        return Err(malformed());
    };
    let mut previous_end = 0;
    for at in (1..=count as usize).map(|number| number * HEADER_BYTES) {
        let [_, distance, key_bytes, value_bytes] =
            numbers(page, at, LEAF_FIELDS)?.map(|field| field as usize);
        let key_start = at + distance;
        let value_start = key_start + key_bytes;
        let end = value_start + value_bytes;
        if key_start < previous_end || end > page.len() {
            return Err(malformed());
        }
        previous_end = end;
        let value_offset = offset + value_start as u64;
        visit(BoltRow {
            key: page.slice(key_start..value_start),
            value: page.slice(value_start..end),
            value_offset,
        })?;
    }
    Ok(())
}

/// The FNV-1a hash.
fn fnv(bytes: &[u8]) -> [u8; 8] {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step).to_le_bytes()
}

pub type BoltPair = (Vec<u8>, Vec<u8>);

/// Returns a database of four pages. The buckets and their rows must be sorted, and must fit into one page.
pub fn encode(buckets: &[(&str, Vec<BoltPair>)]) -> Vec<u8> {
    // Pages 0 and 1 are the meta pages.
    const FREE_LIST_ID: u64 = 2;
    const ROOT_ID: u64 = 3;
    const PAGE_COUNT: u64 = 4;

    let meta = |id| {
        let flags = 0;
        let sequence = 0;
        let transaction = id;
        let fields = encode_numbers(
            [
                MAGIC,
                VERSION,
                PAGE_BYTES as u64,
                flags,
                ROOT_ID,
                sequence,
                FREE_LIST_ID,
                PAGE_COUNT,
                transaction,
            ],
            META_FIELDS,
        );
        let checksum = fnv(&fields).to_vec();
        [
            encode_numbers([id, META_PAGE, 0, 0], PAGE_FIELDS),
            fields,
            checksum,
        ]
        .concat()
    };

    // All buckets are inline: a header of zeros, followed by a leaf page.
    let buckets: Vec<BoltPair> = buckets
        .iter()
        .map(|(name, rows)| {
            (
                name.as_bytes().to_vec(),
                [vec![0; HEADER_BYTES], encode_leaf(0, 0, rows)].concat(),
            )
        })
        .collect();
    let free_list = encode_numbers([FREE_LIST_ID, FREE_LIST_PAGE, 0, 0], PAGE_FIELDS);

    let mut file = Vec::new();
    for page in [
        meta(0),
        meta(1),
        free_list,
        encode_leaf(ROOT_ID, BUCKET_FLAG, &buckets),
    ] {
        file.extend(page);
        file.resize(file.len().next_multiple_of(PAGE_BYTES), 0);
    }
    file
}

fn encode_leaf(id: u64, flags: u64, rows: &[BoltPair]) -> Vec<u8> {
    let mut page = encode_numbers([id, LEAF_PAGE, rows.len() as u64, 0], PAGE_FIELDS);
    let mut data = Vec::<u8>::new();
    for (number, (key, value)) in rows.iter().enumerate() {
        // This element, the remaining ones, and the data of the earlier rows come before the key.
        let distance = (rows.len() - number) * HEADER_BYTES + data.len();
        page.extend(encode_numbers(
            [flags, distance as u64, key.len() as u64, value.len() as u64],
            LEAF_FIELDS,
        ));
        data.extend(key.iter().chain(value));
    }
    [page, data].concat()
}

/// Returns the key under which etcd stores the first change of a revision.
pub fn revision_key(revision: u64) -> Vec<u8> {
    [&revision.to_be_bytes()[..], b"_", &[0; 8]].concat()
}
