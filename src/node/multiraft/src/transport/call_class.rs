//! The classes of calls between nodes.

use kvorum_types::{Error, Result};

kvorum_types::named_enum! {
    /// Each class has its own limit of concurrent calls on a connection. A call that waits for another call must be in
    /// another class, or it could take the capacity that this call needs.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub enum PeerCallClass {
        /// Votes, heartbeats and other messages of Raft.
        Raft = "Raft",
        Timestamps = "timestamps",
        /// Read indexes and closed timestamps.
        Reads = "reads",
        /// Requests of transactions that never wait for a lock.
        Transactions = "transactions",
        WaitingTransactions = "waiting transactions",
        /// Lists of the commands of many transactions.
        TransactionLists = "lists of transactions",
        /// Writes to the system keyspace, which can wait for locks.
        SystemWrites = "system writes",
        /// Short questions about a node or the cluster.
        Status = "status",
        Placement = "placement",
        /// Work on whole replicas, such as checksums.
        Maintenance = "maintenance",
        Access = "access rules",
        /// Calls of features that fit neither of the next two classes.
        Features = "features",
        /// Reads for clients, which can wait until a feature's rows are up to date.
        FeatureReads = "reads of features",
        /// The background work of features.
        FeatureUpdates = "updates of features",
    }
}

/// The field `group` of a call's frame has the class above this bit, and the number of the call below it.
const CLASS_SHIFT: u32 = 32;

/// Identifies a kind of call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CallId {
    pub class: PeerCallClass,
    /// Unique among all classes.
    pub number: u32,
}

impl CallId {
    pub(crate) fn encode(self) -> u64 {
        (self.class as u64) << CLASS_SHIFT | u64::from(self.number)
    }

    pub(crate) fn decode(group: u64) -> Result<Self> {
        let class_index = (group >> CLASS_SHIFT) as usize;
        let Some(&class) = PeerCallClass::ALL.get(class_index) else {
            return Err(Error::invalid(format!(
                "{group} is not a valid kind of call"
            )));
        };
        Ok(Self {
            class,
            number: group as u32,
        })
    }
}
