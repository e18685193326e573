//! Measures changelog consumers in two situations: while clients are writing, and while the consumers catch
//! up on many earlier writes.
//!
//! The latency of a delivery is the time from the acknowledgement of a write until a consumer receives its
//! value. Each value begins with the number of its write, so that the consumer can look up the time of the
//! acknowledgement. If the value arrives before the acknowledgement, the latency is recorded as 1 µs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kvorum::client::{ChangeEvent, ChangeStream, Since, SubscribeOptions, Timestamp};
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::data::key;
use crate::load::{self, Load, Measurement};
use crate::system::{ChangelogPosition, System};
use crate::{KEYS, Result, VALUE_BYTES};

const PREFIX: &str = "bench/";
/// The maximum number of writes whose delivery latency is recorded in a measurement. Later writes are
/// ignored.
const MAX_WRITES: usize = 1 << 20;
/// The number of writes that the consumers have to catch up on.
const BACKLOG: u64 = 30_000;
/// How long a consumer waits for its next delivery. After this time, the measurement fails.
const TIMEOUT: Duration = Duration::from_secs(60);

enum EventStream {
    Kvorum(ChangeStream),
    Etcd(etcd_client::WatchStream),
}

impl EventStream {
    async fn open(
        system: &System,
        consumer: usize,
        from: Option<ChangelogPosition>,
    ) -> Result<Self> {
        match system {
            System::Kvorum(clients, _) => {
                let since = match from {
                    Some(ChangelogPosition::Timestamp(ts)) => Since::Timestamp(Timestamp(ts)),
                    _ => Since::Now,
                };
                Ok(Self::Kvorum(clients[0].subscribe(
                    SubscribeOptions::prefix(PREFIX).since(since),
                )?))
            }
            System::Etcd(clients, _) => {
                let mut options = etcd_client::WatchOptions::new().with_prefix();
                if let Some(ChangelogPosition::Revision(revision)) = from {
                    options = options.with_start_revision(revision);
                }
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
        let stream = EventStream::open(system, consumer, None).await?;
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

/// Makes the writes that the consumers will catch up on, and returns the changelog position before them.
pub async fn write_backlog(system: &System, clients: usize) -> Result<ChangelogPosition> {
    let position = system.position().await?;
    load::write_round_robin(system, clients, BACKLOG, value).await?;
    Ok(position)
}

/// Measures how fast `consumers` consumers receive the writes of [`write_backlog`].
///
/// The writes were acknowledged before the measurement began, so their delivery latency would say nothing
/// about the consumers. The average time per value is recorded instead.
pub async fn catch_up(system: &System, load: &Load, consumers: usize) -> Result<Measurement> {
    let from = load.from.ok_or("there is no backlog to catch up with")?;
    let began = Instant::now();
    let mut running: JoinSet<Result<u64>> = JoinSet::new();
    for consumer in 0..consumers {
        let system = system.clone();
        running.spawn(async move {
            let mut stream = EventStream::open(&system, consumer, Some(from)).await?;
            let mut received = 0;
            while received < BACKLOG {
                let next = tokio::time::timeout(TIMEOUT, stream.next(|_| ())).await;
                received +=
                    next.map_err(|_| "a consumer received nothing within the time limit")??;
            }
            Ok(received)
        });
    }
    let mut measured = load::new_measurement()?;
    while let Some(received) = running.join_next().await {
        measured.attempts += received??;
    }
    measured.took = began.elapsed();
    // The average time that one consumer needed for a value. `attempts` is the total number of values that
    // the consumers received.
    let each_us =
        (measured.took.as_micros() as u64 * consumers as u64 / measured.attempts.max(1)).max(1);
    measured.latencies.record_n(each_us, measured.attempts)?;
    Ok(measured)
}
