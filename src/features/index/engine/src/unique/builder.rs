//! Builds and maintains the rows with which a unique index rejects duplicates. It runs next to the index's projector.
//!
//! | Stored state | The next step |
//! | --- | --- |
//! | none | Announce the constraint, and store `Scanning`. |
//! | `Scanning` | Enforce the constraint. Then scan page by page, and store `Blocked` or `Complete` at the end. |
//! | `Blocked` | Wait until the duplicates and the refused rows have been corrected, and store `Scanning` again. |
//! | `Complete` | Report to the catalogue that the index is built. Then sweep from time to time. |
//! | `Unverified` | Look for refused rows among the dead letters. Store `Scanning` if there is one, and otherwise `Complete`. |
//!
//! The *constraint* subjects writes of the indexed keys to the check for duplicates. Each value has an *owner row*,
//! which names the key that has it. The *scan* writes these for the existing rows. A *sweep* deletes those whose key no
//! longer has the value.
//!
//! The shards learn of the constraint in two stages. Once it is *announced*, writers look for the stored state, and are
//! checked if it exists. Once it is *enforced*, the shards also abort transactions that have started earlier, and may have
//! missed the state. Only then can the scan be sure that no unchecked write follows it.
//!
//! Each transaction reads the state, so it fails if another builder has advanced it, or if the version has ended.

use std::time::Duration;

use bytes::Bytes;
use itertools::Itertools;
use tokio::time::{Instant, sleep};

use super::snapshot::{UniqueSnapshot, has_all_dead_letters, read_state, read_stored_state};
use super::{expired, violations};
use crate::store::IndexStore;
use crate::tuning;
use crate::wire::version_ref;
use kvorum_client::Client;
use kvorum_definitions::index::keys::{INDEX_OWNER, index_prefix};
use kvorum_index_core::{
    IndexCheckpoint, IndexDefinition, IndexKind, IndexState, IndexVersionId, UniqueState,
    ValuesByKey, Violations, checkpoint_key, dead_letter_range, definition_key,
    recovery_marker_key, unique_constraint,
};
use kvorum_pacing::Backoff;
use kvorum_protocol::v1;
use kvorum_protocol::v1::index_catalogue_request::What;
use kvorum_shard::ScanPage;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{
    ConstraintStage, Direction, ErrorKind, KeyRange, ReadAt, Result, TxnPart, TxnWrite,
};

pub struct UniqueIndexBuilder {
    store: IndexStore,
    client: Client,
    definition: IndexDefinition,
    id: IndexVersionId,
    /// The rows for the next step. Smaller steps conflict less often with users' transactions.
    step_rows: usize,
    /// Whether this builder has enforced the constraint.
    is_enforced: bool,
    /// Whether this builder has reported the version to the catalogue as built.
    is_reported: bool,
    /// `None` between two sweeps.
    sweep: Option<SweepProgress>,
    /// The dead letters that the state `Unverified` has yet to examine. No refused row can be written meanwhile.
    unverified: KeyRange,
}

#[derive(Clone)]
struct SweepProgress {
    /// The owner row at which the sweep continues.
    next: Bytes,
    /// The number of rows so far that were not outdated.
    kept_rows: u64,
}

impl UniqueIndexBuilder {
    pub fn new(store: IndexStore, client: Client, definition: IndexDefinition) -> Self {
        let id = definition.version_id();
        Self {
            store,
            client,
            definition,
            id,
            step_rows: tuning::MAX_UNIQUE_STEP_ROWS,
            is_enforced: false,
            is_reported: false,
            sweep: None,
            unverified: dead_letter_range(id),
        }
    }

    /// Runs until the task is aborted.
    pub async fn run(mut self) {
        let mut backoff = Backoff::from_millis(20, 5_000);
        loop {
            match self.step().await {
                Ok(pause) => {
                    self.step_rows = (self.step_rows * 2).min(tuning::MAX_UNIQUE_STEP_ROWS);
                    backoff.reset();
                    sleep(pause).await;
                }
                Err(error) if error.kind == ErrorKind::Conflict => {
                    self.step_rows = self.step_rows.div_ceil(4);
                    sleep(Backoff::URGENT.steady_delay()).await;
                }
                Err(error) => {
                    tracing::warn!(index = self.definition.name(), %error, "can't maintain a unique index now; retrying");
                    self.step_rows = self.step_rows.div_ceil(4);
                    backoff.wait().await;
                }
            }
        }
    }

    /// Does the next piece of work for the stored state. Returns the pause before the next step.
    async fn step(&mut self) -> Result<Duration> {
        let store = self.store.clone();
        let definition = self.definition.clone();
        let snapshot = &latest(&store, &definition).await?;
        // The projector creates the checkpoint when it starts this version.
        let Some(checkpoint) = snapshot.get(&checkpoint_key(self.id)).await? else {
            return Ok(tuning::PROJECTOR_WAIT);
        };
        let checkpoint = IndexCheckpoint::decode(&checkpoint)?;

        match read_stored_state(&store, self.id, snapshot.at, snapshot.deadline).await? {
            None => {
                self.set_constraint(ConstraintStage::Announced).await;
                self.begin_scan(snapshot, TxnPart::default()).await?;
            }
            // This is a step of its own, because the scan needs a snapshot from after it.
            Some(UniqueState::Scanning { .. }) if !self.is_enforced => {
                self.set_constraint(ConstraintStage::Enforced).await;
                self.is_enforced = true;
            }
            Some(UniqueState::Scanning { next, found }) => self.scan(snapshot, next, found).await?,
            Some(UniqueState::Blocked(found)) => {
                if violations::remaining(snapshot, &found).await?.is_some() {
                    return Ok(tuning::BLOCKED_WAIT);
                }
                self.begin_scan(snapshot, TxnPart::default()).await?;
            }
            Some(UniqueState::Unverified { sweep_at_changes }) => {
                self.verify(snapshot, &checkpoint, sweep_at_changes).await?;
            }
            Some(UniqueState::Complete { sweep_at_changes }) => {
                return self.maintain(snapshot, &checkpoint, sweep_at_changes).await;
            }
            Some(UniqueState::Ended) => return Ok(tuning::SWEEP_WAIT),
        }
        Ok(Duration::ZERO)
    }

    /// Does a step in the state `Complete`. Returns the pause before the next one.
    ///
    /// The projector counts the changed user rows in its checkpoint. A sweep is due when they reach `sweep_at_changes`.
    async fn maintain(
        &mut self,
        snapshot: &UniqueSnapshot<'_>,
        checkpoint: &IndexCheckpoint,
        sweep_at_changes: u64,
    ) -> Result<Duration> {
        // The index is only built once the projector has finished its own initial scan too.
        if checkpoint.is_scanning() {
            let is_building = checkpoint.state == IndexState::Building;
            return Ok(if is_building {
                tuning::PROJECTOR_WAIT
            } else {
                tuning::BLOCKED_WAIT
            });
        }
        if !self.is_reported {
            self.report_built().await?;
            return Ok(Duration::ZERO);
        }
        if checkpoint.changed_rows < sweep_at_changes {
            return Ok(tuning::SWEEP_WAIT);
        }
        self.sweep(snapshot, checkpoint.changed_rows).await?;
        Ok(Duration::ZERO)
    }

    async fn set_constraint(&self, stage: ConstraintStage) {
        let constraint = unique_constraint(&self.definition, stage);
        self.store.set_constraint(&constraint).await;
    }

    fn indexed_keys(&self) -> KeyRange {
        keyspace::user_range(&self.definition.spec().keys())
    }

    /// Commits `part` with the state at the start of a scan.
    async fn begin_scan(&self, snapshot: &UniqueSnapshot<'_>, part: TxnPart) -> Result<()> {
        let state = UniqueState::Scanning {
            next: Bytes::new(),
            found: Violations::default(),
        };
        self.commit(snapshot, part, Some(state)).await
    }

    /// Does a step in the state `Unverified`: examines the rows of one page of dead letters.
    async fn verify(
        &mut self,
        snapshot: &UniqueSnapshot<'_>,
        checkpoint: &IndexCheckpoint,
        sweep_at_changes: u64,
    ) -> Result<()> {
        let page = self.page(snapshot, self.unverified.clone()).await?;
        let keys = page
            .rows
            .iter()
            .map(|(letter, _)| keyspace::user_key(&letter[keyspace::DERIVED_HEADER_BYTES..]))
            .collect_vec();
        if !has_all_dead_letters(checkpoint) || violations::is_any_refused(snapshot, &keys).await? {
            // Applications may rely on a version that the projector has built, so its writes wait for the scan.
            let mut part = TxnPart::default();
            if !checkpoint.is_scanning() {
                let marker = TxnWrite::put(recovery_marker_key(self.id), Bytes::new());
                part.writes.push(marker);
            }
            return self.begin_scan(snapshot, part).await;
        }

        if let Some(next) = page.next {
            self.unverified.start = next;
            return Ok(());
        }
        let state = UniqueState::Complete { sweep_at_changes };
        self.commit(snapshot, TxnPart::default(), Some(state)).await
    }

    async fn page(&self, snapshot: &UniqueSnapshot<'_>, range: KeyRange) -> Result<ScanPage> {
        let at = ReadAt::Snapshot(snapshot.at);
        let mut page = self
            .store
            .page(
                range.clone(),
                Direction::Forward,
                at,
                self.step_rows,
                snapshot.deadline,
            )
            .await?;
        page.next = page.next.filter(|next| range.contains(next));
        Ok(page)
    }

    /// Writes the owner rows for a page of user rows. Users may change these rows meanwhile, because the constraint
    /// already checks their writes.
    async fn scan(
        &self,
        snapshot: &UniqueSnapshot<'_>,
        next: Bytes,
        mut found: Violations,
    ) -> Result<()> {
        let mut range = self.indexed_keys();
        range.start = range.start.max(next);
        let mut page = self.page(snapshot, range.clone()).await?;
        let mut values = ValuesByKey::new();
        let mut value_count = 0;
        for (key, record) in page.rows {
            // A row with a list has many values, so the step may have to end before the page does.
            if value_count >= self.step_rows {
                page.next = Some(key);
                break;
            }
            let (owner_rows, refusal) = snapshot.examine(&key, Some(record.value)).await;
            if refusal.is_some() {
                found.record_refused(key.clone());
            }
            value_count += owner_rows.len();
            values.insert(key, owner_rows);
        }

        range.end = page.next.clone().or(range.end);
        expired::delete_in(snapshot, range).await?;

        // `part` writes the owner rows. A value that already belongs to another key is returned as a duplicate instead.
        let (part, duplicates) = snapshot.assign(values, &[]).await?;
        if let Some(write) = part.writes.first() {
            self.store.check_space(write.key()).await?;
        }
        found.duplicates.record(duplicates);

        let state = match page.next {
            Some(next) => UniqueState::Scanning { next, found },
            None if !found.is_empty() => UniqueState::Blocked(found),
            None => UniqueState::Complete {
                sweep_at_changes: tuning::MIN_CHANGES_PER_SWEEP,
            },
        };
        self.commit(snapshot, part, Some(state)).await
    }

    async fn report_built(&mut self) -> Result<()> {
        let built = What::Built(version_ref(self.definition.name(), self.id));
        self.client
            .connection()
            .index_catalogue_request(built)
            .await?;
        self.is_reported = true;
        Ok(())
    }

    /// Deletes the outdated rows in a page of owner rows. The next sweep is due after half as many changes as there
    /// are rows, so the cost per change is constant.
    async fn sweep(&mut self, snapshot: &UniqueSnapshot<'_>, changed_rows: u64) -> Result<()> {
        let (index_id, version) = self.id;
        let all_owner_rows = KeyRange::prefix(index_prefix(index_id, version, INDEX_OWNER));
        let progress = self.sweep.clone().unwrap_or(SweepProgress {
            next: all_owner_rows.start,
            kept_rows: 0,
        });
        let page = self
            .page(snapshot, KeyRange::new(progress.next, all_owner_rows.end))
            .await?;

        let deletions = delete_outdated(snapshot, &page).await?;
        let outdated_rows = deletions.writes.len() as u64;
        let kept_rows = progress.kept_rows + (page.rows.len() as u64 - outdated_rows);

        // The last page also stores when the next sweep is due.
        let state = match page.next {
            Some(_) => None,
            None => Some(UniqueState::Complete {
                sweep_at_changes: changed_rows + tuning::MIN_CHANGES_PER_SWEEP.max(kept_rows / 2),
            }),
        };
        match self.commit(snapshot, deletions, state).await {
            // Each conflict shrinks the step. If even a single row conflicts, its key changes constantly, and retrying could
            // stall the sweep. So leave this row to the next sweep.
            Err(error) if error.kind == ErrorKind::Conflict && self.step_rows == 1 => {}
            Err(error) => return Err(error),
            Ok(()) => metrics::counter!("kvorum_index_swept_values_total").increment(outdated_rows),
        }
        self.sweep = page.next.map(|next| SweepProgress { next, kept_rows });
        Ok(())
    }

    /// Commits `part`, and the new state if there is one, unless the state has changed since the snapshot.
    async fn commit(
        &self,
        snapshot: &UniqueSnapshot<'_>,
        mut part: TxnPart,
        state: Option<UniqueState>,
    ) -> Result<()> {
        if let Some(state) = state {
            part.writes.push(put_state(self.id, &state));
        }
        if part.writes.is_empty() {
            return Ok(());
        }
        part.reads.push(UniqueState::key(self.id));
        part.reads.sort_unstable();
        part.reads.dedup();
        self.store
            .commit_part(
                snapshot.at,
                part,
                Instant::now() + tuning::UNIQUE_STEP_TIMEOUT,
            )
            .await
            .map(drop)
    }
}

/// Returns a transaction that deletes the outdated rows in a page of owner rows. Each row's value is its owner's key.
async fn delete_outdated(snapshot: &UniqueSnapshot<'_>, page: &ScanPage) -> Result<TxnPart> {
    let owners = page
        .rows
        .iter()
        .map(|(_, record)| record.value.clone())
        .sorted()
        .dedup()
        .collect_vec();
    let owner_by_row = page
        .rows
        .iter()
        .map(|(row, record)| (row.clone(), record.value.clone()))
        .collect();
    let values_by_owner = snapshot.values(&owners, &owner_by_row).await?;
    let absent = owners
        .into_iter()
        .filter(|owner| !values_by_owner.contains_key(owner));
    expired::delete_among(snapshot, absent.collect()).await?;

    let mut part = TxnPart::default();
    for (row, record) in &page.rows {
        let owner = &record.value;
        let is_current = values_by_owner
            .get(owner)
            .is_some_and(|rows| rows.contains(row));
        if !is_current {
            // Reading the owner too makes the commit conflict if it takes the value back.
            part.reads.extend([row.clone(), owner.clone()]);
            part.writes.push(TxnWrite::Delete { key: row.clone() });
        }
    }
    Ok(part)
}

async fn latest<'a>(
    store: &'a IndexStore,
    definition: &'a IndexDefinition,
) -> Result<UniqueSnapshot<'a>> {
    Ok(UniqueSnapshot {
        store,
        definition,
        at: store.now().await?,
        deadline: Instant::now() + tuning::UNIQUE_STEP_TIMEOUT,
    })
}

fn put_state(id: IndexVersionId, state: &UniqueState) -> TxnWrite {
    TxnWrite::put(UniqueState::key(id), codec::encode(state).into())
}

async fn unique_definition(
    store: &IndexStore,
    id: IndexVersionId,
    deadline: Instant,
) -> Result<Option<IndexDefinition>> {
    let definition = store.definition(id, ReadAt::Latest, deadline).await?;
    Ok(definition.filter(|definition| definition.spec().kind == IndexKind::Unique))
}

/// Corrects the progress that a projector reports. A unique index is not ready until the scan is complete, and it counts as
/// halted while duplicates or refused rows block the scan.
pub async fn add_progress(
    store: &IndexStore,
    id: IndexVersionId,
    progress: &mut v1::IndexProgress,
    deadline: Instant,
) -> Result<()> {
    let Some(definition) = unique_definition(store, id, deadline).await? else {
        return Ok(());
    };
    let snapshot = UniqueSnapshot {
        deadline,
        ..latest(store, &definition).await?
    };
    let state = read_state(store, id, snapshot.at, deadline).await?;
    if progress.state != "ready" || matches!(state, Some(UniqueState::Complete { .. })) {
        return Ok(());
    }

    progress.state = "building".into();
    let Some(UniqueState::Blocked(found)) = state else {
        return Ok(());
    };
    if let Some(reason) = violations::remaining(&snapshot, &found).await? {
        progress.state = "halted".into();
        progress.halted_reason = format!(
            "{reason}. Change or delete these rows. Unless it was cancelled, the build then continues automatically"
        );
    }
    Ok(())
}

/// Stops checking writes for a version that is being deleted. Afterwards, no transaction writes its owner rows.
pub async fn end(store: &IndexStore, id: IndexVersionId) -> Result<()> {
    let deadline = Instant::now() + tuning::UNIQUE_STEP_TIMEOUT;
    let Some(definition) = unique_definition(store, id, deadline).await? else {
        return Ok(());
    };
    // A transaction that relies on the absence of a value in this index has the definition's key in its read set. Writing
    // the definition again, unchanged, makes such a transaction conflict.
    let fence = TxnWrite::put(definition_key(id), definition.encode().into());
    let now = store.now().await?;
    let writes = vec![fence, put_state(id, &UniqueState::Ended)];
    store.commit(now, Vec::new(), writes, deadline).await?;
    store
        .set_constraint(&unique_constraint(&definition, ConstraintStage::Ended))
        .await;
    Ok(())
}
