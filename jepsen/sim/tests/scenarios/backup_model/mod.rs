//! A backup command that succeeds has done what a first attempt would have done.
//!
//! Each seed runs a random sequence of writes, commands and damaged files, and interrupts commands at random steps. The
//! model is a plain map for each moment. After each success, the promised state must be restorable, or restored.
//!
//! ```sh
//! scripts/test --full --test scenarios backup_model::two_hundred_seeds   # with SEED=7, only that seed
//! ```

mod chains;
mod storage;

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use kvorum_backup_tool::{
    BackupKind, BackupLocation, BackupOptions, BackupSource, CreatedBackup, RestoreOptions,
    RestoreReport, ScheduleOptions, injected_bugs,
};
use kvorum_client::Client;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{ErrorKind, KeyPrefix, Result, Timestamp};
use rand::seq::IndexedRandom;
use rand::{random, random_bool, random_range};

use crate::backups::{NO_PROGRESS, rows};
use crate::support::{Scenario, failures};
use storage::{DAMAGES, TestStorage};

const ACTIONS_PER_SEED: usize = 24;
/// Only the latest promises are checked again, because each check is a restore.
const MAX_PROMISES: usize = 4;

const LACKS_WRITES: &str = "the newest backup lacks acknowledged writes";
const NOT_RESTORABLE: &str = "a promised state can't be restored";
const NOT_NEWEST: &str = "the restore has not chosen the newest backup";

type State = BTreeMap<Bytes, Bytes>;

#[derive(Clone, Debug)]
enum Action {
    Write,
    DamageFile,
    /// The cluster deletes its old versions and its changelog, despite the protections.
    LoseHistory,
    Run(Command, Interruption),
}

#[derive(Clone, Debug)]
enum Command {
    Create(BackupKind),
    Schedule { is_full_due: bool },
    Prune { oldest: Timestamp },
    Verify,
    Restore(RestoreOptions),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Interruption {
    None,
    /// The command is dropped while it waits for the cluster or the storage.
    Kill,
    /// One request to the storage fails, before or after it has had its effect.
    StorageFailure,
}

struct Model {
    source: Client,
    /// Receives the restores of the sequence, which can be interrupted.
    target: Client,
    /// Receives the restores that check the promises.
    checker: Client,
    storage: TestStorage,
    location: BackupLocation,
    /// The source's state after each write, with a timestamp from before the next action.
    history: Vec<(Timestamp, State)>,
    /// The moments that must be restorable. Only damage and pruning end a promise.
    promises: Vec<Timestamp>,
    /// Whether a file was damaged, or the history was lost.
    has_lost_data: bool,
    /// The options of the last restore into the target, unless the target was emptied since.
    last_restore: Option<RestoreOptions>,
    /// For each kind of command, how often it waited in its last complete run.
    waits: BTreeMap<&'static str, usize>,
}

fn schedule_options(is_full_due: bool) -> ScheduleOptions {
    ScheduleOptions {
        full_every: Duration::from_hours(if is_full_due { 0 } else { 24 }),
        protect_for: Duration::from_hours(24),
        parallelism: 2,
        allow_unfinished: false,
    }
}

/// Creates a backup with a file for every few keys.
async fn create(
    client: &Client,
    location: &BackupLocation,
    kind: BackupKind,
) -> Result<CreatedBackup> {
    let options = BackupOptions {
        file_bytes: 300,
        parallelism: 2,
        ..BackupOptions::new(kind)
    };
    let source = BackupSource::Cluster(client);
    kvorum_backup_tool::create(source, location, options, NO_PROGRESS).await
}

async fn restore(
    client: &Client,
    location: &BackupLocation,
    options: RestoreOptions,
) -> Result<RestoreReport> {
    kvorum_backup_tool::restore(client, location, options, 2, NO_PROGRESS).await
}

fn restore_options(at: Option<Timestamp>) -> RestoreOptions {
    RestoreOptions {
        at,
        ..RestoreOptions::default()
    }
}

/// Returns the keys of a cluster, and deletes them.
async fn take_state(client: &Client) -> State {
    let state = State::from_iter(rows(client).await);
    client.delete_prefix("k/").await.expect("deleted");
    state
}

async fn start_single_node() -> Scenario {
    Scenario::start_with_split_keys(1, Vec::new()).await
}

fn random_interruption() -> Interruption {
    match random_range(0..10) {
        0..4 => Interruption::None,
        4..9 => Interruption::Kill,
        _ => Interruption::StorageFailure,
    }
}

fn random_backup() -> Command {
    match random_range(0..8) {
        0..2 => Command::Create(BackupKind::Full),
        2..4 => Command::Create(BackupKind::Incremental),
        _ => Command::Schedule {
            is_full_due: random_bool(0.3),
        },
    }
}

impl Model {
    async fn start() -> Self {
        let source = Scenario::start_with_split_keys(1, vec!["k/5".into()]);
        let (source, target, checker) =
            tokio::join!(source, start_single_node(), start_single_node());
        let storage = TestStorage::default();
        // Without versions, each check of a chain takes the plain way.
        storage.controls.lock().hides_versions = random_bool(0.15);
        let source = source.client().await;

        // A restore refuses an empty state, so one key is never deleted.
        source.put("k/kept", "").await.expect("written");
        let first = State::from([("k/kept".into(), Bytes::new())]);
        Self {
            history: vec![(source.timestamp().await.expect("a timestamp"), first)],
            source,
            target: target.client().await,
            checker: checker.client().await,
            location: storage.location(),
            storage,
            promises: Vec::new(),
            has_lost_data: false,
            last_restore: None,
            waits: BTreeMap::new(),
        }
    }

    async fn run(mut self) {
        let first = Action::Run(random_backup(), random_interruption());
        let mut planned = VecDeque::from([Action::Write, first]);
        for _ in 0..ACTIONS_PER_SEED {
            let action = planned.pop_front().unwrap_or_else(|| self.random_action());
            eprintln!("{action:?}");
            match action {
                Action::Write => self.write().await,
                Action::DamageFile => self.damage_file().await,
                Action::LoseHistory => {
                    self.has_lost_data = true;
                    let discarded = self.source.connection().discard_history().await;
                    discarded.expect("discarded");
                }
                Action::Run(command, interruption) => {
                    let has_succeeded = self.run_command(&command, interruption).await;
                    if !has_succeeded && interruption != Interruption::None && random_bool(0.8) {
                        planned.extend(Self::repetition(command));
                    }
                }
            }
        }
        for at in self.promises.clone() {
            self.check_restorable(Some(at)).await;
        }
    }

    fn random_action(&self) -> Action {
        let command = match random_range(0..40) {
            0..8 => return Action::Write,
            8..14 => return Action::DamageFile,
            14 => return Action::LoseHistory,
            15..28 => random_backup(),
            28..32 => Command::Prune {
                oldest: self.random_moment(),
            },
            32 => Command::Verify,
            _ => Command::Restore(RestoreOptions {
                prefix: random_bool(0.5).then(|| KeyPrefix::plain("k/")),
                ..restore_options(random_bool(0.3).then(|| self.random_moment()))
            }),
        };
        Action::Run(command, random_interruption())
    }

    fn random_moment(&self) -> Timestamp {
        let mut moments = self.promises.clone();
        moments.extend(self.history.choose(&mut rand::rng()).map(|(ts, _)| *ts));
        *moments.choose(&mut rand::rng()).expect("there is one")
    }

    /// Returns the actions with which an interrupted command is repeated, after the world has changed.
    fn repetition(command: Command) -> Vec<Action> {
        let mut actions = vec![Action::Write];
        if matches!(command, Command::Restore(_)) {
            actions.push(Action::Run(random_backup(), Interruption::None));
        }
        if random_bool(0.2) {
            actions.push(Action::DamageFile);
        }
        let again = random_bool(0.3).then(random_interruption);
        actions.push(Action::Run(command, again.unwrap_or(Interruption::None)));
        actions
    }

    async fn write(&mut self) {
        let mut state = self.state_at(Timestamp::MAX).clone();
        for _ in 0..random_range(1..5) {
            let prefix = format!("k/{}", random_range(0..10));
            let key = format!("{prefix}{}", random_range(0..2));
            match random_range(0..8) {
                0 => {
                    let deleted = self.source.delete_prefix(prefix.clone()).await;
                    deleted.expect("deleted");
                    state.retain(|key, _| !key.starts_with(prefix.as_bytes()));
                }
                1 => {
                    self.source.delete(key.clone()).await.expect("deleted");
                    state.remove(key.as_bytes());
                }
                _ => {
                    let value = format!("{:x<150}", random::<u32>());
                    let written = self.source.put(key.clone(), value.clone()).await;
                    written.expect("written");
                    state.insert(key.into(), value.into());
                }
            }
        }
        let ts = self.source.timestamp().await.expect("a timestamp");
        self.history.push((ts, state));
    }

    fn state_at(&self, at: Timestamp) -> &State {
        let latest = self.history.iter().rfind(|(ts, _)| *ts <= at);
        &latest.expect("the first write precedes all backups").1
    }

    /// Damages a file, or all files of a backup. The promises that this doesn't break still hold.
    async fn damage_file(&mut self) {
        let mut paths = self.storage.paths().await;
        let Some(chosen) = paths.choose(&mut rand::rng()).cloned() else {
            return;
        };
        let hits_backup = random_bool(0.1);
        paths.retain(|path| {
            *path == chosen || (hits_backup && path.parts().next() == chosen.parts().next())
        });
        let damage = DAMAGES[random_range(0..DAMAGES.len())];
        for path in paths {
            eprintln!("  {path}: {damage:?}");
            self.storage.damage(&path, damage).await;
        }

        self.has_lost_data = true;
        for at in std::mem::take(&mut self.promises) {
            let options = RestoreOptions {
                dry_run: true,
                ..restore_options(Some(at))
            };
            let rehearsed = restore(&self.checker, &self.location, options).await;
            self.promises.extend(rehearsed.ok().map(|_| at));
        }
    }

    /// Runs a command, and checks its result. Returns whether it has succeeded.
    async fn run_command(&mut self, command: &Command, interruption: Interruption) -> bool {
        let (source, location) = (self.source.clone(), self.storage.location());
        let mut may_fail = false;
        let result = match command {
            Command::Create(kind) => {
                let is_first = self.promises.is_empty();
                may_fail = *kind == BackupKind::Incremental && (is_first || self.has_lost_data);
                let running = create(&source, &location, *kind);
                match self.interrupt("create", interruption, running).await {
                    Some(Ok(created)) => {
                        self.check_created(&[created]).await;
                        Some(Ok(()))
                    }
                    other => other.map(|result| result.map(drop)),
                }
            }
            Command::Schedule { is_full_due } => {
                let options = schedule_options(*is_full_due);
                let running =
                    kvorum_backup_tool::create_scheduled(&source, &location, options, NO_PROGRESS);
                match self.interrupt("schedule", interruption, running).await {
                    Some(Ok(created)) => {
                        self.check_created(&created).await;
                        Some(Ok(()))
                    }
                    other => other.map(|result| result.map(drop)),
                }
            }
            Command::Prune { oldest } => {
                may_fail = self.has_lost_data;
                self.prune(*oldest, interruption).await
            }
            Command::Verify => self.verify(interruption).await,
            Command::Restore(options) => {
                may_fail = true;
                self.restore(options, interruption).await
            }
        };
        eprintln!("  {result:?}");
        if let Some(Err(error)) = &result {
            let is_outage = interruption == Interruption::StorageFailure
                && error.kind == ErrorKind::Unavailable;
            assert!(may_fail || is_outage, "{command:?} has failed: {error}");
        }
        result == Some(Ok(()))
    }

    /// Runs a command until it ends, or returns `None` if it is killed.
    async fn interrupt<T>(
        &mut self,
        name: &'static str,
        interruption: Interruption,
        running: impl Future<Output = Result<T>>,
    ) -> Option<Result<T>> {
        let usual_waits = self.waits.get(name).copied().unwrap_or(50);
        let last_wait = random_range(0..=usual_waits);
        self.storage.controls.lock().steps_until_failure =
            (interruption == Interruption::StorageFailure).then_some(last_wait / 2);

        let mut waits = 0;
        let mut running = pin!(running);
        let result = std::future::poll_fn(|context| match running.as_mut().poll(context) {
            Poll::Ready(result) => Poll::Ready(Some(result)),
            Poll::Pending if interruption == Interruption::Kill && waits == last_wait => {
                Poll::Ready(None)
            }
            Poll::Pending => {
                waits += 1;
                Poll::Pending
            }
        })
        .await;
        self.storage.controls.lock().steps_until_failure = None;
        if matches!(result, Some(Ok(_))) {
            self.waits.insert(name, waits);
        }
        result
    }

    /// Checks that a restore now gives the current state. A backup also promises the moments that it covers.
    async fn check_created(&mut self, created: &[CreatedBackup]) {
        let restored = self.check_restorable(None).await;
        assert!(restored == *self.state_at(Timestamp::MAX), "{LACKS_WRITES}");
        for manifest in created.iter().flat_map(CreatedBackup::manifests) {
            eprintln!("  {} after {:?}", manifest.id(), manifest.previous);
            let mut moments = self.history.iter().map(|(ts, _)| *ts);
            let covered = moments.find(|ts| manifest.covers(*ts));
            self.promise(covered.into_iter().chain([manifest.ts]));
        }
    }

    fn promise(&mut self, moments: impl IntoIterator<Item = Timestamp>) {
        self.promises.extend(moments);
        while self.promises.len() > MAX_PROMISES {
            self.promises.remove(random_range(0..MAX_PROMISES));
        }
    }

    /// Restores a moment, or the newest backup, compares it with the model, and returns it.
    async fn check_restorable(&self, at: Option<Timestamp>) -> State {
        let report = restore(&self.checker, &self.location, restore_options(at)).await;
        let report = report.unwrap_or_else(|error| panic!("{NOT_RESTORABLE}: {at:?}: {error}"));
        let restored = take_state(&self.checker).await;
        assert_eq!(restored, *self.state_at(at.unwrap_or(report.at)));
        restored
    }

    /// Whether or not pruning succeeds, it keeps the promises from `oldest` on.
    async fn prune(&mut self, oldest: Timestamp, interruption: Interruption) -> Option<Result<()>> {
        let location = self.storage.location();
        let may_prune = kvorum_backup_tool::may_prune(&location, oldest).await;
        let before = self.storage.paths().await;
        let running = kvorum_backup_tool::prune(&location, oldest, false, NO_PROGRESS);
        let result = self.interrupt("prune", interruption, running).await;

        self.promises.retain(|at| *at >= oldest);
        if self.storage.paths().await != before {
            assert_eq!(may_prune, Ok(true));
            for at in &self.promises {
                self.check_restorable(Some(*at)).await;
            }
        }
        result.map(|result| result.map(drop))
    }

    /// A verification without problems promises every backup.
    async fn verify(&mut self, interruption: Interruption) -> Option<Result<()>> {
        let location = self.storage.location();
        let entries = kvorum_backup_tool::list(&location).await.expect("listed");
        let running = kvorum_backup_tool::verify(&location, &entries, NO_PROGRESS);
        let result = self.interrupt("verify", interruption, running).await;
        if matches!(&result, Some(Ok(report)) if report.problems.is_empty()) {
            self.promise(entries.iter().map(|entry| entry.ts));
        }
        result.map(|result| result.map(drop))
    }

    async fn restore(
        &mut self,
        options: &RestoreOptions,
        interruption: Interruption,
    ) -> Option<Result<()>> {
        if self.last_restore.as_ref() != Some(options) {
            self.empty_target().await;
        }
        let is_first_attempt = self.last_restore.replace(options.clone()).is_none();
        let (target, location) = (self.target.clone(), self.storage.location());
        let entries = kvorum_backup_tool::list(&location).await.expect("listed");
        let expected_at = options.at.or(entries.last().map(|newest| newest.ts));

        let running = restore(&target, &location, options.clone());
        let result = self.interrupt("restore", interruption, running).await?;
        match &result {
            Ok(report) => {
                assert_eq!(Some(report.at), expected_at, "{NOT_NEWEST}");
                assert_eq!(take_state(&target).await, *self.state_at(report.at));
                self.last_restore = None;
            }
            Err(error) if interruption == Interruption::None => {
                // A killed command may have completed its restore, which occupies the target.
                let may_be_occupied = !is_first_attempt && error.kind == ErrorKind::Invalid;
                let is_promised = expected_at.is_some_and(|at| self.promises.contains(&at));
                assert!(may_be_occupied || !is_promised, "{NOT_RESTORABLE}: {error}");
                self.empty_target().await;
            }
            Err(_) => {}
        }
        Some(result.map(drop))
    }

    async fn empty_target(&mut self) {
        let Some(RestoreOptions { prefix, .. }) = self.last_restore.take() else {
            return;
        };
        // The last request of a killed command may still be on its way.
        tokio::time::sleep(Duration::from_millis(100)).await;
        match kvorum_backup_tool::abandon_restore(&self.target, prefix.as_ref(), NO_PROGRESS).await
        {
            // No restore is unfinished.
            Err(error) if error.kind == ErrorKind::Invalid => {}
            abandoned => _ = abandoned.expect("abandoned"),
        }
        take_state(&self.target).await;
    }
}

async fn run_with(bug: Option<Bug>) {
    bugs::set(bug);
    Box::pin(Model::start().await.run()).await;
}

fn assert_seeds_pass(count: u64) {
    if let Some(mut failures) = failures(1..=count, || run_with(None))
        && let Some(failure) = failures.next()
    {
        panic!("{failure}");
    }
}

/// Checks that one of the seeds fails, and that its failure is the `expected` one.
fn assert_found<F: Future<Output = ()> + 'static>(scenario: fn() -> F, expected: &str) {
    if let Some(mut failures) = failures(1..=200, scenario) {
        let failure = failures.next().expect("a seed finds the bug");
        assert!(failure.contains(expected), "{failure}");
        eprintln!("{}", failure.lines().next().unwrap_or_default());
    }
}

#[test]
fn two_seeds_keep_all_promises() {
    assert_seeds_pass(2);
}

#[test]
#[ignore = "slow: run scripts/test --all"]
fn two_dozen_seeds_keep_all_promises() {
    assert_seeds_pass(24);
}

#[test]
#[ignore = "slow: run scripts/test --full"]
fn two_hundred_seeds_keep_all_promises() {
    assert_seeds_pass(200);
}

#[test]
#[ignore = "slow: run scripts/test --all"]
fn a_continued_backup_without_the_later_writes_is_found() {
    let scenario = || run_with(Some(injected_bugs::KEEPS_OLD_TIMESTAMP));
    assert_found(scenario, LACKS_WRITES);
}

#[test]
#[ignore = "slow: run scripts/test --all"]
fn a_backup_on_top_of_a_damaged_one_is_found() {
    let scenario = || run_with(Some(injected_bugs::TRUSTS_DATA_FILES));
    assert_found(scenario, NOT_RESTORABLE);
}

#[test]
#[ignore = "slow: run scripts/test --all"]
fn a_continued_restore_without_the_newest_backup_is_found() {
    let scenario = || run_with(Some(injected_bugs::IGNORES_NEWER_BACKUPS));
    assert_found(scenario, NOT_NEWEST);
}
