//! Measures changelog consumers while clients are writing.
//!
//! The latency of a delivery is the time from the acknowledgement of a write until a consumer receives its
//! value. Each value begins with the number of its write, so that the consumer can look up the time of the
//! acknowledgement. If the value arrives before the acknowledgement, the latency is recorded as 1 µs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kvorum::client::{ChangeEvent, ChangeStream, SubscribeOptions};
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::data::key;
use crate::load::{self, Load, Measurement};
use crate::system::System;
use crate::{KEYS, Result, VALUE_BYTES};

const PREFIX: &str = "bench/";
/// The maximum number of writes whose delivery latency is recorded in a measurement. Later writes are
/// ignored.
const MAX_WRITES: usize = 1 << 20;
/// How long a consumer waits for its next delivery. After this time, the measurement fails.
const TIMEOUT: Duration = Duration::from_secs(60);

enum EventStream {
    Kvorum(ChangeStream),
    Etcd(etcd_client::WatchStream),
}

impl EventStream {
    async fn open(system: &System, consumer: usize) -> Result<Self> {
        match system {
            System::Kvorum(clients, _) => Ok(Self::Kvorum(
                clients[0].subscribe(SubscribeOptions::prefix(PREFIX))?,
            )),
            System::Etcd(clients, _) => {
                let options = etcd_client::WatchOptions::new().with_prefix();
                let mut client = clients[consumer % clients.len()].clone();
                Ok(Self::Etcd(client.watch(PREFIX, Some(options)).await?))
            }
            System::EmptyCalls(_) => Err("the changelog can't be measured with empty calls".into()),
        }
    }

    /// Waits for the next event, and calls `each` for every value in it. Returns the number of values.
    async fn next(&mut self, mut each: impl FnMut(&[u8])) -> Result<u64> {
        let mut count = 0;
        match self {
            Self::Kvorum(stream) => {
                if let ChangeEvent::Changes(changes) = stream.recv().await?.event {
                    for value in changes
                        .changes
                        .iter()
                        .filter_map(|change| change.value.as_ref())
                    {
                        each(value);
                        count += 1;
                    }
                }
            }
            Self::Etcd(stream) => {
                let reply = stream.message().await?.ok_or("etcd has closed a watch")?;
                for kv in reply.events().iter().filter_map(etcd_client::Event::kv) {
                    each(kv.value());
                    count += 1;
                }
            }
        }
        Ok(count)
    }
}

/// The time at which each write was acknowledged, in microseconds since `began`. The time is 0 if the write
/// has not been acknowledged yet.
struct AckTimes {
    began: Instant,
    acknowledged_us: Vec<AtomicU64>,
    next: AtomicU64,
}

impl AckTimes {
    fn now_us(&self) -> u64 {
        self.began.elapsed().as_micros() as u64
    }
}

/// Measures changelog consumers while the load's clients write for the duration `length`. Each value that a
/// consumer receives counts as an operation.
pub async fn measure_live(
    system: &System,
    load: &Load,
    consumers: usize,
    length: Duration,
) -> Result<Measurement> {
    let began = Instant::now();
    let acknowledged_us = (0..MAX_WRITES).map(|_| AtomicU64::new(0)).collect();
    let times = Arc::new(AckTimes {
        began,
        acknowledged_us,
        next: AtomicU64::new(0),
    });
    let done = Arc::new(AtomicBool::new(false));
    let mut running = JoinSet::new();
    for consumer in 0..consumers {
        let stream = EventStream::open(system, consumer).await?;
        running.spawn(consume(stream, times.clone(), done.clone()));
    }
    // Give all subscriptions time to begin. Otherwise, some consumers would miss the first writes.
    tokio::time::sleep(Duration::from_millis(200)).await;
    let mut writing = JoinSet::new();
    let until = Instant::now() + length;
    for client in 0..load.clients {
        writing.spawn(write_values(system.clone(), client, times.clone(), until));
    }
    while let Some(written) = writing.join_next().await {
        written??;
    }
    done.store(true, Ordering::Relaxed);
    // This value tells the consumers to stop.
    system
        .put(0, key(0), value(u64::MAX, &mut SmallRng::seed_from_u64(0)))
        .await?;
    let mut measured = load::new_measurement()?;
    while let Some(latencies) = running.join_next().await {
        let latencies = latencies??;
        measured.attempts += latencies.len();
        measured.latencies.add(latencies)?;
    }
    measured.took = length;
    Ok(measured)
}

async fn write_values(
    system: System,
    client: usize,
    times: Arc<AckTimes>,
    until: Instant,
) -> Result<()> {
    let mut random = SmallRng::seed_from_u64(client as u64);
    while Instant::now() < until {
        let number = times.next.fetch_add(1, Ordering::Relaxed);
        let key = key(random.random_range(0..KEYS));
        system.put(client, key, value(number, &mut random)).await?;
        if let Some(acknowledged) = times.acknowledged_us.get(number as usize) {
            acknowledged.store(times.now_us(), Ordering::Relaxed);
        }
    }
    Ok(())
}

fn value(number: u64, random: &mut SmallRng) -> Bytes {
    let mut value = vec![0; VALUE_BYTES];
    random.fill_bytes(&mut value);
    value[..8].copy_from_slice(&number.to_be_bytes());
    value.into()
}

async fn consume(
    mut stream: EventStream,
    times: Arc<AckTimes>,
    done: Arc<AtomicBool>,
) -> Result<hdrhistogram::Histogram<u64>> {
    let mut latencies = load::histogram()?;
    let mut is_done = false;
    while !is_done {
        let delivery = stream.next(|value| {
            let number = value
                .first_chunk()
                .map_or(u64::MAX, |number| u64::from_be_bytes(*number));
            is_done |= number == u64::MAX && done.load(Ordering::Relaxed);
            if let Some(acknowledged) = times.acknowledged_us.get(number as usize) {
                let waited_us = match acknowledged.load(Ordering::Relaxed) {
                    0 => 0,
                    acknowledged_us => times.now_us().saturating_sub(acknowledged_us),
                };
                latencies.saturating_record(waited_us.max(1));
            }
        });
        tokio::time::timeout(TIMEOUT, delivery)
            .await
            .map_err(|_| "a consumer received nothing within the time limit")??;
    }
    Ok(latencies)
}
