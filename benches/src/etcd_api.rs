//! Measures kvorum and etcd through etcd's API, with the same client and the same load.
//!
//! The rows "empty call" show the highest rate that unary gRPC calls reach. They list kvorum's alarms, which involves
//! no work.

use std::collections::BTreeMap;
use std::time::Duration;

use comfy_table::{Table, presets};
use etcd_client::{AlarmAction, AlarmType};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::Result;
use crate::load::{self, BenchOperation, Load, Measurement};
use crate::report::RoundResult;
use crate::run::{BenchOptions, with_cpu_time};
use crate::servers::Testbed;
use crate::system::System;
use crate::targets::{Limit, Target, TargetResult, median};

const CLIENTS: [usize; 2] = [64, 256];
const EMPTY: &str = "empty call";

/// The rounds of each row, by operation, number of clients and system.
type ApiRounds = BTreeMap<(&'static str, usize, &'static str), Vec<RoundResult>>;

fn rate(round: &RoundResult) -> f64 {
    round.measured.ops_per_s()
}

fn p99_us(round: &RoundResult) -> f64 {
    round.measured.latencies.value_at_quantile(0.99) as f64
}

/// Returns the measurements as a table and as JSON, and the targets.
pub async fn run(testbed: &Testbed, options: BenchOptions) -> Result<(String, Vec<Value>, Vec<Target>)> {
    let mut systems = Vec::new();
    for (name, servers) in [("etcd", &testbed.etcd), ("kvorum", &testbed.kvorum)] {
        let system = System::etcd(&servers.etcd_endpoints).await?;
        load::write_all_keys(&system).await?;
        systems.push((name, servers, system));
    }
    let mut rounds = ApiRounds::new();
    for round in 1..=options.rounds {
        for clients in CLIENTS {
            eprintln!("round {round} of {}: {clients} clients", options.rounds);
            for operation in [BenchOperation::Put, BenchOperation::Get] {
                for (name, servers, system) in &systems {
                    let load = Load::new(operation, clients);
                    let result = with_cpu_time(servers, load::measure(system, &load, options.length)).await?;
                    rounds.entry((operation.name(), clients, name)).or_default().push(result);
                }
            }
            let (name, servers, system) = &systems[1];
            let result = with_cpu_time(servers, empty_calls(system, clients, options.length)).await?;
            rounds.entry((EMPTY, clients, name)).or_default().push(result);
        }
    }
    Ok((table(&rounds), json_rows(&rounds), targets(&rounds)))
}

async fn empty_calls(system: &System, clients: usize, length: Duration) -> Result<Measurement> {
    let System::Etcd(connections, _) = system else { return Err("empty calls need an etcd client".into()) };
    let (began, mut tasks) = (Instant::now(), JoinSet::<Result<_>>::new());
    for connection in connections.iter().cycle().take(clients) {
        let mut client = connection.maintenance_client();
        tasks.spawn(async move {
            let mut latencies = load::histogram()?;
            while began.elapsed() < length {
                let sent = Instant::now();
                client.alarm(AlarmAction::Get, AlarmType::None, None).await?;
                latencies.saturating_record(sent.elapsed().as_micros() as u64);
            }
            Ok(latencies)
        });
    }
    let mut measured = load::new_measurement()?;
    while let Some(latencies) = tasks.join_next().await {
        measured.latencies.add(latencies??)?;
    }
    Ok(Measurement { took: began.elapsed(), ..measured })
}

fn table(rounds: &ApiRounds) -> String {
    let mut table = Table::new();
    let header = [
        "operation",
        "clients",
        "system",
        "ops/s",
        "p99 us",
        "server CPU us/op",
        "client CPU us/op",
        "errors",
    ];
    table.load_preset(presets::ASCII_MARKDOWN).set_header(header);
    let per_op =
        |round: &RoundResult, cpu: Duration| cpu.as_secs_f64() * 1e6 / round.measured.latencies.len() as f64;
    for ((operation, clients, system), rounds) in rounds {
        let cell = |figure: &dyn Fn(&RoundResult) -> f64| {
            format!("{:.0}", median(rounds.iter().map(figure)).unwrap_or(f64::NAN))
        };
        let figures = [
            cell(&rate),
            cell(&p99_us),
            cell(&|one| per_op(one, one.cpu)),
            cell(&|one| per_op(one, one.client_cpu)),
        ];
        let errors = rounds.iter().map(|round| round.measured.errors).sum::<u64>().to_string();
        table.add_row(
            [(*operation).to_owned(), clients.to_string(), (*system).to_owned()]
                .into_iter()
                .chain(figures)
                .chain([errors]),
        );
    }
    table.to_string()
}

fn json_rows(rounds: &ApiRounds) -> Vec<Value> {
    let mut rows = Vec::new();
    for ((operation, clients, system), rounds) in rounds {
        let errors: u64 = rounds.iter().map(|round| round.measured.errors).sum();
        rows.push(json!({
            "operation": operation,
            "clients": clients,
            "system": system,
            "ops_per_s": median(rounds.iter().map(rate)),
            "p99_us": median(rounds.iter().map(p99_us)),
            "errors": errors,
        }));
    }
    rows
}

fn targets(rounds: &ApiRounds) -> Vec<Target> {
    let of =
        |operation, clients, system| rounds.get(&(operation, clients, system)).map_or(&[][..], Vec::as_slice);
    let mut targets = Vec::new();
    for clients in CLIENTS {
        let mut add =
            |name: &str, limit, operation, other: &[RoundResult], figure: fn(&RoundResult) -> f64| {
                let own = of(operation, clients, "kvorum");
                let errors = own.iter().map(|round| round.measured.errors).sum();
                let ratio = median(own.iter().zip(other).map(|(own, other)| figure(own) / figure(other)));
                let name = format!("{name}, {clients} clients").leak();
                targets.push(Target {
                    name,
                    limit,
                    unit: "",
                    result: ratio.map(|value| TargetResult { value, errors }),
                });
            };
        let [puts, gets] = ["put", "get"].map(|operation| of(operation, clients, "etcd"));
        add("puts, ratio to etcd", Limit::AtLeast(3.0), "put", puts, rate);
        add("gets, ratio to etcd", Limit::AtLeast(2.0), "get", gets, rate);
        add("gets, ratio to empty calls", Limit::AtLeast(0.8), "get", of(EMPTY, clients, "kvorum"), rate);
        add("p99 of puts, ratio to etcd", Limit::AtMost(1.0), "put", puts, p99_us);
        add("p99 of gets, ratio to etcd", Limit::AtMost(1.0), "get", gets, p99_us);
    }
    targets
}
