//! A restore gives nobody access that the backup's cluster denies.

use kvorum::Result;
use kvorum::client::{Credentials, ScanOptions};
use serde_json::json;

use crate::backups::{Backups, on, rows};
use crate::security::{PASSWORD, SecureCluster, assert_denied};
use crate::support::{Cluster, kvorum};

#[tokio::test(flavor = "multi_thread")]
async fn the_backup_of_a_cluster_with_tls_needs_tls() -> Result<()> {
    let [without_users, old, offline] = [(); 3].map(|()| Backups::new());
    let mut secure = SecureCluster::start(1, 1).await;
    let root = secure.client("root").await;
    root.put("salary/ada", "9000").await?;
    without_users.run(secure.command("root"), "create");
    secure.nodes[0].terminate().await;
    let data = secure.nodes[0].data.display();
    offline.run(kvorum(), &format!("create --data {data}"));
    drop(secure);

    // Only its users show that a backup of an earlier version needs TLS.
    let cluster = Cluster::start_single().await;
    cluster.client().await.put("salary/ada", "9000").await?;
    let before_users = old.run(on(&cluster), "create")["ts"].take();
    crate::security::success(
        on(&cluster)
            .args(["user", "create", "ada", "--no-password"])
            .output(),
    );
    old.run(on(&cluster), "create");
    old.pose_as_version_1();

    let cluster = crate::backups::replace(cluster, 1, 1).await;
    let client = cluster.client().await;
    for backups in [&without_users, &old, &offline] {
        for options in [
            "",
            " --dry-run",
            " --prefix salary/",
            " --prefix salary/ --as-prefix copy/",
        ] {
            let refusal = backups.fail(on(&cluster), &format!("restore{options}"), 7);
            assert!(refusal.contains("--allow-without-tls"), "{refusal}");
        }
    }
    let refusal = old.fail(on(&cluster), &format!("restore --at {before_users}"), 7);
    assert!(refusal.contains("--allow-without-tls"), "{refusal}");
    assert_eq!(rows(&client, ScanOptions::all()).await, []);
    without_users.run(on(&cluster), "restore --allow-without-tls");
    assert!(client.get("salary/ada").await?.is_some());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_to_an_earlier_time_keeps_later_revocations() -> Result<()> {
    let backups = Backups::new();
    let cluster = SecureCluster::start(1, 1).await;
    for name in ["dropped", "rotated", "narrowed"] {
        cluster.create_user(name, "write keys order/");
    }
    let at = backups.run(cluster.command("root"), "create")["ts"].take();
    cluster.run("user drop dropped");
    backups.run(cluster.command("root"), "create --incremental");
    cluster.run("user set-password rotated --password-stdin");
    cluster.run("role grant narrowed read keys order/");
    let newest = backups.run(cluster.command("root"), "create")["id"].take();
    drop(cluster);

    let cluster = SecureCluster::start(1, 1).await;
    let restore = format!("restore --at {at}");
    let run = |options: &str| backups.run(cluster.command("root"), &format!("{restore}{options}"));
    assert_eq!(
        run(" --dry-run --allow-revoked-access")["dropped_users"],
        json!([])
    );

    let files = backups.files("");
    let of_newest = |file: &&String| file.starts_with(newest.as_str().expect("an id"));
    let mut refusals = 0;
    for file in files.iter().filter(of_newest) {
        let content = backups.read(file);
        for damaged in [None, Some(&content[1..])] {
            backups.write(file, damaged);
            let report = run(" --dry-run --allow-unreadable-backups");
            assert_eq!(report["dropped_users"], json!(["dropped"]));
            if report["unreadable_backups"] == json!([newest]) {
                let refusal = backups.fail(cluster.command("root"), &restore, 8);
                assert!(refusal.contains("may have dropped users"), "{refusal}");
                refusals += 1;
            }
        }
        backups.write(file, Some(&content));
    }
    assert_eq!(
        refusals, 6,
        "the manifest, the users and the use of TLS, each missing and damaged"
    );

    let report = run("");
    assert_eq!(report["users_without_password"], json!(["rotated"]));
    assert_eq!(report["restricted_roles"], json!(["narrowed"]));
    let log_in = async |user: &str| {
        let credentials = Credentials::Password {
            user: user.into(),
            password: PASSWORD.into(),
        };
        cluster.builder().credentials(credentials).connect().await
    };
    let narrowed = log_in("narrowed").await?;
    narrowed.get("order/1").await?;
    assert_denied(narrowed.put("order/1", "").await, "permission");
    for user in ["dropped", "rotated"] {
        assert_denied(log_in(user).await, "password");
    }
    Ok(())
}
