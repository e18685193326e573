//! The section `scale`: the costs of an operation for different numbers of nodes and shards.

use std::collections::BTreeSet;
use std::path::Path;

use crate::Result;
use crate::clients::measure;
use crate::costs::NodeCounters;
use crate::load::BenchOperation::{Get, Put, Scan, TxnOneShard, TxnTwoShards};
use crate::load::{self, Load};
use crate::metrics::EVEN_RATE;
use crate::options::BenchSection::Scale;
use crate::options::{BenchOptions, Shape};
use crate::report::{Results, RoundResult, with_cpu_time};
use crate::schedule::Arrivals;
use crate::sections::compare::ComparedCluster;
use crate::servers::{ServerSetup, Servers};
use crate::system::System;

pub async fn run(options: &BenchOptions, results: &mut Results) -> Result<()> {
    let mut clusters = Vec::new();
    for shape in options.shapes.iter().copied().collect::<BTreeSet<Shape>>() {
        let loads = loads_of(shape, options);
        // etcd has no shards, so its results for this shape are the reference for all shapes with three nodes.
        let mut etcd = loads.clone();
        etcd.retain(|load| (shape.nodes, shape.shards) == (3, 1) && load.operation != Scan);
        if loads.is_empty() {
            continue;
        }
        clusters.push((
            start("kvorum", &options.kvorum, shape, options).await?,
            loads.clone(),
        ));
        if let Some(program) = &options.baseline {
            clusters.push((start("baseline", program, shape, options).await?, loads));
        }
        if !etcd.is_empty() {
            let servers = Servers::etcd(&options.etcd, options.round_trip()).await?;
            clusters.push((ComparedCluster::etcd_api("etcd", servers).await?, etcd));
        }
    }
    let mut turns: Vec<(&ComparedCluster, &Load)> = Vec::new();
    for (cluster, loads) in &clusters {
        load::write_all_keys(&cluster.system).await?;
        turns.extend(loads.iter().map(|load| (cluster, load)));
    }
    // The two sides of a ratio should be measured at about the same time.
    turns.sort_by_key(|(_, load)| {
        (
            load.ops_per_s.is_some(),
            load.operation,
            load.clients,
            load.setup,
        )
    });
    for round in 1..=options.rounds() {
        for &(cluster, load) in &turns {
            eprintln!(
                "round {round} of {}: {}, {}",
                options.rounds(),
                load.name(),
                cluster.name
            );
            results.add(
                cluster.row(load),
                measure_costs(cluster, load, options).await?,
            )?;
        }
    }
    Ok(())
}

/// Returns the selected loads for a shape.
fn loads_of(Shape { nodes, shards }: Shape, options: &BenchOptions) -> Vec<Load> {
    // The names of setups are needed until the program ends.
    let name: &'static str = format!("{nodes}x{shards}").leak();
    let independent: &'static str = format!("{name}, independent").leak();
    let transaction = if shards == 1 {
        TxnOneShard
    } else {
        TxnTwoShards
    };
    let mut loads = options.select(Scale, name, [(Put, 256), (transaction, 64)]);
    let at_rate = |arrivals: Arrivals| {
        move |load: Load| Load {
            ops_per_s: Some(f64::from(options.rate)),
            arrivals,
            ..load
        }
    };
    let operations = [(Put, 256), (transaction, 256)];
    loads.extend(
        options
            .select(Scale, independent, operations)
            .into_iter()
            .map(at_rate(Arrivals::Poisson)),
    );
    if nodes == shards as usize {
        loads.extend(options.select(Scale, name, [(Put, 4096), (transaction, 1024)]));
    }
    if (nodes, shards) == (3, 1) {
        loads.extend(
            options
                .select(Scale, independent, [(Get, 256)])
                .into_iter()
                .map(at_rate(Arrivals::Poisson)),
        );
        loads.extend(options.select(Scale, name, [(Scan, 64)]));
        loads.extend(
            options
                .select(Scale, EVEN_RATE, [(Put, 256)])
                .into_iter()
                .map(at_rate(Arrivals::Even)),
        );
    }
    loads
}

async fn start(
    name: &'static str,
    program: &Path,
    shape: Shape,
    options: &BenchOptions,
) -> Result<ComparedCluster> {
    let setup = ServerSetup {
        round_trip: options.round_trip(),
        ..ServerSetup::new(shape.nodes, shape.shards)
    };
    let cluster = ComparedCluster::kvorum(name, program, setup).await?;
    // A new cluster assigns its leaders to the nodes in turn, so it needs no time to balance them.
    cluster.servers.pause_placement().await?;
    let leaders = cluster.servers.leaders().await?;
    eprintln!(
        "{}x{}, {name}: the leaders are the nodes {leaders:?}",
        shape.nodes, shape.shards
    );
    Ok(cluster)
}

pub async fn measure_costs(
    cluster: &ComparedCluster,
    load: &Load,
    options: &BenchOptions,
) -> Result<RoundResult> {
    let servers = &cluster.servers;
    let connections = usize::from(options.connections);
    let system = match (load.arrivals, &cluster.system) {
        (Arrivals::Even, system) => system.clone(),
        (Arrivals::Poisson, System::Etcd(..)) => {
            System::etcd_with_connections(&servers.etcd_endpoints, connections).await?
        }
        (Arrivals::Poisson, _) => {
            System::kvorum_with_connections(&servers.endpoints, connections).await?
        }
    };
    // The warm-up opens the connections, and wakes hibernating shards.
    let warm_up = measure(&system, load, options.length() / 4).await?;
    let before = NodeCounters::read(servers).await?;
    let mut round = with_cpu_time(servers, measure(&system, load, options.length())).await?;
    round.costs = Some(
        NodeCounters::read(servers)
            .await?
            .costs_since(&before, round.measured.latencies.len()),
    );
    round.measured.errors += warm_up.errors;
    Ok(round)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_shapes_have_the_loads_of_the_targets() {
        let options = crate::tests::parse(&[]).expect("valid options").options;
        let loads: Vec<Load> = options
            .shapes
            .iter()
            .flat_map(|shape| loads_of(*shape, &options))
            .collect();
        for target in crate::targets::of(Scale, &options) {
            assert!(
                loads.iter().any(|load| target.needs(&load.name())),
                "{target:?}"
            );
        }
    }
}
