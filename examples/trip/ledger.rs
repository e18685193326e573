//! A service's ledger: an append-only file of JSON lines, outside kvorum. A booking exists only if it is in
//! the ledger.
//!
//! The ledger shows how a service uses idempotency keys and fencing tokens. In this example, attempt 1 is
//! delayed in the network, and arrives only after the saga has compensated the step:
//!
//! ```text
//! request                   token  ledger entry        reply
//! book (attempt 1)              1  (not received yet)
//! cancel (compensation)         2  cancelled, token 2  done, although there was no booking
//! book (attempt 1 arrives)      1  outdated, token 1   outdated, because token 2 is newer
//! ```
//!
//! If the service accepted the delayed request, nobody would cancel the booking.

use std::collections::HashMap;
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::Result;
use crate::protocol::{ServiceAction, ServiceReply, ServiceRequest};

#[derive(Clone, Debug, Serialize, Deserialize)]
struct LedgerEntry {
    kind: EntryKind,
    trip: String,
    key: String,
    fencing_token: u64,
    /// The number of the booking, or an empty string if there is none.
    number: String,
    cents: u64,
}

/// The effect of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum EntryKind {
    /// A flight or a room was booked, or a payment was taken.
    Booked,
    /// The booking was cancelled, or there was none. Delayed earlier requests can no longer create a booking.
    Cancelled,
    /// The service replied that there is no booking. Delayed earlier requests can no longer create one.
    Checked,
    /// The request changed nothing, for example because it was a repetition.
    Repeated,
    /// The request was outdated, and changed nothing.
    Outdated,
}

/// The state of a trip at a service.
#[derive(Default)]
struct TripState {
    /// The largest fencing token that the service has seen.
    fencing_token: u64,
    /// The idempotency key and the number of the valid booking.
    booking: Option<(String, String)>,
    /// The idempotency key of the last cancellation.
    cancellation: Option<String>,
}

/// A ledger file, and the state of each trip according to this file.
pub struct Ledger {
    file: File,
    trips: HashMap<String, TripState>,
    bookings: u64,
}

impl Ledger {
    /// Opens a ledger and restores its state. The service may have been killed at any point.
    pub fn open(path: &Path) -> Result<Self> {
        let (entries, length) = read(path)?;
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        // Remove an incomplete last line. Its request was never acknowledged.
        file.set_len(length)?;
        let mut ledger = Self {
            file,
            trips: HashMap::new(),
            bookings: 0,
        };
        for entry in &entries {
            ledger.apply(entry);
        }
        Ok(ledger)
    }

    pub fn is_booked(&self, trip: &str) -> bool {
        self.trips
            .get(trip)
            .is_some_and(|trip| trip.booking.is_some())
    }

    /// Executes a request. The ledger is synced to disk before this returns the reply.
    pub fn execute(&mut self, request: &ServiceRequest) -> Result<ServiceReply> {
        let (kind, number, reply) = self.decide(request);
        let entry = LedgerEntry {
            kind,
            trip: request.trip.clone(),
            key: request.key.clone(),
            fencing_token: request.fencing_token,
            number,
            cents: request.cents,
        };
        let mut line = serde_json::to_vec(&entry)?;
        line.push(b'\n');
        self.file.write_all(&line)?;
        self.file.sync_data()?;
        self.apply(&entry);
        Ok(reply)
    }

    /// Decides how to handle a request. Returns the kind of the ledger entry, the number of the booking
    /// (empty if there is none), and the reply.
    fn decide(&self, request: &ServiceRequest) -> (EntryKind, String, ServiceReply) {
        let none = TripState::default();
        let trip = self.trips.get(&request.trip).unwrap_or(&none);
        // Reject an outdated request: the saga has moved on, and would never cancel a booking that is made
        // now.
        if request.fencing_token < trip.fencing_token {
            return (EntryKind::Outdated, String::new(), ServiceReply::Outdated);
        }
        let done = |number: &str| ServiceReply::Done {
            number: number.to_owned(),
        };
        match (request.action, &trip.booking) {
            // The same idempotency key: an earlier attempt took effect, but its reply was lost.
            (ServiceAction::Book, Some((key, number))) if *key == request.key => {
                (EntryKind::Repeated, number.clone(), done(number))
            }
            (ServiceAction::Book, Some((key, _))) if *key != request.key => {
                let reason = format!("{key} already has a booking");
                (
                    EntryKind::Repeated,
                    String::new(),
                    ServiceReply::Rejected { reason },
                )
            }
            // Make the booking even if an earlier booking of this trip was cancelled: a saga that was
            // reset repeats its steps. The fencing token shows that this request is newer than the
            // cancellation.
            (ServiceAction::Book, _) => {
                let number = (self.bookings + 1).to_string();
                (EntryKind::Booked, number.clone(), done(&number))
            }
            (ServiceAction::Cancel, None) if trip.cancellation.as_ref() == Some(&request.key) => {
                (EntryKind::Repeated, String::new(), done(""))
            }
            // Record the cancellation even if there is no booking, because the booking request may still
            // arrive. It is then rejected, because its fencing token is smaller than the one in this entry.
            (ServiceAction::Cancel, booking) => {
                let number = booking
                    .as_ref()
                    .map(|(_, number)| number.clone())
                    .unwrap_or_default();
                (EntryKind::Cancelled, number.clone(), done(&number))
            }
            (ServiceAction::Check, Some((_, number))) => (
                EntryKind::Repeated,
                number.clone(),
                ServiceReply::Checked { is_booked: true },
            ),
            // Record the check. Only payments are checked. After this reply, the saga compensates its earlier
            // steps, so the payment must not take effect any more. If the payment request still arrives, it
            // is rejected, because its fencing token is smaller than the one in this entry.
            (ServiceAction::Check, None) => (
                EntryKind::Checked,
                String::new(),
                ServiceReply::Checked { is_booked: false },
            ),
        }
    }

    fn apply(&mut self, entry: &LedgerEntry) {
        let trip = self.trips.entry(entry.trip.clone()).or_default();
        trip.fencing_token = trip.fencing_token.max(entry.fencing_token);
        match entry.kind {
            EntryKind::Booked => {
                trip.booking = Some((entry.key.clone(), entry.number.clone()));
                self.bookings += 1;
            }
            EntryKind::Cancelled => {
                trip.booking = None;
                trip.cancellation = Some(entry.key.clone());
            }
            EntryKind::Checked | EntryKind::Repeated | EntryKind::Outdated => {}
        }
    }
}

/// Reads a ledger, which may not exist yet. Returns its complete lines, and their length in bytes.
fn read(path: &Path) -> Result<(Vec<LedgerEntry>, u64)> {
    let mut bytes = Vec::new();
    match File::open(path) {
        Ok(mut file) => file.read_to_end(&mut bytes)?,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => 0,
        Err(error) => return Err(format!("can't read {}: {error}", path.display()).into()),
    };
    // A crash may have cut off the last line, even within a character.
    let length = bytes
        .iter()
        .rposition(|byte| *byte == b'\n')
        .map_or(0, |end| end + 1);
    bytes.truncate(length);
    let entries = String::from_utf8(bytes)?;
    let entries = entries
        .lines()
        .map(serde_json::from_str)
        .collect::<Result<Vec<LedgerEntry>, _>>()
        .map_err(|error| format!("{} contains an invalid line: {error}", path.display()))?;
    Ok((entries, length as u64))
}
