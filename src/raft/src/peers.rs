//! The peer book: a persistent directory of the other nodes with their addresses and store ids.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::{Mutex, RwLock};

use super::keys;
use kvorum_storage::engine::{Durability, Family, SharedEngine, WriteBatch};
use kvorum_types::codec;
use kvorum_types::{Error, NodeId, NodeRecord, Result};

/// The number that identifies the peer book among the records of this node: see [`keys::node_record`].
/// Numbers from 128 are reserved for this module.
const BOOK: u8 = 128;
/// The number of the record with the ids of removed nodes.
const REMOVED: u8 = 129;

/// A directory of the other nodes, with the details they last reported. The directory is stored on disk, so
/// that a restarted node can find its peers.
///
/// A node id belongs to one store forever, because that store holds the votes and entries that the node has
/// acknowledged. If a peer reports a different store than the recorded one, its data was wiped, and the peer
/// is rejected.
pub struct PeerBook {
    engine: SharedEngine,
    node_id: NodeId,
    records: RwLock<BTreeMap<NodeId, NodeRecord>>,
    /// The nodes that were removed from the cluster. They are never added again.
    removed: RwLock<BTreeSet<NodeId>>,
    /// Held during a change. The other locks are not held during its sync, so readers never wait for the disk.
    changing: Mutex<()>,
}

impl PeerBook {
    /// Loads the peer book from disk, and adds the nodes in `known` that it does not contain yet.
    ///
    /// # Errors
    ///
    /// `Corrupt` if a record can't be read. Errors of the engine.
    pub fn open(engine: SharedEngine, node_id: NodeId, known: &[NodeRecord]) -> Result<Self> {
        let records: Vec<NodeRecord> = match engine.get(Family::Group, &keys::node_record(BOOK))? {
            Some(bytes) => codec::decode(&bytes, "the peer book")?,
            None => Vec::new(),
        };
        let records = records.into_iter().map(|record| (record.id, record)).collect();
        let removed: BTreeSet<NodeId> = match engine.get(Family::Group, &keys::node_record(REMOVED))? {
            Some(bytes) => codec::decode(&bytes, "the list of removed nodes")?,
            None => BTreeSet::new(),
        };
        let (records, removed) = (RwLock::new(records), RwLock::new(removed));
        let book = Self { engine, node_id, records, removed, changing: Mutex::new(()) };
        for record in known {
            if record.id != node_id && book.get(record.id).is_none() && !book.is_removed(record.id) {
                book.learn(record)?;
            }
        }
        Ok(book)
    }

    pub fn get(&self, node: NodeId) -> Option<NodeRecord> {
        self.records.read().get(&node).cloned()
    }

    pub fn all(&self) -> Vec<NodeRecord> {
        self.records.read().values().cloned().collect()
    }

    /// Whether the node was removed from the cluster.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.removed.read().contains(&node)
    }

    /// Deletes the records of nodes that were removed from the cluster, and rejects these nodes from now on.
    /// Returns those nodes that were not rejected before.
    ///
    /// # Errors
    ///
    /// Errors of the engine.
    pub fn forget(&self, nodes: &[NodeId]) -> Result<Vec<NodeId>> {
        let new: Vec<NodeId> =
            nodes.iter().copied().filter(|node| *node != self.node_id && !self.is_removed(*node)).collect();
        if new.is_empty() {
            return Ok(new);
        }
        let _changing = self.changing.lock();
        let mut book = self.records.read().clone();
        book.retain(|node, _| !new.contains(node));
        let all: BTreeSet<NodeId> = self.removed.read().iter().chain(&new).copied().collect();
        let mut batch = WriteBatch::new();
        batch.put(Family::Group, keys::node_record(BOOK), codec::encode(&book.values().collect::<Vec<_>>()));
        batch.put(Family::Group, keys::node_record(REMOVED), codec::encode(&all));
        self.engine.write(batch, Durability::Synced)?;
        *self.removed.write() = all;
        *self.records.write() = book;
        Ok(new)
    }

    /// Adds a peer, or updates its address, zone or version. The record comes from the node itself or from
    /// the cluster registry. Unchanged records are not written.
    ///
    /// # Errors
    ///
    /// `Denied` if the node was removed from the cluster, if its id is recorded with another store (a wiped
    /// node), or if its id is the id of this node.
    pub fn learn(&self, record: &NodeRecord) -> Result<()> {
        if record.id == self.node_id {
            return Err(Error::denied(format!(
                "node id {} is this node's own id, but store {} also uses it",
                record.id, record.store
            )));
        }
        let _changing = self.changing.lock();
        let mut book = self.records.read().clone();
        if self.is_removed(record.id) {
            return Err(Error::denied(format!(
                "node {} was removed from the cluster: stop it. To use the machine again, delete the node's \
                 data directory, and let it join as a new node",
                record.id
            )));
        }
        match book.get(&record.id) {
            Some(known) if known.store != record.store => {
                return Err(Error::denied(format!(
                    "node {} is recorded with store {}, but now reports store {}: it was wiped, so the \
                     votes and entries it had acknowledged are lost. Start it with its old data directory, \
                     or add it to the cluster as a new node",
                    record.id, known.store, record.store
                )));
            }
            Some(known) if known == record => return Ok(()),
            _ => {}
        }
        // Sync new store ids and addresses, which are rare. If a crash lost the store id of a peer, this node
        // could no longer detect that the peer was wiped. If it lost the address, this node could not find
        // the peer.
        let moved = book.get(&record.id).is_none_or(|known| {
            (&known.grpc_addr, &known.http_addr) != (&record.grpc_addr, &record.http_addr)
        });
        let durability = if moved { Durability::Synced } else { Durability::Buffered };
        book.insert(record.id, record.clone());
        let mut batch = WriteBatch::new();
        batch.put(Family::Group, keys::node_record(BOOK), codec::encode(&book.values().collect::<Vec<_>>()));
        self.engine.write(batch, durability)?;
        // Update memory only after the write has succeeded.
        *self.records.write() = book;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use kvorum_storage::engine::{Engine, MemoryEngine};
    use kvorum_types::{ErrorKind, StoreId};

    #[test]
    fn new_stores_and_addresses_are_synced() {
        let engine = Arc::new(MemoryEngine::new());
        let book = PeerBook::open(engine.clone(), NodeId(1), &[]).expect("opens");
        let first = NodeRecord {
            id: NodeId(2),
            store: StoreId(7),
            grpc_addr: "a:1".into(),
            http_addr: String::new(),
            zone: String::new(),
            version: "1".into(),
        };
        let syncs = |record: &NodeRecord| {
            let before = engine.stats().syncs;
            book.learn(record).expect("learns");
            engine.stats().syncs - before
        };
        assert_eq!(syncs(&first), 1, "a new store");
        assert_eq!(syncs(&first), 0, "known already");
        assert_eq!(syncs(&NodeRecord { grpc_addr: "b:1".into(), ..first.clone() }), 1, "a new address");
        let newer = NodeRecord { grpc_addr: "b:1".into(), version: "2".into(), ..first.clone() };
        assert_eq!(syncs(&newer), 0, "only another version");
        let wiped = NodeRecord { store: StoreId(8), ..newer.clone() };
        assert_eq!(book.learn(&wiped).expect_err("wiped").kind, ErrorKind::Denied);
        let again = PeerBook::open(engine.clone(), NodeId(1), &[]).expect("opens");
        assert_eq!(again.all(), std::slice::from_ref(&newer));

        assert_eq!(again.forget(&[NodeId(1), NodeId(2)]).expect("forgets"), [NodeId(2)], "never itself");
        assert_eq!(again.forget(&[NodeId(2)]).expect("forgets"), []);
        let again = PeerBook::open(engine.clone(), NodeId(1), std::slice::from_ref(&newer)).expect("opens");
        assert_eq!(again.all(), []);
        assert_eq!(again.learn(&newer).expect_err("removed").kind, ErrorKind::Denied);
    }
}
