//! A service that books flights or hotels, or takes payments. It runs in its own process, doesn't use kvorum,
//! and injects faults into some requests.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::lock::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use crate::Result;
use crate::args::Args;
use crate::ledger::Ledger;
use crate::protocol::{ServiceAction, ServiceReply, ServiceRequest, read_line, write_line};

/// The injected delays. All of them are longer than the time that a worker waits for a reply. Some are also
/// longer than the lease of an attempt.
const DELAYS: std::ops::Range<Duration> =
    Duration::from_millis(1_200)..Duration::from_millis(3_500);

/// How the service handles a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Behavior {
    /// Execute the request and reply.
    Normal,
    /// Reject the request permanently, as if no seat were left. The saga is then undone.
    Reject,
    /// Fail without executing the request.
    FailBefore,
    /// Execute the request, and close the connection without a reply.
    DisconnectAfter,
    /// Execute the request, and reply too late.
    DelayReply,
    /// Execute the request too late, when the worker has given up and the saga may have been undone.
    DelayExecution,
}

const FAULTS: [Behavior; 5] = [
    Behavior::Reject,
    Behavior::FailBefore,
    Behavior::DisconnectAfter,
    Behavior::DelayReply,
    Behavior::DelayExecution,
];

struct TripService {
    name: String,
    ledger: Mutex<Ledger>,
    fail_percent: u32,
    random: Mutex<StdRng>,
}

/// Runs `trip service NAME --listen ADDRESS --ledger FILE`.
pub async fn run(mut args: Args) -> Result<()> {
    let name = args
        .positional()
        .ok_or("name the service: flights, hotels or payments")?;
    let listen = args.required("--listen")?;
    let path = PathBuf::from(args.required("--ledger")?);
    let fail_percent = args.number("--fail-percent", 0)?;
    let seed = args.number("--seed", rand::random())?;
    args.finish()?;
    let ledger = Ledger::open(&path)?;
    let service = Arc::new(TripService {
        name,
        ledger: Mutex::new(ledger),
        fail_percent,
        random: Mutex::new(StdRng::seed_from_u64(seed)),
    });
    let listener = TcpListener::bind(&listen)
        .await
        .map_err(|error| format!("can't listen on {listen}: {error}"))?;
    println!("{} listens on {}", service.name, listener.local_addr()?);
    let serving = async {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => drop(tokio::spawn(service.clone().serve(stream))),
                Err(error) => {
                    eprintln!("can't accept a connection: {error}");
                    sleep(Duration::from_millis(100)).await;
                }
            }
        }
    };
    tokio::select! {
        () = serving => Ok(()),
        () = crate::process::stdin_closed() => Ok(()),
    }
}

impl TripService {
    async fn serve(self: Arc<Self>, mut stream: TcpStream) {
        let request: ServiceRequest = match read_line(&mut stream).await {
            Ok(Some(request)) => request,
            // The client was killed, or it only checked whether the service listens.
            Ok(None) => return,
            Err(error) => return eprintln!("invalid request: {error}"),
        };
        if let Some(reply) = self.handle(&request).await
            && let Err(error) = write_line(&mut stream, &reply).await
        {
            eprintln!(
                "can't reply to {} of {}: {error}",
                request.key, request.trip
            );
        }
    }

    /// Handles a request. Returns `None` if the connection is to be closed without a reply.
    async fn handle(&self, request: &ServiceRequest) -> Option<ServiceReply> {
        let (behavior, delay) = self.behavior(request.action).await;
        match behavior {
            Behavior::FailBefore => return Some(ServiceReply::Busy),
            // Don't reject a request whose booking already exists. The saga would conclude that nothing was
            // booked, and would not cancel the booking.
            Behavior::Reject if !self.ledger.lock().await.is_booked(&request.trip) => {
                let reason = format!("{}: nothing available for this trip", self.name);
                return Some(ServiceReply::Rejected { reason });
            }
            Behavior::DelayExecution => sleep(delay).await,
            Behavior::Normal
            | Behavior::Reject
            | Behavior::DisconnectAfter
            | Behavior::DelayReply => {}
        }
        let result = {
            let mut ledger = self.ledger.lock().await;
            // `execute` blocks the thread, because it syncs the file to disk. Other tasks move to another
            // thread in the meantime.
            tokio::task::block_in_place(|| ledger.execute(request))
        };
        let reply = match result {
            Ok(reply) => reply,
            Err(error) => {
                eprintln!("can't write the ledger: {error}");
                std::process::exit(1);
            }
        };
        match behavior {
            Behavior::DisconnectAfter => None,
            Behavior::DelayReply => {
                sleep(delay).await;
                Some(reply)
            }
            _ => Some(reply),
        }
    }

    /// Chooses how to handle a request. Also returns a delay, which only some behaviours use.
    async fn behavior(&self, action: ServiceAction) -> (Behavior, Duration) {
        let mut random = self.random.lock().await;
        let delay = random.random_range(DELAYS);
        if random.random_range(0..100) >= self.fail_percent {
            return (Behavior::Normal, delay);
        }
        match FAULTS[random.random_range(0..FAULTS.len())] {
            // Cancellations and checks are never rejected. They fail temporarily instead.
            Behavior::Reject if action != ServiceAction::Book => (Behavior::FailBefore, delay),
            behavior => (behavior, delay),
        }
    }
}
