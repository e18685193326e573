//! `ensure_index`: creates an index with a given definition, or rebuilds an existing index with it.
//!
//! Each calling program repeatedly reads the index's record and performs the next action (`next_action`).
//! The actions are idempotent, so any number of programs can do this concurrently, and each of them can stop
//! at any point.
//!
//! To *withdraw* a build is to cancel it, or to drop the index if the build is its first version. A program does so in
//! three cases:
//!
//! - Its own build has halted because of duplicates. A build of a unique index rejects writes even while it has halted.
//! - A build with another definition has halted. Only one version can be built at a time, so it blocks the wanted build.
//! - The active version has the wanted definition, but a unique index with another definition is being built. That
//!   build could reject writes that are valid for this program.

use tokio::time::{Instant, sleep};

use crate::tuning::{BUILD_POLL_INTERVAL, BUILD_STALL_TIMEOUT, WITHDRAWAL_POLLS};
use crate::{Connection, Deadline};
use kvorum_protocol::convert;
use kvorum_protocol::v1::index_catalogue_request::What as CatalogueRequest;
use kvorum_protocol::v1::{self, IndexProgress, IndexRecord, IndexSpec, IndexVersion};
use kvorum_types::{DuplicateValue, Error, ErrorKind, Result};

/// The next action of [`Connection::ensure_index`].
#[derive(Clone, PartialEq, Debug)]
enum EnsureAction {
    Create,
    /// Rebuild the index, because it has another definition.
    Rebuild,
    /// Wait until the version `number` is built. `is_wanted` is true if this version has the wanted definition.
    AwaitBuild {
        is_wanted: bool,
        number: u32,
    },
    /// Wait until the rows of a dropped index are deleted.
    AwaitDeletion,
    /// The index is ready, so there is nothing to do.
    Nothing,
}

/// The result of an attempt to withdraw a build.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Withdrawal {
    Done,
    /// Only an operator may end the build: it is on hold, or is all that remains of an index that was in use.
    NeedsOperator,
}

/// The status of an index that [`Connection::ensure_index_step`] creates or rebuilds.
#[derive(Clone, PartialEq, Debug)]
pub enum EnsureStatus {
    /// The active version has the given definition.
    Ready(Box<IndexRecord>),
    /// The index is not ready yet.
    Pending {
        /// The index, if it exists.
        record: Option<Box<IndexRecord>>,
        /// Whether a version with the given definition is being built.
        is_building: bool,
        /// A description of the progress.
        status: String,
        /// The progress of the version that is being built, if there is one.
        progress: Option<Box<IndexProgress>>,
    },
}

/// Decides how long a program waits for a build.
struct BuildWatch {
    /// The last description of the progress, and since when it is unchanged.
    status: String,
    changed_at: Instant,
    /// When the build was last seen running without an error.
    healthy_at: Instant,
}

impl BuildWatch {
    fn new(now: Instant) -> Self {
        Self {
            status: "the cluster has not replied".to_owned(),
            changed_at: now,
            healthy_at: now,
        }
    }

    fn observe(&mut self, now: Instant, status: String, is_failing: bool) {
        if !is_failing {
            self.healthy_at = now;
        }
        if status != self.status {
            self.status = status;
            self.changed_at = now;
        }
    }

    /// Returns whether to give up. A fixed deadline limits the whole wait. A relative one only limits how long the
    /// build may fail, or may show no progress.
    fn has_expired(&self, now: Instant, deadline: Deadline) -> bool {
        match deadline {
            Deadline::At(moment) => now + BUILD_POLL_INTERVAL >= moment,
            Deadline::After(wait) => {
                now - self.healthy_at >= wait
                    || now - self.changed_at >= wait.max(BUILD_STALL_TIMEOUT)
            }
        }
    }
}

/// Returns the next action that is needed to give an index the definition `wanted`. `record` is `None` if the
/// index doesn't exist.
///
/// # Errors
///
/// `Invalid` if the definition is invalid, or if a finished version is on hold. The user must first activate
/// or discard that version.
fn next_action(record: Option<&IndexRecord>, wanted: &IndexSpec) -> Result<EnsureAction> {
    let has_definition = |version: &IndexVersion| match &version.spec {
        Some(spec) => {
            convert::is_same_index(wanted, &convert::index_spec_from_proto(spec.clone())?)
        }
        None => Ok(false),
    };
    let Some(record) = record else {
        return Ok(EnsureAction::Create);
    };
    if record.dropped {
        return Ok(EnsureAction::AwaitDeletion);
    }
    if let Some(active) = &record.active
        && has_definition(active)?
    {
        return Ok(EnsureAction::Nothing);
    }

    match &record.building {
        Some(held) if record.is_built => Err(Error::invalid(format!(
            "index {0} has another definition, and its version {1} is waiting for a swap: first activate \
             that version (`kvorum index swap {0}`) or discard it (`kvorum index cancel {0}`); nothing was \
             changed",
            record.name, held.number
        ))),
        Some(building) => Ok(EnsureAction::AwaitBuild {
            is_wanted: has_definition(building)?,
            number: building.number,
        }),
        None => Ok(EnsureAction::Rebuild),
    }
}

impl Connection {
    /// Ensures that an index has the given definition, and waits until it is built. Creates the index if it
    /// doesn't exist, and rebuilds it if it has another definition. Returns immediately if the index is
    /// ready. Programs can call this whenever they start, even if several of them start at the same time.
    ///
    /// Queries use the old definition until the rebuild is complete. If the definition doesn't specify
    /// `on_error`, it matches an existing index with any error policy.
    ///
    /// The build may take longer than the client's deadline, unless that is a fixed moment. The deadline limits how
    /// long the cluster may be unreachable, or the build may fail.
    pub async fn ensure_index(&self, spec: IndexSpec) -> Result<IndexRecord> {
        self.ensure_index_with(spec, |_| Ok(())).await
    }

    /// Like [`ensure_index`](Self::ensure_index). Calls `report` whenever it has read the progress of a build.
    pub async fn ensure_index_with(
        &self,
        spec: IndexSpec,
        mut report: impl FnMut(IndexProgress) -> Result<()>,
    ) -> Result<IndexRecord> {
        let mut watch = BuildWatch::new(Instant::now());
        loop {
            let cause = match self.ensure_index_step(&spec).await {
                Ok(EnsureStatus::Ready(record)) => return Ok(*record),
                Ok(EnsureStatus::Pending {
                    status, progress, ..
                }) => {
                    let is_failing = progress
                        .as_ref()
                        .is_some_and(|progress| !progress.failing.is_empty());
                    if let Some(progress) = progress {
                        report(*progress)?;
                    }
                    watch.observe(Instant::now(), status, is_failing);
                    String::new()
                }
                // Retry, because the cluster may be electing a leader.
                Err(error) if error.kind == ErrorKind::Unavailable => {
                    format!(" ({})", error.message)
                }
                Err(error) => return Err(error),
            };
            if watch.has_expired(Instant::now(), self.deadline) {
                return Err(Error::unavailable(format!(
                    "index {0} is not ready by the deadline: {1}{cause}. A started build continues in the \
                     background: see `kvorum index status {0}`, and call `ensure` again",
                    spec.name, watch.status
                )));
            }
            sleep(BUILD_POLL_INTERVAL).await;
        }
    }

    /// Performs the next action that is needed to give an index the definition `spec`. Returns the index's
    /// status.
    pub async fn ensure_index_step(&self, spec: &IndexSpec) -> Result<EnsureStatus> {
        let found = self.find_index(&spec.name).await?;
        let action = next_action(found.as_ref(), spec)?;
        let change = match (&action, &found) {
            (EnsureAction::Nothing, Some(record)) => {
                // The wanted version is active, so the call succeeds even if the withdrawal fails, for example because
                // this program may not change indexes.
                if let Err(error) = self.withdraw_abandoned(record).await {
                    tracing::warn!(index = record.name, %error, "can't cancel the build of another definition");
                }
                // The client caches the active version of each index. The cached version may be outdated, so
                // remove it.
                self.shared.indexes.lock().remove(&spec.name);
                return self.active_status(record).await;
            }
            (EnsureAction::Create, _) => CatalogueRequest::Create(spec.clone()),
            (EnsureAction::Rebuild, Some(record)) => CatalogueRequest::Rebuild(v1::RebuildIndex {
                name: spec.name.clone(),
                spec: Some(spec.clone()),
                hold: false,
                // Don't start a second build if another program has rebuilt the index since `record` was
                // read.
                after_version: record.active.as_ref().map_or(0, |active| active.number),
            }),
            (&EnsureAction::AwaitBuild { is_wanted, number }, Some(record)) => {
                return self.build_status(record, number, is_wanted).await;
            }
            // Only `AwaitDeletion` remains, because the other actions above are never chosen without a record.
            _ => {
                let status =
                    "an index of this name was dropped, and its rows are still being deleted";
                return Ok(blocked(found, status));
            }
        };
        self.start_build(spec, &action, change).await
    }

    /// Returns the status of an index whose active version has the wanted definition. That version may have halted, or be
    /// checking its rows again after an upgrade.
    async fn active_status(&self, record: &IndexRecord) -> Result<EnsureStatus> {
        let ready = || EnsureStatus::Ready(Box::new(record.clone()));
        let number = record.active.as_ref().map_or(0, |active| active.number);
        let progress = match self.index_progress(record.id, number).await {
            Ok(progress) => progress,
            // A user who may not read the indexed keys can neither see the progress nor use the index.
            Err(error) if error.kind == ErrorKind::Denied => return Ok(ready()),
            Err(error) if error.kind == ErrorKind::TooOld => {
                return Ok(blocked(None, "another program is changing the index"));
            }
            Err(error) => return Err(error),
        };
        match progress.state.as_str() {
            "halted" => Err(halted_error(&record.name, &progress)),
            "building" => Ok(EnsureStatus::Pending {
                record: Some(Box::new(record.clone())),
                is_building: true,
                status: format!("version {number} is checking its rows"),
                progress: Some(Box::new(progress)),
            }),
            _ => Ok(ready()),
        }
    }

    /// Sends `change`, which is the request for the action `Create` or `Rebuild`.
    async fn start_build(
        &self,
        spec: &IndexSpec,
        action: &EnsureAction,
        change: CatalogueRequest,
    ) -> Result<EnsureStatus> {
        match self.change_index(change).await {
            Ok(changed) => Ok(EnsureStatus::Pending {
                record: Some(Box::new(changed)),
                is_building: true,
                status: "the build is starting".to_owned(),
                progress: None,
            }),
            Err(error) if error.kind == ErrorKind::Invalid => {
                // Either the request is really invalid, or it was based on an outdated record. If the current record
                // leads to the same action, it is the former.
                let now = self.find_index(&spec.name).await?;
                if next_action(now.as_ref(), spec)? == *action {
                    return Err(error);
                }
                // Another program has changed the index in the meantime.
                Ok(blocked(now, "another program is changing the index"))
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the status while version `number` is being built. `is_wanted` says whether it has the wanted definition.
    async fn build_status(
        &self,
        record: &IndexRecord,
        number: u32,
        is_wanted: bool,
    ) -> Result<EnsureStatus> {
        let progress = self.index_progress(record.id, number).await?;
        if progress.state == "halted" {
            return self.after_halt(record, &progress, is_wanted).await;
        }

        let other = if is_wanted {
            ""
        } else {
            ", which has another definition,"
        };
        let status = format!(
            "version {number}{other} is being built: {}",
            describe_build(&progress)
        );
        Ok(EnsureStatus::Pending {
            record: Some(Box::new(record.clone())),
            is_building: is_wanted,
            status,
            progress: Some(Box::new(progress)),
        })
    }

    /// Handles a build that has halted. `is_wanted` says whether it has the wanted definition.
    ///
    /// | The build | Action | Result |
    /// | --- | --- | --- |
    /// | wanted, halted at a row that can't be indexed | none | the build's error |
    /// | wanted, halted because of duplicates | withdrawn | the build's error |
    /// | another definition | withdrawn | pending: a later step starts the wanted build |
    ///
    /// If the build may not be withdrawn, the result is always its error.
    async fn after_halt(
        &self,
        record: &IndexRecord,
        halted: &IndexProgress,
        is_wanted: bool,
    ) -> Result<EnsureStatus> {
        let mut error = build_halted_error(&record.name, halted);
        // After a row that can't be indexed, the operator can resume the build.
        if is_wanted && !error.is_duplicate() {
            return Err(error);
        }
        let withdrawal = self.withdraw(record, halted.version).await?;
        if withdrawal == Withdrawal::NeedsOperator {
            return Err(error);
        }
        if !is_wanted {
            return Ok(blocked(
                None,
                "a halted build with another definition was cancelled",
            ));
        }
        error.message += ". This build was cancelled: call `ensure` again after the correction";
        Err(error)
    }

    /// Withdraws the build of a unique index with another definition than the active version.
    async fn withdraw_abandoned(&self, record: &IndexRecord) -> Result<()> {
        let (Some(active), Some(building)) = (&record.active, &record.building) else {
            return Ok(());
        };
        let is_unique = building
            .spec
            .as_ref()
            .is_some_and(|spec| spec.kind == "unique");
        if is_unique && building.spec != active.spec {
            self.withdraw(record, building.number).await?;
        }
        Ok(())
    }

    /// Withdraws a build if a program may do so, and waits briefly until it no longer checks writes.
    async fn withdraw(&self, record: &IndexRecord, version: u32) -> Result<Withdrawal> {
        let build = v1::IndexVersionRef {
            name: record.name.clone(),
            id: record.id,
            version,
            ..Default::default()
        };
        // A rebuild without `swap_when_built` is on hold: an operator wants to activate it by hand. Without an active
        // version, the number 1 means a new index. A higher number replaces an earlier version, on which applications
        // may rely.
        let request = match record.active {
            Some(_) if record.swap_when_built => CatalogueRequest::Cancel(build),
            None if version == 1 => CatalogueRequest::Drop(build),
            _ => return Ok(Withdrawal::NeedsOperator),
        };
        self.index_catalogue_request(request).await?;
        self.wait_for_deletion(record, version).await;
        Ok(Withdrawal::Done)
    }

    /// Waits until a withdrawn version is deleted, for at most [`WITHDRAWAL_POLLS`] polls.
    async fn wait_for_deletion(&self, record: &IndexRecord, version: u32) {
        for _ in 0..WITHDRAWAL_POLLS {
            // The build checks writes until its version is deleted. The withdrawal itself has already succeeded, so an
            // error here, such as an expired deadline, only ends the wait.
            let Ok(Some(now)) = self.find_index(&record.name).await else {
                break;
            };
            if now.id != record.id || !now.deleting_versions.contains(&version) {
                break;
            }
            sleep(BUILD_POLL_INTERVAL).await;
        }
    }
}

/// Returns the status of a step that could not start the wanted build. `status` says why.
fn blocked(record: Option<IndexRecord>, status: &str) -> EnsureStatus {
    EnsureStatus::Pending {
        record: record.map(Box::new),
        is_building: false,
        status: status.to_owned(),
        progress: None,
    }
}

/// Describes the progress of a build, and the error that prevents it, if any.
pub fn describe_build(progress: &IndexProgress) -> String {
    let rows = progress.scanned_rows + progress.changed_rows;
    match progress.failing.as_str() {
        "" => format!("{rows} rows read"),
        error => format!("{rows} rows read; retrying after an error: {error}"),
    }
}

/// Returns the error for an active version that has halted.
fn halted_error(name: &str, halted: &IndexProgress) -> Error {
    if halted.halted_key.is_empty() {
        return build_halted_error(name, halted);
    }
    Error::invalid(format!(
        "index {name} has halted at the row {}: {}. Nothing was changed: `kvorum index status {name}` says how to continue",
        kvorum_types::quoted_key(&halted.halted_key),
        halted.halted_reason
    ))
}

/// Returns the error for a build that has halted at a row that can't be indexed, or because of duplicates.
pub fn build_halted_error(name: &str, halted: &IndexProgress) -> Error {
    // A build that has halted because of duplicates names no single row.
    if halted.halted_key.is_empty() {
        let message = format!("index {name} can't be built yet: {}", halted.halted_reason);
        return Error::duplicate(
            message,
            DuplicateValue {
                index: name.to_owned(),
                value: None,
                message_without_key: None,
            },
            None,
        );
    }

    Error::invalid(format!(
        "building version {} of index {name} has halted at the row {}: {}; skip the row (`kvorum index \
         resume {name} --skip-row`), or correct it, cancel the build or drop the index, and build it again",
        halted.version,
        kvorum_types::quoted_key(&halted.halted_key),
        halted.halted_reason
    ))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use kvorum_definitions::index::{CatalogueEntry, SpecVersion};
    use kvorum_types::Timestamp;
    use proptest::prelude::*;

    fn spec(field: &str) -> IndexSpec {
        IndexSpec {
            name: "x".into(),
            kind: "value".into(),
            on: vec![field.into()],
            ..IndexSpec::default()
        }
    }

    fn record(index: &CatalogueEntry) -> IndexRecord {
        let version = |version: &SpecVersion| IndexVersion {
            number: version.number,
            spec: Some(convert::index_spec_to_proto(&version.spec)),
        };
        IndexRecord {
            name: "x".into(),
            id: index.id,
            active: index.active.as_ref().map(version),
            building: index.building.as_ref().map(version),
            is_built: index.is_built && index.building.is_some(),
            dropped: index.dropped,
            ..IndexRecord::default()
        }
    }

    /// A simulated program that calls `ensure_index`. In one turn, it reads the index's record and chooses an
    /// action. In its next turn, it performs this action.
    #[derive(Clone, Default)]
    struct Program {
        next: Option<(EnsureAction, u32)>,
        is_done: bool,
    }

    /// Executes one turn of a program: performs the action that was chosen in the previous turn or, if there
    /// is none, reads the index's record and chooses an action.
    fn take_turn(index: &mut Option<CatalogueEntry>, program: &mut Program, wanted: &IndexSpec) {
        let Some((action, after)) = program.next.take() else {
            let read = index.as_ref().map(record);
            let action = next_action(read.as_ref(), wanted).expect("no version is on hold");
            program.is_done |= action == EnsureAction::Nothing;
            let active = read
                .and_then(|record| record.active)
                .map_or(0, |active| active.number);
            program.next = Some((action, active));
            return;
        };

        let wanted = convert::index_spec_from_proto(wanted.clone()).expect("a definition");
        match (action, index) {
            (EnsureAction::Create, index @ None) => {
                *index = Some(CatalogueEntry::create(wanted, Timestamp(7)).expect("a definition"));
            }
            (EnsureAction::Rebuild, Some(index))
                if index.rebuilt_after(after, Some(&wanted)).is_none() =>
            {
                // This fails if another version is being built. The program then reads the record again.
                let _ = index.rebuild(Some(wanted), false);
            }
            _ => {}
        }
    }

    proptest! {
        #[test]
        fn concurrent_programs_build_one_version(
            turns in proptest::collection::vec(0..5_usize, 0..80),
            exists: bool,
        ) {
            let mut index = exists.then(|| {
                let old = convert::index_spec_from_proto(spec("$.old")).expect("a definition");
                let mut index = CatalogueEntry::create(old, Timestamp(7)).expect("a definition");
                index.mark_built(1);
                index
            });
            let mut programs = vec![Program::default(); 4];
            for number in turns.into_iter().chain((0..200).map(|turn| turn % 5)) {
                match (programs.get_mut(number), &mut index) {
                    (Some(program), index) => take_turn(index, program, &spec("$.team")),
                    (None, Some(index)) => {
                        let building = index.building.as_ref().map_or(0, |building| building.number);
                        index.mark_built(building);
                    }
                    (None, None) => {}
                }
            }

            prop_assert!(programs.iter().all(|program| program.is_done));
            let index = index.expect("created");
            prop_assert_eq!(index.active.map(|active| active.number), Some(if exists { 2 } else { 1 }));
            prop_assert!(index.building.is_none());
        }
    }

    #[test]
    fn the_wait_lasts_as_long_as_the_build_makes_progress() {
        let start = Instant::now();
        let at = |second: u64| start + Duration::from_secs(second);

        // For each second, `reply` returns the number of rows and whether the build is failing.
        let gives_up_at = |deadline: Deadline, reply: fn(u64) -> Option<(u64, bool)>| {
            let mut watch = BuildWatch::new(start);
            (0..3600).find(|&second| {
                if let Some((rows, is_failing)) = reply(second) {
                    watch.observe(at(second), rows.to_string(), is_failing);
                }
                watch.has_expired(at(second), deadline)
            })
        };
        let default = Deadline::After(Duration::from_secs(10));
        assert_eq!(
            gives_up_at(default, |second| Some((second / 60, false))),
            None
        );
        assert_eq!(gives_up_at(default, |_| None), Some(10));
        assert_eq!(
            gives_up_at(default, |second| (second <= 50).then_some((second, false))),
            Some(60)
        );
        assert_eq!(
            gives_up_at(default, |second| Some((second, second > 50))),
            Some(60)
        );
        assert_eq!(
            gives_up_at(default, |second| Some((second.min(50), false))),
            Some(350)
        );
        assert_eq!(gives_up_at(Deadline::After(Duration::MAX), |_| None), None);
        assert_eq!(
            gives_up_at(Deadline::At(at(20)), |second| Some((second, false))),
            Some(20)
        );
    }

    #[test]
    fn next_action_depends_on_the_record() {
        let old = convert::index_spec_from_proto(IndexSpec {
            on_error: "halt".into(),
            ..spec("$.old")
        })
        .expect("a definition");
        let new = convert::index_spec_from_proto(spec("$.new")).expect("a definition");
        let action_for =
            |index: &CatalogueEntry, field: &str| next_action(Some(&record(index)), &spec(field));
        assert_eq!(next_action(None, &spec("$.new")), Ok(EnsureAction::Create));
        let mut index = CatalogueEntry::create(old, Timestamp(7)).expect("a definition");
        assert_eq!(
            action_for(&index, "$.old"),
            Ok(EnsureAction::AwaitBuild {
                is_wanted: true,
                number: 1
            })
        );
        assert_eq!(
            action_for(&index, "$.new"),
            Ok(EnsureAction::AwaitBuild {
                is_wanted: false,
                number: 1
            })
        );
        index.mark_built(1);

        // This definition is equivalent to the old one, although it doesn't specify `on_error`.
        assert_eq!(
            action_for(&index, "old=$.old asc"),
            Ok(EnsureAction::Nothing)
        );
        assert_eq!(action_for(&index, "$.new"), Ok(EnsureAction::Rebuild));
        let letters = IndexSpec {
            on_error: "dead-letter".into(),
            ..spec("$.old")
        };
        assert_eq!(
            next_action(Some(&record(&index)), &letters),
            Ok(EnsureAction::Rebuild)
        );
        index.rebuild(Some(new), true).expect("the rebuild starts");
        assert_eq!(
            action_for(&index, "$.old"),
            Ok(EnsureAction::Nothing),
            "the active version matches"
        );
        assert_eq!(
            action_for(&index, "$.new"),
            Ok(EnsureAction::AwaitBuild {
                is_wanted: true,
                number: 2
            })
        );
        index.mark_built(2);
        let held = action_for(&index, "$.new").expect_err("the version is on hold");
        assert!(
            held.kind == ErrorKind::Invalid && held.message.contains("index swap x"),
            "{held}"
        );
        index.mark_dropped();
        assert_eq!(action_for(&index, "$.new"), Ok(EnsureAction::AwaitDeletion));
    }
}
