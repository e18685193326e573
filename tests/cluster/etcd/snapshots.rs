//! The files of `etcdctl snapshot save`: importing those of a real etcd, and restoring those of kvorum.

use std::path::{Path, PathBuf};
use std::process::Output;

use etcd_client::{Client as EtcdClient, CompactionOptions, PutOptions};
use kvorum_test_support::seeded;
use serde_json::Value;

use super::import::{assert_fails, write_round};
use super::{RealEtcd, assert_compacted, connect, contents, program, revision};
use crate::security::success;
use crate::support::{Cluster, eventually, kvorum};

fn save(address: &str, file: PathBuf) -> PathBuf {
    let mut etcdctl = program("etcdctl");
    success(
        etcdctl
            .args([
                "--dial-timeout",
                "60s",
                "--endpoints",
                address,
                "snapshot",
                "save",
            ])
            .arg(&file)
            .output(),
    );
    file
}

fn revision_in_status(file: &Path) -> i64 {
    let status = success(
        program("etcdutl")
            .args(["-w", "json", "snapshot", "status"])
            .arg(file)
            .output(),
    );
    status.parse::<Value>().expect("JSON")["revision"]
        .as_i64()
        .expect("a revision")
}

fn run(cluster: &Cluster, arguments: &str, file: &Path) -> std::io::Result<Output> {
    let mut command = kvorum();
    command
        .env("KVORUM_ENDPOINTS", cluster.endpoints().join(","))
        .args(["--output", "json"]);
    command.args(arguments.split(' ')).arg(file).output()
}

/// Writes small keys, a large value that can't be compressed, and a key with a lease. Returns the lease.
async fn fill(client: &mut EtcdClient) -> i64 {
    let lease = client.lease_grant(600, None).await.expect("granted").id();
    client
        .put("leased", "", Some(PutOptions::new().with_lease(lease)))
        .await
        .expect("written");
    let mut large = vec![0_u8; 1_572_744];
    seeded::fill(&mut large[..]);
    client.put("large", large, None).await.expect("written");
    for round in 0..20 {
        write_round(client, round).await;
    }
    lease
}

async fn assert_damage_is_refused(cluster: &Cluster, arguments: &str, file: &Path) {
    let intact = std::fs::read(file).expect("read");
    let path = file.with_extension("damaged");
    let mut changed = intact.clone();
    changed[intact.len() / 2] ^= 1;
    // The first two pass the check of `etcdctl snapshot save`.
    for damaged in [
        &changed[..],
        &intact[..intact.len() - 512],
        &intact[..intact.len() - 32],
    ] {
        std::fs::write(&path, damaged).expect("written");
        assert_fails(run(cluster, arguments, &path), 8, "the file");
    }
    assert!(
        contents(&mut connect(&cluster.nodes[0].etcd).await)
            .await
            .is_empty()
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages: run scripts/test --all"]
async fn a_snapshot_of_etcd_is_imported() {
    const IMPORT: &str = "import --from-etcd-snapshot";
    let cluster = super::start(1, &[]).await;
    let etcd = RealEtcd::start(&[]).await;
    let mut source = connect(&etcd.address).await;
    let mut target = connect(&cluster.nodes[0].etcd).await;
    let [empty, old, new] = ["empty", "old", "new"].map(|name| cluster.dir.path().join(name));
    let import = |arguments, file: &Path| {
        success(run(&cluster, arguments, file))
            .parse::<Value>()
            .expect("JSON")
    };
    assert_eq!(import(IMPORT, &save(&etcd.address, empty))["revision"], 1);

    // Old rows name a revoked lease.
    let lease = fill(&mut source).await;
    let revoked = source.lease_grant(600, None).await.expect("granted").id();
    for key in ["revoked", "detached"] {
        source
            .put(key, "", Some(PutOptions::new().with_lease(revoked)))
            .await
            .expect("written");
    }
    source.put("detached", "", None).await.expect("written");
    source.lease_revoke(revoked).await.expect("revoked");
    source
        .user_add("app", "password", None)
        .await
        .expect("added");
    let written = revision(
        source
            .put("last", "", None)
            .await
            .expect("written")
            .header(),
    );
    let old = save(&etcd.address, old);
    let expected = contents(&mut source).await;
    let deleted = revision(source.delete("last", None).await.expect("deleted").header());
    assert_damage_is_refused(&cluster, IMPORT, &old).await;
    assert_fails(
        run(&cluster, "backup restore", &old),
        2,
        "--from-etcd-snapshot",
    );

    // Like that of a lagging member, the snapshot lacks an acknowledged write. The reported revision shows this.
    assert_eq!(import(IMPORT, &old)["revision"], written);
    assert!(contents(&mut target).await == expected);
    assert_eq!(target.leases().await.expect("listed").leases().len(), 1);
    assert_eq!(
        target
            .lease_time_to_live(lease, None)
            .await
            .expect("read")
            .granted_ttl(),
        600
    );
    assert_fails(
        run(&cluster, IMPORT, &old),
        2,
        "users (1) and roles are not copied",
    );

    // A compaction removes the newest row, because it is a deletion.
    source
        .compact(deleted, Some(CompactionOptions::new().with_physical()))
        .await
        .expect("compacted");
    eventually("the snapshot is compacted", async || {
        let shown = revision_in_status(&save(&etcd.address, new.clone()));
        if shown < deleted {
            Ok(())
        } else {
            Err(format!("it has revision {shown}"))
        }
    })
    .await;
    let report = import("import --replace --from-etcd-snapshot", &new);
    assert!(
        report["revision"] == deleted && report["written_keys"] == 0,
        "{report}"
    );
    assert!(contents(&mut target).await == contents(&mut source).await);
    assert_compacted(&mut target, "leased", deleted).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages: run scripts/test --all"]
async fn a_snapshot_of_kvorum_is_a_backup() {
    let dir = tempfile::tempdir().expect("a directory");
    for (nodes, environment) in [(3, &[][..]), (1, &[("KVORUM_ETCD_PREFIX", "etcd/")][..])] {
        let cluster = super::start(nodes, environment).await;
        let mut source = connect(&cluster.nodes[0].etcd).await;
        cluster
            .client()
            .await
            .put("native", "value")
            .await
            .expect("written");
        let lease = fill(&mut source).await;
        let written = revision(
            source
                .put("last", "", None)
                .await
                .expect("written")
                .header(),
        );
        let file = save(&cluster.nodes[nodes - 1].etcd, dir.path().join("snapshot"));
        let expected = contents(&mut source).await;
        drop(cluster);

        assert!(revision_in_status(&file) >= written);
        let mut etcdutl = program("etcdutl");
        let data = dir.path().join(nodes.to_string());
        assert_fails(
            etcdutl
                .args(["snapshot", "restore", "--data-dir"])
                .arg(data)
                .arg(&file)
                .output(),
            1,
            "sha256",
        );

        let cluster = super::start(1, environment).await;
        assert_fails(
            run(&cluster, "import --from-etcd-snapshot", &file),
            2,
            "kvorum backup restore",
        );
        assert_damage_is_refused(&cluster, "backup restore", &file).await;
        success(run(&cluster, "backup verify", &file));
        success(run(&cluster, "backup restore", &file));
        let mut target = connect(&cluster.nodes[0].etcd).await;
        assert!(contents(&mut target).await == expected);
        assert_eq!(
            target
                .lease_time_to_live(lease, None)
                .await
                .expect("read")
                .granted_ttl(),
            600
        );
        assert_eq!(
            cluster
                .client()
                .await
                .get("native")
                .await
                .expect("read")
                .is_some(),
            environment.is_empty()
        );
    }
}
