//! A client process that makes plain unary gRPC calls, to etcd or to kvorum. It has one connection.
//!
//! A transaction reads its keys with one call. A second call writes them, unless they have changed.

use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::{Parser, ValueEnum};
use etcd_client::{Compare, CompareOp, GetOptions, Txn, TxnOp, TxnOpResponse};
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::processes::print_report;
use super::{KEYS, OverviewLoad, SCANNED_ROWS};
use crate::Result;
use crate::data::{key, random_bytes};
use kvorum_protocol::{convert, v1};
use kvorum_types::ErrorKind;

/// The first argument with which the benchmark runs itself as such a client.
pub const COMMAND: &str = "grpc-client";
/// etcd allows 128 operations in a transaction.
const PUTS_PER_TXN: usize = 125;

#[derive(Clone, Copy, ValueEnum)]
enum Api {
    Kvorum,
    Etcd,
}

#[derive(Parser, Clone)]
pub struct ClientArgs {
    api: Api,
    load: OverviewLoad,
    #[arg(long)]
    endpoints: String,
    #[arg(long)]
    clients: usize,
    #[arg(long)]
    keys: u64,
    #[arg(long)]
    value_bytes: usize,
    #[arg(long)]
    seconds: u64,
}

#[derive(Clone)]
enum Stub {
    Kvorum(Box<v1::kv_client::KvClient<Channel>>),
    Etcd(Box<etcd_client::KvClient>),
}

pub async fn fill_etcd(endpoint: &str, value_bytes: usize) -> Result<()> {
    let mut client = etcd_client::Client::connect([endpoint], None).await?;
    let mut random = SmallRng::seed_from_u64(0);
    for numbers in Vec::from_iter(0..KEYS).chunks(PUTS_PER_TXN) {
        let put =
            |number: &u64| TxnOp::put(key(*number), random_bytes(&mut random, value_bytes), None);
        client
            .txn(Txn::new().and_then(Vec::from_iter(numbers.iter().map(put))))
            .await?;
    }
    Ok(())
}

/// Runs the load, and prints its report.
pub async fn run(args: ClientArgs) -> Result<()> {
    // A client that doesn't know the shards uses any node.
    let endpoint = args.endpoints.split(',').choose(&mut rand::rng());
    let endpoint = endpoint.ok_or("there is no endpoint")?;
    let stub = match args.api {
        Api::Kvorum => {
            let channel = Channel::from_shared(format!("http://{endpoint}"))?
                .connect()
                .await?;
            Stub::Kvorum(Box::new(v1::kv_client::KvClient::new(channel)))
        }
        Api::Etcd => Stub::Etcd(Box::new(
            etcd_client::Client::connect([endpoint], None)
                .await?
                .kv_client(),
        )),
    };

    let began = Instant::now();
    let end = began + Duration::from_secs(args.seconds);
    let callers: JoinSet<_> = (0..args.clients)
        .map(|_| call_until(stub.clone(), args.clone(), end))
        .collect();
    print_report(callers, began).await
}

/// Returns the latency of each operation, in microseconds.
async fn call_until(mut stub: Stub, args: ClientArgs, end: Instant) -> Result<Vec<u64>> {
    let mut random = SmallRng::seed_from_u64(rand::random());
    let mut latencies_us = Vec::new();
    while Instant::now() < end {
        let began = Instant::now();
        let number = random.random_range(0..args.keys);
        let mut value = || random_bytes(&mut random, args.value_bytes);
        match args.load {
            OverviewLoad::Get => stub.get(key(number)).await?,
            OverviewLoad::Put => stub.put(key(number), value()).await?,
            OverviewLoad::Scan => stub.scan(key(number), key(number + SCANNED_ROWS)).await?,
            OverviewLoad::Rmw => {
                let keys = [number / 2, number / 2 + args.keys / 2].map(key);
                let value = value();
                while !stub.try_rewrite(&keys, &value).await? {}
            }
        }
        latencies_us.push(began.elapsed().as_micros() as u64);
    }
    Ok(latencies_us)
}

impl Stub {
    async fn get(&mut self, key: String) -> Result<()> {
        let exists = match self {
            Self::Kvorum(kv) => {
                let request = v1::GetRequest {
                    key: key.into(),
                    ..Default::default()
                };
                kv.get(request).await?.into_inner().record.is_some()
            }
            Self::Etcd(kv) => !kv.get(key, None).await?.kvs().is_empty(),
        };
        Ok(exists.then_some(()).ok_or("a key is missing")?)
    }

    async fn put(&mut self, key: String, value: Bytes) -> Result<()> {
        match self {
            Self::Kvorum(kv) => {
                kv.put(v1::PutRequest {
                    key: key.into(),
                    value,
                    ..Default::default()
                })
                .await?;
            }
            Self::Etcd(kv) => {
                kv.put(key, value, None).await?;
            }
        }
        Ok(())
    }

    /// Reads a range. With a limit instead of an end, etcd would count all remaining keys.
    async fn scan(&mut self, start: String, end: String) -> Result<()> {
        match self {
            Self::Kvorum(kv) => {
                let request = v1::ScanRequest {
                    start: start.into(),
                    end: Some(end.into()),
                    ..Default::default()
                };
                let mut replies = kv.scan(request).await?.into_inner();
                while replies.message().await?.is_some() {}
            }
            Self::Etcd(kv) => {
                kv.get(start, Some(GetOptions::new().with_range(end)))
                    .await?;
            }
        }
        Ok(())
    }

    /// Reads and overwrites two keys in a transaction. Returns `false` after a conflict.
    async fn try_rewrite(&mut self, keys: &[String; 2], value: &Bytes) -> Result<bool> {
        match self {
            Self::Kvorum(kv) => rewrite_in_kvorum(kv, keys, value).await,
            Self::Etcd(kv) => rewrite_in_etcd(kv, keys, value).await,
        }
    }
}

async fn rewrite_in_kvorum(
    kv: &mut v1::kv_client::KvClient<Channel>,
    keys: &[String; 2],
    value: &Bytes,
) -> Result<bool> {
    let keys = Vec::from(keys.clone().map(Bytes::from));
    let read = kv.get_many(v1::GetManyRequest {
        keys: keys.clone(),
        ..Default::default()
    });
    let put = |key: &Bytes| {
        let step = v1::PutStep {
            key: key.clone(),
            value: value.clone(),
            ..Default::default()
        };
        v1::Write {
            write: Some(v1::write::Write::Put(step)),
        }
    };
    let commit = v1::CommitRequest {
        start_ts: read.await?.into_inner().at_ts,
        writes: keys.iter().map(put).collect(),
        read_keys: keys,
        ..Default::default()
    };
    match kv.commit(commit).await {
        Ok(_) => Ok(true),
        Err(status) if convert::error_from_status(&status).kind == ErrorKind::Conflict => Ok(false),
        Err(status) => Err(status.into()),
    }
}

async fn rewrite_in_etcd(
    kv: &mut etcd_client::KvClient,
    keys: &[String; 2],
    value: &Bytes,
) -> Result<bool> {
    let read = kv.txn(Txn::new().and_then(keys.clone().map(|key| TxnOp::get(key, None))));
    let mut conditions = Vec::new();
    for response in read.await?.op_responses() {
        let TxnOpResponse::Get(found) = response else {
            return Err("etcd has answered a get with another operation".into());
        };
        let record = found.kvs().first().ok_or("a key is missing")?;
        conditions.push(Compare::mod_revision(
            record.key(),
            CompareOp::Equal,
            record.mod_revision(),
        ));
    }
    let puts = keys.clone().map(|key| TxnOp::put(key, value.clone(), None));
    Ok(kv
        .txn(Txn::new().when(conditions).and_then(puts))
        .await?
        .succeeded())
}
