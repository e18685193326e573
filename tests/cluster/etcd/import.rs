//! `kvorum import --from-etcd` with a real etcd.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::{Command, Output, Stdio};

use etcd_client::{Client as EtcdClient, DeleteOptions, LeaseGrantOptions, PutOptions, Txn, TxnOp};
use kvorum_backup_tool::{ImportTarget, unfinished_restore};
use kvorum_types::Timestamp;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::{Background, RealEtcd, assert_compacted, connect, contents, program, revision};
use crate::security::success;
use crate::support::{Cluster, kvorum};

fn import(cluster: &Cluster, etcd: &RealEtcd, options: &[&str]) -> Command {
    let mut command = kvorum();
    command
        .env("KVORUM_ENDPOINTS", cluster.endpoints().join(","))
        .args(["--output", "json", "import"]);
    // Nothing listens at the first address.
    command
        .args([
            "--from-etcd",
            &format!("127.0.0.1:1,http://{}", etcd.address),
        ])
        .args(options);
    command
}

#[track_caller]
pub fn assert_fails(output: std::io::Result<Output>, code: i32, text: &str) {
    let output = output.expect("started");
    assert!(
        output.status.code() == Some(code)
            && String::from_utf8_lossy(&output.stderr).contains(text),
        "{output:?}"
    );
}

pub async fn write_round(source: &mut EtcdClient, round: usize) {
    let puts: Vec<TxnOp> = (0..100)
        .map(|number| {
            TxnOp::put(
                format!("{}/{}", ["a", "z"][number % 2], round * 50 + number),
                round.to_string(),
                None,
            )
        })
        .collect();
    source
        .txn(Txn::new().and_then(puts))
        .await
        .expect("written");
    source
        .delete(
            format!("a/{round}"),
            Some(DeleteOptions::new().with_prefix()),
        )
        .await
        .expect("deleted");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages: run scripts/test --all"]
async fn a_running_etcd_is_copied_and_followed_until_the_switch_over() {
    let mut etcd = RealEtcd::start(&[]).await;
    let cluster = super::start(3, &[]).await;
    let mut source = connect(&etcd.address).await;
    let mut target = connect(&cluster.nodes[0].etcd).await;
    for round in 0..40 {
        write_round(&mut source, round).await;
    }
    let mut leases = Vec::new();
    for key in ["kept", "revoked"] {
        leases.push(source.lease_grant(600, None).await.expect("granted").id());
        source
            .put(
                key,
                "",
                Some(PutOptions::new().with_lease(leases[leases.len() - 1])),
            )
            .await
            .expect("written");
    }
    let mut running = Background(
        import(&cluster, &etcd, &[])
            .stdout(Stdio::piped())
            .spawn()
            .expect("started"),
    );
    let mut output = BufReader::new(running.0.stdout.take().expect("a pipe")).lines();
    let mut next_event = || {
        output
            .next()
            .expect("a line")
            .expect("read")
            .parse::<Value>()
            .expect("JSON")
    };
    for round in 40..80 {
        write_round(&mut source, round).await;
    }
    assert_eq!(next_event()["event"], "following");
    assert!(target.get("kept", None).await.is_err());
    let during = cluster
        .client()
        .await
        .timestamp()
        .await
        .expect("a timestamp");
    let during = during.0.cast_signed();
    etcd.restart().await;
    source = connect(&etcd.address).await;
    source.lease_revoke(leases[1]).await.expect("revoked");
    write_round(&mut source, 80).await;
    kill_process(Pid::from_child(&running.0), Signal::INT).expect("signalled");
    let finished = next_event();
    assert!(
        running.0.wait().expect("ended").success() && finished["event"] == "finished",
        "{finished}"
    );
    assert_eq!(contents(&mut target).await, contents(&mut source).await);
    for old in [finished["revision"].as_i64().expect("a revision"), during] {
        assert_compacted(&mut target, "kept", old).await;
    }
    let copied: Vec<i64> = target
        .leases()
        .await
        .expect("listed")
        .leases()
        .iter()
        .map(|lease| lease.id())
        .collect();
    assert_eq!(copied, [leases[0]]);

    assert_fails(
        import(&cluster, &etcd, &["--no-follow"]).output(),
        2,
        "already has keys",
    );
    write_round(&mut source, 81).await;
    success(import(&cluster, &etcd, &["--no-follow", "--replace"]).output());
    assert_eq!(contents(&mut target).await, contents(&mut source).await);

    source
        .put("large", vec![0; 1_572_744], None)
        .await
        .expect("written");
    success(import(&cluster, &etcd, &["--no-follow", "--prefix", "copy/"]).output());
    assert_eq!(
        target.get("copy/large", None).await.expect("read").kvs()[0]
            .value()
            .len(),
        1_572_744
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages: run scripts/test --all"]
async fn an_import_checks_first_and_continues_without_the_history_of_etcd() {
    let cluster = super::start(1, &[]).await;
    let etcd = RealEtcd::start(&["--max-request-bytes", "3000000"]).await;
    let mut source = connect(&etcd.address).await;
    let mut target = connect(&cluster.nodes[0].etcd).await;
    let replace = || import(&cluster, &etcd, &["--no-follow", "--replace"]).output();
    let own_keys = ["own/1", "own/2", "own/3"];
    for key in own_keys {
        target.put(key, "mine", None).await.expect("written");
    }
    assert_fails(replace(), 2, "the source has no keys");
    source.put("other", "", None).await.expect("written");
    assert_fails(replace(), 2, "fewer than half");
    source.delete("other", None).await.expect("deleted");
    for key in own_keys {
        assert_eq!(
            target.delete(key, None).await.expect("deleted").deleted(),
            1
        );
    }
    let repeat = || import(&cluster, &etcd, &["--no-follow"]).output();
    write_round(&mut source, 0).await;
    let lease = source.lease_grant(600, None).await.expect("granted").id();
    source
        .put("leased", "", Some(PutOptions::new().with_lease(lease)))
        .await
        .expect("written");
    source
        .put("zz-large", vec![0; 2_500_000], None)
        .await
        .expect("written");
    source
        .put(vec![b'z'; 5000], "", None)
        .await
        .expect("written");
    for text in ["2 of 102 keys", "zz-large", "4096", "Nothing was written"] {
        assert_fails(repeat(), 2, text);
    }
    assert!(contents(&mut target).await.is_empty());

    // A key that can't be imported appears after the check.
    source
        .delete("zz", Some(DeleteOptions::new().with_prefix()))
        .await
        .expect("deleted");
    let mut running = import(&cluster, &etcd, &[])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("started");
    BufReader::new(running.stdout.as_mut().expect("a pipe"))
        .read_line(&mut String::new())
        .expect("read");
    source
        .put("zz-large", vec![0; 2_500_000], None)
        .await
        .expect("written");
    assert_fails(running.wait_with_output(), 2, "100 of 100 keys");
    let mut save = program("etcdctl");
    save.args([
        "--dial-timeout",
        "60s",
        "--endpoints",
        &cluster.nodes[0].etcd,
        "snapshot",
        "save",
    ]);
    let saved = save
        .arg(cluster.dir.path().join("snapshot"))
        .output()
        .expect("started");
    assert!(
        String::from_utf8_lossy(&saved.stderr).contains("an import is unfinished"),
        "{saved:?}"
    );

    // Meanwhile, etcd changes and compacts, the copy of the lease ends, and a client tries to write too early.
    source
        .put("zz-large", "small", None)
        .await
        .expect("written");
    let deleted = revision(source.delete("z/1", None).await.expect("deleted").header());
    source.compact(deleted, None).await.expect("compacted");
    target.lease_revoke(lease).await.expect("revoked");
    assert!(target.put("early", "", None).await.is_err());
    let other = RealEtcd::start(&["--initial-cluster-token", "other"]).await;
    assert_fails(
        import(&cluster, &other, &["--no-follow"]).output(),
        2,
        "another import",
    );

    let report: Value = success(repeat()).parse().expect("JSON");
    assert!(
        report["keys"] == 100 && report["written_keys"] == 2 && report["leases"] == 1,
        "{report}"
    );
    assert_eq!(contents(&mut target).await, contents(&mut source).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_huge_revision_does_not_move_the_time_of_a_cluster_with_other_keys() {
    let cluster = super::start(1, &[]).await;
    let client = cluster.client().await;
    let prefix = bytes::Bytes::from("etcd/");
    let now = client.put("other", "").await.expect("written").commit_ts;
    let tomorrow = Timestamp::from_ms(now.ms() + 86_400_000);
    let begun = ImportTarget::begin(
        &client,
        prefix.clone(),
        "a source".into(),
        tomorrow.0,
        false,
    )
    .await;
    assert!(begun.is_err_and(|error| error.message.contains("with other keys")));
    assert!(client.timestamp().await.expect("a timestamp") < tomorrow);
    assert!(
        unfinished_restore(
            &client,
            Some(&kvorum_types::KeyPrefix::plain(prefix.clone()))
        )
        .await
        .is_err()
    );
}

/// Grants a lease. If its id is odd, it gets a key.
async fn grant(client: &mut EtcdClient, id: i64, ttl_s: i64) {
    client
        .lease_grant(ttl_s, Some(LeaseGrantOptions::new().with_id(id)))
        .await
        .expect("granted");
    if id % 2 == 1 {
        client
            .put(id.to_string(), "", Some(PutOptions::new().with_lease(id)))
            .await
            .expect("written");
    }
}

async fn granted_ttls_s(client: &mut EtcdClient) -> BTreeMap<i64, i64> {
    let mut ttls_s = BTreeMap::new();
    for lease in client.leases().await.expect("listed").leases() {
        ttls_s.insert(
            lease.id(),
            client
                .lease_time_to_live(lease.id(), None)
                .await
                .expect("read")
                .granted_ttl(),
        );
    }
    ttls_s
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn an_import_ends_with_the_leases_of_etcd_whenever_they_have_changed() {
    let cluster = super::start(1, &[("KVORUM_ETCD_PREFIX", "etcd/")]).await;
    let etcd = RealEtcd::start(&[]).await;
    let mut source = connect(&etcd.address).await;
    let mut target = connect(&cluster.nodes[0].etcd).await;
    // The leases of another import and of a client must stay.
    grant(&mut source, 100, 600).await;
    grant(&mut source, 101, 600).await;
    success(import(&cluster, &etcd, &["--no-follow", "--prefix", "other/"]).output());
    source.lease_revoke(100).await.expect("revoked");
    grant(&mut target, 102, 600).await;

    // The leases change after the command was killed, after it has finished, and while it follows.
    for (first, signal) in [
        (10, Some(Signal::KILL)),
        (20, Some(Signal::INT)),
        (30, None),
    ] {
        for id in first..first + 6 {
            grant(&mut source, id, 600).await;
        }
        let mut command = import(&cluster, &etcd, &["--prefix", "etcd/"]);
        command
            .args((first > 10).then_some("--replace"))
            .stdout(Stdio::piped());
        let mut running = Background(command.spawn().expect("started"));
        BufReader::new(running.0.stdout.as_mut().expect("a pipe"))
            .read_line(&mut String::new())
            .expect("read");
        let mut stop = |signal| {
            kill_process(Pid::from_child(&running.0), signal).expect("signalled");
            assert_eq!(
                running.0.wait().expect("ended").success(),
                signal == Signal::INT
            );
        };
        if let Some(signal) = signal {
            stop(signal);
        }
        for id in first..first + 4 {
            source.lease_revoke(id).await.expect("revoked");
        }
        for id in [first, first + 1, first + 6, first + 7] {
            // As the guide says, a command that follows may miss that an id has a new time to live.
            grant(&mut source, id, if signal.is_some() { 900 } else { 600 }).await;
        }
        match signal {
            Some(_) => _ = success(command.arg("--no-follow").output()),
            None => {
                // This command renews the lease too, but must not delete its key under `other/`.
                source.lease_revoke(101).await.expect("revoked");
                stop(Signal::INT);
            }
        }
        let mut expected = granted_ttls_s(&mut source).await;
        expected.extend([(100, 600), (101, 600), (102, 600)]);
        assert_eq!(granted_ttls_s(&mut target).await, expected, "{signal:?}");
        assert_eq!(
            contents(&mut target).await,
            contents(&mut source).await,
            "{signal:?}"
        );
    }
}
