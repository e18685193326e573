//! The protocol between workers and services: one line of JSON in each direction, on a new connection for
//! each call.

use std::time::Duration;

use kvorum::saga::Failure;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The time limit for opening a connection, and also for the reply after that. Together, these two times are
/// not longer than the lease of an attempt, so the worker can usually report the result before the lease
/// ends.
const REPLY_TIMEOUT: Duration = Duration::from_millis(1_000);
const MAX_LINE_BYTES: u64 = 64 * 1024;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceAction {
    /// Book a flight or a room, or take a payment.
    Book,
    /// Cancel the booking.
    Cancel,
    /// Find out whether there is a booking.
    Check,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ServiceRequest {
    pub action: ServiceAction,
    /// The saga's id, which also identifies the booking: a service has at most one valid booking for each
    /// trip. A compensation uses this id, because it may not know the number of the booking.
    pub trip: String,
    /// The idempotency key. All attempts at a step have the same key, so that the service recognises a
    /// repeated request.
    pub key: String,
    /// The fencing token. Each attempt has a larger token than all earlier attempts of the saga, so that the
    /// service recognises an outdated request.
    pub fencing_token: u64,
    pub cents: u64,
}

/// The reply of a service. A service may also close the connection without a reply.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceReply {
    /// The request took effect, now or in an earlier attempt with the same key. Contains the number of the
    /// booking.
    Done { number: String },
    /// The reply to [`ServiceAction::Check`].
    Checked { is_booked: bool },
    /// The request is impossible and had no effect, for example because the flight is full.
    Rejected { reason: String },
    /// The request had no effect. Another attempt may succeed.
    Busy,
    /// The request had no effect, because the service has already seen a later request for this trip.
    Outdated,
}

/// Calls a service. A failure is marked with `did_nothing` only if the request certainly had no effect.
pub async fn call(address: &str, request: &ServiceRequest) -> Result<ServiceReply, Failure> {
    let connection = timeout(REPLY_TIMEOUT, TcpStream::connect(address)).await;
    let Ok(Ok(mut stream)) = connection else {
        return Err(Failure::new("can't connect to the service")
            .kind("unreachable")
            .did_nothing());
    };
    // If the call fails after this point, the service may have executed the request, or may still execute it.
    let unknown = |reason: &str| {
        Failure::new(format!("the outcome of the request is unknown: {reason}")).kind("unknown")
    };
    let reply = timeout(REPLY_TIMEOUT, async {
        write_line(&mut stream, request).await?;
        read_line::<ServiceReply>(&mut stream).await
    });
    match reply.await {
        Ok(Ok(Some(reply))) => Ok(reply),
        Ok(Ok(None)) => Err(unknown("the connection was closed without a reply")),
        Ok(Err(error)) => Err(unknown(&error.to_string())),
        Err(_) => Err(unknown("no reply in time")),
    }
}

/// Reads a line. Returns `None` if the connection is closed before the end of the line, or if the line is
/// longer than `MAX_LINE_BYTES`.
pub async fn read_line<T: serde::de::DeserializeOwned>(
    stream: &mut TcpStream,
) -> std::io::Result<Option<T>> {
    let mut line = String::new();
    BufReader::new(stream.take(MAX_LINE_BYTES))
        .read_line(&mut line)
        .await?;
    if !line.ends_with('\n') {
        return Ok(None);
    }
    Ok(Some(serde_json::from_str(&line)?))
}

pub async fn write_line<T: Serialize>(stream: &mut TcpStream, value: &T) -> std::io::Result<()> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    stream.write_all(&line).await
}
