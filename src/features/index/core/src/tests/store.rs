//! An in-memory store for tests, with user rows and an index that is updated by deltas.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use crate::{
    CombinedDeltas, GapReader, IndexDefinition, IndexReader, Query, QueryPlan, ResultItem,
    RowError, ScanAction, ScannedRows, SearchReader, from_scan, plan,
};
use kvorum_types::{Direction, KeyRange, Result, Timestamp, key_after};

pub(super) const WATERMARK: Timestamp = Timestamp(77);
pub(super) const READ_TS: Timestamp = Timestamp(99);

pub(super) struct Store {
    pub definition: IndexDefinition,
    pub users: BTreeMap<Bytes, Bytes>,
    pub index: BTreeMap<Bytes, Bytes>,
    /// The errors of the rows in the current batch.
    pub rejected: Vec<RowError>,
    /// How often to halve the size of merged segments.
    pub halvings: u32,
    pub written_text_bytes: usize,
}

pub(super) struct Page {
    pub items: Vec<ResultItem>,
    pub token: Option<Bytes>,
    /// The number of index rows that were read.
    pub examined: usize,
}

impl Store {
    pub(super) fn new(definition: IndexDefinition) -> Self {
        Self {
            definition,
            users: BTreeMap::new(),
            index: BTreeMap::new(),
            rejected: Vec::new(),
            halvings: 0,
            written_text_bytes: 0,
        }
    }

    /// Writes a user row and adds the resulting changes of the index to the batch.
    pub(super) fn write(
        &mut self,
        key: &Bytes,
        value: Option<Bytes>,
        batch: &mut CombinedDeltas,
    ) -> Result<(), RowError> {
        let before = self.users.get(key).cloned();
        let delta = batch.delta(
            &self.definition,
            key,
            before.as_deref(),
            value.as_deref(),
            crate::RowTimestamps::default(),
        )?;
        self.rejected.extend(delta.rejected.clone());
        batch.add(key, delta);
        match value {
            Some(value) => self.users.insert(key.clone(), value),
            None => self.users.remove(key),
        };
        Ok(())
    }

    pub(super) fn apply(&mut self, batch: CombinedDeltas) -> Result<()> {
        let groups = batch.groups()?;
        self.rejected.clear();
        if let Some(text) = batch.text_changes(&self.definition, self.halvings) {
            let mut stored = self.values(&text.first_keys());
            stored.extend(self.values(&text.segment_keys(&stored)?));
            for (key, value) in text.writes(&stored)? {
                self.written_text_bytes += value.as_ref().map_or(0, Bytes::len);
                put(&mut self.index, key, value);
            }
        }
        for (key, value) in batch.into_entries() {
            put(&mut self.index, key, value);
        }
        for (key, change) in groups {
            let value = change.apply(self.index.get(&key).map(|value| &value[..]))?;
            put(&mut self.index, key, value);
        }
        Ok(())
    }

    pub(super) fn values(&self, keys: &[Bytes]) -> BTreeMap<Bytes, Bytes> {
        keys.iter()
            .filter_map(|key| Some((key.clone(), self.index.get(key)?.clone())))
            .collect()
    }

    pub(super) fn scanned(&self) -> Result<BTreeMap<Bytes, Bytes>> {
        from_scan(
            &self.definition,
            self.users
                .iter()
                .map(|(key, value)| (&key[..], &value[..], kvorum_types::Timestamp::ZERO)),
        )
    }

    /// Reads a page several times, with scans of different lengths, and checks that the results are the same.
    pub(super) fn page(&self, query: &Query) -> Result<Page> {
        let plan = plan(&self.definition, query)?;
        let page = self.read(plan.clone(), usize::MAX);
        for scan_rows in [1, 2, 5] {
            let in_parts = self.read_in_parts(plan.clone(), scan_rows);
            assert_eq!(
                (&in_parts.items, &in_parts.token),
                (&page.items, &page.token),
                "{scan_rows} rows per scan"
            );
        }
        Ok(page)
    }

    /// Reads a page with scans that return up to `scan_rows` rows. Every third scan returns no rows.
    fn read_in_parts(&self, plan: QueryPlan, scan_rows: usize) -> Page {
        let direction = plan.direction();
        let (mut reader, mut next) = IndexReader::start(plan);
        let mut page = Page {
            items: Vec::new(),
            token: None,
            examined: 0,
        };
        let mut scans = 0;
        while let ScanAction::SeekTo(range) = next {
            scans += 1;
            let found = self.scan(&range, direction);
            let rows: Vec<_> = if scans % 3 == 0 {
                Vec::new()
            } else {
                found.iter().take(scan_rows).cloned().collect()
            };
            page.examined += rows.len();
            let rest = found.get(rows.len()).map(|(key, _)| match direction {
                Direction::Forward => key.clone(),
                Direction::Reverse => key_after(key),
            });
            next = reader
                .push_page(range, rows, rest)
                .expect("rows of the index");
            page.items.extend(reader.take_items());
        }
        page.token = reader.page_token(READ_TS, WATERMARK);
        page
    }

    /// Reads a page as a node does, including its gaps. Returns the number of gaps that were read.
    pub(super) fn checked_page(&self, query: &Query) -> Result<(Page, usize)> {
        let plan = plan(&self.definition, query)?;
        let mut page = Page {
            items: Vec::new(),
            token: None,
            examined: 0,
        };
        if let Some(mut reader) = SearchReader::start(&plan) {
            while !reader.is_done() {
                let hits = reader.push(&self.values(&reader.keys()))?;
                page.items
                    .extend(hits.into_iter().map(|hit| ResultItem::Entry(hit.entry)));
            }
        } else {
            let (mut reader, mut next) = IndexReader::start(plan.clone());
            while let ScanAction::SeekTo(range) = next {
                let scanned = ScannedRows::new(&plan, self.scan(&range, plan.direction()), None)?;
                let (shared, rest) = (self.values(&scanned.shared_keys()), scanned.rest.clone());
                next = reader.push_page(range, scanned.resolve(&shared)?, rest)?;
            }
            page.items = reader.take_items();
            page.token = reader.page_token(READ_TS, WATERMARK);
        }
        for item in &mut page.items {
            if let ResultItem::Entry(entry) = item
                && entry.lacks_covering
            {
                let value = &self.users[&entry.key];
                plan.complete(entry, value)?;
            }
        }

        let mut gaps = GapReader::start(&plan, page.token.as_deref())?;
        let mut gaps_read = 0;
        while let Some((range, max_rows)) = gaps.next_scan() {
            let mut rows = self.scan(&range, Direction::Forward);
            let rest = rows.get(max_rows).map(|(key, _)| key.clone());
            rows.truncate(max_rows);
            gaps_read += rows.len();
            gaps.push_page(rows, rest)?;
        }
        Ok((page, gaps_read))
    }

    /// Reads a page, and ends it after `max_rows` index rows even if it is not full.
    pub(super) fn read(&self, plan: QueryPlan, max_rows: usize) -> Page {
        let direction = plan.direction();
        let (mut reader, mut next) = IndexReader::start(plan);
        let mut page = Page {
            items: Vec::new(),
            token: None,
            examined: 0,
        };
        let mut rows = Vec::new().into_iter();
        loop {
            next = match next {
                ScanAction::SeekTo(range) => {
                    rows = self.scan(&range, direction).into_iter();
                    ScanAction::Continue
                }
                ScanAction::Continue if page.examined >= max_rows => {
                    reader.stop();
                    ScanAction::Done
                }
                ScanAction::Continue => match rows.next() {
                    Some((key, value)) => {
                        page.examined += 1;
                        reader.push(&key, &value).expect("a row of the index")
                    }
                    None => reader.end_of_range(),
                },
                ScanAction::Done => break,
            };
            page.items.extend(reader.take_items());
        }
        page.token = reader.page_token(READ_TS, WATERMARK);
        page
    }

    pub(super) fn scan(&self, range: &KeyRange, direction: Direction) -> Vec<(Bytes, Bytes)> {
        let end = range.end.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let rows = self
            .index
            .range((Bound::Included(range.start.clone()), end));
        let rows = rows.map(|(key, value)| (key.clone(), value.clone()));
        match direction {
            Direction::Forward => rows.collect(),
            Direction::Reverse => rows.rev().collect(),
        }
    }
}

fn put(rows: &mut BTreeMap<Bytes, Bytes>, key: Bytes, value: Option<Bytes>) {
    match value {
        Some(value) => rows.insert(key, value),
        None => rows.remove(&key),
    };
}
