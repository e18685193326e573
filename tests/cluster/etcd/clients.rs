//! Real clients of etcd against a cluster of three nodes.

use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdout, Command, Stdio};

use etcd_client::{
    CampaignResponse, Compare, CompareOp, GetOptions, LockOptions, ProclaimOptions, PutOptions,
    ResignOptions, Txn, TxnOp,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::{Background, DIRECTORY, connect, next_events, program, python, revision};
use crate::security::success;
use crate::support::{Cluster, eventually};

struct Etcdctl(String);

impl Etcdctl {
    fn of(cluster: &Cluster) -> Self {
        Self(
            cluster
                .nodes
                .iter()
                .map(|node| node.etcd.as_str())
                .collect::<Vec<_>>()
                .join(","),
        )
    }

    /// The arguments are separated by spaces.
    fn command(&self, arguments: &str) -> Command {
        let mut command = program("etcdctl");
        command
            .args([
                "--endpoints",
                &self.0,
                "--command-timeout",
                "60s",
                "--dial-timeout",
                "60s",
            ])
            .args(arguments.split(' '));
        command
    }

    fn run(&self, arguments: &str) -> String {
        success(self.command(arguments).output())
    }

    fn json(&self, arguments: &str) -> Value {
        self.run(&format!("-w json {arguments}"))
            .parse()
            .expect("JSON")
    }

    fn with_input(&self, arguments: &str, input: &str) -> String {
        let mut child = self
            .command(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("started");
        child
            .stdin
            .take()
            .expect("a pipe")
            .write_all(input.as_bytes())
            .expect("written");
        success(child.wait_with_output())
    }

    fn spawn(&self, arguments: &str) -> (Background, BufReader<ChildStdout>) {
        let mut child = self
            .command(arguments)
            .stdout(Stdio::piped())
            .spawn()
            .expect("started");
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        (Background(child), output)
    }
}

fn lines(output: &mut BufReader<ChildStdout>, count: usize) -> Vec<String> {
    output
        .lines()
        .take(count)
        .map(|line| line.expect("a line"))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages: run scripts/test --all"]
async fn etcdctl_works_with_keys_watches_leases_and_locks() {
    let cluster = super::start(3, &[]).await;
    let ctl = Etcdctl::of(&cluster);
    let first = ctl.json("put app/a one")["header"]["revision"].clone();
    let (_watch, mut events) = ctl.spawn(&format!("watch --prefix app/ --prev-kv --rev {first}"));
    assert_eq!(ctl.run("put app/a two --prev-kv"), "OK\napp/a\none");
    assert_eq!(ctl.run(&format!("get app/a --rev {first}")), "app/a\none");
    assert_eq!(
        ctl.with_input(
            "txn",
            "value(\"app/a\") = \"two\"\n\nput zone b\nget app/a\n\n\n"
        ),
        "SUCCESS\n\nOK\n\napp/a\ntwo"
    );
    assert_eq!(ctl.run("get  --from-key"), "app/a\ntwo\nzone\nb");
    assert_eq!(
        cluster
            .client()
            .await
            .get("zone")
            .await
            .expect("read")
            .expect("a record")
            .value,
        "b"
    );
    assert_eq!(ctl.run("del --prefix app/"), "1");
    assert_eq!(
        lines(&mut events, 12).join(" "),
        "PUT app/a one PUT app/a one app/a two DELETE app/a two app/a"
    );

    let granted = ctl.run("lease grant 600");
    let lease = granted.split(' ').nth(1).expect("an id");
    ctl.run(&format!("put session ada --lease {lease}"));
    assert_eq!(
        ctl.run(&format!("lease keep-alive --once {lease}")),
        format!("lease {lease} keepalived with TTL(600)")
    );
    assert!(
        ctl.run(&format!("lease timetolive --keys {lease}"))
            .ends_with("attached keys([session])")
    );
    assert_eq!(ctl.run("lease list"), format!("found 1 leases\n{lease}"));
    ctl.run(&format!("lease revoke {lease}"));
    assert_eq!(ctl.run("get session"), "");

    for (contend, printed_lines) in [("lock job", 1), ("elect job proposal", 2)] {
        let (first, mut output) = ctl.spawn(contend);
        let holder = lines(&mut output, printed_lines).remove(0);
        let (second, mut waiting) = ctl.spawn(contend);
        eventually("the second contender waits", async || {
            if ctl.json("get --prefix job/")["count"] == 2 {
                Ok(())
            } else {
                Err("it has no key".into())
            }
        })
        .await;
        let interrupt = |mut process: Background| {
            kill_process(Pid::from_child(&process.0), Signal::INT).expect("signalled");
            assert!(process.0.wait().expect("ended").success());
        };
        interrupt(first);
        let next = lines(&mut waiting, printed_lines).remove(0);
        assert!(
            holder.starts_with("job/") && next.starts_with("job/") && next != holder,
            "{holder} {next}"
        );
        assert_eq!(ctl.run("get --prefix job/ --keys-only"), next);
        interrupt(second);
    }
    assert_eq!(ctl.run("lock job echo inside"), "inside");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages: run scripts/test --all"]
async fn etcdctl_works_with_members_users_and_roles() {
    let cluster = super::start(3, &[]).await;
    let ctl = Etcdctl::of(&cluster);
    eventually("all nodes have published their URLs", async || {
        match ctl.run("member list") {
            list if cluster
                .nodes
                .iter()
                .all(|node| list.contains(&format!("http://{}", node.etcd))) =>
            {
                Ok(())
            }
            list => Err(list),
        }
    })
    .await;
    let statuses = ctl.json("endpoint status --cluster");
    let statuses = statuses
        .as_array()
        .expect("a list")
        .iter()
        .map(|endpoint| &endpoint["Status"]);
    assert_eq!(
        statuses
            .filter(|status| status["leader"].as_u64() > Some(0) && status["version"] == "3.7.0")
            .count(),
        3
    );
    assert!(
        ctl.json("endpoint health")
            .as_array()
            .expect("a list")
            .iter()
            .all(|endpoint| endpoint["health"] == true)
    );
    let hash = |revision: &Value| {
        let hashes = ctl.json(&format!("endpoint hashkv --rev {revision}"));
        let hashes: Vec<&Value> = hashes
            .as_array()
            .expect("a list")
            .iter()
            .map(|one| &one["HashKV"]["hash"])
            .collect();
        assert_eq!(hashes, [hashes[0]; 3]);
        hashes[0].clone()
    };
    let [one, two] =
        ["put a one", "put a two"].map(|put| ctl.json(put)["header"]["revision"].clone());
    assert_ne!(hash(&one), hash(&two));
    assert_eq!(
        ctl.run(&format!("compact {two}")),
        format!("compacted revision {two}")
    );
    assert_eq!(
        (
            ctl.run("alarm list").len(),
            ctl.run("defrag").lines().count()
        ),
        (0, 3)
    );

    for change in [
        "role add app",
        "role grant-permission app readwrite app/ --prefix",
        "user add ada:correct-horse",
        "user grant-role ada app",
    ] {
        ctl.run(change);
    }
    assert_eq!(
        (ctl.run("user list"), ctl.run("role list")),
        ("ada".into(), "app".into())
    );
    assert_eq!(ctl.run("user get ada"), "User: ada\nRoles: app");
    assert_eq!(
        ctl.run("role get app"),
        "Role app\nKV Read:\n\t[app/, app0) (prefix app/)\nKV Write:\n\t[app/, app0) (prefix app/)"
    );
    let roles = success(Ok(crate::shards::placement::command(
        &cluster.nodes[0],
        &["role", "list"],
    )));
    assert!(roles.contains(r#"write keys "app/""#), "{roles}");
    assert_eq!(
        ctl.with_input("user passwd ada --interactive=false", "battery-staple\n"),
        "Password updated"
    );
    for change in [
        "role revoke-permission app app/ --prefix",
        "user revoke-role ada app",
        "role delete app",
        "user delete ada",
    ] {
        ctl.run(change);
    }
    assert_eq!(ctl.run("user list") + &ctl.run("role list"), "");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an SDK: run scripts/test --full"]
async fn python_clients_work_over_json_and_grpc() {
    let cluster = super::start(3, &[]).await;
    let mut script = Command::new(python());
    script
        .arg(format!("{DIRECTORY}/clients.py"))
        .arg(&cluster.nodes[1].etcd)
        .env("NO_PROXY", "127.0.0.1");
    assert_eq!(success(script.env("no_proxy", "127.0.0.1").output()), "ok");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rust_client_works() {
    let cluster = super::start(3, &[]).await;
    let mut client = connect(&cluster.nodes[0].etcd).await;
    let mut other = connect(&cluster.nodes[2].etcd).await;
    let mut watch = other.watch("a", None).await.expect("watching");
    assert!(super::next_response(&mut watch).await.created());
    let lease = client.lease_grant(600, None).await.expect("granted").id();
    let written = client
        .put("a", "one", Some(PutOptions::new().with_lease(lease)))
        .await
        .expect("written");
    let event = next_events(&mut watch, 1).await.remove(0);
    assert_eq!(
        event.kv().map(|kv| (kv.mod_revision(), kv.lease())),
        Some((revision(written.header()), lease))
    );
    let (mut keeper, mut renewals) = other.lease_keep_alive(lease).await.expect("a stream");
    keeper.keep_alive().await.expect("sent");
    assert_eq!(
        renewals
            .message()
            .await
            .expect("no error")
            .expect("a response")
            .ttl(),
        600
    );

    for number in 0..30 {
        client
            .put(format!("large/{number:02}"), vec![0; 100_000], None)
            .await
            .expect("written");
    }
    let stream = other
        .kv_client()
        .get_stream(
            "large/",
            Some(GetOptions::new().with_prefix().with_limit(29)),
        )
        .await;
    let mut stream = stream.expect("a stream");
    let mut parts = Vec::new();
    while let Some(part) = stream.message().await.expect("no error") {
        parts.push(part);
    }
    let keys: Vec<&str> = parts
        .iter()
        .flat_map(|part| part.kvs())
        .map(|kv| kv.key_str().expect("text"))
        .collect();
    assert_eq!(
        keys,
        (0..29)
            .map(|number| format!("large/{number:02}"))
            .collect::<Vec<_>>()
    );
    let (last, others) = parts.split_last().expect("a response");
    assert!(
        last.more()
            && last.count() == 30
            && others.len() > 1
            && others.iter().all(|part| part.header().is_none())
    );

    let mut elected: CampaignResponse = client
        .campaign("leader", "one", lease)
        .await
        .expect("elected");
    let mut leaders = other.observe("leader").await.expect("a stream");
    let leader = elected.take_leader().expect("a key");
    assert_eq!(
        leaders
            .message()
            .await
            .expect("no error")
            .expect("a leader")
            .kv()
            .expect("a key")
            .value(),
        b"one"
    );
    client
        .proclaim(
            "two",
            Some(ProclaimOptions::new().with_leader(leader.clone())),
        )
        .await
        .expect("proclaimed");
    assert_eq!(
        leaders
            .message()
            .await
            .expect("no error")
            .expect("a leader")
            .kv()
            .expect("a key")
            .value(),
        b"two"
    );
    client
        .resign(Some(ResignOptions::new().with_leader(leader)))
        .await
        .expect("resigned");
}

/// The recipe in docs/guides/etcd.md. The workload `etcd` of the Jepsen tests runs it with pauses and partitions.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn the_fencing_token_of_a_former_holder_is_rejected() {
    let cluster = super::start(3, &[]).await;
    let mut holders = Vec::new();
    // The first holder never renews its lease, so the second one eventually gets the lock.
    for (node, ttl_s) in [(0, 5), (1, 600)] {
        let mut client = connect(&cluster.nodes[node].etcd).await;
        let lease = client.lease_grant(ttl_s, None).await.expect("granted").id();
        let locked = client
            .lock("job", Some(LockOptions::new().with_lease(lease)))
            .await
            .expect("locked");
        let token = client.get(locked.key(), None).await.expect("read").kvs()[0].create_revision();
        holders.push((client, locked.key().to_vec(), token));
    }
    assert!(holders[0].2 < holders[1].2);
    for ((client, key, token), is_holder) in holders.iter_mut().zip([false, true]) {
        let write = Txn::new().when([Compare::create_revision(
            key.clone(),
            CompareOp::Equal,
            *token,
        )]);
        let written = client
            .txn(write.and_then([TxnOp::put("result", "value", None)]))
            .await
            .expect("executed");
        assert_eq!(written.succeeded(), is_holder);
    }
}
