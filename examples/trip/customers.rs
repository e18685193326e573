//! The customers, who book trips. Some of them cancel.

use std::io::{IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt;
use kvorum::client::{SagaStart, SagaStatus, SagaView};
use kvorum::{Client, ErrorKind};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio::time::sleep;

use crate::Result;
use crate::worker::{RunNames, TripRequest};

const CANCEL_PERCENT: u32 = 4;
/// The maximum time between the start of a trip and its cancellation.
const MAX_CANCEL_DELAY: Duration = Duration::from_millis(1_000);
const CITIES: [&str; 6] = ["Lisbon", "Rome", "Oslo", "Athens", "Vienna", "Dublin"];

pub struct Customers {
    pub client: Client,
    pub names: RunNames,
    pub run: String,
    /// The number of trips.
    pub sagas: usize,
    /// The maximum number of trips in progress.
    pub concurrency: usize,
    pub seed: u64,
    pub trip_timeout: Duration,
    pub counters: TripCounters,
}

/// The numbers of trips so far, for the progress display.
#[derive(Default)]
pub struct TripCounters {
    started: AtomicUsize,
    completed: AtomicUsize,
    compensated: AtomicUsize,
    cancelled: AtomicUsize,
}

pub struct TripResult {
    pub id: String,
    pub status: SagaStatus,
    /// The number of attempts of all tasks.
    pub attempts: u64,
}

impl Customers {
    /// Books all trips, and returns when all of them have ended or timed out.
    pub async fn book_all(self: Arc<Self>) -> Result<Vec<TripResult>> {
        let trips = futures::stream::iter(0..self.sagas)
            .map(|number| tokio::spawn(self.clone().book(number)));
        let mut trips = trips.buffer_unordered(self.concurrency);
        let mut results = Vec::new();
        while let Some(result) = trips.next().await {
            results.push(result??);
        }
        Ok(results)
    }

    async fn book(self: Arc<Self>, number: usize) -> Result<TripResult> {
        let mut random = StdRng::seed_from_u64(self.seed.wrapping_add(number as u64));
        let trip = TripRequest {
            city: CITIES[random.random_range(0..CITIES.len())].to_owned(),
            customer: format!("customer-{number}@example.org"),
            flight_cents: random.random_range(5_000..50_000),
            hotel_cents: random.random_range(5_000..90_000),
        };
        let id = format!("trip-{}-{number:06}", self.run);
        let cancels = random.random_range(0..100) < CANCEL_PERCENT;
        let cancel_delay = random.random_range(Duration::ZERO..MAX_CANCEL_DELAY);
        let has_order = number.is_multiple_of(2);

        let started_at = Instant::now();
        self.start(&id, &trip, has_order).await?;
        self.counters.started.fetch_add(1, Ordering::Relaxed);
        if cancels {
            sleep(cancel_delay).await;
            self.cancel(&id).await?;
        }
        let view = self.wait(&id, started_at).await?;
        match view.status {
            SagaStatus::Completed => self.counters.completed.fetch_add(1, Ordering::Relaxed),
            SagaStatus::Compensated => self.counters.compensated.fetch_add(1, Ordering::Relaxed),
            SagaStatus::Cancelled => self.counters.cancelled.fetch_add(1, Ordering::Relaxed),
            _ => 0,
        };
        let tasks = view.steps.iter().flat_map(|step| {
            [
                Some(&step.action),
                step.compensation.as_ref(),
                step.check.as_ref(),
            ]
        });
        let attempts = tasks.flatten().map(|task| u64::from(task.attempts)).sum();
        Ok(TripResult {
            id,
            status: view.status,
            attempts,
        })
    }

    /// Starts the saga. After temporary errors, retries until the trip's timeout.
    ///
    /// If `with_order` is set, one transaction writes an order and starts the saga. The transaction fails if
    /// a saga with this id exists, even if an earlier attempt started this saga and only the reply was lost.
    /// After such an attempt, this function therefore checks whether the existing saga is the requested one.
    async fn start(&self, id: &str, trip: &TripRequest, with_order: bool) -> Result<()> {
        let start = SagaStart::new(self.names.saga(), id)
            .input_json(trip)?
            .attribute("city", &trip.city);
        let deadline = Instant::now() + self.trip_timeout;
        let mut may_be_started = false;
        loop {
            let result = if with_order {
                // One transaction writes the order and starts the saga. If the transaction fails, neither of
                // them exists.
                let order = self.names.order_key(id);
                let start = &start;
                let value = json!({ "state": "open", "city": trip.city }).to_string();
                let body = |txn: kvorum::client::Txn| {
                    let result = txn
                        .put(&order, value.clone())
                        .and_then(|()| txn.start_saga(start.clone()));
                    async move { result }
                };
                self.client.transact(body).await.map(drop)
            } else {
                self.client.sagas().start(start.clone()).await.map(drop)
            };
            match result {
                Ok(()) => return Ok(()),
                Err(error) if error.kind == ErrorKind::Invalid && may_be_started => {
                    let existing = self.client.sagas().get(id).await?;
                    if existing.input == Some(start.input.clone()) && existing.name == start.name {
                        return Ok(());
                    }
                    return Err(format!("another saga has the id {id}: {error}").into());
                }
                Err(error) if is_temporary(&error) && Instant::now() < deadline => {
                    may_be_started |= with_order && error.kind == ErrorKind::Undetermined;
                    sleep(Duration::from_millis(100)).await;
                }
                Err(error) => return Err(format!("can't start saga {id}: {error}").into()),
            }
        }
    }

    /// Cancels a trip, unless it has been paid or has ended.
    async fn cancel(&self, id: &str) -> Result<()> {
        let deadline = Instant::now() + self.trip_timeout;
        loop {
            match self
                .client
                .sagas()
                .cancel(id, "cancelled by the customer")
                .await
            {
                Ok(_) => return Ok(()),
                // It is too late to cancel.
                Err(error) if error.kind == ErrorKind::Invalid => return Ok(()),
                Err(error) if is_temporary(&error) && Instant::now() < deadline => {}
                Err(error) => return Err(format!("can't cancel saga {id}: {error}").into()),
            }
        }
    }

    /// Waits for the end of a trip or its timeout, and returns the saga's state.
    async fn wait(&self, id: &str, started_at: Instant) -> Result<SagaView> {
        loop {
            match self.client.sagas().wait(id).await {
                Ok(view) if view.status.is_closed() || started_at.elapsed() > self.trip_timeout => {
                    return Ok(view);
                }
                Ok(_) => {}
                Err(error) if is_temporary(&error) && started_at.elapsed() <= self.trip_timeout => {
                }
                Err(error) => return Err(format!("can't wait for saga {id}: {error}").into()),
            }
        }
    }

    /// Displays the progress on standard error, until the future is dropped.
    pub async fn show_progress(&self) {
        let is_terminal = std::io::stderr().is_terminal();
        let started_at = Instant::now();
        let interval = if is_terminal {
            Duration::from_millis(200)
        } else {
            Duration::from_secs(5)
        };
        loop {
            sleep(interval).await;
            let count = |counter: &AtomicUsize| counter.load(Ordering::Relaxed);
            let counters = &self.counters;
            let started = count(&counters.started);
            let completed = count(&counters.completed);
            let compensated = count(&counters.compensated);
            let cancelled = count(&counters.cancelled);
            let text = format!(
                "{:3} s: {started} of {} started, {completed} completed, {compensated} compensated, \
                 {cancelled} cancelled, {} open",
                started_at.elapsed().as_secs(),
                self.sagas,
                started.saturating_sub(completed + compensated + cancelled),
            );
            // Ignore errors, because standard error may have been closed.
            let _ = if is_terminal {
                write!(std::io::stderr(), "\r\x1b[K{text}")
            } else {
                writeln!(std::io::stderr(), "{text}")
            };
        }
    }
}

/// Returns whether the failed call may succeed if it is repeated. Temporary errors are normal while a node
/// restarts.
fn is_temporary(error: &kvorum::Error) -> bool {
    matches!(
        error.kind,
        ErrorKind::Unavailable | ErrorKind::Undetermined | ErrorKind::Conflict | ErrorKind::Moved
    )
}
