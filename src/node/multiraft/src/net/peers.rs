//! The address book: a persistent directory of the other nodes with their addresses and store ids.
//!
//! It also stores the ids of removed nodes, this node's last address, and the id of the cluster from which this one was
//! recovered.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::{Mutex, RwLock};

use crate::{ForeignCallers, IdentityConflicts, keys};
use kvorum_rows::engine::{Durability, SharedEngine, WriteBatch};
use kvorum_types::{ClusterId, Error, NodeId, NodeRecord, Result};

/// The number that identifies the address book among the records of this node: see [`keys::read_node_record`].
/// Numbers from 128 are reserved for this module.
const ADDRESS_BOOK: u8 = 128;
/// The number of the record with the ids of removed nodes.
const REMOVED: u8 = 129;
/// The number of the record with the address at which this node last ran.
const OWN_ADDRESS: u8 = 130;
/// The number of the record with the id of the cluster from which this one was recovered.
const PREDECESSOR: u8 = 131;

/// A directory of the other nodes, with the details they last reported. The directory is stored on disk, so
/// that a restarted node can find its peers.
///
/// A node id belongs to one store forever, because that store holds the votes and entries that the node has
/// acknowledged. If a peer reports a different store than the recorded one, its data was wiped, and the peer
/// is rejected.
///
/// The addresses of a peer are empty while this node doesn't know where the peer runs.
pub struct AddressBook {
    engine: SharedEngine,
    node_id: NodeId,
    records: RwLock<BTreeMap<NodeId, NodeRecord>>,
    /// The nodes that were removed from the cluster. They are never added again.
    removed: RwLock<BTreeSet<NodeId>>,
    /// Held during a change. The other locks are not held during its sync, so readers never wait for the disk.
    changing: Mutex<()>,
    /// Addresses at which peers may run. Each is tried once, and is stored only after the peer's Hello.
    suggestions: Mutex<BTreeMap<NodeId, String>>,
    identity_conflicts: IdentityConflicts,
}

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct StoredPeers(Vec<NodeRecord>);

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct RemovedPeers(BTreeSet<NodeId>);

kvorum_types::stored!(StoredPeers, RemovedPeers);

impl AddressBook {
    /// Loads the address book from disk, and adds the nodes in `known` that it does not contain yet.
    ///
    /// # Errors
    ///
    /// `Corrupt` if a record can't be read. Errors of the engine.
    pub fn open(engine: SharedEngine, node_id: NodeId, known: &[NodeRecord]) -> Result<Self> {
        let StoredPeers(records) =
            keys::read_node_record(&*engine, ADDRESS_BOOK, "the address book")?.unwrap_or_default();
        let records = records
            .into_iter()
            .map(|record| (record.id, record))
            .collect();
        let RemovedPeers(removed) =
            keys::read_node_record(&*engine, REMOVED, "the list of removed nodes")?
                .unwrap_or_default();
        let predecessor =
            keys::read_node_record(&*engine, PREDECESSOR, "the id of the previous cluster")?;

        let book = Self {
            engine,
            node_id,
            records: RwLock::new(records),
            removed: RwLock::new(removed),
            changing: Mutex::new(()),
            suggestions: Mutex::default(),
            identity_conflicts: IdentityConflicts::new(predecessor),
        };

        for record in known {
            let is_new = record.id != node_id && book.get(record.id).is_none();
            if is_new && !book.is_removed(record.id) {
                book.learn(record)?;
            }
        }
        Ok(book)
    }

    /// Records in a new store that its cluster replaces `cluster`, which then never counts as [foreign](Self::foreign_cluster).
    pub fn put_predecessor(batch: &mut WriteBatch, cluster: ClusterId) {
        keys::put_node_record(batch, PREDECESSOR, &cluster);
    }

    pub fn get(&self, node: NodeId) -> Option<NodeRecord> {
        self.records.read().get(&node).cloned()
    }

    pub fn all(&self) -> Vec<NodeRecord> {
        self.records.read().values().cloned().collect()
    }

    pub fn ids(&self) -> Vec<NodeId> {
        self.records.read().keys().copied().collect()
    }

    pub fn identity_conflicts(&self) -> &IdentityConflicts {
        &self.identity_conflicts
    }

    /// Returns the nodes of another cluster that keep calling this node's address, because they expect one of their own
    /// members here. This suggests that this node has taken the address of that member by mistake.
    ///
    /// If this node's cluster has one or two members, any such caller is reported. With three or more, the callers must
    /// outnumber the members, so that a few forgotten nodes of an earlier cluster can't disturb it.
    pub fn foreign_cluster(&self) -> Option<ForeignCallers> {
        let callers = self.identity_conflicts.foreign_callers()?;
        let members = self.records.read().len() + 1;
        if members >= 3 && callers.addresses.len() <= members {
            return None;
        }
        Some(callers)
    }

    /// Makes the next attempt to connect to a known peer use `address`.
    pub fn suggest(&self, node: NodeId, address: String) {
        if self
            .get(node)
            .is_some_and(|known| known.grpc_addr != address)
        {
            self.suggestions.lock().insert(node, address);
        }
    }

    pub(crate) fn take_suggestion(&self, node: NodeId) -> Option<String> {
        self.suggestions.lock().remove(&node)
    }

    /// Returns the address at which this node last ran, or `None` at its first start.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the record can't be read.
    pub fn own_address(&self) -> Result<Option<String>> {
        keys::read_node_record(&*self.engine, OWN_ADDRESS, "the last address of this node")
    }

    /// Stores the address of this node. Blocks until it is synced.
    ///
    /// # Errors
    ///
    /// Errors of the engine.
    pub fn set_own_address(&self, address: &str) -> Result<()> {
        keys::write_node_record(
            &*self.engine,
            OWN_ADDRESS,
            &address.to_owned(),
            Durability::Synced,
        )
    }

    /// Deletes the addresses of all peers. Blocks until the change is synced.
    ///
    /// # Errors
    ///
    /// Errors of the engine.
    pub fn forget_addresses(&self) -> Result<()> {
        let _changing = self.changing.lock();
        let mut book = self.records.read().clone();
        for record in book.values_mut() {
            forget_address(record);
        }
        self.store(book, Durability::Synced)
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
        let new: Vec<NodeId> = nodes
            .iter()
            .copied()
            .filter(|node| *node != self.node_id && !self.is_removed(*node))
            .collect();
        if new.is_empty() {
            return Ok(new);
        }

        // Write both records in one batch, and change the memory only afterwards.
        let _changing = self.changing.lock();
        let mut book = self.records.read().clone();
        book.retain(|node, _| !new.contains(node));
        let all: BTreeSet<NodeId> = self.removed.read().iter().chain(&new).copied().collect();
        let mut batch = WriteBatch::new();
        let stored = StoredPeers(book.values().cloned().collect());
        keys::put_node_record(&mut batch, ADDRESS_BOOK, &stored);
        keys::put_node_record(&mut batch, REMOVED, &RemovedPeers(all.clone()));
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
                "node {} was removed from the cluster: stop it. To use the machine again, move the node's \
                 data directory away, and let it join as a new node",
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
        let known = book.get(&record.id);
        let is_new = known.is_none();
        let has_moved = known.is_some_and(|known| known.grpc_addr != record.grpc_addr);
        let has_other_http_addr = known.is_some_and(|known| known.http_addr != record.http_addr);
        let durability = if is_new || has_moved || has_other_http_addr {
            Durability::Synced
        } else {
            Durability::Buffered
        };

        // Another record may already have this address. There are two cases:
        // - A known node has moved there. The other node must then have moved away, so its address is now unknown.
        // - A new node has appeared there. The other node may have been wiped, and have joined again under a new id.
        //   Both records keep the address, because it is the evidence for that.
        if has_moved {
            for other in book.values_mut() {
                if other.grpc_addr == record.grpc_addr {
                    forget_address(other);
                }
            }
        }
        book.insert(record.id, record.clone());
        self.store(book, durability)
    }

    fn store(&self, book: BTreeMap<NodeId, NodeRecord>, durability: Durability) -> Result<()> {
        let stored = StoredPeers(book.values().cloned().collect());
        keys::write_node_record(&*self.engine, ADDRESS_BOOK, &stored, durability)?;
        // Update memory only after the write has succeeded.
        *self.records.write() = book;
        Ok(())
    }
}

fn forget_address(record: &mut NodeRecord) {
    record.grpc_addr.clear();
    record.http_addr.clear();
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use kvorum_rows::engine::{Engine, MemoryEngine};
    use kvorum_types::{ErrorKind, StoreId};

    fn peer(id: u64, address: &str) -> NodeRecord {
        NodeRecord {
            id: NodeId(id),
            store: StoreId(id.into()),
            grpc_addr: address.into(),
            http_addr: String::new(),
            zone: String::new(),
            version: String::new(),
        }
    }

    #[test]
    fn only_a_new_node_shares_the_address_of_another_one() {
        let peers = [peer(2, "b:1"), peer(3, "c:1")];
        let book =
            AddressBook::open(Arc::new(MemoryEngine::new()), NodeId(1), &peers).expect("opens");
        book.learn(&peer(3, "b:1")).expect("learns");
        book.learn(&peer(4, "b:1")).expect("learns");
        assert_eq!(book.all(), [peer(2, ""), peer(3, "b:1"), peer(4, "b:1")]);
    }

    #[test]
    fn callers_from_another_cluster_must_outnumber_three_or_more_members() {
        for (members, callers, is_detected) in [
            (1, 0, false),
            (1, 1, true),
            (2, 1, true),
            (3, 3, false),
            (3, 4, true),
        ] {
            let peers: Vec<_> = (2..=members).map(|id| peer(id, "a:1")).collect();
            let book =
                AddressBook::open(Arc::new(MemoryEngine::new()), NodeId(1), &peers).expect("opens");
            for caller in (1..=callers).chain(1..=callers) {
                book.identity_conflicts().record_foreign_caller(
                    ClusterId(9),
                    NodeId(caller),
                    "b:1",
                );
            }
            assert_eq!(
                book.foreign_cluster().is_some(),
                is_detected,
                "{members} members, {callers} callers"
            );
        }
    }

    #[test]
    fn new_stores_and_addresses_are_synced() {
        let engine = Arc::new(MemoryEngine::new());
        let book = AddressBook::open(engine.clone(), NodeId(1), &[]).expect("opens");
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
        assert_eq!(
            syncs(&NodeRecord {
                grpc_addr: "b:1".into(),
                ..first.clone()
            }),
            1,
            "a new address"
        );
        let newer = NodeRecord {
            grpc_addr: "b:1".into(),
            version: "2".into(),
            ..first.clone()
        };
        assert_eq!(syncs(&newer), 0, "only another version");
        let wiped = NodeRecord {
            store: StoreId(8),
            ..newer.clone()
        };
        assert_eq!(
            book.learn(&wiped).expect_err("wiped").kind,
            ErrorKind::Denied
        );
        let again = AddressBook::open(engine.clone(), NodeId(1), &[]).expect("opens");
        assert_eq!(again.all(), std::slice::from_ref(&newer));

        assert_eq!(
            again.forget(&[NodeId(1), NodeId(2)]).expect("forgets"),
            [NodeId(2)],
            "never itself"
        );
        assert_eq!(again.forget(&[NodeId(2)]).expect("forgets"), []);
        let again = AddressBook::open(engine.clone(), NodeId(1), std::slice::from_ref(&newer))
            .expect("opens");
        assert_eq!(again.all(), []);
        assert_eq!(
            again.learn(&newer).expect_err("removed").kind,
            ErrorKind::Denied
        );
    }
}
