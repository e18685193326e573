//! Measures costs that grow with the amount of data on a node.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use rand::Rng;
use rand::rngs::SmallRng;
use tokio::time::{Instant, sleep};

use crate::clients::measure;
use crate::load::{BenchOperation, Load};
use crate::loads::import;
use crate::metrics::{CLIENTS, LOG_MIB, MEMORY_LIMIT_MIB, MEMORY_MIB};
use crate::options::{BenchOptions, BenchSection};
use crate::report::{Results, with_cpu_time};
use crate::sections::compare::ComparedCluster;
use crate::servers::{ServerSetup, Servers};
use crate::{Result, VALUE_BYTES};

/// With the shards for the system, for indexes and for sagas, the node has seven replicas.
const USER_SHARDS: u32 = 4;

/// Rounds with many keys are this much longer than others. In a short round, a build may not write enough to start a
/// compaction, which is a large part of the cost of a put.
const LENGTH_FACTOR: u32 = 5;

/// The time that an idle node has to purge its Raft log before the log is measured.
const PURGE_TIME: Duration = Duration::from_secs(3);
/// A node is idle if it uses at most a tenth of a core for this time.
const IDLE_TIME: Duration = Duration::from_millis(500);
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// Imports many keys into one node of each build, and measures random gets and puts.
pub async fn many_keys(options: &BenchOptions, results: &mut Results) -> Result<()> {
    let section = BenchSection::Growth;
    let loads = options.select(
        section,
        "",
        [
            (BenchOperation::Get, CLIENTS),
            (BenchOperation::Put, CLIENTS),
        ],
    );
    if loads.is_empty()
        && !options.selects(section, LOG_MIB)
        && !options.selects(section, MEMORY_MIB)
    {
        return Ok(());
    }
    let keys = options.growth_keys();
    let file = import::write_file(keys, row)?;
    let setup = ServerSetup {
        keys,
        environment: vec![("KVORUM_MEMORY_MIB", MEMORY_LIMIT_MIB.to_string())],
        ..ServerSetup::new(1, USER_SHARDS)
    };
    let mut clusters = vec![
        start_and_import(
            "kvorum",
            &options.kvorum,
            setup.clone(),
            file.path(),
            results,
        )
        .await?,
    ];
    sleep(PURGE_TIME).await;
    results.add_metric(
        LOG_MIB,
        clusters[0].servers.read_directory("log")? as f64 / 1024.0 / 1024.0,
    );
    if let Some(baseline) = &options.baseline
        && !loads.is_empty()
    {
        clusters.push(start_and_import("baseline", baseline, setup, file.path(), results).await?);
    }
    drop(file);
    for round in 1..=options.rounds() {
        for load in &loads {
            eprintln!("round {round} of {}: {}", options.rounds(), load.name());
            let load = Load {
                keys: 0..keys,
                ..load.clone()
            };
            for cluster in &clusters {
                // Otherwise, the operating system may have cached only the files of the build that was imported last.
                cluster.servers.read_directory("store")?;
                let measurement = async {
                    let measured =
                        measure(&cluster.system, &load, options.length() * LENGTH_FACTOR).await?;
                    // The CPU time includes the compactions that the load has started.
                    wait_until_idle(&cluster.servers).await.map(|()| measured)
                };
                results.add(
                    cluster.row(&load),
                    with_cpu_time(&cluster.servers, measurement).await?,
                )?;
            }
        }
    }
    results.add_metric(
        MEMORY_MIB,
        clusters[0].servers.peak_memory_kib()? as f64 / 1024.0,
    );
    Ok(())
}

/// Returns a JSON object with random letters. The import derives its key from `number`.
fn row(number: u64, random: &mut SmallRng) -> Bytes {
    let mut letters = [0; VALUE_BYTES];
    random.fill_bytes(&mut letters);
    let mut row = format!("{{\"number\":\"{number:012}\",\"more\":\"").into_bytes();
    let used = row.len() + 2;
    row.extend(letters[used..].iter().map(|byte| b'a' + byte % 26));
    row.extend(b"\"}");
    row.into()
}

async fn start_and_import(
    name: &'static str,
    program: &Path,
    setup: ServerSetup,
    file: &Path,
    results: &mut Results,
) -> Result<ComparedCluster> {
    let keys = setup.keys;
    eprintln!("import of {keys} records into {name}");
    let cluster = ComparedCluster::kvorum(name, program, setup).await?;
    let servers = &cluster.servers;
    servers.pause_placement().await?;
    let imported = with_cpu_time(servers, import::measure(servers, file, "bench/", keys)).await?;
    results.add(cluster.row(&Load::new(BenchOperation::Import, 1)), imported)?;
    wait_until_idle(servers).await?;
    Ok(cluster)
}

pub async fn wait_until_idle(servers: &Servers) -> Result<()> {
    let began = Instant::now();
    while began.elapsed() < IDLE_TIMEOUT {
        let before = servers.cpu_time()?;
        sleep(IDLE_TIME).await;
        if servers.cpu_time()?.saturating_sub(before) <= IDLE_TIME / 10 {
            return Ok(());
        }
    }
    Err(format!("the node is still busy {IDLE_TIMEOUT:?} after the load has ended").into())
}
