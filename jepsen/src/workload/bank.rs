//! The `bank` workload: transfers between accounts in different shards, and reads of all accounts with
//! different methods of the client.

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use kvorum::client::{ReadAt, Record};
use kvorum::{Client, Error, ErrorKind};
use rand::RngExt;
use rand::rngs::SmallRng;

use super::outcome::{number, one_by_one};
use super::read_level::get_many;
use super::{KeySpace, RequestOutcome, Workload, WorkloadReadLevel, WorkloadRequest};
use crate::history::{Function, OpValue};

const ACCOUNTS: u32 = 8;
const OPENING_BALANCE: i64 = 50;
const MAX_AMOUNT: i64 = 20;
const INSUFFICIENT_BALANCE: &str = "insufficient balance";

pub struct BankWorkload {
    pub keys: KeySpace,
}

impl Workload for BankWorkload {
    fn opening(&self) -> Vec<WorkloadRequest> {
        let balances = accounts()
            .map(|account| (account, OPENING_BALANCE))
            .collect();
        vec![WorkloadRequest::new(
            Function::Write,
            OpValue::Map(balances),
        )]
    }

    fn next(&self, rng: &mut SmallRng) -> WorkloadRequest {
        if rng.random_ratio(2, 5) {
            return WorkloadRequest::new(Function::Read, OpValue::Nil);
        }
        let from = rng.random_range(0..ACCOUNTS);
        let to = (from + rng.random_range(1..ACCOUNTS)) % ACCOUNTS;
        let amount = rng.random_range(1..=MAX_AMOUNT);
        WorkloadRequest::new(
            Function::Transfer,
            OpValue::Transfer {
                from: account(from),
                to: account(to),
                amount,
            },
        )
    }

    fn perform<'a>(
        &'a self,
        client: &'a Client,
        request: &'a WorkloadRequest,
        level: WorkloadReadLevel,
    ) -> BoxFuture<'a, RequestOutcome> {
        Box::pin(async move {
            let done = match &request.value {
                OpValue::Map(balances) => open(client, &self.keys, balances).await,
                OpValue::Transfer { from, to, amount } => {
                    transfer(client, &self.keys, from, to, *amount).await
                }
                _ => read(client, &self.keys, level).await,
            };
            match done {
                Err(error)
                    if error.kind == ErrorKind::Invalid
                        && error.message == INSUFFICIENT_BALANCE =>
                {
                    RequestOutcome::Fail(INSUFFICIENT_BALANCE.into())
                }
                done => RequestOutcome::of(
                    request,
                    done.map(|(value, ts)| (value.unwrap_or(request.value.clone()), ts)),
                ),
            }
        })
    }

    fn final_reads(&self) -> Vec<WorkloadRequest> {
        // Read several times, because each read uses a random method of the client.
        vec![WorkloadRequest::new(Function::Read, OpValue::Nil); 6]
    }

    fn hot_key(&self) -> String {
        self.keys.key(&account(0))
    }
}

fn account(number: u32) -> String {
    format!("a{number}")
}

fn accounts() -> impl Iterator<Item = String> {
    (0..ACCOUNTS).map(account)
}

/// The value that a request returned, and its commit or snapshot timestamp. The value is `None` for writes
/// and transfers. The history then repeats the value of the request.
type BankResult = Result<(Option<OpValue>, Option<u64>), Error>;

async fn open(
    client: &Client,
    key_space: &KeySpace,
    balances: &BTreeMap<String, i64>,
) -> BankResult {
    let opened = client.transact(|txn| async move {
        for (account, amount) in balances {
            txn.put(key_space.key(account), amount.to_string())?;
        }
        Ok(())
    });
    Ok((None, Some(opened.await?.commit_ts.0)))
}

async fn transfer(
    client: &Client,
    key_space: &KeySpace,
    from: &str,
    to: &str,
    amount: i64,
) -> BankResult {
    let from = &key_space.key(from);
    let to = &key_space.key(to);
    let transferred = client.transact(|txn| async move {
        let balances_of_both = txn.get_many([from, to]).await?;
        let [payer, payee] = [
            balance(balances_of_both.first())?,
            balance(balances_of_both.get(1))?,
        ];
        if payer < amount {
            // An error inside the closure aborts the transaction before any write is sent.
            return Err(Error::invalid(INSUFFICIENT_BALANCE));
        }
        // There are two ways to change a balance: the client writes the new balance, or the store adds the
        // amount. Use each for half of the transfers.
        if amount % 2 == 0 {
            txn.put(from, (payer - amount).to_string())?;
            txn.put(to, (payee + amount).to_string())
        } else {
            txn.add(from, -amount)?;
            txn.add(to, amount)
        }
    });
    Ok((None, Some(transferred.await?.commit_ts.0)))
}

fn balance(record: Option<&Option<Record>>) -> Result<i64, Error> {
    match record {
        Some(Some(record)) => number(&record.value),
        _ => Err(Error::corrupt(
            "an account is missing, although accounts are never deleted",
        )),
    }
}

async fn read(client: &Client, key_space: &KeySpace, level: WorkloadReadLevel) -> BankResult {
    let keys: Vec<String> = accounts().map(|account| key_space.key(&account)).collect();
    let keys = &keys;
    let (records, at) = match rand::random_range(0..3) {
        _ if !level.is_linearizable() => {
            let values = get_many(client, keys, level.read_at(client).await?).await?;
            (values.records, values.at_ts)
        }
        0 => {
            let values = get_many(client, keys, ReadAt::Latest).await?;
            (values.records, values.at_ts)
        }
        1 => {
            let at = client.timestamp().await?;
            (client.snapshot(at).get_many(keys).await?, at)
        }
        _ => one_by_one(client, keys).await?,
    };
    let mut balances = BTreeMap::new();
    for (account, record) in accounts().zip(&records) {
        if let Some(record) = record {
            balances.insert(account, number(&record.value)?);
        }
    }
    Ok((Some(OpValue::Map(balances)), Some(at.0)))
}
