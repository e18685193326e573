//! The faults `permuted-addresses` and `proxy`. Each has a client of its own, whose requests must succeed.

use std::time::Duration;

use kvorum_client::{Batch, Client, ScanOptions};
use kvorum_jepsen::hosts::{ClusterHosts, HarnessError, Result};
use kvorum_jepsen::nemesis::{NodeList, no_target};
use kvorum_sim_hosts::{LinkBehavior, Machine};
use kvorum_types::Expect;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

use crate::hosts::SimulatedHosts;
use crate::machines::SimulatedProgram;

const DEADLINE: Duration = Duration::from_secs(20);

/// Until `until`, connections of the nodes and of a running client arrive at other nodes. They stay open afterwards.
pub async fn permute(hosts: &SimulatedHosts, choice: usize, until: Instant) -> Result<String> {
    let nodes = hosts.machines.clone();
    let endpoint = hosts.address(0);
    let length = until - Instant::now();
    let shift = 1 + choice % (nodes.len() - 1).max(1);
    run_client(|_| {}, async move {
        let client = healthy_client(endpoint).await?;
        let callers = Vec::from_iter(nodes.iter().copied().chain([Machine::current()]));
        let links = || {
            callers
                .iter()
                .flat_map(|from| (0..nodes.len()).map(move |to| (*from, to)))
        };
        for (from, to) in links() {
            from.redirect(nodes[to], nodes[(to + shift) % nodes.len()]);
            from.reset_connections(nodes[to]);
        }
        let end = Instant::now() + length;
        // These requests may fail. They make the client connect to the wrong nodes.
        drop(use_all_shards(&client.with_deadline_at(end.into_std())).await);
        sleep_until(end).await;
        links().for_each(|(from, to)| from.redirect(nodes[to], nodes[to]));
        use_all_shards(&client).await.map_err(not_recovered)
    })
    .await?;
    Ok(format!(
        "the addresses of the nodes were rotated by {shift}"
    ))
}

/// A new client can reach only `node`. Its packets to the other nodes are lost.
pub async fn proxy(hosts: &SimulatedHosts, node: usize, id: u64) -> Result<String> {
    let endpoint = hosts.address(node);
    let client = healthy_client(endpoint.clone()).await?;
    if !client
        .connection()
        .status(&endpoint)
        .await
        .is_ok_and(|status| {
            // This warning remains long after the crash that has caused it.
            let mut kinds = status.problems.iter().map(|problem| &problem.kind);
            kinds.all(|kind| kind == "discarded_writes")
        })
    {
        return Err(no_target("the node behind the proxy was not healthy"));
    }
    let isolate = |client| {
        let others = hosts
            .machines
            .iter()
            .filter(|other| **other != hosts.machines[node]);
        let links = others.map(|other| (client, *other)).collect();
        hosts.set_links(
            id,
            Some((
                links,
                LinkBehavior {
                    is_cut: true,
                    ..LinkBehavior::default()
                },
            )),
        );
    };
    let used = run_client(isolate, async move {
        let client = connect(endpoint).await.map_err(not_recovered)?;
        for _ in 0..3 {
            use_all_shards(&client).await.map_err(not_recovered)?;
            sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    })
    .await;
    hosts.set_links(id, None);
    used.map(|()| format!("a client could reach only {}", NodeList(&[node])))
}

/// Runs a program on a machine of its own, which `prepare` receives first.
async fn run_client(
    prepare: impl FnOnce(Machine),
    program: impl Future<Output = Result<()>> + 'static,
) -> Result<()> {
    let (done, result) = oneshot::channel();
    let running = SimulatedProgram::start(async move { drop(done.send(program.await)) });
    prepare(running.0);
    result
        .await
        .map_err(|_| HarnessError::Other("a client has panicked".into()))?
}

async fn connect(endpoint: String) -> kvorum_types::Result<Client> {
    Client::builder()
        .endpoints([endpoint])
        .deadline(DEADLINE)
        .connect()
        .await
}

/// Fails if the cluster has not recovered from earlier faults.
async fn healthy_client(endpoint: String) -> Result<Client> {
    let client = connect(endpoint)
        .await
        .map_err(|error| no_target(&error.message))?;
    use_all_shards(&client)
        .await
        .map_err(|error| no_target(&error.message))
        .map(|()| client)
}

/// Reads, and sends a write to the leader of each shard. The writes change nothing, because their conditions fail.
async fn use_all_shards(client: &Client) -> kvorum_types::Result<()> {
    let ranges = client
        .connection()
        .shared
        .map
        .router()
        .split_by_shard(&kvorum_types::KeyRange::all());
    for key in ranges
        .iter()
        .map(|range| [&range.start[..], b"\0\0probe"].concat())
    {
        client
            .batch(Batch::new().when(&key, Expect::Present).then_delete(&key))
            .await?;
        client.get(&key).await?;
        client
            .scan(ScanOptions::prefix(&key))
            .collect_rows()
            .await?;
    }
    client.timestamp().await.map(drop)
}

fn not_recovered(error: kvorum_types::Error) -> HarnessError {
    HarnessError::NotRecovered(format!("a request of the client has failed: {error}"))
}
