//! The accounts for work that no user of this node pays for.
//!
//! Each has a share, like the account of a user. It also has a *guarantee*: while it uses less than that, a reservation of
//! any size succeeds. So users can slow this work down, but never stop it, and no piece of it is too large. Beyond the
//! guarantee, small reservations may use free memory up to half of the pool, so that they don't wait for a large one.
//!
//! Work that waits for other work must have another account. Otherwise, the coordinators of two nodes could each hold the
//! memory that the other's participant needs. Replication, cleanup and recovery reserve nothing here.

/// A kind of the node's own work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OwnWork {
    /// The commits that the node coordinates for its own background work, and that of its features.
    Commits,
    /// The node's parts of the transactions that other nodes coordinate.
    Participants,
    /// The requests that other nodes send in sessions for their background work.
    PeerRequests,
}

impl OwnWork {
    pub(crate) const COUNT: usize = 3;
}

/// Returns the guarantee of each account.
pub(crate) fn guaranteed_bytes(pool_bytes: usize) -> usize {
    pool_bytes / 16
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MemoryAccount, MemoryLimit, Purpose, Reservation};
    use kvorum_types::Result;

    const MIB: usize = 1 << 20;

    fn reserve(account: &MemoryAccount, size_bytes: usize) -> Result<Reservation> {
        let mut memory = account.reservation(Purpose::Requests);
        memory.grow(size_bytes)?;
        Ok(memory)
    }

    fn fill(account: &MemoryAccount) -> Vec<Reservation> {
        std::iter::from_fn(|| reserve(account, MIB).ok()).collect()
    }

    #[test]
    fn own_work_has_a_share() {
        let limit = MemoryLimit::new(256 * MIB);
        assert_eq!(fill(limit.own_account(OwnWork::Commits)).len(), 128);
    }

    #[test]
    fn each_kind_continues_within_the_pool_when_users_have_taken_their_shares() {
        let limit = MemoryLimit::new(256 * MIB);
        let _users = ["a", "b", "c"].map(|user| fill(&limit.user_account(user)));
        let held = [
            OwnWork::Commits,
            OwnWork::Participants,
            OwnWork::PeerRequests,
        ]
        .map(|work| fill(limit.own_account(work)));
        assert_eq!(held.each_ref().map(Vec::len), [16; OwnWork::COUNT]);
        assert_eq!(limit.used_bytes(Purpose::Requests), 256 * MIB);

        assert!(reserve(&limit.user_account("d"), 1024).is_ok());
        let commits = limit.own_account(OwnWork::Commits);
        assert!(reserve(commits, 1024).is_err(), "the pool is full");
    }

    #[test]
    fn small_work_passes_a_large_piece_but_stays_within_the_pool() {
        let limit = MemoryLimit::new(256 * MIB);
        let _users = ["a", "b", "c"].map(|user| fill(&limit.user_account(user)));
        let commits = limit.own_account(OwnWork::Commits);
        let _large = reserve(commits, 40 * MIB).expect("the account is unused");
        let small = Vec::from_iter(std::iter::from_fn(|| reserve(commits, MIB / 16).ok()));
        assert_eq!(small.len(), 8 * 16);
        assert_eq!(limit.used_bytes(Purpose::Requests), 256 * MIB);
    }

    #[test]
    fn work_that_exceeds_any_share_runs_alone() {
        let limit = MemoryLimit::new(64 * MIB);
        let account = limit.own_account(OwnWork::Commits);
        let _first = reserve(account, 40 * MIB).expect("the account is unused");
        let error = reserve(account, 40 * MIB).err().expect("refused");
        assert!(error.overloaded, "{error}");
    }
}
