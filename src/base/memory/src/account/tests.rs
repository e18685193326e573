//! Tests of the shares and quotas of accounts.

use super::*;
use crate::Reservation;
use kvorum_types::ErrorKind;

const MIB: usize = 1 << 20;

/// Reserves pieces of `piece_bytes` until one is refused.
fn fill(account: &MemoryAccount, piece_bytes: usize) -> Vec<Reservation> {
    let piece = || {
        let mut piece = account.reservation(Purpose::Results);
        piece.grow(piece_bytes).ok().map(|()| piece)
    };
    std::iter::from_fn(piece).collect()
}

#[test]
fn an_account_gets_half_of_what_the_others_leave() {
    let limit = MemoryLimit::new(256 * MIB);
    let held = ["a", "b", "c"].map(|user| fill(&limit.user_account(user), MIB));
    assert_eq!(held.each_ref().map(Vec::len), [128, 64, 16]);
    assert_eq!(limit.used_bytes(Purpose::Results), 208 * MIB);
    drop(held);
    assert_eq!(limit.used_bytes(Purpose::Results), 0);
}

#[test]
fn small_calls_pass_when_many_accounts_have_used_up_their_shares() {
    let limit = MemoryLimit::new(256 * MIB);
    let accounts: Vec<_> = (0..30).map(|_| limit.connection_account()).collect();
    let _held = [MIB, 16 * 1024].map(|piece| {
        accounts
            .iter()
            .map(|it| fill(it, piece))
            .collect::<Vec<_>>()
    });
    let mut other = limit.connection_account().reservation(Purpose::Requests);
    other.grow(64 * 1024).expect("a small call");
    let error = other.grow(MIB).expect_err("a large call");
    assert!(error.overloaded && error.retry_after_ms > 0, "{error}");
    limit
        .node_account()
        .reservation(Purpose::Results)
        .grow(64 * MIB)
        .expect("the node's own work");
}

#[test]
fn a_call_that_can_never_fit_is_invalid() {
    let mut memory = MemoryLimit::new(256 * MIB)
        .user_account("a")
        .reservation(Purpose::Requests);
    assert_eq!(
        memory.grow(129 * MIB).map_err(|error| error.kind),
        Err(ErrorKind::Invalid)
    );
}

#[test]
fn a_call_above_the_quota_runs_alone() {
    let account = MemoryLimit::new(256 * MIB).user_account("a");
    account.set_quota(MIB);
    assert_eq!(fill(&account, 20 * MIB).len(), 1);
}

#[tokio::test]
async fn a_waiter_gets_the_memory_that_is_returned() {
    let account = MemoryLimit::new(256 * MIB).user_account("a");
    let held = fill(&account, MIB);
    let mut waiter = account.reservation(Purpose::Results);
    waiter
        .grow_within(MIB, Duration::ZERO)
        .await
        .expect_err("the share is used up");
    let (grown, ()) = tokio::join!(biased; waiter.grow_within(MIB, Duration::from_secs(60)), async { drop(held) });
    grown.expect("the memory was returned");
}
