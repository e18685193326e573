//! Restores that follow an interrupted one.

use std::time::Duration;

use kvorum::client::{IndexKind, IndexSpec, ScanOptions, Timestamp};
use kvorum::{Client, Result};
use kvorum_backup_tool::{
    BackupKind, BackupLocation, BackupOptions, BackupSource, ReportProgress, RestoreOptions,
    RestoreReport,
};
use kvorum_health::ProblemKind;
use kvorum_types::KeyPrefix;
use tokio::sync::Notify;

use crate::backups::{assert_offline, on, rows};
use crate::incidents::wait_for_problem;
use crate::support::{Cluster, Process, connect_client};

const NO_PROGRESS: ReportProgress<'static> = &|_, _, _| {};

/// The backups of one cluster, and another cluster to restore them into.
struct Setup {
    source: Client,
    target: Client,
    location: BackupLocation,
    _source_node: Process,
    cluster: Cluster,
}

impl Setup {
    async fn start() -> Self {
        let cluster = Cluster::start_single().await;
        let mut node = Process::new(cluster.dir.path(), "source");
        node.start();
        node.wait_state("serving").await;
        Self {
            source: connect_client([&node.grpc]).await,
            target: cluster.client().await,
            location: BackupLocation::in_memory(),
            _source_node: node,
            cluster,
        }
    }

    async fn back_up(&self, kind: BackupKind) -> Result<Timestamp> {
        let (source, options) = (
            BackupSource::Cluster(&self.source),
            BackupOptions::new(kind),
        );
        let created = kvorum_backup_tool::create(source, &self.location, options, NO_PROGRESS);
        Ok(Box::pin(created).await?.manifest.ts)
    }

    async fn restore(&self, options: &RestoreOptions) -> Result<RestoreReport> {
        self.run(options, NO_PROGRESS).await
    }

    async fn run(
        &self,
        options: &RestoreOptions,
        progress: ReportProgress<'_>,
    ) -> Result<RestoreReport> {
        let options = options.clone();
        Box::pin(kvorum_backup_tool::restore(
            &self.target,
            &self.location,
            options,
            1,
            progress,
        ))
        .await
    }

    /// Kills a restore after the first step of a phase.
    async fn interrupt(&self, options: &RestoreOptions, phase: &str) {
        let has_begun = Notify::new();
        let progress = |current: &'static str, _, _| {
            if current == phase {
                has_begun.notify_one();
            }
        };
        tokio::select! {
            biased;
            () = has_begun.notified() => {}
            ended = self.run(options, &progress) => panic!("not interrupted: {ended:?}"),
        }
    }

    async fn assert_refused(&self, options: &RestoreOptions, reason: &str) {
        let message = self.restore(options).await.expect_err(reason).message;
        assert!(message.contains(reason), "{message}");
    }
}

fn of_prefix(prefix: Option<&'static str>, as_prefix: Option<&'static str>) -> RestoreOptions {
    RestoreOptions {
        prefix: prefix.map(KeyPrefix::plain),
        as_prefix: as_prefix.map(KeyPrefix::plain),
        ..RestoreOptions::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_restore_has_the_state_of_the_newest_backup() -> Result<()> {
    let setup = Setup::start().await;
    let Setup { source, target, .. } = &setup;
    for (options, prefix, kind) in [
        (of_prefix(Some("k/"), None), "k/", BackupKind::Incremental),
        (of_prefix(Some("k/"), Some("c/")), "c/", BackupKind::Full),
        (of_prefix(None, None), "k/", BackupKind::Full),
    ] {
        target.delete_prefix("").await?;
        source.put("k/deleted", "1").await?;
        source.put("k/kept", "1").await?;
        setup.back_up(BackupKind::Full).await?;
        setup.interrupt(&options, "restoring").await;

        source.delete("k/deleted").await?;
        source.put("k/kept", "2").await?;
        if options.prefix.is_none() {
            let index = IndexSpec::new("late", IndexKind::Unique).prefix("k/");
            source.indexes().ensure(index.on("value=$")).await?;
        }
        let newest = setup.back_up(kind).await?;
        let dry_run = RestoreOptions {
            dry_run: true,
            ..options.clone()
        };
        let planned = setup.restore(&dry_run).await?;
        assert_offline("get", target.get(format!("{prefix}kept")).await);
        let report = setup.restore(&options).await?;
        assert_eq!([planned.at, report.at], [newest; 2]);
        assert!(report.replaced_backup.is_some() && !report.was_resumed);
        let expected = [(format!("{prefix}kept").into(), "2".into())];
        assert_eq!(rows(target, ScanOptions::all()).await, expected);
    }
    assert!(target.lookup("late", 2).await?.is_some());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_continues_only_what_its_own_options_ask_for() -> Result<()> {
    let setup = Setup::start().await;
    let Setup { source, target, .. } = &setup;
    let lease = source.leases().grant(Duration::from_secs(600)).await?.id;
    source.put("k/a", "old").await?;
    source.put("leased/a", "").await?;
    source.put_with_lease("leased/b", "", lease).await?;
    let old = setup.back_up(BackupKind::Full).await?;
    let newest = of_prefix(Some("k/"), None);
    let at_old = RestoreOptions {
        at: Some(old),
        ..newest.clone()
    };

    // The old timestamp continues the restore, even after its rows were deleted for a newer backup.
    setup.interrupt(&newest, "restoring").await;
    source.put("k/a", "new").await?;
    setup.back_up(BackupKind::Incremental).await?;
    setup.interrupt(&newest, "deleting").await;
    setup.restore(&at_old).await?;
    assert_eq!(
        rows(target, ScanOptions::all()).await,
        [("k/a".into(), "old".into())]
    );

    target.delete("k/a").await?;
    setup.interrupt(&at_old, "restoring").await;
    setup.assert_refused(&newest, &format!("--at {old}")).await;
    assert!(setup.restore(&at_old).await?.was_resumed);

    let strict = of_prefix(Some("leased/"), None);
    let lenient = RestoreOptions {
        allow_missing_leases: true,
        ..strict.clone()
    };
    setup.interrupt(&lenient, "restoring").await;
    setup
        .assert_refused(&strict, "--allow-missing-leases")
        .await;
    setup.restore(&lenient).await?;

    let expiring = of_prefix(Some("leased/"), Some("copy/"));
    let permanent = RestoreOptions {
        without_expiry: true,
        ..expiring.clone()
    };
    setup.interrupt(&permanent, "restoring").await;
    setup.assert_refused(&expiring, "--without-expiry").await;
    assert!(setup.restore(&permanent).await?.was_resumed);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_continued_restore_counts_the_expired_keys_of_the_first_attempt() -> Result<()> {
    let setup = Setup::start().await;
    setup.source.put("permanent", "").await?;
    setup
        .source
        .put_with_expiry("session", "", Duration::from_secs(600))
        .await?;
    setup.back_up(BackupKind::Full).await?;
    for key in ["a", "b"] {
        setup.source.put(key, "").await?;
        setup.back_up(BackupKind::Incremental).await?;
    }
    let options = RestoreOptions::default();
    setup.interrupt(&options, "restoring").await;
    super::expiry::pass_an_hour(&setup.target).await?;
    assert_eq!(setup.restore(&options).await?.expired_keys, Some(1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_and_status_know_at_once_whether_a_restore_is_unfinished() -> Result<()> {
    let setup = Setup::start().await;
    let reports = |command: &str| {
        let output = on(&setup.cluster).arg(command).output().expect("started");
        String::from_utf8_lossy(&output.stdout).contains("a restore or an import is running")
    };
    setup.source.put("k/a", "").await?;
    setup.back_up(BackupKind::Full).await?;
    let options = of_prefix(Some("k/"), None);
    setup.interrupt(&options, "restoring").await;
    assert!(reports("doctor"));
    wait_for_problem(&setup.cluster.nodes[0], ProblemKind::RestoreUnfinished).await;
    setup.restore(&options).await?;
    assert!(!reports("status") && !reports("doctor"));
    Ok(())
}
