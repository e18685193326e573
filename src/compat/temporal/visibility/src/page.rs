//! One page of a list whose entries come from many partitions, in any order.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Clients accept responses of up to 4 MiB. A page exceeds this size only if it has a single entry.
const MAX_PAGE_BYTES: usize = 2 * 1024 * 1024;

/// The first entries of a list. Each entry has a *position*, and the list is sorted by position.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListPage {
    entries: BTreeMap<Bytes, Bytes>,
    /// The page contains all entries up to this position, and no later ones. `None` is the end of the list.
    last: Option<Bytes>,
    max_entries: usize,
    size_bytes: usize,
}

impl ListPage {
    pub fn new(max_entries: usize) -> Self {
        Self {
            entries: BTreeMap::new(),
            last: None,
            max_entries,
            size_bytes: 0,
        }
    }

    /// Whether an entry at this position still belongs on the page.
    pub fn covers(&self, position: &[u8]) -> bool {
        self.last.as_ref().is_none_or(|last| position <= last)
    }

    /// Adds or replaces an entry. If the page is then too large, it loses its last entries.
    pub fn insert(&mut self, position: Bytes, entry: Bytes) {
        if !self.covers(&position) {
            return;
        }
        self.size_bytes += entry.len();
        if let Some(replaced) = self.entries.insert(position, entry) {
            self.size_bytes -= replaced.len();
        }

        // Drop the last entry until the page fits, but always keep one.
        while self.is_overfull()
            && let Some(second_to_last) = self.entries.keys().nth_back(1)
        {
            self.end_at(second_to_last.clone());
        }
    }

    fn is_overfull(&self) -> bool {
        self.entries.len() > self.max_entries || self.size_bytes > MAX_PAGE_BYTES
    }

    /// Leaves everything after a position to the next page.
    pub fn end_at(&mut self, position: Bytes) {
        while let Some(entry) = self.entries.last_entry()
            && *entry.key() > position
        {
            self.size_bytes -= entry.remove().len();
        }
        if self.covers(&position) {
            self.last = Some(position);
        }
    }

    /// Adds the page of another source, which begins at the same position.
    pub fn merge(&mut self, other: Self) {
        if let Some(last) = other.last {
            self.end_at(last);
        }
        for (position, entry) in other.entries {
            self.insert(position, entry);
        }
    }

    /// Adds the page that follows this one.
    pub fn append(&mut self, next: Self) {
        self.last = None;
        self.merge(next);
    }

    /// Returns how many more entries fit, or 0 if the page is large enough to be sent.
    pub fn remaining(&self) -> usize {
        if self.size_bytes > MAX_PAGE_BYTES / 4 {
            0
        } else {
            self.max_entries.saturating_sub(self.entries.len())
        }
    }

    pub fn entries(&self) -> impl Iterator<Item = &Bytes> {
        self.entries.values()
    }

    /// Returns the position after which the next page begins. It is empty if this page is the last one.
    pub fn next_token(&self) -> Vec<u8> {
        self.last.as_deref().unwrap_or_default().to_vec()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Reads at most `budget` positions of a source. Only even positions match.
    fn scan(source: &[u8], after: &[u8], max_entries: usize, budget: usize) -> ListPage {
        let mut page = ListPage::new(max_entries);
        let positions = source
            .iter()
            .map(|number| Bytes::from(vec![*number]))
            .filter(|id| id > after);
        for (count, position) in (1..=budget).zip(positions) {
            if position[0].is_multiple_of(2) {
                page.insert(position.clone(), position.clone());
            }
            if count == budget {
                page.end_at(position);
            }
        }
        page
    }

    proptest! {
        #[test]
        fn the_pages_contain_each_entry_once_and_in_order(
            owners in prop::collection::btree_map(any::<u8>(), 0..4_usize, 0..100),
            max_entries in 1..20_usize,
            budget in 1..20_usize,
        ) {
            let mut token = Vec::new();
            let mut listed = Vec::new();
            loop {
                let mut page = ListPage::new(max_entries);
                for source in 0..4 {
                    let source = Vec::from_iter(owners.keys().copied().filter(|number| owners[number] == source));
                    page.merge(scan(&source, &token, max_entries, budget));
                }
                prop_assert!(page.entries().count() <= max_entries);
                listed.extend(page.entries().map(|entry| entry[0]));
                token = page.next_token();
                if token.is_empty() {
                    break;
                }
            }
            prop_assert_eq!(listed, Vec::from_iter(owners.into_keys().filter(|it| it.is_multiple_of(2))));
        }
    }

    #[test]
    fn a_page_is_limited_in_size_but_keeps_its_first_entry() {
        let mut page = ListPage::new(10);
        page.insert(Bytes::from("b"), Bytes::from("small"));
        page.insert(Bytes::from("a"), vec![0; MAX_PAGE_BYTES + 1].into());
        assert_eq!(
            (page.entries().count(), page.next_token(), page.remaining()),
            (1, b"a".to_vec(), 0)
        );
    }
}
