//! The network of a cluster: network namespaces that are connected by a bridge, or ports of the loopback
//! device.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_launcher::Ports;

use super::tools::{HarnessError, IoContext, Result, run, run_with_input};
use super::{PREFIX, cleanup};

/// The nodes' first gRPC port in their namespaces.
const PORT: u16 = 7400;
const ETCD_PORT: u16 = 2379;
const TEMPORAL_PORT: u16 = 7233;

/// Pairs of node indexes. For each pair, packets from the first node to the second are dropped.
pub type Partition = BTreeSet<(usize, usize)>;

/// The network of a run. Namespaces and the bridge are removed when it is dropped.
pub enum NodeNetwork {
    /// A network namespace for each node. A bridge connects all namespaces and the harness.
    Namespaces(Namespaces),
    /// Ports of the loopback device. Each node has three. Partitions are not supported.
    Loopback {
        addresses: Vec<String>,
        ports: Ports,
    },
}

pub struct Namespaces {
    bridge: String,
    subnet: String,
    nodes: usize,
    port: u16,
    partitions: BTreeMap<u64, Partition>,
}

impl NodeNetwork {
    /// Creates a network namespace for each node, and a bridge between the namespaces.
    ///
    /// # Errors
    ///
    /// Returns an error if a command fails. Everything created so far is removed.
    pub fn namespaces(nodes: usize) -> Result<Self> {
        let taken = run("ip", &["-o", "-4", "addr", "show"])?;
        let id = std::process::id();
        let free = |octet: &u32| !taken.contains(&format!("10.213.{octet}."));
        let octet = (0..250).map(|step| (id + step) % 250).find(free);
        let octet = octet.ok_or_else(|| {
            HarnessError::Other(
                "all networks from 10.213.0.0/24 to 10.213.249.0/24 are in use".into(),
            )
        })?;
        let namespaces = Namespaces {
            bridge: format!("{PREFIX}{id}"),
            subnet: format!("10.213.{octet}"),
            nodes,
            port: PORT,
            partitions: BTreeMap::new(),
        };
        namespaces.make()?;
        Ok(Self::Namespaces(namespaces))
    }

    /// Chooses free ports of the loopback device for each node.
    ///
    /// # Errors
    ///
    /// Returns an error if there are not enough free ports.
    pub fn loopback(nodes: usize) -> Result<Self> {
        let mut ports = Ports::default();
        let addresses = ports
            .reserve_many(3 * nodes)
            .context(|| "reserve ports".into())?;
        Ok(Self::Loopback { addresses, ports })
    }

    /// Gives all nodes new gRPC ports, and returns their addresses.
    ///
    /// # Errors
    ///
    /// Returns an error if there are not enough free ports.
    pub fn change_ports(&mut self) -> Result<Vec<String>> {
        let nodes = match self {
            Self::Namespaces(namespaces) => {
                namespaces.port += 1;
                namespaces.nodes
            }
            Self::Loopback { addresses, ports } => {
                let new = ports
                    .reserve_many(addresses.len() / 3)
                    .context(|| "reserve ports".into())?;
                addresses
                    .iter_mut()
                    .step_by(3)
                    .zip(new)
                    .for_each(|(old, new)| *old = new);
                addresses.len() / 3
            }
        };
        Ok((0..nodes).map(|node| self.address(node)).collect())
    }

    /// Returns a node's gRPC address as `host:port`.
    pub fn address(&self, node: usize) -> String {
        match self {
            Self::Namespaces(namespaces) => {
                format!("{}:{}", namespaces.host(node), namespaces.port)
            }
            Self::Loopback { addresses, .. } => addresses[3 * node].clone(),
        }
    }

    /// Returns the address of a node's etcd API.
    pub fn etcd_address(&self, node: usize) -> String {
        match self {
            Self::Namespaces(namespaces) => format!("{}:{ETCD_PORT}", namespaces.host(node)),
            Self::Loopback { addresses, .. } => addresses[3 * node + 1].clone(),
        }
    }

    /// Returns the address of a node's Temporal API.
    pub fn temporal_address(&self, node: usize) -> String {
        match self {
            Self::Namespaces(namespaces) => format!("{}:{TEMPORAL_PORT}", namespaces.host(node)),
            Self::Loopback { addresses, .. } => addresses[3 * node + 2].clone(),
        }
    }

    /// Returns a command prefix that runs a command in a node's namespace. The prefix is empty on the
    /// loopback device.
    pub fn command_prefix(&self, node: usize) -> Vec<String> {
        match self {
            Self::Namespaces(namespaces) => {
                vec![
                    "nsenter".into(),
                    format!("--net=/run/netns/{}", namespaces.name(node)),
                    "--".into(),
                ]
            }
            Self::Loopback { .. } => Vec::new(),
        }
    }

    /// Adds a partition. `id` must not be in use. Several partitions can be active at the same time.
    ///
    /// # Errors
    ///
    /// Returns an error if the partition is empty, if the nodes use the loopback device, or if the packet
    /// filters cannot be set.
    pub fn partition(&mut self, id: u64, partition: Partition) -> Result<()> {
        if partition.is_empty() {
            return Err(HarnessError::Other("the partition is empty".into()));
        }
        let Self::Namespaces(namespaces) = self else {
            return Err(HarnessError::Other(
                "partitions are not supported on the loopback device".into(),
            ));
        };
        namespaces.partitions.insert(id, partition);
        namespaces.filter()
    }

    /// Removes a partition. Does nothing if the ID is unknown.
    ///
    /// # Errors
    ///
    /// Returns an error if the packet filters cannot be set.
    pub fn heal_partition(&mut self, id: u64) -> Result<()> {
        let Self::Namespaces(namespaces) = self else {
            return Ok(());
        };
        match namespaces.partitions.remove(&id) {
            Some(_) => namespaces.filter(),
            None => Ok(()),
        }
    }

    /// Removes all partitions.
    ///
    /// # Errors
    ///
    /// Returns an error if the packet filters cannot be set.
    pub fn heal_partitions(&mut self) -> Result<()> {
        match self {
            Self::Namespaces(namespaces) if !namespaces.partitions.is_empty() => {
                namespaces.partitions.clear();
                namespaces.filter()
            }
            _ => Ok(()),
        }
    }
}

impl Namespaces {
    fn name(&self, node: usize) -> String {
        format!("{}n{}", self.bridge, node + 1)
    }

    fn host(&self, node: usize) -> String {
        format!("{}.{}", self.subnet, node + 11)
    }

    fn make(&self) -> Result<()> {
        let bridge = &self.bridge;
        let subnet = &self.subnet;
        run("ip", &["link", "add", bridge, "type", "bridge"])?;
        run(
            "ip",
            &["addr", "add", &format!("{subnet}.1/24"), "dev", bridge],
        )?;
        run("ip", &["link", "set", bridge, "up"])?;
        for node in 0..self.nodes {
            let name = self.name(node);
            let host = format!("{}/24", self.host(node));
            run("ip", &["netns", "add", &name])?;
            run(
                "ip",
                &[
                    "link", "add", &name, "type", "veth", "peer", "name", "eth0", "netns", &name,
                ],
            )?;
            run("ip", &["link", "set", &name, "master", bridge, "up"])?;
            run("ip", &["-n", &name, "addr", "add", &host, "dev", "eth0"])?;
            run("ip", &["-n", &name, "link", "set", "lo", "up"])?;
            run("ip", &["-n", &name, "link", "set", "eth0", "up"])?;
        }
        Ok(())
    }

    /// Updates the packet filters of all nodes.
    fn filter(&self) -> Result<()> {
        let all: Partition = self.partitions.values().flatten().copied().collect();
        for node in 0..self.nodes {
            let from: Vec<String> = all
                .iter()
                .filter(|(_, to)| *to == node)
                .map(|(from, _)| self.host(*from))
                .collect();
            let rules = ruleset(&from);
            let namespace = format!("--net=/run/netns/{}", self.name(node));
            run_with_input("nsenter", &[&namespace, "--", "nft", "-f", "-"], &rules)?;
        }
        Ok(())
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        cleanup::remove_network(&self.bridge);
    }
}

/// Returns an `nft` script that atomically replaces all filter rules of a node. Packets from the hosts in
/// `from` are dropped, and all other packets are accepted.
pub fn ruleset(from: &[String]) -> String {
    let rule = match from {
        [] => String::new(),
        hosts => format!("ip saddr {{ {} }} drop", hosts.join(", ")),
    };
    format!(
        "add table inet kvorum\ndelete table inet kvorum\ntable inet kvorum {{\n  chain input {{\n    type \
         filter hook input priority 0; policy accept;\n    {rule}\n  }}\n}}\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ruleset_drops_only_packets_from_the_given_hosts() {
        let rules = ruleset(&["10.213.1.11".into(), "10.213.1.12".into()]);
        assert!(
            rules.contains("ip saddr { 10.213.1.11, 10.213.1.12 } drop"),
            "{rules}"
        );
        assert!(!ruleset(&[]).contains("drop"));
    }

    #[test]
    fn loopback_addresses_are_unique_and_cannot_be_partitioned() {
        let mut network = NodeNetwork::loopback(5).unwrap();
        let addresses: BTreeSet<String> = (0..5).map(|node| network.address(node)).collect();
        assert_eq!(addresses.len(), 5);
        assert!(
            network
                .change_ports()
                .unwrap()
                .iter()
                .all(|new| !addresses.contains(new))
        );
        assert!(network.command_prefix(0).is_empty());
        assert!(network.partition(1, Partition::from([(0, 1)])).is_err());
        assert!(network.heal_partition(1).is_ok());
        assert!(
            network
                .partition(2, Partition::new())
                .unwrap_err()
                .to_string()
                .contains("empty")
        );
    }
}
