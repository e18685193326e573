//! Measures query indexes: how much they slow down writes, how far they lag behind the writes, and how fast
//! they catch up.
//!
//! Only kvorum is measured, because etcd has no indexes. Each measurement creates its indexes first, and
//! drops them at the end. The clients write JSON objects.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kvorum::Client;
use kvorum::client::{Freshness, HaltedRow, IndexKind, IndexPhase, IndexSpec, RowErrorPolicy};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::data::key;
use crate::load::{self, IndexLoad, Load, Measurement};
use crate::servers::{TIMEOUT, wait_for};
use crate::system::System;
use crate::{KEYS, Result, VALUE_BYTES};

/// The number of writes that are made while an index is halted. The index then has to process them.
const BACKLOG: u64 = 30_000;
/// The key of a value that is not JSON, and therefore halts an index.
const BAD_KEY: &str = "bench/~bad";

fn client(system: &System) -> Result<&Client> {
    match system {
        System::Kvorum(clients, _) => Ok(clients.first().ok_or("no client")?),
        System::Etcd(..) | System::EmptyCalls(_) => Err("only kvorum has indexes".into()),
    }
}

/// Returns the definitions of all indexes. A measurement with fewer indexes uses the first ones.
fn specs() -> Vec<IndexSpec> {
    let index =
        |name: &str, kind: IndexKind| IndexSpec::new(name, kind).prefix("bench/").on("$.team");
    vec![
        index("bench_value", IndexKind::Value).on("$.number"),
        index("bench_count", IndexKind::Count),
        index("bench_sum", IndexKind::Sum).measure("$.score"),
        index("bench_min", IndexKind::Min).measure("$.score"),
        // Not a unique index, which would also take part in each write.
        index("bench_second_value", IndexKind::Value).on("$.number"),
    ]
}

/// Returns a JSON object with a random team (one of 100) and a random score.
pub fn row(number: u64, random: &mut SmallRng) -> Bytes {
    let team = random.random_range(0..100);
    let score = random.random_range(0..10_000);
    let mut row =
        format!("{{\"number\":{number},\"team\":\"team {team}\",\"score\":{score},\"more\":\"");
    let filled = VALUE_BYTES.saturating_sub(row.len() + 2);
    row.extend((0..filled).map(|_| char::from(random.random_range(b'a'..=b'z'))));
    row.push_str("\"}");
    row.into()
}

async fn create_and_wait(client: &Client, specs: &[IndexSpec]) -> Result<()> {
    for spec in specs {
        client.indexes().create(spec.clone()).await?;
    }
    for spec in specs {
        wait_for("an index to be built", async || {
            let record = client
                .indexes()
                .status(&spec.name)
                .await?
                .map(|status| status.record);
            Ok(record.filter(|record| record.active.is_some()))
        })
        .await?;
    }
    Ok(())
}

async fn drop_and_wait(client: &Client, specs: &[IndexSpec]) -> Result<()> {
    for spec in specs {
        client.indexes().delete(&spec.name).await?;
    }
    for spec in specs {
        wait_for("an index to be deleted", async || {
            Ok(client
                .indexes()
                .status(&spec.name)
                .await?
                .is_none()
                .then_some(()))
        })
        .await?;
    }
    Ok(())
}

pub async fn measure(
    system: &System,
    load: &Load,
    index_load: IndexLoad,
    length: Duration,
) -> Result<Measurement> {
    let client = client(system)?;
    let count = match index_load {
        IndexLoad::Puts(count) | IndexLoad::OwnWrites(count) => count,
        IndexLoad::CatchUp => return catch_up(system, load).await,
    };
    let specs: Vec<IndexSpec> = specs().into_iter().take(count).collect();
    create_and_wait(client, &specs).await?;
    let measured = match index_load {
        IndexLoad::OwnWrites(_) => own_writes(system, load, length).await?,
        IndexLoad::Puts(_) | IndexLoad::CatchUp => puts(system, load.clients, None, length).await?,
    };
    drop_and_wait(client, &specs).await?;
    Ok(measured)
}

/// Writes random rows with `clients` clients. If `pause` is set, each client starts one write per `pause`.
/// Otherwise, it writes without pauses.
async fn puts(
    system: &System,
    clients: usize,
    pause: Option<Duration>,
    length: Duration,
) -> Result<Measurement> {
    let began = Instant::now();
    let next = Arc::new(AtomicU64::new(0));
    let mut writing: JoinSet<Result<Measurement>> = JoinSet::new();
    for client in 0..clients {
        let system = system.clone();
        let next = next.clone();
        writing.spawn(async move {
            let mut random = SmallRng::seed_from_u64(client as u64);
            let mut measured = load::new_measurement()?;
            let mut due = Instant::now();
            while began.elapsed() < length {
                if let Some(pause) = pause {
                    // A slow write can delay several later ones. Catch up on at most one of them, and skip
                    // the rest.
                    due = (due + pause).max(Instant::now() - pause);
                    tokio::time::sleep_until(due).await;
                }
                let number = next.fetch_add(1, Ordering::Relaxed);
                let key = key(random.random_range(0..KEYS));
                let value = row(number, &mut random);
                let from = Instant::now();
                system.put(client, key, value).await?;
                measured.attempts += 1;
                measured
                    .latencies
                    .saturating_record(from.elapsed().as_micros() as u64);
            }
            Ok(measured)
        });
    }
    let mut measured = load::new_measurement()?;
    while let Some(joined) = writing.join_next().await {
        let client = joined??;
        measured.attempts += client.attempts;
        measured.latencies.add(client.latencies)?;
    }
    measured.took = began.elapsed();
    Ok(measured)
}

/// Measures queries whose results must reflect the client's last write.
///
/// One client writes a row, and then queries an index, which must include this write. The latency is the time
/// from the acknowledgement of the write to the result. Meanwhile, other clients write at 80 % of their
/// maximum rate, which is measured first.
async fn own_writes(system: &System, load: &Load, length: Duration) -> Result<Measurement> {
    let free = puts(system, load.clients, None, length / 2).await?;
    let each = free
        .took
        .mul_f64(load.clients as f64 / free.attempts.max(1) as f64 / 0.8);
    let writing = {
        let system = system.clone();
        let clients = load.clients;
        tokio::spawn(async move { puts(&system, clients, Some(each), length).await })
    };
    let client = client(system)?;
    let mut measured = load::new_measurement()?;
    let mut random = SmallRng::seed_from_u64(u64::MAX);
    let began = Instant::now();
    for number in 0.. {
        if began.elapsed() >= length {
            break;
        }
        let written = client
            .put(key(number % KEYS), row((1 << 40) + number, &mut random))
            .await?;
        let from = Instant::now();
        let page = client
            .query("bench_value")
            .limit(1)
            .freshness(Freshness::OwnWrites)
            .page()
            .await?;
        if page.watermark < written.commit_ts {
            return Err("the result of a query doesn't include the client's own write".into());
        }
        measured.attempts += 1;
        measured
            .latencies
            .saturating_record(from.elapsed().as_micros() as u64);
    }
    measured.took = began.elapsed();
    writing.await??;
    Ok(measured)
}

/// Measures how fast an index processes many changes.
///
/// The index is first halted by a value that is not JSON. Clients then make many writes. The measurement
/// begins when the index is resumed, and ends when the index includes all of these writes. The average time
/// per write is recorded as the latency.
async fn catch_up(system: &System, load: &Load) -> Result<Measurement> {
    let client = client(system)?;
    let spec = IndexSpec::new("bench_late", IndexKind::Value)
        .prefix("bench/")
        .on("$.team")
        .on("$.number")
        .on_error(RowErrorPolicy::Halt);
    // The other loads have written values that are not JSON. Replace them, because they would halt the index.
    load::write_round_robin(system, load.clients, KEYS, row).await?;
    create_and_wait(client, std::slice::from_ref(&spec)).await?;
    client.put(BAD_KEY, "not JSON").await?;
    wait_for("the index to halt", async || {
        let status = client.indexes().status(&spec.name).await?;
        let halted = |status: &kvorum::client::IndexStatus| {
            status
                .progress
                .iter()
                .any(|progress| progress.phase == IndexPhase::Halted)
        };
        Ok(status.filter(halted).map(|_| ()))
    })
    .await?;
    load::write_round_robin(system, load.clients, BACKLOG, row).await?;
    let end = client.timestamp().await?;
    let began = Instant::now();
    client.indexes().resume(&spec.name, HaltedRow::Skip).await?;
    client
        .with_deadline(TIMEOUT)
        .query(&spec.name)
        .limit(1)
        .allow_incomplete()
        .at_least(end)
        .page()
        .await?;
    let mut measured = load::new_measurement()?;
    measured.took = began.elapsed();
    measured.attempts = BACKLOG;
    let each_us = (measured.took.as_micros() as u64 / measured.attempts.max(1)).max(1);
    measured.latencies.record_n(each_us, measured.attempts)?;
    drop_and_wait(client, std::slice::from_ref(&spec)).await?;
    client.delete(BAD_KEY).await?;
    Ok(measured)
}
