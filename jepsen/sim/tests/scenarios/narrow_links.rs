//! A transfer that makes progress doesn't time out, and from 10 Mbit/s doesn't cause an election.

use kvorum_backup_tool::{BackupKind, BackupLocation, BackupOptions, BackupSource};
use kvorum_client::Client;
use kvorum_sim_hosts::{LinkBehavior, Machine};
use tokio::time::Instant;

use crate::support::{SECOND, Scenario, run};

fn limit(some: &[Machine], others: &[Machine], mbit_per_s: u64) {
    let behavior = LinkBehavior {
        bytes_per_s: Some(mbit_per_s * 125_000),
        ..LinkBehavior::default()
    };
    for (a, b) in some.iter().flat_map(|a| others.iter().map(move |b| (a, b))) {
        a.set_link(*b, behavior);
        b.set_link(*a, behavior);
    }
}

/// Writes values of half a MiB in one transaction, to the prefixes in turn.
async fn write_mib(client: &Client, prefixes: &[&str], size_mib: usize) {
    let keys = prefixes
        .iter()
        .cycle()
        .zip(0..2 * size_mib)
        .map(|(prefix, number)| format!("{prefix}/{number}"));
    let written = client.transact(async |txn| {
        keys.clone()
            .try_for_each(|key| txn.put(key, vec![7; 512 << 10]))
    });
    assert_eq!(
        written.await.map(|commit| commit.attempts),
        Ok(1),
        "{prefixes:?}"
    );
}

#[test]
fn a_client_uploads_and_backs_up_at_four_megabits() {
    run(|| async {
        let cluster = Scenario::start(3).await;
        let client = cluster.client().await;
        limit(&[Machine::CONTROLLER], &cluster.machines, 4);
        write_mib(&client.with_deadline(30 * SECOND), &["a"], 10).await;
        let options = BackupOptions::new(BackupKind::Full);
        let location = BackupLocation::in_memory();
        let began = Instant::now();
        let created = kvorum_backup_tool::create(
            BackupSource::Cluster(&client),
            &location,
            options,
            &|_, _, _| {},
        )
        .await;
        assert_eq!(created.expect("a backup").manifest.rows(), 20);
        assert!(
            began.elapsed() < 25 * SECOND,
            "one copy takes 21 s, but the backup took {:?}",
            began.elapsed()
        );
    });
}

#[test]
fn large_transactions_commit_over_narrow_links_between_nodes() {
    run(|| async {
        let cluster = Scenario::start(3).await;
        let client = cluster.client().await;
        // Transfers of leaders would also begin new terms.
        cluster.pause_placement().await;
        let terms = || {
            Vec::from_iter(
                cluster.probes()[0]
                    .status
                    .replicas
                    .iter()
                    .map(|replica| replica.term),
            )
        };
        let before = terms();
        for (mbit_per_s, size_mib) in [(50, 15), (10, 6), (2, 1)] {
            limit(&cluster.machines, &cluster.machines, mbit_per_s);
            write_mib(&client, &["a"], size_mib).await;
            write_mib(
                &client.with_deadline(20 * SECOND),
                &["b", "x", "y"],
                size_mib,
            )
            .await;
            client.put("x/1", "").await.expect("the locks are released");
            // On the narrowest link, heartbeats can time out behind the smallest window of data.
            assert!(
                mbit_per_s < 10 || terms() == before,
                "an election at {mbit_per_s} Mbit/s"
            );
        }
    });
}
