//! Ids of clusters, stores, nodes, shards, leases and requests.

use std::fmt;

use derive_more::{Display, From};
use serde::{Deserialize, Serialize};

use super::Timestamp;

/// The id of a lease.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct LeaseId(pub u64);

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

macro_rules! random_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
        #[derive(derive_more::Debug, Display)]
        #[debug("{}({_0:032x})", stringify!($name))]
        #[display("{_0:032x}")]
        pub struct $name(pub u128);
    };
}

random_id!(
    /// The id of a cluster: a random number that is generated when the cluster is created. Every node stores
    /// this id and compares it on each connection, so that nodes of different clusters reject each other.
    ClusterId
);
random_id!(
    /// The id of a data directory: a random number. If a known node id appears with a new store id, the
    /// node's data was wiped, including votes and log entries that it had acknowledged. Such a node is
    /// rejected.
    StoreId
);

macro_rules! number_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Default, From, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }
    };
}

number_id!(
    /// The id of a node. The cluster assigns it, and never reuses it. Zero is not a valid id.
    NodeId
);
number_id!(
    /// The id of a shard: a contiguous key range that is replicated by one Raft group. Shard 0 is the system
    /// shard.
    ShardId
);
number_id!(
    /// The configuration version of a shard. It increases with each change of the shard's range or replicas. If
    /// two copies of a shard's descriptor differ, the copy with the higher epoch is newer.
    Epoch
);

impl ShardId {
    /// The system shard, which stores the node registry, the shard catalogue and the timestamp ceiling.
    pub const SYSTEM: ShardId = ShardId(0);
}

/// The id of a request. Commands with the same id take effect only once, so a request can be retried (rule R8
/// in docs/architecture/rules.md).
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    Hash,
    PartialOrd,
    Ord,
    derive_more::Debug,
    Display,
    Serialize,
    Deserialize,
)]
#[debug("{seen_ts}-{unique:032x}")]
#[display("{seen_ts}-{unique:032x}")]
pub struct RequestId {
    /// The newest oracle timestamp that the client had received when it created the id. It never comes from
    /// the client's own clock. All effects of the request have later commit timestamps. If a key has not
    /// changed since this timestamp, no earlier attempt can have written it.
    pub seen_ts: Timestamp,
    /// A number that distinguishes requests with the same `seen_ts`. It contains random bits, so that clients
    /// don't choose the same number.
    pub unique: u128,
}

/// The id of a transaction. Its `seen_ts` is the start timestamp.
pub type TxnId = RequestId;

/// The number by which people refer to a transaction. With its whole id, another client could commit or abort it, so this
/// is only half of the id's random bits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Display)]
#[display("{_0:012x}")]
pub struct PublicTxnId(u64);

impl PublicTxnId {
    const BITS: u32 = 48;

    /// Returns the number of the transaction whose id has this [`unique`](RequestId::unique) part.
    pub fn of(unique: u128) -> Self {
        Self(unique as u64 % (1 << Self::BITS))
    }
}

impl std::str::FromStr for PublicTxnId {
    type Err = crate::Error;

    fn from_str(text: &str) -> crate::Result<Self> {
        match u64::from_str_radix(text, 16) {
            Ok(number) if text.len() == Self::BITS as usize / 4 => Ok(Self(number)),
            _ => Err(crate::Error::invalid(format!(
                "{} is not the id of a transaction, which has 12 hexadecimal digits. Nothing was done: copy it from \
                 `kvorum locks`",
                crate::printable(text.as_bytes())
            ))),
        }
    }
}
