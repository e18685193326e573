//! What the check of a chain costs, and that its shortcut finds the same damage as reading all files.

use kvorum_backup_tool::{BackupKind, BackupOptions, BackupSource, BackupState, CreatedBackup};
use kvorum_client::Client;
use kvorum_types::{ErrorKind, Result, Timestamp};
use tokio::time::sleep;

use super::storage::{DAMAGES, Damage, TestStorage};
use super::{create, schedule_options, start_single_node};
use crate::backups::NO_PROGRESS;
use crate::support::{SECOND, run};

/// Changes a key, and runs a round that keeps all backups.
async fn round(
    client: &Client,
    storage: &TestStorage,
    is_full_due: bool,
) -> Result<Vec<CreatedBackup>> {
    let value = rand::random::<u64>().to_string();
    client.put("k/1", value).await.expect("written");
    let (location, options) = (storage.location(), schedule_options(is_full_due));
    let created =
        kvorum_backup_tool::create_scheduled(client, &location, options, NO_PROGRESS).await?;
    assert!(!kvorum_backup_tool::may_prune(&location, Timestamp::ZERO).await?);
    Ok(created)
}

/// Returns whether a restore of the newest backup would succeed, by reading all files.
async fn is_newest_intact(storage: &TestStorage) -> bool {
    let location = storage.location();
    let entries = kvorum_backup_tool::list(&location).await.expect("listed");
    let report = kvorum_backup_tool::verify(&location, &entries, NO_PROGRESS).await;
    let newest = &entries.last().expect("a backup").id;
    let problems = report.expect("verified").problems;
    problems.iter().all(|problem| problem.backup != *newest)
}

#[test]
fn the_requests_of_a_round_depend_neither_on_old_chains_nor_on_the_length_of_its_own() {
    run(|| async {
        let client = start_single_node().await.client().await;
        let storage = TestStorage::default();
        let count = async |is_full_due| {
            round(&client, &storage, is_full_due).await.expect("done");
            std::mem::take(&mut storage.controls.lock().requests)
        };
        count(false).await;
        count(false).await;
        let (incremental, with_full) = (count(false).await, count(true).await);
        for _ in 0..3 {
            for _ in 0..8 {
                assert_eq!(count(false).await, incremental);
            }
            assert_eq!(count(true).await, with_full);
        }

        // After a file was written again with the same content, one round reads its chain.
        let mut paths = storage.paths().await;
        paths.retain(|path| path.extension() == Some("data") && path.as_ref().contains("-full"));
        storage.rewrite(paths.last().expect("a file")).await;
        assert!(count(false).await > incremental);
        assert_eq!(count(false).await, incremental);
    });
}

#[test]
fn no_backup_builds_on_a_damaged_file_whether_or_not_the_storage_has_versions() {
    run(|| async {
        let client = start_single_node().await.client().await;
        let intact = TestStorage::default();
        let mut ids = Vec::new();
        for is_full_due in [false, true, false, false] {
            let created = round(&client, &intact, is_full_due).await.expect("done");
            ids.extend(created.iter().map(|backup| backup.manifest.id()));
        }
        let [_, _, full, middle, newest] = &ids[..] else {
            panic!("expected five backups: {ids:?}");
        };

        for path in intact.paths().await {
            let is_in = |id: &String| path.as_ref().starts_with(id);
            // Without its manifest, the newest backup is left out of the chain.
            let is_needed = is_in(full)
                || is_in(middle)
                || (is_in(newest) && path.filename() != Some("manifest"));
            for (damage, hides_versions) in
                DAMAGES.into_iter().flat_map(|d| [(d, false), (d, true)])
            {
                let storage = intact.fork();
                storage.controls.lock().hides_versions = hides_versions;
                storage.damage(&path, damage).await;
                match create(&client, &storage.location(), BackupKind::Incremental).await {
                    Ok(_) => assert!(!is_needed && is_newest_intact(&storage).await, "{path}"),
                    Err(error) => assert!(
                        is_needed
                            && error.kind == ErrorKind::Corrupt
                            && error.message.contains(path.as_ref()),
                        "{path}, {damage:?}: {error}"
                    ),
                }
            }
        }
    });
}

#[test]
fn a_file_that_is_damaged_during_a_backup_fails_that_backup() {
    run(|| async {
        let client = start_single_node().await.client().await;
        for (damage, is_own) in DAMAGES.into_iter().flat_map(|d| [(d, false), (d, true)]) {
            let storage = TestStorage::default();
            round(&client, &storage, false).await.expect("done");
            client.put("k/2", "").await.expect("written");

            let has_file = tokio::sync::Notify::new();
            let progress = |_, _, _| has_file.notify_one();
            let location = storage.location();
            let options = BackupOptions::new(BackupKind::Incremental);
            let source = BackupSource::Cluster(&client);
            let (created, ()) = tokio::join!(
                kvorum_backup_tool::create(source, &location, options, &progress),
                async {
                    has_file.notified().await;
                    let mut paths = storage.paths().await;
                    paths.retain(|path| path.extension() == Some("data"));
                    let path = if is_own { paths.last() } else { paths.first() };
                    storage.damage(path.expect("a file"), damage).await;
                }
            );
            assert_eq!(created.expect_err("damaged").kind, ErrorKind::Conflict);
        }
    });
}

#[test]
fn a_schedule_reports_a_broken_chain_even_if_it_cannot_replace_it() {
    run(|| async {
        let cluster = start_single_node().await;
        let client = cluster.client().await;
        let has_gap = async || {
            sleep(3 * SECOND).await;
            let problems = cluster.probes().remove(0).status.problems;
            problems.iter().any(|problem| problem.kind == "backup_gap")
        };
        let storage = TestStorage::default();
        for _ in 0..2 {
            round(&client, &storage, false).await.expect("done");
        }
        assert!(!has_gap().await);

        let path = storage.paths().await.remove(0);
        storage.damage(&path, Damage::Altered).await;
        storage.controls.lock().refuses_writes = true;
        round(&client, &storage, false).await.expect_err("refused");
        assert!(has_gap().await);

        storage.controls.lock().refuses_writes = false;
        for kind in [BackupKind::Full, BackupKind::Incremental] {
            let created = round(&client, &storage, false).await.expect("done");
            assert!(matches!(&created[..], [only] if only.manifest.kind() == kind));
            assert!(is_newest_intact(&storage).await && has_gap().await);
        }
    });
}

#[test]
fn a_full_backup_finishes_the_interrupted_incremental_one_before_it() {
    run(|| async {
        let client = start_single_node().await.client().await;
        let mut resumable = 0;
        for steps in (0..60).step_by(3) {
            let storage = TestStorage::default();
            let location = storage.location();
            create(&client, &location, BackupKind::Full)
                .await
                .expect("created");
            for key in 0..6 {
                client
                    .put(format!("k/{key}"), "x".repeat(200))
                    .await
                    .expect("written");
            }
            storage.controls.lock().steps_until_failure = Some(steps);
            let interrupted = create(&client, &location, BackupKind::Incremental).await;
            storage.controls.lock().steps_until_failure = None;

            let entries = kvorum_backup_tool::list(&location).await.expect("listed");
            if !matches!(
                entries.last().expect("a backup").state,
                BackupState::Incomplete(Some(_))
            ) {
                continue;
            }
            interrupted.expect_err("interrupted");
            resumable += 1;
            create(&client, &location, BackupKind::Full)
                .await
                .expect("created");
            let entries = kvorum_backup_tool::list(&location).await.expect("listed");
            assert!(
                entries.iter().all(|entry| entry.manifest().is_ok()),
                "{entries:?}"
            );
        }
        assert!(resumable > 0);
    });
}
