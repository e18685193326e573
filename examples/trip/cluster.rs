//! A cluster of three nodes that this program starts, so that it can kill and restart them.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use kvorum::Client;
use kvorum_launcher::{NodeOptions, Ports, bootstrap};
use kvorum_protocol::v1::InitRequest;
use kvorum_types::codec::keyspace;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::Result;
use crate::process::ChildProcess;

const NODES: usize = 3;
const SHARDS: u32 = 4;
const INIT_TIMEOUT: Duration = Duration::from_secs(90);

pub struct LocalCluster {
    /// The process and the gRPC address of each node.
    nodes: Vec<(ChildProcess, String)>,
    _ports: Ports,
}

impl LocalCluster {
    pub async fn start(kvorum: &Path, dir: &Path) -> Result<Self> {
        let mut ports = Ports::default();
        let addresses = ports.reserve_many(NODES)?;
        let mut nodes = Vec::new();
        for (at, address) in addresses.iter().enumerate() {
            let name = format!("node-{}", at + 1);
            let options = NodeOptions {
                data: dir.join(&name),
                listen: address.clone(),
                join: addresses.clone(),
                ..NodeOptions::default()
            };
            let mut node = ChildProcess::new(name, kvorum, dir, options.args());
            node.start(&[])?;
            nodes.push((node, options.listen));
        }
        for (node, address) in &mut nodes {
            node.wait_listening(address).await?;
        }
        bootstrap(
            InitRequest {
                nodes: addresses,
                shards: SHARDS,
                ..InitRequest::default()
            },
            INIT_TIMEOUT,
        )
        .await?;
        Ok(Self {
            nodes,
            _ports: ports,
        })
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.nodes
            .iter()
            .map(|(_, address)| address.clone())
            .collect()
    }

    /// Kills the node that leads the largest number of shards with sagas, and restarts it after a moment. If
    /// a node is already down, does nothing and returns `false`, because the cluster needs two of its three
    /// nodes.
    pub async fn kill_leader(&mut self, client: &Client) -> Result<bool> {
        let client = client.with_deadline(Duration::from_secs(2));
        for (node, address) in &mut self.nodes {
            node.check()?;
            match client.connection().status(address).await {
                Ok(status) if status.state == "serving" => {}
                _ => return Ok(false),
            }
        }
        let Ok(map) = client.connection().map().await else {
            return Ok(false);
        };
        let sagas = keyspace::saga_range();
        let saga_shards_led = |address: &str| {
            let node = map
                .nodes
                .iter()
                .find(|node| node.grpc_addr == address)
                .map_or(0, |node| node.id);
            let holds_sagas = |shard: &kvorum_protocol::v1::Shard| {
                let begins_before = sagas.end.as_ref().is_none_or(|end| shard.start < *end);
                begins_before && shard.end.as_ref().is_none_or(|end| *end > sagas.start)
            };
            let led = map
                .shards
                .iter()
                .filter(|one| one.leader == node && one.shard.as_ref().is_some_and(holds_sagas));
            led.count()
        };
        let Some((node, _)) = self
            .nodes
            .iter_mut()
            .max_by_key(|(_, address)| saga_shards_led(address))
        else {
            return Ok(false);
        };
        node.kill()?;
        sleep(Duration::from_millis(500)).await;
        node.start(&[])?;
        Ok(true)
    }

    pub async fn stop(&mut self) -> Result<()> {
        for (node, _) in &mut self.nodes {
            node.stop().await?;
        }
        Ok(())
    }
}

/// Returns the path of the `kvorum` command: `given` if it is set, otherwise the command that was built
/// together with this example, or the one in `PATH`.
pub async fn find_kvorum(given: Option<String>) -> Result<PathBuf> {
    if let Some(given) = given {
        return Ok(given.into());
    }
    // Examples are built in target/debug/examples, and the command in target/debug.
    let own = std::env::current_exe()?;
    let beside = own
        .parent()
        .and_then(Path::parent)
        .map(|dir| dir.join("kvorum"));
    if let Some(beside) = beside.filter(|path| path.exists()) {
        return Ok(beside);
    }
    let on_path = Command::new("kvorum")
        .arg("--version")
        .stdin(Stdio::null())
        .output();
    match timeout(Duration::from_secs(10), on_path).await {
        Ok(Ok(_)) => Ok("kvorum".into()),
        _ => Err(
            "can't find the `kvorum` command beside this program or in PATH: set --kvorum PATH"
                .into(),
        ),
    }
}
