//! Three zones as network namespaces on a bridge. Traffic between them can only pass through the relay.

use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use super::routes::{Route, SourceKind};
use crate::support::kvorum;

pub const ZONES: usize = 3;
/// The names of all bridges and namespaces start with this prefix and the id of the process that created
/// them.
const PREFIX: &str = "kvz";
const GRPC_PORT: u16 = 7400;
const HTTP_PORT: u16 = 7480;
/// Clients run with this group id, so that packet filters can distinguish them from the node in the same
/// namespace. No real group has this id. The processes still run as root.
const CLIENTS: u32 = 74_001;

type Result<T> = std::result::Result<T, String>;

fn run_with_input(program: &str, arguments: &[&str], input: &str) -> Result<String> {
    let to_error = |why: String| format!("`{program} {}` failed: {why}", arguments.join(" "));
    let mut command = Command::new(program);
    command
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command
        .spawn()
        .map_err(|error| to_error(error.to_string()))?;
    if let Some(mut stdin) = child.stdin.take() {
        // A command may exit before it has read its input. Its exit code then shows the problem, so ignore
        // this error.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child
        .wait_with_output()
        .map_err(|error| to_error(error.to_string()))?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(to_error(format!(
            "{}: {}",
            output.status,
            String::from_utf8_lossy(&output.stderr).trim()
        )))
    }
}

fn run(program: &str, arguments: &[&str]) -> Result<String> {
    run_with_input(program, arguments, "")
}

/// The network of a test: one bridge, and for each zone a namespace with a link to the bridge. Dropping this
/// struct removes the network, and kills all processes in the namespaces. The methods number the zones from
/// 0: zone 0 has the name `zone-1`.
pub struct Network {
    bridge: String,
    subnet: [u8; 3],
}

impl Network {
    /// Removes the networks of dead processes, and creates a new network. A process can have only one network
    /// at a time.
    ///
    /// # Errors
    ///
    /// Returns an error message that contains the failed command. Everything that this call has created is
    /// removed again.
    pub fn create() -> Result<Self> {
        remove_leftovers()?;
        let taken = run("ip", &["-o", "-4", "addr", "show"])?;
        let id = std::process::id();
        let free = |octet: &u32| !taken.contains(&format!("10.214.{octet}."));
        let octet = (0..250).map(|step| (id + step) % 250).find(free);
        let octet =
            octet.ok_or("all networks from 10.214.0.0/24 to 10.214.249.0/24 are in use")? as u8;
        let network = Self {
            bridge: format!("{PREFIX}{id}"),
            subnet: [10, 214, octet],
        };
        network.create_links()?;
        Ok(network)
    }

    fn create_links(&self) -> Result<()> {
        let bridge = self.bridge.as_str();
        run("ip", &["link", "add", bridge, "type", "bridge"])?;
        run(
            "ip",
            &[
                "addr",
                "add",
                &format!("{}/24", self.relay_address()),
                "dev",
                bridge,
            ],
        )?;
        run("ip", &["link", "set", bridge, "up"])?;
        for zone in 0..ZONES {
            let name = self.name(zone);
            let host = format!("{}/24", self.host(zone));
            run("ip", &["netns", "add", &name])?;
            // In the root namespace, the link has the same name as the zone's namespace.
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

    /// Returns the address of the relay, which is on the bridge in the root namespace.
    pub fn relay_address(&self) -> IpAddr {
        self.address(1)
    }

    fn host(&self, zone: usize) -> IpAddr {
        self.address(11 + zone as u8)
    }

    fn address(&self, last: u8) -> IpAddr {
        let [a, b, c] = self.subnet;
        Ipv4Addr::new(a, b, c, last).into()
    }

    fn name(&self, zone: usize) -> String {
        format!("{}n{}", self.bridge, zone + 1)
    }

    pub fn grpc(&self, zone: usize) -> SocketAddr {
        (self.host(zone), GRPC_PORT).into()
    }

    pub fn http(&self, zone: usize) -> SocketAddr {
        (self.host(zone), HTTP_PORT).into()
    }

    /// If a connection between zones is for the gRPC port of a node, redirects it to the relay. Drops and
    /// counts all other packets between zones. The root namespace can still connect to the nodes directly.
    ///
    /// # Errors
    ///
    /// Returns an error if the packet filters can't be set.
    pub fn redirect_to_relay(&self, routes: &[Route]) -> Result<()> {
        for zone in 0..ZONES {
            let redirects = routes.iter().filter(|route| route.from == zone).map(|route| {
                let source = match route.source {
                    SourceKind::Nodes => "!=",
                    SourceKind::Clients => "==",
                };
                format!(
                    "    ip daddr {} tcp dport {GRPC_PORT} meta skgid {source} {CLIENTS} dnat to {}\n",
                    self.host(route.to),
                    route.relay.address()
                )
            });
            let redirects: String = redirects.collect();
            let others = (0..ZONES)
                .filter(|other| *other != zone)
                .map(|other| self.host(other).to_string());
            let others = others.collect::<Vec<_>>().join(", ");
            let rules = format!(
                "table ip zones {{\n  counter bypassing_relay {{}}\n  chain to_relay {{\n    type nat hook \
                 output priority -100; policy accept;\n{redirects}  }}\n  chain outgoing {{\n    type filter \
                 hook output priority 0; policy accept;\n    ip daddr {{ {others} }} counter name \
                 bypassing_relay drop\n  }}\n  chain incoming {{\n    type filter hook input priority 0; \
                 policy accept;\n    ip saddr {{ {others} }} counter name bypassing_relay drop\n  }}\n}}\n"
            );
            run_with_input(
                "ip",
                &["netns", "exec", &self.name(zone), "nft", "-f", "-"],
                &rules,
            )?;
        }
        Ok(())
    }

    /// Returns the number of dropped packets between this zone and others.
    pub fn dropped(&self, zone: usize) -> u64 {
        let list = [
            "netns",
            "exec",
            &self.name(zone),
            "nft",
            "list",
            "counter",
            "ip",
            "zones",
            "bypassing_relay",
        ];
        let listed = run("ip", &list).expect("the counter exists");
        let mut words = listed
            .split_whitespace()
            .skip_while(|word| *word != "packets");
        let packets = words.nth(1).and_then(|word| word.parse().ok());
        packets.unwrap_or_else(|| panic!("no packets in {listed:?}"))
    }

    /// Returns the number of bytes that the zone's network link has sent and received, as counted by the
    /// kernel.
    pub fn link_bytes(&self, zone: usize) -> u64 {
        device_bytes(&["-j", "-s", "link", "show", "dev", &self.name(zone)])
    }

    pub fn loopback_bytes(&self, zone: usize) -> u64 {
        // The device counts each packet twice, when it is sent and when it is received.
        device_bytes(&[
            "-n",
            &self.name(zone),
            "-j",
            "-s",
            "link",
            "show",
            "dev",
            "lo",
        ]) / 2
    }

    pub fn node(&self, zone: usize) -> Command {
        let mut command = self.command_in(zone);
        command.env("KVORUM_ZONE", zone_name(zone));
        command
    }

    pub fn client(&self, zone: usize) -> Command {
        let mut command = self.command_in(zone);
        command.gid(CLIENTS);
        command
    }

    /// Returns the command to run the program in the zone, without its arguments. `ip` replaces itself with
    /// the program, so the process id stays the same.
    fn command_in(&self, zone: usize) -> Command {
        let program = kvorum();
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &self.name(zone)])
            .arg(program.get_program())
            .stdin(Stdio::null());
        for (name, value) in program.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        command.env("KVORUM_INSECURE", "true");
        command
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        remove(&self.bridge);
    }
}

pub fn zone_name(zone: usize) -> String {
    format!("zone-{}", zone + 1)
}

fn device_bytes(show: &[&str]) -> u64 {
    let shown = run("ip", show).expect("the link exists");
    let links: serde_json::Value = serde_json::from_str(&shown).expect("JSON");
    let bytes = |direction: &str| links[0]["stats64"][direction]["bytes"].as_u64();
    let sum = bytes("rx").zip(bytes("tx")).map(|(rx, tx)| rx + tx);
    sum.unwrap_or_else(|| panic!("no bytes in {shown}"))
}

/// Removes the networks of dead processes.
fn remove_leftovers() -> Result<()> {
    let links = run("ip", &["-o", "link", "show"])?;
    let spaces = run("ip", &["netns", "list"])?;
    let links = links.lines().filter_map(|line| line.split(": ").nth(1));
    let links = links.map(|name| name.split('@').next().unwrap_or(name));
    let spaces = spaces
        .lines()
        .filter_map(|line| line.split_whitespace().next());
    let mut owners: Vec<u32> = links.chain(spaces).filter_map(owner).collect();
    owners.sort_unstable();
    owners.dedup();
    for owner in owners.into_iter().filter(|owner| !is_running_test(*owner)) {
        println!("removing the network {PREFIX}{owner} of a test that no longer runs");
        remove(&format!("{PREFIX}{owner}"));
    }
    Ok(())
}

/// Returns the id of the test process that created a link or namespace. Returns `None` if no test created it.
fn owner(name: &str) -> Option<u32> {
    let rest = name.strip_prefix(PREFIX)?;
    let (id, zone) = rest.split_once('n').unwrap_or((rest, "1"));
    zone.parse::<u32>().ok().and_then(|_| id.parse().ok())
}

/// Returns whether `pid` is another running test process. Returns false for the current process: it has not
/// created its network yet, so an existing network with its id is a leftover.
fn is_running_test(pid: u32) -> bool {
    let name = std::fs::read_to_string(format!("/proc/{pid}/comm"));
    pid != std::process::id() && name.is_ok_and(|name| name.starts_with("cluster-"))
}

/// Removes a bridge and its namespaces, and kills all processes in them. Ignores errors, because the bridge
/// or some of the namespaces may be missing.
fn remove(bridge: &str) {
    for name in (1..=ZONES).map(|zone| format!("{bridge}n{zone}")) {
        let pids = run("ip", &["netns", "pids", &name]).unwrap_or_default();
        for pid in pids.split_whitespace() {
            let _ = run("kill", &["-KILL", pid]);
        }
        let _ = run("ip", &["link", "del", &name]);
        let _ = run("ip", &["netns", "del", &name]);
    }
    let _ = run("ip", &["link", "del", bridge]);
}

#[test]
fn only_names_of_these_tests_have_an_owner() {
    assert_eq!(owner("kvz123"), Some(123));
    assert_eq!(owner("kvz123n3"), Some(123));
    for name in [
        "kvz", "kvzn1", "kvz12x", "kvz12nn", "kvz12n", "kvj12", "eth0",
    ] {
        assert_eq!(owner(name), None, "{name}");
    }
}
