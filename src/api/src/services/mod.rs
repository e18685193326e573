//! The gRPC services of a node. They validate requests, and pass them to the node or to its internal client,
//! which can reach all other nodes.

mod wire;

mod access;
mod changelog;
mod cluster;
mod index;
mod kv;
mod leases;
mod peer;
mod saga;
mod session;

mod streams;

/// Returns how many items fit into a message of `limit_bytes`, starting with the first item. The first item
/// always counts as fitting, even if it is too large.
fn count_fitting(sizes: impl IntoIterator<Item = usize>, limit_bytes: u64) -> usize {
    let mut total = 0;
    let fits = |(nth, size): &(usize, usize)| {
        total += *size as u64;
        *nth == 0 || total <= limit_bytes
    };
    sizes.into_iter().enumerate().take_while(fits).count()
}

pub use access::AccessService;
pub use changelog::ChangelogService;
pub use cluster::ClusterService;
pub use index::IndexService;
pub use kv::KvService;
pub use leases::LeaseService;
pub use peer::PeerService;
pub use saga::SagaService;
pub use streams::StreamingCalls;
pub use wire::{SESSION_PATH, receive_status, request_cost};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_fitting_respects_the_limit_but_returns_at_least_one() {
        assert_eq!(count_fitting([3, 3, 3], 9), 3);
        assert_eq!(count_fitting([3, 3, 3], 8), 2);
        assert_eq!(count_fitting([30, 3], 8), 1);
        assert_eq!(count_fitting([], 8), 0);
    }
}
