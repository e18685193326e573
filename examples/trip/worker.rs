//! The definition of the saga, and the worker that executes its steps. The worker may be killed at any point.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvorum::Client;
use kvorum::client::{Task, Txn};
use kvorum::saga::{Definition, Failure, RetryPolicy, Saga, Step, TaskSpec, Timeouts};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::Result;
use crate::args::Args;
use crate::protocol::{ServiceAction, ServiceReply, ServiceRequest, call};

/// How long a worker may continue its tasks after it was told to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TripRequest {
    pub city: String,
    pub customer: String,
    pub flight_cents: u64,
    pub hotel_cents: u64,
}

/// Names that contain the run's id, so that workers don't receive tasks of earlier runs on the same cluster.
pub struct RunNames {
    run: String,
}

impl RunNames {
    pub fn new(run: &str) -> Self {
        Self {
            run: run.to_owned(),
        }
    }

    /// Returns the name of the saga. The queue for its steps has the same name. Only the confirmation uses
    /// another queue.
    pub fn saga(&self) -> String {
        format!("trip-{}", self.run)
    }

    /// Returns the name of the queue for the confirmations. A worker in another language can process this
    /// queue.
    pub fn mail_queue(&self) -> String {
        format!("mail-{}", self.run)
    }

    pub fn order_key(&self, trip: &str) -> String {
        format!("trip/{}/order/{trip}", self.run)
    }
}

/// Defines the saga: flight, hotel, payment (the pivot), the order's row, and the confirmation.
pub fn definition(names: &RunNames) -> Result<Definition> {
    // Short timeouts and retry delays, so that thousands of trips end soon despite the injected faults.
    let timeouts = Timeouts {
        start_to_close_ms: 2_000,
        ..Timeouts::default()
    };
    let unlimited = RetryPolicy {
        initial_ms: 50,
        max_ms: 1_000,
        ..RetryPolicy::default()
    };
    // The pivot and the steps before it have a limited number of attempts. If all attempts of a step before
    // the pivot fail, the saga is undone. If one of these attempts may have taken effect, the failed step is
    // compensated, too. The compensation must therefore accept that there may be no booking.
    let limited = RetryPolicy {
        max_attempts: 6,
        ..unlimited.clone()
    };
    // Compensations, checks and the steps after the pivot are retried until they succeed.
    let until_success = |handler: &str| TaskSpec {
        activity: Some(handler.to_owned()),
        retry: Some(unlimited.clone()),
        timeouts: Some(timeouts.clone()),
        ..TaskSpec::default()
    };
    let book = |name: &str| {
        Step::activity(name)
            .retry(limited.clone())
            .timeouts(timeouts.clone())
            .compensation(until_success(&format!("cancel-{name}")))
    };
    // The pivot: after the payment, the saga can't be undone. If all attempts failed, but one of them may
    // have taken effect, the check decides whether the saga continues or is undone.
    let payment = Step {
        check: Some(until_success("was-paid")),
        ..Step::activity("payment")
            .pivot()
            .retry(limited.clone())
            .timeouts(timeouts.clone())
    };
    let saga = Saga::define(names.saga(), 1)
        .step(book("flight"))
        .step(book("hotel"))
        .step(payment)
        .step(
            Step::txn("settle")
                .retry(unlimited.clone())
                .timeouts(timeouts.clone()),
        )
        .step(
            Step::activity("confirmation")
                .queue(names.mail_queue())
                .retry(unlimited.clone())
                // The step is retried after one second without a heartbeat, so a killed worker causes only a
                // short delay.
                .timeouts(Timeouts {
                    start_to_close_ms: 10_000,
                    heartbeat_ms: Some(1_000),
                    ..timeouts
                }),
        );
    Ok(saga.check()?)
}

pub struct ServiceAddresses {
    flights: String,
    hotels: String,
    payments: String,
}

/// Runs the subcommand `worker`. The module `processes` starts the workers.
pub async fn run(mut args: Args) -> Result<()> {
    let endpoints = crate::split(&args.required("--endpoints")?);
    let names = Arc::new(RunNames::new(&args.required("--run")?));
    let services = Arc::new(ServiceAddresses {
        flights: args.required("--flights")?,
        hotels: args.required("--hotels")?,
        payments: args.required("--payments")?,
    });
    let mail = args.value("--mail")?.map(PathBuf::from);
    args.finish()?;

    let client = connect(&endpoints).await?;
    let stop = CancellationToken::new();
    tokio::spawn({
        let stop = stop.clone();
        async move {
            crate::process::stdin_closed().await;
            stop.cancel();
        }
    });
    let to_flights = services.clone();
    let to_hotels = services.clone();
    let to_payments = services.clone();
    let no_flights = services.clone();
    let no_hotels = services.clone();
    let was_paid = services;
    let settling = names.clone();
    let booker = client
        .sagas()
        .worker(names.saga())
        .activity("flight", move |task| {
            book(
                to_flights.clone(),
                task,
                |to| &to.flights,
                |trip| trip.flight_cents,
            )
        })
        .activity("cancel-flight", move |task| {
            cancel(no_flights.clone(), task, |to| &to.flights)
        })
        .activity("hotel", move |task| {
            book(
                to_hotels.clone(),
                task,
                |to| &to.hotels,
                |trip| trip.hotel_cents,
            )
        })
        .activity("cancel-hotel", move |task| {
            cancel(no_hotels.clone(), task, |to| &to.hotels)
        })
        .activity("payment", move |task| {
            book(
                to_payments.clone(),
                task,
                |to| &to.payments,
                |trip| trip.flight_cents + trip.hotel_cents,
            )
        })
        .activity("was-paid", move |task| {
            check_payment(was_paid.clone(), task)
        })
        .txn("settle", move |task, txn| {
            settle(settling.clone(), task, txn)
        })
        .run(stop.clone());
    let mailer = async {
        match mail {
            Some(mail) => {
                let confirm = move |task| confirm(mail.clone(), task);
                client
                    .sagas()
                    .worker(names.mail_queue())
                    .activity("confirmation", confirm)
                    .run(stop.clone())
                    .await
            }
            // The Python worker sends the confirmations.
            None => Ok(()),
        }
    };
    // A worker finishes its tasks before it stops. Limit the time for this: if the cluster is already gone,
    // the worker can't report its results.
    let stop_timeout = async {
        stop.cancelled().await;
        sleep(STOP_TIMEOUT).await;
    };
    tokio::select! {
        done = async { tokio::try_join!(booker, mailer) } => done.map(drop)?,
        () = stop_timeout => {}
    }
    Ok(())
}

/// Connects to the cluster. Retries for a minute, since the nodes may still be starting.
pub async fn connect(endpoints: &[String]) -> Result<Client> {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let connecting = Client::builder()
            .endpoints(endpoints)
            .deadline(Duration::from_secs(30))
            .connect();
        match connecting.await {
            Ok(client) => return Ok(client),
            Err(error) if Instant::now() >= deadline => return Err(error.into()),
            Err(_) => sleep(Duration::from_millis(200)).await,
        }
    }
}

/// Creates the request for a task, with the task's idempotency key and fencing token.
fn request(task: &Task, action: ServiceAction, cents: u64) -> ServiceRequest {
    ServiceRequest {
        action,
        trip: task.saga_id().to_owned(),
        key: task.idempotency_key().to_owned(),
        fencing_token: task.info().fencing_token,
        cents,
    }
}

/// Books a flight or a hotel, or takes the payment.
async fn book(
    services: Arc<ServiceAddresses>,
    task: Task,
    address: fn(&ServiceAddresses) -> &str,
    cents: fn(&TripRequest) -> u64,
) -> Result<Bytes, Failure> {
    let trip: TripRequest = task.input_json()?;
    match call(
        address(&services),
        &request(&task, ServiceAction::Book, cents(&trip)),
    )
    .await?
    {
        ServiceReply::Done { number } => Ok(json!({ "number": number }).to_string().into()),
        // The service guarantees that a rejected request never takes effect. The step is therefore neither
        // retried nor compensated.
        ServiceReply::Rejected { reason } => Err(Failure::refused(reason).kind("rejected")),
        reply => Err(temporary_failure(&reply)),
    }
}

/// Cancels the saga's booking, if there is one.
async fn cancel(
    services: Arc<ServiceAddresses>,
    task: Task,
    address: fn(&ServiceAddresses) -> &str,
) -> Result<Bytes, Failure> {
    match call(
        address(&services),
        &request(&task, ServiceAction::Cancel, 0),
    )
    .await?
    {
        ServiceReply::Done { .. } => Ok(Bytes::new()),
        reply => Err(temporary_failure(&reply)),
    }
}

/// Checks whether the trip was paid. The output is `true` or `false`. If the service doesn't answer the
/// question, the check fails and is retried.
async fn check_payment(services: Arc<ServiceAddresses>, task: Task) -> Result<Bytes, Failure> {
    match call(&services.payments, &request(&task, ServiceAction::Check, 0)).await? {
        ServiceReply::Checked { is_booked } => Ok(is_booked.to_string().into()),
        reply => Err(temporary_failure(&reply)),
    }
}

fn temporary_failure(reply: &ServiceReply) -> Failure {
    match reply {
        ServiceReply::Busy => Failure::new("the service is busy")
            .kind("busy")
            .did_nothing(),
        reply => Failure::new(format!("unexpected reply from the service: {reply:?}")),
    }
}

/// Marks the order as sold. This is a transaction step: its writes and the saga's progress are committed
/// together. It therefore takes effect exactly once without an idempotency key, even if workers are killed.
async fn settle(names: Arc<RunNames>, task: Task, txn: Txn) -> Result<Bytes, Failure> {
    let trip = task.saga_id();
    let number = |step| -> Result<serde_json::Value, Failure> {
        Ok(task
            .output_json::<serde_json::Value>(step)?
            .unwrap_or_default()["number"]
            .take())
    };
    // The order exists if it was written in the same transaction as the start of the saga. Otherwise it is
    // created here.
    let key = names.order_key(trip);
    let mut order: serde_json::Map<String, serde_json::Value> = match txn.get(&key).await? {
        Some(order) => serde_json::from_slice(&order.value).map_err(|error| {
            Failure::refused(format!("{key} doesn't contain an order: {error}"))
        })?,
        None => serde_json::Map::new(),
    };
    order.insert("state".to_owned(), "sold".into());
    order.insert("flight".to_owned(), number("flight")?);
    order.insert("hotel".to_owned(), number("hotel")?);
    // The payment's number is unknown if the reply with this number was lost, and the check has then found
    // out that the trip was paid.
    if task
        .output("payment")
        .is_some_and(|output| !output.is_empty())
    {
        order.insert("payment".to_owned(), number("payment")?);
    }
    txn.put(key, json!(order).to_string())?;
    Ok(Bytes::new())
}

/// Sends the confirmation by appending a line to a file. As with real mail, this may happen more than once: a
/// worker can be killed after it has sent the mail and before it has reported this.
async fn confirm(mail: PathBuf, task: Task) -> Result<Bytes, Failure> {
    let trip: TripRequest = task.input_json()?;
    let line = json!({ "trip": task.saga_id(), "key": task.idempotency_key(), "to": trip.customer, "by": "rust" });
    append(&mail, format!("{line}\n"))
        .await
        .map_err(|error| Failure::new(format!("can't send the mail: {error}")))?;
    Ok(Bytes::new())
}

async fn append(path: &Path, line: String) -> std::io::Result<()> {
    let mut file = tokio::fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(path)
        .await?;
    file.write_all(line.as_bytes()).await?;
    file.sync_data().await
}
