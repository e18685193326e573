//! The audit at the end of a run. It compares the ledgers of the services with the states of the sagas.
//!
//! | Saga | Flights and hotels | Payments | Order | Confirmation |
//! | --- | --- | --- | --- | --- |
//! | completed | one each | one, with the right amount | sold | at least one |
//! | compensated, cancelled | none | none | open, if there is one | none |

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::Path;

use kvorum::Client;
use kvorum::client::{SagaFilter, SagaStatus, ScanOptions, TaskKind};
use serde::Deserialize;

use crate::Result;
use crate::chaos::{RunConfig, SERVICES};
use crate::customers::TripResult;
use crate::ledger::{self, EntryKind};
use crate::worker::RunNames;

/// The prices of a trip's valid bookings at one service, by booking number.
type TripBookings = BTreeMap<String, u64>;

#[derive(Default)]
struct ServiceBookings {
    trips: HashMap<String, TripBookings>,
    repeated: usize,
    outdated: usize,
}

impl ServiceBookings {
    fn read(path: &Path) -> Result<Self> {
        let mut service = Self::default();
        for entry in ledger::read(path)?.0 {
            let bookings = service.trips.entry(entry.trip).or_default();
            match entry.kind {
                EntryKind::Booked => drop(bookings.insert(entry.number, entry.cents)),
                EntryKind::Cancelled => drop(bookings.remove(&entry.number)),
                EntryKind::Repeated => service.repeated += 1,
                EntryKind::Outdated => service.outdated += 1,
                EntryKind::Checked => {}
            }
        }
        Ok(service)
    }

    fn count(&self, trip: &str) -> usize {
        self.trips.get(trip).map_or(0, TripBookings::len)
    }

    fn cents(&self, trip: &str) -> u64 {
        self.trips
            .get(trip)
            .map_or(0, |bookings| bookings.values().sum())
    }

    /// Returns the number and the total price of all valid bookings.
    fn total(&self) -> (usize, u64) {
        self.trips
            .values()
            .fold((0, 0), |(count, cents), bookings| {
                (
                    count + bookings.len(),
                    cents + bookings.values().sum::<u64>(),
                )
            })
    }
}

pub struct Audit {
    /// The ledgers of flights, hotels and payments.
    services: [ServiceBookings; 3],
    /// The number of confirmations of each trip.
    confirmations: HashMap<String, usize>,
    /// For each trip, how often its order was marked as sold.
    settled: HashMap<String, i64>,
    orders: HashMap<String, String>,
    /// The status of each saga, according to the list of all sagas.
    listed: HashMap<String, String>,
}

#[derive(Deserialize)]
struct ConfirmationLine {
    trip: String,
}

impl Audit {
    pub async fn read(client: &Client, config: &RunConfig) -> Result<Self> {
        let names = RunNames::new(&config.run);
        let [flights, hotels, payments] =
            SERVICES.map(|name| ServiceBookings::read(&config.ledger(name)));
        let mut confirmations = HashMap::new();
        let mail = match std::fs::read_to_string(config.mail()) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            mail => mail?,
        };
        for line in mail.lines() {
            let line: ConfirmationLine = serde_json::from_str(line)?;
            *confirmations.entry(line.trip).or_default() += 1;
        }
        let settled = rows(client, &names.settled_key("")).await?;
        let settled = settled
            .into_iter()
            .map(|(trip, count)| Ok((trip, count.parse()?)))
            .collect::<Result<_>>()?;
        let filter = SagaFilter::all().name(names.saga());
        let listed = client
            .sagas()
            .list(filter)
            .all()
            .await?
            .into_iter()
            .map(|saga| (saga.id, saga.status.to_string()))
            .collect();
        let orders = rows(client, &names.order_key("")).await?;
        Ok(Self {
            services: [flights?, hotels?, payments?],
            confirmations,
            settled,
            orders,
            listed,
        })
    }

    pub fn mismatches(&self, trips: &[TripResult]) -> Vec<String> {
        let mut found = Vec::new();
        let [flights, hotels, payments] = &self.services;
        for trip in trips {
            let id = trip.id.as_str();
            let status = trip.view.status;
            let is_sold = status == SagaStatus::Completed;
            let mut compare = |what: &str, actual: String, expected: String| {
                if actual != expected {
                    found.push(format!(
                        "{id} is {status}, but {what}: {actual}, expected {expected}"
                    ));
                }
            };
            let final_statuses = [
                SagaStatus::Completed,
                SagaStatus::Compensated,
                SagaStatus::Cancelled,
            ];
            if !final_statuses.contains(&status) {
                compare(
                    "status",
                    status.to_string(),
                    format!("one of {final_statuses:?}"),
                );
            }
            let count = if is_sold { "1" } else { "0" };
            compare("flights", flights.count(id).to_string(), count.to_owned());
            compare("hotels", hotels.count(id).to_string(), count.to_owned());
            compare("payments", payments.count(id).to_string(), count.to_owned());
            let cents = if is_sold { trip.cents } else { 0 };
            compare(
                "cents paid",
                payments.cents(id).to_string(),
                cents.to_string(),
            );
            let settled = self.settled.get(id).copied().unwrap_or(0);
            compare("times settled", settled.to_string(), count.to_owned());
            let is_confirmed = self.confirmations.contains_key(id);
            compare("confirmed", is_confirmed.to_string(), is_sold.to_string());
            let order = self.orders.get(id).map_or("none", |order| {
                if order.contains("sold") {
                    "sold"
                } else {
                    "open"
                }
            });
            // Half of the sagas are started by a transaction that also writes the order. Such an order
            // contains the city. The other orders are written later, by the step `settle`, and don't contain
            // it.
            let has_city = self
                .orders
                .get(id)
                .is_some_and(|order| order.contains("\"city\""));
            compare(
                "order written with the start",
                has_city.to_string(),
                trip.has_order.to_string(),
            );
            let expected = if is_sold {
                "sold"
            } else if trip.has_order {
                "open"
            } else {
                "none"
            };
            compare("order", order.to_owned(), expected.to_owned());
            if status == SagaStatus::Cancelled {
                compare(
                    "cancellation accepted",
                    trip.cancel_accepted.to_string(),
                    "true".to_owned(),
                );
            }
            // If the payment was already in progress when the cancellation was accepted, the trip can still
            // be completed.
            if trip.cancel_accepted && is_sold {
                let too_late = trip
                    .history
                    .iter()
                    .any(|entry| entry.event == "too_late_to_compensate");
                compare(
                    "cancellation came too late",
                    too_late.to_string(),
                    "true".to_owned(),
                );
            }
            if !is_sold {
                compare(
                    "order of compensations",
                    compensated_steps(trip).join(" "),
                    expected_order(trip).join(" "),
                );
            }
            let listed = self.listed.get(id).map_or("not listed", String::as_str);
            compare(
                "status in the list of sagas",
                listed.to_owned(),
                status.to_string(),
            );
        }
        self.compare_totals(trips, &mut found);
        found
    }

    /// Compares the number of bookings and the total of the payments with the completed trips. Also reports
    /// sagas that this run has not started.
    fn compare_totals(&self, trips: &[TripResult], found: &mut Vec<String>) {
        let sold: Vec<&TripResult> = trips
            .iter()
            .filter(|trip| trip.view.status == SagaStatus::Completed)
            .collect();
        for (name, service) in SERVICES.iter().zip(&self.services) {
            let (count, _) = service.total();
            if count != sold.len() {
                found.push(format!(
                    "{name}: {count} valid bookings for {} completed trips",
                    sold.len()
                ));
            }
        }
        let paid = self.services[2].total().1;
        let due = sold.iter().map(|trip| trip.cents).sum::<u64>();
        if paid != due {
            found.push(format!(
                "{paid} cents were paid, but the completed trips cost {due}"
            ));
        }
        let known: HashSet<&str> = trips.iter().map(|trip| trip.id.as_str()).collect();
        let unknown = self.listed.keys().filter(|id| !known.contains(id.as_str()));
        found
            .extend(unknown.map(|id| format!("{id} is in the list of sagas, but was not started")));
    }

    pub fn summary(&self) -> String {
        let [flights, hotels, payments] = &self.services;
        let (repeated, outdated) =
            self.services
                .iter()
                .fold((0, 0), |(repeated, outdated), service| {
                    (repeated + service.repeated, outdated + service.outdated)
                });
        let cents = payments.total().1;
        format!(
            "requests to services: {repeated} repeated, {outdated} rejected as outdated\n{} flights and {} \
             hotels booked, {} trips paid with {}.{:02} in total, {} confirmations sent for {} trips",
            flights.total().0,
            hotels.total().0,
            payments.total().0,
            cents / 100,
            cents % 100,
            self.confirmations.values().sum::<usize>(),
            self.confirmations.len()
        )
    }
}

/// Returns the compensated steps, in the order in which they were compensated.
fn compensated_steps(trip: &TripResult) -> Vec<String> {
    let entries = trip
        .history
        .iter()
        .filter(|entry| entry.event == "completed" && entry.kind == Some(TaskKind::Compensation));
    entries.filter_map(|entry| entry.step.clone()).collect()
}

/// Returns the compensated steps in the expected order: later stages first.
fn expected_order(trip: &TripResult) -> Vec<String> {
    let stage = |name: &String| {
        trip.view
            .steps
            .iter()
            .find(|step| step.name == *name)
            .map(|step| step.stage)
    };
    let mut steps = compensated_steps(trip);
    // Steps of one stage may be compensated in any order. The sort is stable, so it keeps their actual order.
    steps.sort_by_key(|name| std::cmp::Reverse(stage(name)));
    steps
}

/// Returns the values of all keys that begin with `prefix`. The keys in the returned map don't contain the
/// prefix.
async fn rows(client: &Client, prefix: &str) -> Result<HashMap<String, String>> {
    let mut scan = client.scan(ScanOptions::prefix(prefix));
    let mut rows = HashMap::new();
    while let Some(row) = scan.next().await {
        let row = row?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        rows.insert(text(&row.key[prefix.len()..]), text(&row.record.value));
    }
    Ok(rows)
}
