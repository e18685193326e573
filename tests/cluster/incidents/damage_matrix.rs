//! Whatever is wrong with a data directory, a node makes it no worse.
//!
//! Each kind of file and folder gets each kind of damage, after [Redundancy Does Not Imply Fault Tolerance]
//! (Ganesan et al., FAST 2017). The node is then started three times. It must serve the right data, which it
//! may get from other nodes, or refuse. After a refusal, its advice must work, and undoing the damage must
//! bring all data back.
//!
//! [Redundancy Does Not Imply Fault Tolerance]: https://www.usenix.org/conference/fast17/technical-sessions/presentation/ganesan

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use kvorum::ErrorKind;
use kvorum::client::ScanOptions;
use kvorum_protocol::v1::BackupRow;
use kvorum_test_support::seeded;
use kvorum_types::codec::keyspace::RESTORE_PROGRESS;
use tokio::sync::SemaphorePermit;

use super::{command, require};
use crate::faults::copy_directory;
use crate::support::{Cluster, Process, connect_client, eventually, kvorum, share_machine};

#[derive(Clone, Copy, PartialEq, Debug)]
enum FileDamage {
    Missing,
    Empty,
    Truncated,
    FlippedBit,
    /// In the last byte that is not padding. In a log, this looks like an interrupted write.
    FlippedLastBit,
    OlderCopy,
    Unreadable,
    ReadOnly,
}

use FileDamage::*;

const DAMAGES: [FileDamage; 8] = [
    Missing,
    Empty,
    Truncated,
    FlippedBit,
    FlippedLastBit,
    OlderCopy,
    Unreadable,
    ReadOnly,
];

/// What the first node was doing when it stopped.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Activity {
    Serving,
    /// It has crashed at this marker during its rebuild, which includes the copy of a replica.
    Rebuilding(&'static str),
    /// Its cluster has the record of an unfinished restore.
    Restoring,
    /// It supports a newer cluster version than the other nodes.
    Upgrading,
}

const NEWER_VERSION: (&str, &str) = ("KVORUM_MAX_CLUSTER_VERSION", "6");

/// A stopped cluster. The directories `intact-N` have its data, and `older` has earlier files of the first node.
struct Fixture {
    cluster: Cluster,
    activity: Activity,
    rows: BTreeMap<Bytes, Bytes>,
}

#[derive(PartialEq, Debug)]
enum StartOutcome {
    Served(BTreeMap<Bytes, Bytes>),
    /// The exit code of the node or of the read, and its message.
    Refused(Option<i32>, String),
}

/// Returns all files and folders, except the contents of the old data that a rebuild has moved aside.
fn paths_in(folder: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        if path.is_dir() && !path.ends_with("damaged") {
            paths.extend(paths_in(&path));
        }
        paths.push(path);
    }
    paths
}

/// Returns a path for each kind of file and folder. Of numbered files, returns the largest one and the last one.
fn kinds_in(root: &Path) -> BTreeMap<String, PathBuf> {
    let mut paths = paths_in(root);
    paths.sort();
    let mut kinds = BTreeMap::from([(".".to_owned(), PathBuf::new())]);
    let size = |path: &Path| fs::metadata(root.join(path)).expect("a file").len();
    for path in paths
        .iter()
        .map(|path| path.strip_prefix(root).expect("inside"))
    {
        let kind = path
            .to_string_lossy()
            .replace(|it: char| it.is_ascii_digit(), "");
        if kind == "log/.log" || kind == "store/.sst" {
            let largest = kinds
                .entry(format!("largest {kind}"))
                .or_insert(path.to_owned());
            if size(path) > size(largest) {
                *largest = path.to_owned();
            }
        }
        kinds.insert(kind, path.to_owned());
    }
    kinds
}

fn replace(path: &Path, with: Option<&Path>) {
    if path.exists() {
        if path.is_dir() {
            fs::remove_dir_all(path)
        } else {
            fs::remove_file(path)
        }
        .expect("deleted");
    }
    match with {
        Some(source) if source.is_dir() => copy_directory(source, path),
        Some(source) => _ = fs::copy(source, path).expect("copied"),
        None => {}
    }
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("changed");
}

/// Returns `false` if this file or folder can't have the damage.
fn inflict(damage: FileDamage, path: &Path, older: Option<&Path>) -> bool {
    let mut bytes = fs::read(path).unwrap_or_default();
    match (damage, bytes.iter().rposition(|byte| *byte != 0)) {
        (Missing, _) => replace(path, None),
        (Unreadable, _) => set_mode(path, 0),
        (ReadOnly, _) => set_mode(path, 0o555),
        (OlderCopy, _) if older.is_some() => replace(path, older),
        (Empty, _) if path.is_dir() => fs::remove_dir_all(path)
            .and_then(|()| fs::create_dir(path))
            .expect("emptied"),
        (Empty, _) if !bytes.is_empty() => fs::write(path, "").expect("written"),
        (Truncated, Some(last)) => fs::write(path, &bytes[..last / 2]).expect("written"),
        (FlippedBit | FlippedLastBit, Some(last)) => {
            bytes[if damage == FlippedBit { last / 3 } else { last }] ^= 1;
            fs::write(path, bytes).expect("written");
        }
        _ => return false,
    }
    true
}

/// Returns the `kvorum` command without root's right to ignore the permissions of files.
fn unprivileged() -> Command {
    if !rustix::process::geteuid().is_root() {
        return kvorum();
    }
    let mut command = Command::new("setpriv");
    command
        .args([
            "--inh-caps=-all",
            "--bounding-set=-dac_override,-dac_read_search",
        ])
        .arg(kvorum().get_program());
    command
}

/// Starts a node, reads all of its rows, and kills it.
async fn start(node: &mut Process, is_alone: bool, activity: Activity) -> StartOutcome {
    let log_bytes = node.log().len();
    let mut program = unprivileged();
    if activity == Activity::Upgrading {
        program.envs([NEWER_VERSION]);
    }
    node.start_as(program);
    let outcome = eventually("the node serves or refuses", async || {
        if let Some(status) = node.exit_status() {
            return Ok(StartOutcome::Refused(
                status.code(),
                node.log().split_off(log_bytes),
            ));
        }
        let status = node.status().await.map_err(|error| error.to_string())?;
        if let Some(problem) = status
            .problems
            .iter()
            .find(|problem| is_alone && problem.kind == "corrupt_data")
        {
            return Ok(StartOutcome::Refused(
                Some(ErrorKind::Corrupt.exit_code().into()),
                problem.message.clone(),
            ));
        }
        require(status.is_ready(), format!("{:?}", status.problems))?;
        if activity == Activity::Restoring {
            let is_reported = status
                .problems
                .iter()
                .any(|problem| problem.kind == "restore_unfinished");
            require(
                is_reported,
                "the node doesn't report the unfinished restore",
            )?;
        }
        if is_alone {
            let rows = connect_client([&node.grpc])
                .await
                .scan(ScanOptions::prefix(""))
                .collect_rows()
                .await;
            let rows = rows.map_err(|error| error.to_string())?.into_iter();
            return Ok(StartOutcome::Served(
                rows.map(|row| (row.key, row.record.value)).collect(),
            ));
        }
        // This reads the node's own rows, and compares them with those of the others.
        let (code, text) = command(node, &["checksum", "--wait", "2s"]).await;
        assert!(!text.contains("DIFFER"), "{text}");
        require(code == 0, text)?;
        node.replica_rows()
            .await
            .map(StartOutcome::Served)
            .map_err(|error| error.to_string())
    })
    .await;
    node.kill();
    outcome
}

impl Fixture {
    async fn create(count: usize, activity: Activity, permit: SemaphorePermit<'static>) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let mut nodes =
            Vec::from_iter((1..=count).map(|id| Process::new(dir.path(), &format!("node-{id}"))));
        let join = Vec::from_iter(nodes.iter().map(|node| node.grpc.clone()));
        for node in &mut nodes {
            node.join.clone_from(&join);
            node.start();
        }
        nodes[0].wait_state("waiting").await;
        let first_identity = fs::read(nodes[0].data.join("node.json")).expect("read");
        let mut fixture = Self {
            cluster: Cluster::bootstrap(nodes, dir, permit, 1).await,
            activity,
            rows: BTreeMap::new(),
        };
        fixture.cluster.set_max_moves(2).await;
        // Without --join, a node that has forgotten its cluster would create a new one.
        fixture.cluster.nodes[0].join.retain(|_| count > 1);
        fixture.write("flushed/old").await;
        fixture.cluster.terminate(0).await;
        fixture.cluster.nodes[0].copy_data(&fixture.path("older"));
        for name in ["older/node.json", "older/node.copy.json"] {
            fs::write(fixture.path(name), &first_identity).expect("written");
        }
        fixture.cluster.restart(0);
        if count == 1 {
            fixture.fill_a_segment().await;
        }
        fixture.write("flushed/new").await;
        fixture.cluster.terminate(0).await;
        fixture.cluster.restart(0);
        fixture.write("only-in-the-log").await;
        fixture.begin_activity().await;
        fixture.cluster.nodes.iter_mut().for_each(Process::kill);
        for (at, node) in fixture.cluster.nodes.iter().enumerate() {
            node.copy_data(&fixture.path(&format!("intact-{at}")));
        }
        fixture
    }

    async fn begin_activity(&mut self) {
        match self.activity {
            Activity::Serving => {}
            Activity::Rebuilding(marker) => {
                let node = &mut self.cluster.nodes[0];
                node.kill();
                replace(&node.data.join("log"), None);
                node.start_with(&[("KVORUM_FAILPOINT", marker)]);
                let status = eventually("the node crashes", async || {
                    node.exit_status().ok_or_else(|| node.log())
                })
                .await;
                assert_eq!(status.code(), None, "{}", node.log());
            }
            Activity::Restoring => {
                let client = self.cluster.client().await;
                let record = BackupRow {
                    key: RESTORE_PROGRESS.into(),
                    value: Some("{}".into()),
                    ..BackupRow::default()
                };
                let now = client.timestamp().await.expect("a timestamp");
                client
                    .connection()
                    .write_for_restore(&[record], now, None)
                    .await
                    .expect("written");
            }
            Activity::Upgrading => {
                self.cluster.terminate(0).await;
                self.cluster.nodes[0].start_with(&[NEWER_VERSION]);
                self.write("after-the-upgrade").await;
            }
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir.path().join(name)
    }

    async fn fill_a_segment(&self) {
        let client = self.cluster.client().await;
        for _ in 0..17 {
            client
                .put("filler", vec![0; 1 << 20])
                .await
                .expect("written");
        }
        client.delete("filler").await.expect("deleted");
    }

    async fn write(&mut self, prefix: &str) {
        let client = self.cluster.client().await;
        for key in (0..80).map(|number| Bytes::from(format!("{prefix}/{number:02}"))) {
            let value = Bytes::from(seeded::bytes(1500));
            client.put(&key, value.clone()).await.expect("written");
            self.rows.insert(key, value);
        }
        self.cluster.wait_serving().await;
    }

    /// Returns the refusal, or `None` if the node has served all rows.
    async fn refusal(&mut self) -> Result<Option<(Option<i32>, String)>, String> {
        let is_alone = self.cluster.nodes.len() == 1;
        match start(&mut self.cluster.nodes[0], is_alone, self.activity).await {
            StartOutcome::Served(rows) => {
                require(rows == self.rows, "the node has served wrong data").map(|()| None)
            }
            StartOutcome::Refused(code, message) => Ok(Some((code, message))),
        }
    }

    /// Returns a description of the outcome.
    async fn try_case(&mut self, kind: &str, damage: FileDamage) -> Result<&'static str, String> {
        let intact = self.path("intact-0");
        let older = self.path("older");
        let Some(name) = kinds_in(&intact).remove(kind) else {
            return Err("there is no such file".into());
        };
        let path = self.cluster.nodes[0].data.join(&name);
        let older = kinds_in(&older).get(kind).map(|it| older.join(it));
        for at in 0..self.cluster.nodes.len() {
            self.cluster.kill(at);
            self.cluster.nodes[at].roll_back(&self.path(&format!("intact-{at}")));
        }
        // Only other nodes and backups can notice that the whole directory was replaced. Other tests cover this.
        let is_access = matches!(damage, Unreadable | ReadOnly);
        if (kind == "." && !is_access) || !inflict(damage, &path, older.as_deref()) {
            return Ok("not applicable");
        }
        self.cluster.nodes[1..].iter_mut().for_each(Process::start);
        let refusals = [
            self.refusal().await,
            self.refusal().await,
            self.refusal().await,
        ];
        if is_access {
            // The node may have renamed the file or folder.
            let repaired = Command::new("chmod")
                .args(["-R", "u+rwX"])
                .arg(&self.cluster.nodes[0].data)
                .status();
            assert!(repaired.expect("chmod runs").success());
        }
        let Some((code, message)) = refusals
            .into_iter()
            .collect::<Result<Vec<_>, _>>()?
            .pop()
            .flatten()
        else {
            return Ok("served");
        };
        let expected = if is_access {
            ErrorKind::Unavailable
        } else {
            ErrorKind::Corrupt
        };
        require(
            code == Some(expected.exit_code().into()),
            format!("exit code {code:?}: {message}"),
        )?;
        let outcome = if is_access {
            require(message.contains("Let the user of the node"), message).map(|()| "refused")?
        } else {
            self.follow_advice(kind).await?
        };
        if !is_access && outcome != "repaired" {
            replace(&path, Some(&intact.join(name)));
        }
        self.refusal().await?.map_or(Ok(outcome), |(_, message)| {
            Err(format!("after the repair: {message}"))
        })
    }

    async fn follow_advice(&self, kind: &str) -> Result<&'static str, String> {
        let node = &self.cluster.nodes[0];
        let data = node.data.to_string_lossy();
        let (code, advice) = command(node, &["doctor", "--data", &data]).await;
        require(code == 1, format!("doctor: {advice}"))?;
        if let Some((repair, _)) = advice
            .split_once("fix: run `")
            .and_then(|(_, rest)| rest.split_once('`'))
        {
            return require(
                Command::new("sh")
                    .args(["-c", repair])
                    .status()
                    .expect("a shell")
                    .success(),
                repair,
            )
            .map(|()| "repaired");
        }
        require(
            self.cluster.nodes.len() == 1,
            format!("the node was not rebuilt: {advice}"),
        )?;
        if !advice.contains("cluster recover") {
            return require(
                kind.contains("store") && advice.contains("backup restore"),
                advice,
            )
            .map(|()| "refused");
        }
        let mut saved = Process::new(self.cluster.dir.path(), "saved");
        replace(&saved.data, None);
        let into = saved.data.to_string_lossy();
        let (code, plan) = command(
            node,
            &[
                "cluster",
                "recover",
                "--data",
                &data,
                "--into",
                &into,
                "--yes",
                "--allow-missing",
            ],
        )
        .await;
        require(code == 0, &plan)?;
        let StartOutcome::Served(rows) = start(&mut saved, true, Activity::Serving).await else {
            return Err(saved.log());
        };
        let flushed = rows
            .keys()
            .filter(|key| key.starts_with(b"flushed"))
            .count();
        require(
            rows.iter()
                .all(|(key, value)| self.rows.get(key) == Some(value)),
            "wrong rows were saved",
        )?;
        require(
            flushed >= if kind.contains("store") { 80 } else { 160 },
            format!("{flushed} rows were saved: {plan}"),
        )?;
        require(rows == self.rows || plan.contains("warning:"), plan).map(|()| "salvaged")
    }
}

fn is_most_dangerous(kind: &str, damage: FileDamage) -> bool {
    matches!(
        (kind, damage),
        ("store/CURRENT", Missing)
            | ("store/MANIFEST-", Truncated)
            | ("largest log/.log" | "largest store/.sst", FlippedBit)
            | ("log/.log", FlippedLastBit)
            | ("node.json", OlderCopy)
            | (".", ReadOnly)
    )
}

/// Divides the selected cases among several clusters, which mostly wait.
async fn try_cases(
    nodes: usize,
    clusters: usize,
    activity: Activity,
    selects: fn(&str, FileDamage) -> bool,
) {
    let mut permit = share_machine().await;
    let created = (0..clusters)
        .map(|_| Fixture::create(nodes, activity, permit.split(0).expect("an empty permit")));
    let fixtures = futures::future::join_all(created).await;
    let kinds = kinds_in(&fixtures[0].path("intact-0"));
    let cases = kinds
        .keys()
        .flat_map(|kind| DAMAGES.map(|damage| (kind, damage)));
    let cases = parking_lot::Mutex::new(cases.filter(|(kind, damage)| selects(kind, *damage)));
    let next = || cases.lock().next();
    let workers = fixtures.into_iter().map(async |mut fixture| {
        let mut results = Vec::new();
        while let Some((kind, damage)) = next() {
            let result = fixture.try_case(kind, damage).await;
            println!("{activity:?}, {kind}, {damage:?}: {result:?}");
            results.push(result.is_ok());
        }
        results
    });
    let results = futures::future::join_all(workers).await.concat();
    assert!(
        !results.is_empty() && !results.contains(&false),
        "some cases have failed: see the output"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_single_node_keeps_its_data_after_the_most_dangerous_damage() {
    try_cases(1, 1, Activity::Serving, is_most_dangerous).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn every_damage_of_every_file_on_a_single_node() {
    try_cases(1, 4, Activity::Serving, |_, _| true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn every_damage_of_every_file_on_one_of_three_nodes() {
    try_cases(3, 6, Activity::Serving, |_, _| true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_copy_that_has_lost_a_staged_table_is_not_installed() {
    try_cases(
        3,
        1,
        Activity::Rebuilding("snapshot_staged"),
        |kind, damage| kind.ends_with("/current.sst") && damage == Missing,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn every_damage_of_the_staged_files_during_a_copy() {
    // The files of the other families are handled like that of `current`.
    let selects = |kind: &str, _| {
        kind.contains("staging") && (kind.ends_with("/current.sst") || !kind.ends_with(".sst"))
    };
    for marker in ["snapshot_staged", "staged_label_removed"] {
        try_cases(3, 4, Activity::Rebuilding(marker), selects).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn every_damage_of_the_records_during_a_rebuild() {
    let selects = |kind: &str, _| kind == "damaged" || kind.ends_with(".json");
    for marker in ["damaged_data_moved:2", "empty_replica_stored"] {
        try_cases(3, 4, Activity::Rebuilding(marker), selects).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn the_most_dangerous_damage_during_a_restore_and_an_upgrade() {
    try_cases(1, 2, Activity::Restoring, is_most_dangerous).await;
    try_cases(3, 3, Activity::Upgrading, is_most_dangerous).await;
}
