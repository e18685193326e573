//! The load balancer for reads: chooses the replica that serves each read. It does no I/O and reads no clock.
//!
//! A [`Balancer`] belongs to one client. The caller reports when a read was sent and how it ended, and asks
//! for a node before each attempt. The time (`now_us`, from any monotonic clock) and a random number are
//! arguments.
//!
//! # The rules
//!
//! - **The better one of two random nodes** (`replica_selection`). The client draws two nodes, and chooses the
//!   first one unless it is clearly worse than the second. A node that is only twice as slow is not clearly
//!   worse. If such differences counted, the leader would get most of the reads, because it replies twice as
//!   fast as a follower. In addition, all clients with the same information would choose the same node.
//! - **Reports by the cluster.** A client that reads once per second can't detect that a node stalls half of
//!   the time, but other nodes can. Every reply lists the nodes that the cluster considers slow
//!   ([`Balancer::slow_nodes_reported`]). The client uses these nodes only if no other healthy replica is
//!   available, or if most replicas are slow and the few fast ones are much busier. So a wrong report costs
//!   capacity, but not availability.
//! - **Old measurements lose weight.** Clients stop using a node that looks bad, so they get no new
//!   measurements from it. To give the node another chance, its bad measurements lose weight with time. In
//!   this way, a bad node can become as attractive as the other nodes, but not more.
//! - **Bad nodes are ejected** (`node_stats`) if their reads keep failing, or if they are much slower than
//!   the other replicas. An ejected node serves no reads. Instead, the client sends it copies of some reads
//!   as probes, and ignores the values that they return. After enough fast and successful probes, the node
//!   serves reads again.
//! - **The mean latency is a mean over time, not over reads.** Example: a node stalls for 50 ms during one
//!   read, and then serves fifty reads in the next 50 ms. The mean over the reads is only 2 ms, although the
//!   node stalled half of the time.
//! - **A replica is always chosen.** If all replicas were tried or ejected, one of them is used anyway.

#![allow(missing_docs, reason = "an internal crate")]
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod explain;
mod hedge;
mod node_stats;
mod policy;
mod replica_selection;
mod tuning;

pub use hedge::{HedgeAfter, HedgeBudget};
pub use node_stats::{ReadFailure, ReadOutcome};
pub use policy::ReadPolicy;
pub use replica_selection::{Balancer, Candidate, Selection};

#[cfg(test)]
mod model;
#[cfg(test)]
mod model_gossip;
#[cfg(test)]
mod model_tests;
#[cfg(test)]
mod tests;
