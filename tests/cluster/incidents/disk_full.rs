//! Disks that fill up. The tests with real file systems need root.

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use kvorum::Client;
use kvorum::client::Batch;
use kvorum::client::SagaStart;
use kvorum_health::ProblemKind;
use kvorum_test_support::seeded;
use tempfile::TempDir;

use super::{command, require, runbook, wait_for_problem, wait_until_healthy};
use crate::support::{Cluster, Process, WITH_ETCD, WITH_TEMPORAL, eventually, share_machine};
use crate::workflows::TemporalConnection;

const DISK_MIB: u64 = 192;
/// A node with this setting regards every disk as full.
const FULL_DISK: (&str, &str) = ("KVORUM_MIN_FREE_DISK_MIB", "1000000000");

/// An ext4 file system on a loop device.
pub struct SmallDisk {
    mount: PathBuf,
    _dir: TempDir,
}

impl SmallDisk {
    pub fn mount() -> Self {
        Self::mount_with(DISK_MIB, "")
    }

    pub fn mount_with(size_mib: u64, mkfs_options: &str) -> Self {
        assert!(
            rustix::process::geteuid().is_root(),
            "loop devices need root"
        );
        let dir = tempfile::tempdir().expect("a directory");
        let script = format!(
            "truncate -s {size_mib}M image && mkfs.ext4 -qF -m 0 -b 4096 -J size=4 {mkfs_options} image && \
             mkdir disk && mount -o loop image disk"
        );
        assert!(
            Command::new("sh")
                .args(["-c", &script])
                .current_dir(&dir)
                .status()
                .expect("it runs")
                .success()
        );
        Self {
            mount: dir.path().join("disk"),
            _dir: dir,
        }
    }

    pub fn free_bytes(&self) -> u64 {
        let stats = rustix::fs::statvfs(&self.mount).expect("a file system");
        stats.f_bavail * stats.f_frsize
    }

    /// Checks that the node has applied and deleted most of its log. Until then, the free space changes by itself.
    pub fn check_short_log(&self) -> Result<(), String> {
        let files = std::fs::read_dir(self.mount.join("data/log")).expect("a directory");
        let log_bytes: u64 = files
            .filter_map(|file| Some(file.ok()?.metadata().ok()?.len()))
            .sum();
        require(
            log_bytes < 6 << 20,
            format!("the log has {log_bytes} bytes"),
        )
    }

    /// Fills the disk as another program would.
    pub fn fill(&self, left_mib: u64) {
        let mut file = std::fs::File::options()
            .create(true)
            .append(true)
            .open(self.mount.join("other"))
            .expect("a file");
        while self.free_bytes() > left_mib << 20 && file.write_all(&[1; 4096]).is_ok() {}
    }

    /// Like [`fill`](Self::fill), but the node's reserve counts as free space. It exists until the disk is full.
    pub fn fill_beside_reserve(&self, spare_mib: u64) {
        let reserve = self.mount.join("data/reserve").metadata();
        let reserve_mib = reserve.map_or(0, |file| file.len() >> 20);
        self.fill(spare_mib.saturating_sub(reserve_mib));
    }

    /// Removes what [`fill`](Self::fill) has written.
    pub fn free(&self) {
        std::fs::remove_file(self.mount.join("other")).expect("removed");
    }

    /// Starts a cluster whose last node has this disk.
    pub async fn cluster(&self, count: usize) -> Cluster {
        cluster_on(std::slice::from_ref(self), count, &[]).await
    }
}

/// Starts a cluster whose last nodes have these disks.
pub async fn cluster_on(
    disks: &[SmallDisk],
    count: usize,
    environment: &[(&str, &str)],
) -> Cluster {
    let machine = share_machine().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut nodes: Vec<_> = (1..=count)
        .map(|id| Process::new(dir.path(), &format!("node-{id}")))
        .collect();
    for (node, disk) in nodes[count - disks.len()..].iter_mut().zip(disks) {
        node.data = disk.mount.join("data");
    }
    let join: Vec<_> = nodes.iter().map(|node| node.grpc.clone()).collect();
    for node in &mut nodes {
        node.join.clone_from(&join);
        node.start_with(environment);
    }
    Cluster::bootstrap(nodes, dir, machine, 1).await
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // `drop` can't return an error.
        let _ = Command::new("umount")
            .arg("--lazy")
            .arg(&self.mount)
            .status();
    }
}

/// Returns a mebibyte that can't be compressed.
pub fn random_mib() -> Vec<u8> {
    let mut random = vec![0_u8; 1 << 20];
    std::io::Read::read_exact(
        &mut std::fs::File::open("/dev/urandom").expect("a device"),
        &mut random,
    )
    .expect("read");
    random
}

/// Writes a mebibyte of values that can't be compressed.
pub async fn write_mib(client: &Client, number: u64, value_bytes: usize) -> kvorum::Result<()> {
    let random = random_mib();
    let put = |batch: Batch, (at, value): (usize, &[u8])| {
        batch.then_put(format!("old/{number:03}/{at}"), value.to_vec())
    };
    client
        .batch(
            random
                .chunks(value_bytes)
                .enumerate()
                .fold(Batch::new(), put),
        )
        .await
        .map(drop)
}

/// Waits until all nodes have applied the earlier writes. If a follower misses more writes than its disk has room for,
/// deletions can't reach it.
async fn catch_up(cluster: &Cluster) {
    let mut target = None;
    eventually("all nodes have applied the writes", async || {
        let mut applied = Vec::new();
        for status in cluster.statuses().await {
            let replicas = status.map_err(|error| error.to_string())?.replicas;
            applied.push(
                replicas
                    .iter()
                    .map(|replica| replica.applied_index)
                    .sum::<u64>(),
            );
        }
        target = target.or(applied.iter().copied().max());
        require(
            applied.iter().copied().min() >= target,
            format!("they have applied {applied:?}"),
        )
    })
    .await;
}

async fn write_until_refused(cluster: &Cluster, disk: &SmallDisk, value_bytes: usize) {
    let client = cluster.client().await;
    // The first refusals end when the node has shrunk its log.
    let mut written_mib = 0;
    let mut refusals = 0;
    eventually("the disk stays full", async || {
        loop {
            if written_mib % 4 == 0 {
                catch_up(cluster).await;
            }
            match write_mib(&client, written_mib, value_bytes).await {
                Ok(()) => (written_mib, refusals) = (written_mib + 1, 0),
                Err(error) => {
                    assert!(error.disk_full, "{error}");
                    disk.check_short_log()?;
                    refusals += 1;
                    return require(
                        written_mib > DISK_MIB / 2 && refusals > 40,
                        format!("{written_mib} MiB were written"),
                    );
                }
            }
            assert!(written_mib < DISK_MIB, "no write was refused");
        }
    })
    .await;
}

async fn fill_and_delete(nodes: usize, value_bytes: usize) {
    let disk = SmallDisk::mount();
    let cluster = disk.cluster(nodes).await;
    let client = cluster.client().await;
    let small = &cluster.nodes[nodes - 1];
    client.put("kept", "1").await.expect("written");
    if nodes == 1 {
        write_until_refused(&cluster, &disk, value_bytes).await;
    } else {
        // A majority would continue without the full follower, so no write is refused.
        for number in 0..DISK_MIB * 5 / 8 {
            if number % 4 == 0 {
                catch_up(&cluster).await;
            }
            write_mib(&client, number, value_bytes)
                .await
                .expect("written");
        }
        eventually("the follower has shrunk its log", async || {
            disk.check_short_log()
        })
        .await;
    }
    catch_up(&cluster).await;
    // However slowly the node compacts, it now can't get enough space without deletions.
    disk.fill_beside_reserve(24);
    wait_for_problem(small, ProblemKind::DiskFull).await;
    let status = small.status().await.expect("a status");
    assert!(
        status.disk_free_bytes.expect("measured") < status.disk_total_bytes.expect("measured") / 4
    );

    runbook::run(&cluster, "disk-full#Delete keys", &[("PREFIX", "old/")]).await;
    wait_until_healthy(&cluster.nodes).await;
    for number in 0..DISK_MIB / 2 {
        if number % 4 == 0 {
            catch_up(&cluster).await;
        }
        eventually(
            "the space of the deleted keys can be used again",
            async || {
                write_mib(&client, number, 64 * 1024)
                    .await
                    .map_err(|error| error.message)
            },
        )
        .await;
    }
    assert_eq!(
        client
            .get("kept")
            .await
            .expect("read")
            .expect("exists")
            .value,
        "1"
    );
    cluster.assert_equal_replicas().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow, and needs root: run scripts/test --full"]
async fn slow_as_root_deleting_large_values_frees_the_disk_of_a_follower() {
    fill_and_delete(3, 64 * 1024).await;
}

/// The deletion of a small value copies it to the log and to the history.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow, and needs root: run scripts/test --full"]
async fn slow_as_root_deleting_more_small_values_than_the_disk_has_room_for_frees_it() {
    fill_and_delete(1, 2000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: run scripts/test"]
async fn as_root_a_node_starts_on_a_disk_that_another_program_has_filled() {
    let disk = SmallDisk::mount();
    let mut cluster = disk.cluster(1).await;
    let client = cluster.client().await;
    let first = client.put("kept", "1").await.expect("written").commit_ts;
    // The log is too large to be copied at the start, but shrinking it doesn't free enough space.
    for number in 0..12 {
        write_mib(&client, number, 64 * 1024)
            .await
            .expect("written");
    }
    cluster.kill(0);
    disk.fill(0);
    let report = kvorum_server::check_directory(&cluster.nodes[0].data).expect("checked");
    assert_eq!(
        report
            .problems
            .iter()
            .map(|problem| problem.kind)
            .collect::<Vec<_>>(),
        [ProblemKind::DiskFull]
    );

    cluster.restart(0);
    wait_for_problem(&cluster.nodes[0], ProblemKind::DiskFull).await;
    let client = cluster.client().await;
    assert!(client.get("old/011/0").await.expect("read").is_some());
    assert!(client.delete("kept").await.expect("deleted").existed);
    eventually("the node shrinks its log", async || disk.check_short_log()).await;

    disk.free();
    wait_until_healthy(&cluster.nodes).await;
    let data = cluster.nodes[0].data.to_str().expect("UTF-8");
    runbook::run(&cluster, "disk-full#Free or add space", &[("DATA", data)]).await;
    client.put("new", "1").await.expect("written");
    assert!(
        client
            .get_at("kept", first)
            .await
            .expect("the history was not worth discarding")
            .is_some()
    );
    eventually("the reserve is back", async || {
        require(
            disk.mount
                .join("data/reserve")
                .metadata()
                .expect("a file")
                .len()
                >= 16 << 20,
            "it is too small",
        )
    })
    .await;
    disk.fill(28);
    wait_for_problem(&cluster.nodes[0], ProblemKind::DiskLow).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: run scripts/test"]
async fn as_root_a_reserve_needs_no_fallocate_and_a_node_without_any_space_exits_cleanly() {
    // Without extents, ext4 can't allocate space in advance.
    let disk = SmallDisk::mount_with(DISK_MIB, "-O ^extent,^64bit");
    let mut cluster = disk.cluster(1).await;
    cluster
        .client()
        .await
        .put("kept", "1")
        .await
        .expect("written");
    let reserve = disk.mount.join("data/reserve");
    let moved = disk.mount.join("moved");
    eventually("the reserve occupies space", async || {
        require(
            reserve
                .metadata()
                .is_ok_and(|file| file.blocks() * 512 >= 16 << 20),
            "it is too small",
        )
    })
    .await;
    cluster.kill(0);
    std::fs::rename(&reserve, &moved).expect("moved");
    // Unwritten files hold more space than they need.
    rustix::fs::syncfs(std::fs::File::open(&moved).expect("a file")).expect("synced");
    disk.fill(0);
    cluster.restart(0);
    assert_eq!(cluster.nodes[0].exit().await.code(), Some(3));
    assert!(cluster.nodes[0].log().contains("The node has not started"));

    std::fs::rename(&moved, &reserve).expect("moved");
    cluster.restart(0);
    wait_for_problem(&cluster.nodes[0], ProblemKind::DiskFull).await;
    assert!(
        cluster
            .client()
            .await
            .get("kept")
            .await
            .expect("read")
            .is_some()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_continue_without_a_full_node_and_the_lost_redundancy_is_reported() {
    let mut cluster = Cluster::start(3, 1).await;
    cluster.terminate(2).await;
    cluster.nodes[2].start_with(&[FULL_DISK]);
    wait_for_problem(&cluster.nodes[2], ProblemKind::DiskFull).await;
    let leader = cluster.leader_of(b"key").await;
    let message = wait_for_problem(&cluster.nodes[leader], ProblemKind::ReducedRedundancy).await;
    assert!(message.contains("node 3"), "{message}");
    let client = cluster.client().await;
    for number in 0..8 {
        write_mib(&client, number, 64 * 1024)
            .await
            .expect("a majority has space");
    }

    cluster.kill(2);
    cluster.restart(2);
    wait_until_healthy(&cluster.nodes).await;
    cluster.assert_equal_replicas().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_full_majority_stops_writes_on_all_apis_but_nothing_else() {
    let mut cluster = Cluster::start_with(3, 2, &[WITH_ETCD, WITH_TEMPORAL]).await;
    let client = cluster.client().await;
    let lease = eventually("a lease is granted", async || {
        client
            .leases()
            .grant(Duration::from_secs(8))
            .await
            .map_err(|error| error.message)
    })
    .await
    .id;
    let holder = client.clone();
    let holder = tokio::spawn(async move { holder.leases().hold(lease).await });
    client
        .put_with_lease("leased", "1", lease)
        .await
        .expect("written");
    for key in ["a", "e", "z"] {
        client.put(key, "1").await.expect("written");
    }
    let temporal = TemporalConnection::new(&cluster.nodes[0].temporal);
    temporal.try_start("before").await.expect("started");
    for at in [1, 2] {
        cluster.terminate(at).await;
        cluster.nodes[at].start_with(&[FULL_DISK]);
        wait_for_problem(&cluster.nodes[at], ProblemKind::DiskFull).await;
    }
    for node in &cluster.nodes {
        wait_for_problem(node, ProblemKind::DiskFull).await;
    }

    client
        .sagas()
        .define_json(r#"{"name": "nap", "version": 1, "steps": [{"name": "nap", "sleep_ms": 1}]}"#)
        .await
        .expect("defined");
    let refusals = [
        client.put("a", "2").await.map(drop),
        client.add("z", 1).await.map(drop),
        client
            .batch(Batch::new().then_delete("a").then_put("b", "2"))
            .await
            .map(drop),
        client
            .transact(async |txn| txn.delete("a").and(txn.put("z", "2")))
            .await
            .map(drop),
        client
            .leases()
            .grant(Duration::from_secs(60))
            .await
            .map(drop),
        client
            .sagas()
            .start(SagaStart::new("nap", "nap"))
            .await
            .map(drop),
    ];
    for (at, refusal) in refusals.into_iter().enumerate() {
        assert!(
            refusal
                .as_ref()
                .is_err_and(|error| error.disk_full && error.message.contains("of node")),
            "{at}: {refusal:?}"
        );
    }
    let status = temporal.try_start("during").await.expect_err("refused");
    assert!(
        status.code() == tonic::Code::ResourceExhausted && status.message().contains("is full"),
        "{status}"
    );
    let mut etcd = etcd_client::Client::connect([&cluster.nodes[0].etcd], None)
        .await
        .expect("connected");
    let error = etcd
        .put("e", "2", None)
        .await
        .expect_err("refused")
        .to_string();
    assert!(
        error.contains("etcdserver: mvcc: database space exceeded"),
        "{error}"
    );
    let alarms = etcd
        .alarm(
            etcd_client::AlarmAction::Get,
            etcd_client::AlarmType::None,
            None,
        )
        .await
        .expect("listed");
    assert_eq!(alarms.alarms()[0].alarm(), etcd_client::AlarmType::Nospace);

    assert_eq!(
        client.get("a").await.expect("read").expect("exists").value,
        "1"
    );
    assert_eq!(etcd.delete("e", None).await.expect("deleted").deleted(), 1);
    client
        .transact(async |txn| txn.delete("a").and(txn.delete("z")))
        .await
        .expect("deleted");
    assert_eq!(
        command(&cluster.nodes[0], &["cluster", "split", "1", "--at", "c"])
            .await
            .0,
        0
    );
    holder.abort();
    eventually("the lease expires", async || {
        require(
            client.get("leased").await.expect("read").is_none(),
            "its key exists",
        )
    })
    .await;

    cluster.kill(1);
    cluster.restart(1);
    eventually("a majority with space accepts writes", async || {
        client.put("a", "3").await.map_err(|error| error.message)
    })
    .await;
    cluster.kill(2);
    cluster.restart(2);
    wait_until_healthy(&cluster.nodes).await;
    temporal.try_start("during").await.expect("started");
    client
        .sagas()
        .start(SagaStart::new("nap", "nap"))
        .await
        .expect("started");
}

/// Freezes the file system of a follower until it reports `kind`, and returns the status code of `/livez` at that time.
async fn freeze_until(kind: ProblemKind) -> u16 {
    let disk = SmallDisk::mount();
    let cluster = disk.cluster(3).await;
    let client = cluster.client().await;
    let node = &cluster.nodes[2];
    assert_eq!(command(node, &["cluster", "drain", "3"]).await.0, 0);
    // The file system thaws when the pipe is closed, even if the test fails.
    let script = "fsfreeze --freeze . && echo && read -r _; fsfreeze --unfreeze .";
    let mut shell = Command::new("sh");
    shell
        .args(["-c", script])
        .current_dir(&disk.mount)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut freezer = shell.spawn().expect("it runs");
    std::io::Read::read_exact(freezer.stdout.as_mut().expect("a pipe"), &mut [0])
        .expect("the disk is frozen");
    client
        .put("key", "value")
        .await
        .expect("the other nodes have a majority");
    wait_for_problem(node, kind).await;
    let (code, _) = super::http_get(node, "/livez").await.expect("a reply");
    assert!(freezer.wait().expect("it ends").success());
    runbook::run(&cluster, "stalled#Restart the node", &[]).await;
    wait_until_healthy(&cluster.nodes).await;
    code
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: run scripts/test"]
async fn as_root_a_node_with_a_frozen_disk_is_not_ready() {
    assert_ne!(freeze_until(ProblemKind::SlowDisk).await, 503);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow, and needs root: run scripts/test --full"]
async fn slow_as_root_a_node_whose_disk_stays_frozen_is_not_live() {
    assert_ne!(freeze_until(ProblemKind::Stalled).await, 200);
}

/// Writes values of 2,000 bytes, which are stored in the rows of their keys. Only their first `random_bytes` differ.
async fn write_rows(client: &Client, thousands: usize, random_bytes: usize) {
    for thousand in 0..thousands {
        let batch = (0..1000).fold(Batch::new(), |batch, number| {
            let mut value = vec![0; 2000];
            seeded::fill(&mut value[..random_bytes]);
            batch.then_put(format!("old/{thousand:03}/{number}"), value)
        });
        eventually("there is space", async || {
            client
                .batch(batch.clone())
                .await
                .map_err(|error| error.message)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow, and needs root: run scripts/test --full"]
async fn slow_as_root_one_deletion_is_paced_by_the_space_that_it_needs() {
    for (thousands, random_bytes) in [(130, 8), (45, 2000)] {
        let disk = SmallDisk::mount();
        let mut cluster = disk.cluster(1).await;
        cluster.terminate(0).await;
        cluster.nodes[0].start_with(&[WITH_ETCD]);
        let client = cluster.client().await;
        write_rows(&client, thousands, random_bytes).await;
        let mut etcd = crate::etcd::connect(&cluster.nodes[0].etcd).await;
        eventually("the range is deleted", async || {
            let options = etcd_client::DeleteOptions::new().with_prefix();
            etcd.delete("old/", Some(options))
                .await
                .map_err(|error| error.to_string())
        })
        .await;
        eventually("all tombstones are written", async || {
            assert!(!cluster.nodes[0].has_exited(), "the node has exited");
            client
                .with_deadline(Duration::from_secs(1))
                .put("old/z", "")
                .await
                .map_err(|error| error.message)
        })
        .await;
        assert_eq!(cluster.replica_rows(0).await.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow, and needs root: run scripts/test --full"]
async fn slow_as_root_a_damaged_node_gives_up_its_replica_only_if_it_can_get_it_back() {
    for (thousands, random_bytes, fits) in [(40, 2000, true), (80, 8, true), (56, 2000, false)] {
        let disk = SmallDisk::mount();
        let mut cluster = disk.cluster(3).await;
        write_rows(&cluster.client().await, thousands, random_bytes).await;
        catch_up(&cluster).await;
        assert_eq!(
            command(&cluster.nodes[0], &["cluster", "compact"]).await.0,
            0
        );
        cluster.set_max_moves(2).await;
        cluster.terminate(2).await;
        cluster.nodes[2].flip_bit();
        cluster.restart(2);
        eventually("the node is rebuilt, or says why not", async || {
            let (code, _) = command(&cluster.nodes[0], &["checksum"]).await;
            let status = cluster.nodes[2]
                .status()
                .await
                .map_err(|error| error.message)?;
            let is_new = status.node.is_some_and(|node| node.id > 3);
            let problems = format!("{:?}", status.problems);
            assert!(fits || !is_new);
            require(
                if fits {
                    is_new && code == 0
                } else {
                    problems.contains("Enlarge its disk")
                },
                problems,
            )
        })
        .await;
    }
}
