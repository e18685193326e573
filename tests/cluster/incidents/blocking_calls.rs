//! A node whose system calls hang or crawl does no more harm than a dead node (rule R14 in
//! docs/architecture/rules.md). The nodes preload `blocking_calls.c`.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use kvorum::Client;
use kvorum_health::ProblemKind;
use kvorum_test_support::seeded;
use kvorum_types::NodeId;
use tokio::time::{sleep, timeout};

use super::{command, require, wait_for_problem, wait_until_healthy};
use crate::support::{Cluster, Process, eventually, kvorum, share_machine};

const HANG_MS: u32 = u32::MAX;
const CRAWL_MS: u32 = 3000;
const KEY: &str = "key";

#[derive(Clone, Copy, PartialEq, Debug)]
enum Call {
    Read,
    Write,
    Sync,
    Open,
    Resize,
    Rename,
    Unlink,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Descriptor {
    Log,
    Store,
    OtherData,
    Output,
    Socket,
}

const CALLS: [Call; 7] = [
    Call::Read,
    Call::Write,
    Call::Sync,
    Call::Open,
    Call::Resize,
    Call::Rename,
    Call::Unlink,
];
const DESCRIPTORS: [Descriptor; 5] = [
    Descriptor::Log,
    Descriptor::Store,
    Descriptor::OtherData,
    Descriptor::Output,
    Descriptor::Socket,
];
/// The size of each of the two tables in `struct control`.
const TABLE_BYTES: u64 = (CALLS.len() * DESCRIPTORS.len() * size_of::<u32>()) as u64;

#[derive(Clone, Copy, PartialEq, Debug)]
struct CallKind(Call, Descriptor);

impl CallKind {
    fn all() -> impl Iterator<Item = Self> {
        CALLS
            .into_iter()
            .flat_map(|call| DESCRIPTORS.map(|descriptor| Self(call, descriptor)))
    }

    fn offset(self) -> u64 {
        ((self.0 as usize * DESCRIPTORS.len() + self.1 as usize) * size_of::<u32>()) as u64
    }
}

/// `dir` contains the library and the control files.
fn start_with_library(node: &mut Process, dir: &Path, at: usize) {
    let mut program = kvorum();
    program.env("LD_PRELOAD", dir.join("blocking_calls.so"));
    program.env("BLOCKING_CALLS_FILE", dir.join(format!("control-{at}")));
    program.env("BLOCKING_CALLS_DATA", &node.data);
    // With this threshold, almost each request writes a line to the output.
    program.env("KVORUM_SLOW_REQUEST", "1ms");
    node.start_as(program);
}

struct SickCluster {
    cluster: Cluster,
    client: Client,
    /// The control file of each node.
    controls: Vec<File>,
}

impl SickCluster {
    async fn start() -> Self {
        let machine = share_machine().await;
        let dir = tempfile::tempdir().expect("a directory");
        let source = dir.path().join("blocking_calls.c");
        let library = source.with_extension("so");
        fs::write(&source, include_str!("blocking_calls.c")).expect("written");
        let mut compiler = Command::new("cc");
        compiler
            .args(["-shared", "-fPIC", "-O1", "-U_FORTIFY_SOURCE", "-o"])
            .args([&library, &source]);
        assert!(compiler.status().expect("cc runs").success());

        let mut nodes: Vec<_> = (1..=3)
            .map(|id| Process::new(dir.path(), &format!("node-{id}")))
            .collect();
        let join: Vec<_> = nodes.iter().map(|node| node.grpc.clone()).collect();
        let mut controls = Vec::new();
        for (at, node) in nodes.iter_mut().enumerate() {
            let path = dir.path().join(format!("control-{at}"));
            let control = File::create_new(&path).expect("created");
            control.set_len(2 * TABLE_BYTES).expect("resized");
            controls.push(control);
            node.join.clone_from(&join);
            start_with_library(node, dir.path(), at);
        }
        let cluster = Cluster::bootstrap(nodes, dir, machine, 1).await;
        let client = cluster.client().await.with_deadline(Duration::from_secs(3));
        Self {
            cluster,
            client,
            controls,
        }
    }

    /// Restarts all nodes, so that they must read their rows from files.
    async fn clear_caches(&mut self) {
        for at in 0..self.controls.len() {
            self.cluster.terminate(at).await;
            start_with_library(&mut self.cluster.nodes[at], self.cluster.dir.path(), at);
            self.cluster.wait_serving().await;
        }
    }

    fn set_delay(&self, node: usize, kind: CallKind, delay_ms: u32) {
        self.controls[node]
            .write_all_at(&delay_ms.to_ne_bytes(), kind.offset())
            .expect("written");
    }

    fn count(&self, node: usize, kind: CallKind) -> u32 {
        let mut count = [0; size_of::<u32>()];
        self.controls[node]
            .read_exact_at(&mut count, TABLE_BYTES + kind.offset())
            .expect("read");
        u32::from_ne_bytes(count)
    }

    async fn put(&self, key: &str, value: &[u8]) {
        let put = async || {
            self.client
                .put(key, value.to_vec())
                .await
                .map_err(|error| error.message)
        };
        eventually("a put succeeds", put).await;
    }

    /// Makes the nodes write, read, replace and delete files. A sick node may never finish.
    async fn use_files(&self) {
        let mut value = vec![0; 256 << 10];
        seeded::fill(&mut value);
        self.put("large", &value).await;
        let compaction = command(&self.cluster.nodes[0], &["cluster", "compact"]);
        let _ = timeout(Duration::from_secs(3), compaction).await;
    }

    /// Makes a node log a slow request, even if it is a follower. A sick node may never reply.
    async fn read_from(&self, node: usize) {
        let builder = Client::builder()
            .endpoints(self.cluster.endpoints())
            .prefer_node(NodeId(node as u64 + 1));
        let read = async { builder.connect().await?.get("large").await };
        let _ = timeout(Duration::from_secs(1), read).await;
    }

    /// Requires writes, transactions and reads to succeed, several times in a row.
    async fn check_progress(&self) {
        for round in 0..4 {
            let value = round.to_string();
            self.put(KEY, value.as_bytes()).await;
            eventually("a transaction succeeds", async || {
                let copy = self.client.transact(async |txn| {
                    let record = txn.get(KEY).await?.expect("the key exists");
                    txn.put("copy", record.value)
                });
                copy.await.map(drop).map_err(|error| error.message)
            })
            .await;
            let read = async || self.client.get("copy").await.map_err(|error| error.message);
            assert!(eventually("a read succeeds", read).await.is_some());
            sleep(Duration::from_millis(500)).await;
        }
    }

    /// Delays each kind of call that the nodes make while they use their files.
    async fn survive_each_kind(&self, delay_ms: u32, on_leader: bool) {
        self.use_files().await;
        let before: Vec<u32> = CallKind::all().map(|kind| self.count(0, kind)).collect();
        self.use_files().await;
        let made = CallKind::all()
            .zip(before)
            .filter(|(kind, before)| self.count(0, *kind) > *before);
        let mut kinds: Vec<CallKind> = made.map(|(kind, _)| kind).collect();
        for essential in [
            CallKind(Call::Sync, Descriptor::Log),
            CallKind(Call::Read, Descriptor::Store),
        ] {
            assert!(
                kinds.contains(&essential),
                "the library doesn't see {essential:?}, only {kinds:?}"
            );
        }
        if !kinds.contains(&CallKind(Call::Write, Descriptor::Output)) {
            kinds.push(CallKind(Call::Write, Descriptor::Output));
        }
        for kind in kinds {
            let leader = self.cluster.leader_of(KEY.as_bytes()).await;
            let node = if on_leader { leader } else { (leader + 1) % 3 };
            eprintln!("{kind:?} takes {delay_ms} ms on node {}", node + 1);
            self.set_delay(node, kind, delay_ms);
            let before = self.count(node, kind);
            eventually("the node makes such a call", async || {
                self.use_files().await;
                self.read_from(node).await;
                let is_made = self.count(node, kind) > before;
                require(is_made, format!("it has made no {kind:?}"))
            })
            .await;
            self.check_progress().await;
            self.set_delay(node, kind, 0);
            wait_until_healthy(&self.cluster.nodes).await;
        }
        self.cluster.assert_equal_replicas().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_reads_hang_is_replaced_and_named_by_doctor() {
    let mut sick = SickCluster::start().await;
    let cold_keys: Vec<String> = (0..40).map(|number| format!("cold/{number}")).collect();
    for key in &cold_keys {
        sick.put(key, &[1; 1500]).await;
    }
    assert_eq!(
        command(&sick.cluster.nodes[0], &["cluster", "compact"])
            .await
            .0,
        0
    );
    sick.clear_caches().await;
    let client = sick.cluster.client().await;
    let grant = async || {
        client
            .leases()
            .grant(Duration::from_secs(10))
            .await
            .map_err(|error| error.message)
    };
    let lease = eventually("a lease is granted", grant).await.id;
    client
        .put_with_lease("leased", "", lease)
        .await
        .expect("written");
    let leader = sick.cluster.leader_of(KEY.as_bytes()).await;
    let healthy = &sick.cluster.nodes[(leader + 1) % 3];
    let kind = CallKind(Call::Read, Descriptor::Store);
    sick.set_delay(leader, kind, HANG_MS);

    let checks = async {
        for key in &cold_keys {
            sick.put(key, b"new").await;
        }
        sick.check_progress().await;
        wait_for_problem(&sick.cluster.nodes[leader], ProblemKind::SlowDisk).await;
        let (code, text) = command(healthy, &["doctor"]).await;
        assert!(
            code == 1 && text.contains("a read from the store") && !text.contains("start node"),
            "{code}: {text}"
        );
        let (code, text) = command(healthy, &["cluster", "drain", &(leader + 1).to_string()]).await;
        assert_eq!(code, 0, "{text}");
        assert!(client.get("leased").await.expect("read").is_some());
    };
    tokio::select! {
        () = checks => {}
        error = client.leases().hold(lease) => panic!("a renewed lease has ended: {error}"),
    }
    sick.set_delay(leader, kind, 0);
    sick.cluster.wait_serving().await;
}

macro_rules! matrix {
    ($($test:ident: $delay_ms:expr, $on_leader:expr;)+) => {$(
        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "slow: run scripts/test --full"]
        async fn $test() {
            SickCluster::start().await.survive_each_kind($delay_ms, $on_leader).await;
        }
    )+};
}

matrix! {
    slow_each_kind_of_call_may_hang_on_a_leader: HANG_MS, true;
    slow_each_kind_of_call_may_hang_on_a_follower: HANG_MS, false;
    slow_each_kind_of_call_may_crawl_on_a_leader: CRAWL_MS, true;
    slow_each_kind_of_call_may_crawl_on_a_follower: CRAWL_MS, false;
}
