//! The section `tpcc`: the transactions New-Order and Payment of TPC-C, followed by a consistency check.
//!
//! Clause numbers refer to revision 5.11 of the specification. The result is not a tpmC: benches/README.md lists the
//! deviations.

mod check;
mod random;
mod schema;
mod transactions;

use std::time::Duration;

use kvorum::client::{ReadPolicy, ScanOptions, Txn};
use kvorum::{Client, ErrorKind, tuple};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::Result;
use crate::load::{BenchOperation, Measurement, new_measurement};
use crate::options::{BenchOptions, BenchSection};
use crate::report::{BenchRow, Results, with_cpu_time};
use crate::servers::{ServerSetup, Servers, TIMEOUT};
use crate::system::System;
use check::Acknowledged;
use random::{DISTRICTS, Generator, Scale};
use schema::{PREFIX, Rows};
use transactions::{Abort, NewOrder, Payment};

/// The number of initial rows that one transaction writes.
const BATCH_ROWS: usize = 500;

pub async fn run(options: &BenchOptions, results: &mut Results) -> Result<()> {
    let scale = Scale::new(options.warehouses, if options.quick { 100 } else { 1 });
    let loads = [(
        BenchOperation::Tpcc,
        (scale.warehouses * DISTRICTS) as usize,
    )];
    let Some(load) = options.select(BenchSection::Tpcc, "", loads).pop() else {
        return Ok(());
    };
    let split_keys = (2..=scale.warehouses)
        .map(|warehouse| format!("({PREFIX:?}, {warehouse})"))
        .collect();
    let servers = Servers::kvorum(
        &options.kvorum,
        ServerSetup {
            split_keys,
            ..ServerSetup::new(3, 1)
        },
    )
    .await?;
    servers.pause_placement().await?;
    let system = System::kvorum(&servers.endpoints, ReadPolicy::Leader).await?;
    let System::Kvorum(clients, _) = &system else {
        return Err("only kvorum runs TPC-C".into());
    };
    let client = clients.first().ok_or("no client")?.with_deadline(TIMEOUT);
    populate(&client, scale).await?;
    let mut acknowledged = Acknowledged::default();
    for round in 1..=options.rounds() {
        eprintln!("round {round} of {}: {}", options.rounds(), load.name());
        let earlier_orders = acknowledged.orders;
        let result = with_cpu_time(
            &servers,
            measure(&client, scale, options.length(), &mut acknowledged),
        )
        .await?;
        let orders = (acknowledged.orders - earlier_orders) as f64;
        results.add_metric(
            "committed New-Orders per second",
            orders / result.measured.took.as_secs_f64(),
        );
        results.add(BenchRow::new(&load, &system), result)?;
    }
    verify(&client, &acknowledged).await
}

async fn populate(client: &Client, scale: Scale) -> Result<()> {
    for warehouse in 1..=scale.warehouses {
        eprintln!("loading warehouse {warehouse} of {}", scale.warehouses);
        let rows: Vec<_> = schema::initial_rows(scale, warehouse)?
            .into_iter()
            .collect();
        for batch in rows.chunks(BATCH_ROWS) {
            let write = |txn: Txn| {
                std::future::ready(
                    batch
                        .iter()
                        .try_for_each(|(key, value)| txn.put(key, value.clone())),
                )
            };
            client.transact(write).await?;
        }
    }
    Ok(())
}

async fn measure(
    client: &Client,
    scale: Scale,
    length: Duration,
    acknowledged: &mut Acknowledged,
) -> Result<Measurement> {
    let began = Instant::now();
    let mut terminals: JoinSet<_> = (0..scale.warehouses * DISTRICTS)
        .map(|terminal| {
            run_terminal(
                client.clone(),
                scale,
                terminal / DISTRICTS + 1,
                began + length,
            )
        })
        .collect();
    let mut total = new_measurement()?;
    while let Some(joined) = terminals.join_next().await {
        let (measured, committed) = joined??;
        total.latencies.add(measured.latencies)?;
        total.attempts += measured.attempts;
        total.errors += measured.errors;
        acknowledged.orders += committed.orders;
        acknowledged.payments += committed.payments;
    }
    total.took = began.elapsed();
    Ok(total)
}

/// Runs one client. A commit with an unknown outcome fails the run, because the counts must be exact.
async fn run_terminal(
    client: Client,
    scale: Scale,
    warehouse: i64,
    until: Instant,
) -> Result<(Measurement, Acknowledged)> {
    let mut random = Generator::new(scale, rand::random());
    let mut measured = new_measurement()?;
    let mut acknowledged = Acknowledged::default();
    while Instant::now() < until {
        let began = Instant::now();
        let mut attempts = 0_u64;
        let (outcome, count) = if random.percent(50) {
            let order = NewOrder::new(&mut random, warehouse);
            let attempt = |txn: Txn| {
                attempts += 1;
                order.execute(txn)
            };
            let outcome = client.try_transact(attempt).await;
            (outcome, &mut acknowledged.orders)
        } else {
            let payment = Payment::new(&mut random, warehouse);
            let attempt = |txn: Txn| {
                attempts += 1;
                payment.execute(txn)
            };
            let outcome = client.transact(attempt).await;
            (outcome.map_err(Abort::Store), &mut acknowledged.payments)
        };
        match outcome {
            Ok(_) => *count += 1,
            Err(Abort::UnusedItem) => {}
            Err(Abort::Store(error))
                if matches!(error.kind, ErrorKind::Conflict | ErrorKind::Unavailable) =>
            {
                measured.errors += 1;
                continue;
            }
            Err(Abort::Store(error)) => return Err(error.into()),
        }
        measured.attempts += attempts;
        measured
            .latencies
            .saturating_record(began.elapsed().as_micros() as u64);
    }
    Ok((measured, acknowledged))
}

/// Reads all rows in one snapshot, and fails if they violate a condition.
async fn verify(client: &Client, acknowledged: &Acknowledged) -> Result<()> {
    let Acknowledged { orders, payments } = *acknowledged;
    if orders == 0 || payments == 0 {
        return Err(format!(
            "too few commits for a check: {orders} orders and {payments} payments"
        )
        .into());
    }
    let snapshot = client.snapshot(client.timestamp().await?);
    let rows = snapshot
        .scan(ScanOptions::prefix(tuple::pack::<String>(PREFIX)))
        .collect_rows()
        .await?;
    let rows: Rows = rows
        .into_iter()
        .map(|row| (row.key, row.record.value))
        .collect();
    let violations = check::violations(&rows, acknowledged)?;
    if !violations.is_empty() {
        return Err(format!("the data is inconsistent: {violations:#?}").into());
    }
    eprintln!("the data is consistent after {orders} orders and {payments} payments");
    Ok(())
}
