//! A map that tracks its changes, so that a transition's cost depends only on the entries it modifies.

use std::borrow::Borrow;
use std::collections::BTreeMap;

use bytes::Bytes;
use derive_more::Deref;

use kvorum_types::{Result, TxnWrite, codec};

/// Each entry is stored in a row of its own.
#[derive(Clone, PartialEq, Debug, Deref)]
pub struct TrackedMap<K, V> {
    #[deref]
    entries: BTreeMap<K, V>,
    /// The stored value of each entry that has changed, or `None` if the entry is new.
    before: BTreeMap<K, Option<V>>,
}

impl<K, V> Default for TrackedMap<K, V> {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            before: BTreeMap::new(),
        }
    }
}

impl<K: Ord + Clone, V: Clone> TrackedMap<K, V> {
    pub fn insert(&mut self, key: K, value: V) {
        let before = self.entries.insert(key.clone(), value);
        self.before.entry(key).or_insert(before);
    }

    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let value = self.entries.get_mut(key)?;
        self.before
            .entry(key.clone())
            .or_insert_with(|| Some(value.clone()));
        Some(value)
    }

    /// Changes a value in a map that omits default values.
    pub fn change(&mut self, key: K, change: impl FnOnce(&mut V))
    where
        V: Default + PartialEq,
    {
        let mut value = self.remove(&key).unwrap_or_default();
        change(&mut value);
        if value != V::default() {
            self.insert(key, value);
        }
    }

    /// Marks the selected entries as changed. Only changed tasks enter, leave or move in their queues.
    pub fn touch(&mut self, is_selected: impl Fn(&V) -> bool) {
        for (key, value) in self.entries.iter().filter(|(_, value)| is_selected(value)) {
            self.before
                .entry(key.clone())
                .or_insert_with(|| Some(value.clone()));
        }
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let (key, value) = self.entries.remove_entry(key)?;
        self.before
            .entry(key)
            .or_insert_with(|| Some(value.clone()));
        Some(value)
    }

    pub fn retain(&mut self, keep: impl Fn(&V) -> bool) {
        for (key, value) in std::mem::take(&mut self.entries) {
            if keep(&value) {
                self.entries.insert(key, value);
            } else {
                self.before.entry(key).or_insert(Some(value));
            }
        }
    }

    pub fn clear(&mut self) {
        self.retain(|_| false);
    }

    pub fn has_changed(&self, key: &K) -> bool {
        self.before.contains_key(key)
    }

    pub fn changed_keys(&self) -> impl Iterator<Item = &K> {
        self.before.keys()
    }
}

/// The operations that are the same for all maps of a workflow.
pub trait StoredMap {
    /// Adds the entry of a stored row.
    fn load(&mut self, key: &[u8], value: &[u8]) -> Result<()>;
    /// Appends the writes for all changes, and forgets the changes. The keys of the rows begin with `prefix`.
    fn flush(&mut self, prefix: &dyn Fn() -> Vec<u8>, writes: &mut Vec<TxnWrite>);
    /// Undoes all changes since the last `flush`.
    fn roll_back(&mut self);
    fn has_changes(&self) -> bool;
}

impl<K, V> StoredMap for TrackedMap<K, V>
where
    K: Ord + codec::Stored,
    V: codec::Stored,
{
    fn load(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.entries.insert(
            codec::decode(key, "the key of a workflow's row")?,
            codec::decode(value, "a workflow's row")?,
        );
        Ok(())
    }

    fn flush(&mut self, prefix: &dyn Fn() -> Vec<u8>, writes: &mut Vec<TxnWrite>) {
        for (key, before) in std::mem::take(&mut self.before) {
            let mut row = prefix();
            codec::encode_into(&key, &mut row);
            match (self.entries.get(&key), before) {
                (Some(value), _) => {
                    writes.push(TxnWrite::put(row.into(), Bytes::from(codec::encode(value))))
                }
                (None, Some(_)) => writes.push(TxnWrite::Delete { key: row.into() }),
                (None, None) => {}
            }
        }
    }

    fn has_changes(&self) -> bool {
        !self.before.is_empty()
    }

    fn roll_back(&mut self) {
        for (key, before) in std::mem::take(&mut self.before) {
            match before {
                Some(value) => self.entries.insert(key, value),
                None => self.entries.remove(&key),
            };
        }
    }
}
