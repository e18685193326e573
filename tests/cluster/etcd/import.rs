//! `kvorum import --from-etcd` with a real etcd.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use etcd_client::{Client as EtcdClient, DeleteOptions, PutOptions, Txn, TxnOp};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::{Background, RealEtcd, assert_compacted, connect, contents, revision};
use crate::security::success;
use crate::support::{Cluster, kvorum};

fn import(cluster: &Cluster, etcd: &RealEtcd, options: &[&str]) -> Command {
    let mut command = kvorum();
    command.env("KVORUM_ENDPOINTS", cluster.endpoints().join(",")).args(["--output", "json", "import"]);
    // Nothing listens at the first address.
    command.args(["--from-etcd", &format!("127.0.0.1:1,http://{}", etcd.address)]).args(options);
    command
}

async fn write_round(source: &mut EtcdClient, round: usize) {
    let puts: Vec<TxnOp> = (0..100)
        .map(|number| {
            TxnOp::put(format!("{}/{}", ["a", "z"][number % 2], round * 50 + number), round.to_string(), None)
        })
        .collect();
    source.txn(Txn::new().and_then(puts)).await.expect("written");
    source.delete(format!("a/{round}"), Some(DeleteOptions::new().with_prefix())).await.expect("deleted");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_etcd_is_copied_and_followed_until_the_switch_over() {
    let (mut etcd, cluster) = (RealEtcd::start(&[]).await, super::start(3, &[]).await);
    let (mut source, mut target) = (connect(&etcd.address).await, connect(&cluster.nodes[0].etcd).await);
    for round in 0..40 {
        write_round(&mut source, round).await;
    }
    let mut leases = Vec::new();
    for key in ["kept", "revoked"] {
        leases.push(source.lease_grant(600, None).await.expect("granted").id());
        source
            .put(key, "", Some(PutOptions::new().with_lease(leases[leases.len() - 1])))
            .await
            .expect("written");
    }
    let mut running =
        Background(import(&cluster, &etcd, &[]).stdout(Stdio::piped()).spawn().expect("started"));
    let mut output = BufReader::new(running.0.stdout.take().expect("a pipe")).lines();
    let mut next_event = || output.next().expect("a line").expect("read").parse::<Value>().expect("JSON");
    for round in 40..80 {
        write_round(&mut source, round).await;
    }
    assert_eq!(next_event()["event"], "following");
    let during = revision(target.get("kept", None).await.expect("read").header());
    etcd.restart().await;
    source = connect(&etcd.address).await;
    source.lease_revoke(leases[1]).await.expect("revoked");
    write_round(&mut source, 80).await;
    kill_process(Pid::from_child(&running.0), Signal::INT).expect("signalled");
    let finished = next_event();
    assert!(running.0.wait().expect("ended").success() && finished["event"] == "finished", "{finished}");
    assert_eq!(contents(&mut target).await, contents(&mut source).await);
    for old in [finished["revision"].as_i64().expect("a revision"), during] {
        assert_compacted(&mut target, "kept", old).await;
    }
    let copied: Vec<i64> =
        target.leases().await.expect("listed").leases().iter().map(|lease| lease.id()).collect();
    assert_eq!(copied, [leases[0]]);

    // A second copy is rejected, but the import can be continued. It also restores leases that were lost meanwhile.
    let again = import(&cluster, &etcd, &["--no-follow"]).output().expect("started");
    assert!(
        again.status.code() == Some(2) && String::from_utf8_lossy(&again.stderr).contains("already has keys"),
        "{again:?}"
    );
    target.lease_revoke(leases[0]).await.expect("revoked");
    write_round(&mut source, 81).await;
    success(
        import(&cluster, &etcd, &["--no-follow", "--after-revision", &finished["revision"].to_string()])
            .output(),
    );
    assert_eq!(contents(&mut target).await, contents(&mut source).await);

    source.put("large", vec![0; 1_500_000], None).await.expect("written");
    success(import(&cluster, &etcd, &["--no-follow", "--prefix", "copy/"]).output());
    assert_eq!(target.get("copy/large", None).await.expect("read").kvs()[0].value().len(), 1_500_000);

    source.put(vec![b'k'; 5000], "value", None).await.expect("written");
    let rejected = import(&cluster, &etcd, &["--no-follow", "--prefix", "other/"]).output().expect("started");
    assert!(
        rejected.status.code() == Some(2) && String::from_utf8_lossy(&rejected.stderr).contains("4096"),
        "{rejected:?}"
    );
}
