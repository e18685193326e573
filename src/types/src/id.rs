//! Ids of clusters, stores, nodes and shards.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Error, Result};

macro_rules! random_id {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
        pub struct $name(pub u128);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({self})", stringify!($name))
            }
        }

        impl FromStr for $name {
            type Err = Error;

            fn from_str(text: &str) -> Result<Self> {
                match u128::from_str_radix(text, 16) {
                    Ok(id) if text.len() == 32 => Ok(Self(id)),
                    _ => Err(Error::invalid(format!(
                        "{:?} is not a {} id: it must be 32 hexadecimal digits",
                        text.chars().take(64).collect::<String>(),
                        $what
                    ))),
                }
            }
        }
    };
}

random_id!(
    /// The id of a cluster: a random number that is generated when the cluster is created. Every node stores
    /// this id and compares it on each connection, so that nodes of different clusters reject each other.
    ClusterId,
    "cluster"
);
random_id!(
    /// The id of a data directory: a random number. If a known node id appears with a new store id, the
    /// node's data was wiped, including votes and log entries that it had acknowledged. Such a node is
    /// rejected.
    StoreId,
    "store"
);

macro_rules! number_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Default, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl From<u64> for $name {
            fn from(id: u64) -> Self {
                Self(id)
            }
        }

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

impl ShardId {
    /// The system shard, which stores the node registry, the shard catalogue and the timestamp ceiling.
    pub const SYSTEM: ShardId = ShardId(0);
}
