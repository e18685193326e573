//! A bank with several accounts. Clients transfer money at the same time, and the total never changes.
//!
//! ```text
//! cargo run --package kvorum-examples --example bank -- 127.0.0.1:7400
//! ```
//!
//! Each transfer is a transaction, which reads two accounts, checks the balance, and writes both accounts. If
//! the cluster has several shards, the two accounts are usually in different shards. Meanwhile, an auditor
//! repeatedly reads all accounts at a single timestamp, and checks their total.

use futures::future::{try_join, try_join_all};
use kvorum::Client;
use kvorum::client::{Record, Snapshot, Txn};
use rand::RngExt;

const ACCOUNTS: u8 = 16;
const OPENING: i64 = 100;
const TELLERS: usize = 8;
const TRANSFERS: usize = 25;
const AUDITS: usize = 10;

#[tokio::main]
async fn main() -> kvorum::Result<()> {
    let endpoints: Vec<String> = std::env::args().skip(1).collect();
    let client = if endpoints.is_empty() {
        Client::from_env().await?
    } else {
        Client::connect(endpoints).await?
    };

    // One transaction opens all accounts, so other clients see either none or all of them.
    let opened = client
        .transact(async |txn| {
            (0..ACCOUNTS).try_for_each(|nth| txn.put(account(nth), OPENING.to_string()))
        })
        .await?;
    println!("opened {ACCOUNTS} accounts at {}", opened.commit_ts);

    let tellers = try_join_all((0..TELLERS).map(|_| teller(client.clone())));
    let (done, ()) = try_join(tellers, auditor(&client)).await?;
    let (made, attempts) = done
        .iter()
        .fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
    println!(
        "{made} of {} transfers made, in {attempts} attempts",
        TELLERS * TRANSFERS
    );

    let total = total(&client.snapshot(client.timestamp().await?)).await?;
    println!("the total is correct: {total}");
    Ok(())
}

/// Returns the key of an account. Each key begins with a different byte, so that a cluster with several
/// shards distributes the accounts over them.
fn account(nth: u8) -> Vec<u8> {
    [&[nth * 16][..], format!("bank/account/{nth:02}").as_bytes()].concat()
}

/// Makes transfers. Returns the number of successful transfers, and the total number of attempts.
async fn teller(client: Client) -> kvorum::Result<(usize, u32)> {
    let mut made = 0;
    let mut attempts = 0;
    for _ in 0..TRANSFERS {
        let (from, to, amount) = {
            let mut random = rand::rng();
            let from = random.random_range(0..ACCOUNTS);
            let to = (from + random.random_range(1..ACCOUNTS)) % ACCOUNTS;
            (from, to, random.random_range(1..=60))
        };
        let done = client
            .transaction()
            .label(format!("transfer from {from} to {to}"))
            .run(|txn| transfer(txn, from, to, amount))
            .await?;
        made += usize::from(done.value);
        attempts += done.attempts;
    }
    Ok((made, attempts))
}

/// Transfers an amount, or returns `false` if the balance is too low. After a conflict, the client library
/// calls this function again.
async fn transfer(txn: Txn, from: u8, to: u8, amount: i64) -> kvorum::Result<bool> {
    let held = txn.get_many([account(from), account(to)]).await?;
    let payer = balance(&held[0])?;
    let payee = balance(&held[1])?;
    if payer < amount {
        return Ok(false);
    }
    txn.put(account(from), (payer - amount).to_string())?;
    txn.put(account(to), (payee + amount).to_string())?;
    Ok(true)
}

async fn auditor(client: &Client) -> kvorum::Result<()> {
    for _ in 0..AUDITS {
        total(&client.snapshot(client.timestamp().await?)).await?;
    }
    println!("{AUDITS} audits during the transfers found the correct total");
    Ok(())
}

/// Returns the total of all accounts in a snapshot, or an error if it differs from the initial total.
async fn total(snapshot: &Snapshot) -> kvorum::Result<i64> {
    let mut total = 0;
    for record in snapshot.get_many((0..ACCOUNTS).map(account)).await? {
        total += balance(&record)?;
    }
    if total != i64::from(ACCOUNTS) * OPENING {
        return Err(kvorum::Error::corrupt(format!(
            "the accounts contain {total} at timestamp {}",
            snapshot.at()
        )));
    }
    Ok(total)
}

fn balance(record: &Option<Record>) -> kvorum::Result<i64> {
    match record {
        Some(record) => record.counter(),
        None => Err(kvorum::Error::corrupt("an account is missing")),
    }
}
