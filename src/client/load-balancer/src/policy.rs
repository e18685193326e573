//! The policies for choosing the replicas that serve reads.

use std::fmt;
use std::str::FromStr;

use kvorum_types::{Error, Result};

kvorum_types::named_enum! {
    /// A policy for choosing the replicas that serve reads. It affects latency and load, never consistency: a
    /// replica that can't tell whether its data is recent enough rejects the read, and the client tries another
    /// replica.
    #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
    pub enum ReadPolicy {
        /// The leader of the shard serves all reads. Other replicas are used only if the leader is unknown or
        /// fails.
        Leader = "leader",
        /// Reads are distributed evenly over all replicas, except those that are clearly worse than the others.
        #[default]
        Balanced = "balanced",
        /// Reads are distributed evenly over the replicas in the client's zone. If none of them is healthy,
        /// replicas in other zones are used, as with [`Balanced`](Self::Balanced).
        Nearest = "nearest",
    }
}

impl fmt::Display for ReadPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for ReadPolicy {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::from_name(text).ok_or_else(|| {
            let names = Self::ALL.map(Self::name).join(", ");
            Error::invalid(format!(
                "unknown read policy {text:?}; expected one of {names}"
            ))
        })
    }
}
