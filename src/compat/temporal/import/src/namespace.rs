//! The phases of the import of one namespace.
//!
//! ```text
//! check ──> copy ──> compare ──────> release
//!           "copying"                "releasing", then "finished"     the phase that the namespace stores
//! ```
//!
//! The *source* is the Temporal server, and the *target* is kvorum. To *visit* something is to check it or, from the
//! copy on, to copy it. Copies are *held*, and do nothing, until the release. An *obstacle* is the reason why something
//! can't be moved.
//!
//! A command completes each step for all its namespaces before it begins the next:
//!
//! 1. `check` visits as a *trial*: it rebuilds the open runs only in memory, to find their obstacles.
//! 2. `copy` stores the settings, and copies the workflows. They may still change in the source.
//! 3. `compare` visits the workflows again, until a pass finds no change by a client or a worker. It then copies the
//!    schedules, and deletes the held copies that must not be released.
//! 4. `release` stores the deployments, and lets the held copies run.
//!
//! After an interruption, the next command begins at step 1. From the phase "releasing" on, a visit first
//! compares the original with its copy, and steps 2 and 3 need `--again`: see [`ImportMode`].

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep};

use crate::deployments::read_deployments;
use crate::known::KnownWorkflow;
use crate::phase::{ImportMode, PHASE_PREFIX, Phase};
use crate::report::{CopyResult, ImportedNamespace, StepProgress};
use crate::runs::RunCopier;
use crate::schedules::{schedule_ids, visit_schedule, wall_time_ms};
use crate::settings::{additions, merged_settings};
use crate::source::TemporalSource;
use crate::target::TargetNamespace;
use crate::tuning::{CONCURRENT_WORKFLOWS, LIST_DELAY, MAX_COMPARISONS};
use kvorum_temporal_server::{NamespaceChange, ScheduleCall, WorkflowCall};
use kvorum_temporal_workflow::Proto;
use kvorum_temporal_workflow::api::namespace::UpdateNamespaceInfo;
use kvorum_temporal_workflow::api::{operator, service as rpc};
use kvorum_temporal_workflow::deployment::DeploymentRequest;
use kvorum_types::Error;

/// The limit for all namespaces of a command. Each run needs about 1 KiB of memory.
const MAX_RUNS: usize = 2_000_000;

/// What a pass over the workflows has shown about the source.
enum SourceUse {
    /// The pass has copied no event that a client or a worker has caused.
    Idle,
    /// A client or a worker has changed at least this workflow.
    InUse { workflow_id: String },
}

/// The result of visiting a schedule.
enum ScheduleOutcome {
    /// A start is *buffered* if it is due, but still waits.
    Movable {
        buffered_starts: i64,
    },
    Obstacle(String),
}

impl ScheduleOutcome {
    fn is_movable(&self) -> bool {
        matches!(self, Self::Movable { .. })
    }
}

pub struct NamespaceImport<'p> {
    copier: RunCopier,
    progress: StepProgress<'p>,
    phase_key: String,
    /// The number of runs in the namespaces that this command has checked before this one.
    other_runs: usize,
    workflows: BTreeMap<String, KnownWorkflow>,
    schedules: BTreeMap<String, ScheduleOutcome>,
    deployments: Vec<DeploymentRequest>,
    /// The report about the settings and the work that are not copied. `report` adds the workflows and the schedules.
    skipped: ImportedNamespace,
}

impl<'p> NamespaceImport<'p> {
    /// Reads the namespace, and finds the obstacles. Writes nothing.
    pub async fn check(
        source: TemporalSource,
        target: TargetNamespace,
        again: bool,
        other_runs: usize,
        progress: StepProgress<'p>,
    ) -> CopyResult<Self> {
        let name = source.namespace.clone();
        let request = rpc::DescribeNamespaceRequest {
            namespace: name.clone(),
            ..Default::default()
        };
        let original: rpc::DescribeNamespaceResponse = source.call(request).await?;
        let original_id = original.namespace_info.as_ref().map_or("", |info| &info.id);
        let phase_key = format!("{PHASE_PREFIX}{original_id}");

        // Compute the settings that the namespace will have.
        let mut skipped = ImportedNamespace {
            namespace: name.clone(),
            ..Default::default()
        };
        let request = operator::ListSearchAttributesRequest {
            namespace: name.clone(),
        };
        let attributes = skipped
            .optional::<operator::ListSearchAttributesResponse>(source.call(request).await)?;
        let attributes = attributes.unwrap_or_default().custom_attributes;
        let existing = target.settings().await?;
        let settings =
            merged_settings(original, &attributes, existing, &mut skipped).map_err(|error| {
                Error::invalid(format!(
                    "the namespace {name:?} can't be imported: {}",
                    error.message
                ))
            })?;

        let mode = ImportMode::select(&settings, &phase_key, again)?;
        let copier = RunCopier {
            source,
            target,
            settings,
            mode,
            began_ms: wall_time_ms(),
            is_trial: true,
        };

        let mut import = Self {
            copier,
            progress,
            phase_key,
            other_runs,
            workflows: BTreeMap::new(),
            schedules: BTreeMap::new(),
            deployments: Vec::new(),
            skipped,
        };

        // Without a copy, this is the only pass, so the lists must show all earlier changes.
        if !mode.copies() {
            sleep(LIST_DELAY).await;
        }
        import.visit_workflows("checking").await?;
        import.visit_schedules().await?;
        import.visit_deployments().await?;
        import.find_skipped().await?;
        Ok(import)
    }

    pub fn known_runs(&self) -> usize {
        self.workflows
            .values()
            .map(|known| known.open_runs() + known.closed_runs())
            .sum()
    }

    /// Adds the work and the settings that the import doesn't copy to the report.
    async fn find_skipped(&mut self) -> CopyResult<()> {
        let source = &self.copier.source;
        self.skipped.add_work(source).await?;
        self.skipped.add_settings(source).await?;

        let queues: BTreeSet<&String> = self
            .workflows
            .values()
            .flat_map(|workflow| &workflow.queues)
            .collect();
        let label = format!("{}: checking task queues", source.namespace);
        for (done, queue) in queues.iter().enumerate() {
            (self.progress)(&label, done, Some(queues.len()));
            self.skipped
                .add_queue(source, queue, wall_time_ms())
                .await?;
        }
        Ok(())
    }

    pub async fn copy(&mut self) -> CopyResult<()> {
        self.store_settings().await?;
        match self.copier.mode {
            ImportMode::First => self.store_phase(Phase::Copying).await?,
            ImportMode::Again => self.store_phase(Phase::CopyingAgain).await?,
            ImportMode::Verify => return Ok(()),
        }
        self.copier.is_trial = false;
        self.visit_workflows("copying").await?;
        Ok(())
    }

    /// Copies the schedules, and the workflows that have changed since [`copy`](Self::copy).
    pub async fn compare(&mut self) -> CopyResult<()> {
        if !self.copier.mode.copies() {
            return Ok(());
        }

        // Repeat until a pass finds no change by a client or a worker.
        for comparison in 1.. {
            sleep(LIST_DELAY).await;
            let source_use = self.visit_workflows("comparing").await?;
            let SourceUse::InUse { workflow_id: id } = source_use else {
                break;
            };
            if comparison == MAX_COMPARISONS {
                return Err(Error::unavailable(format!(
                    "clients or workers keep changing the namespace {:?} in Temporal, for example the workflow {id:?}: stop them",
                    self.copier.settings.name
                ))
                .into());
            }
        }

        self.visit_schedules().await?;
        self.visit_orphans().await?;
        self.visit_deployments().await?;
        self.skipped.add_new_work(&self.copier.source).await?;
        self.discard_outdated().await
    }

    async fn store_settings(&self) -> CopyResult<()> {
        let RunCopier {
            target, settings, ..
        } = &self.copier;
        let existing = match target.settings().await? {
            Some(existing) => existing,
            None => {
                target
                    .change(NamespaceChange::Register(settings.clone()))
                    .await?
            }
        };

        let attributes = settings.list_search_attributes().custom_attributes;
        if !attributes.is_empty() {
            target
                .change(NamespaceChange::AddAttributes(attributes))
                .await?;
        }

        let update = Box::new(Proto(additions(settings, &existing)));
        target.change(NamespaceChange::Update(update)).await?;
        Ok(())
    }

    async fn store_phase(&self, phase: Phase) -> CopyResult<()> {
        let data = [(self.phase_key.clone(), phase.name().to_owned())].into();
        let update_info = Some(UpdateNamespaceInfo {
            data,
            ..Default::default()
        });
        let request = rpc::UpdateNamespaceRequest {
            update_info,
            ..Default::default()
        };
        self.copier
            .target
            .change(NamespaceChange::Update(Box::new(Proto(request))))
            .await?;
        Ok(())
    }

    /// Checks or copies all workflows that may have changed. `step` names this pass in the progress report.
    async fn visit_workflows(&mut self, step: &str) -> CopyResult<SourceUse> {
        let copier = &self.copier;
        let workflows = &mut self.workflows;
        let progress = self.progress;
        let name = &copier.settings.name;
        let other_runs = self.other_runs;
        let mut listed = 0_usize;
        let label = format!("{name}: listing runs");

        // The empty query lists all runs. A list of only the open ones could miss a workflow that continues as new
        // between two pages.
        let listing = copier.source.visit_runs("", |run| {
            let id = run.execution.clone().unwrap_or_default().workflow_id;
            workflows.entry(id).or_default().add(run);
            listed += 1;
            progress(&label, listed, None);
            if other_runs + listed > MAX_RUNS {
                return Err(Error::invalid(format!(
                    "one command can import {MAX_RUNS} runs, but the namespace {name:?} has at least {listed}, and earlier \
                     namespaces have {other_runs}: select fewer with --namespace, or delete closed runs in Temporal"
                )));
            }
            Ok(())
        });
        listing.await?;

        let until = Instant::now() + copier.source.retry_timeout;
        let mut visits = Vec::new();
        for (id, known) in workflows.iter_mut() {
            known.shows_use = false;
            if known.needs_visit() {
                visits.push((id, known));
            }
        }

        let visits = visits
            .into_iter()
            .map(|(id, known)| copier.visit(id, known, until));
        run_concurrently(visits, &format!("{name}: {step} workflows"), progress).await?;
        keep_families_together(workflows);

        match workflows.iter().find(|(_, known)| known.shows_use) {
            Some((id, _)) => Ok(SourceUse::InUse {
                workflow_id: id.clone(),
            }),
            None => Ok(SourceUse::Idle),
        }
    }

    async fn visit_schedules(&mut self) -> CopyResult<()> {
        self.schedules.clear();
        let ids = schedule_ids(&self.copier.source).await?;
        let label = format!("{}: reading schedules", self.copier.settings.name);
        for (done, id) in ids.iter().enumerate() {
            (self.progress)(&label, done, Some(ids.len()));
            let outcome = match visit_schedule(&self.copier, id, &mut self.workflows).await {
                Ok(None) => continue,
                Ok(Some(buffered_starts)) => ScheduleOutcome::Movable { buffered_starts },
                Err(error) => ScheduleOutcome::Obstacle(error.into_reason()?),
            };
            self.schedules.insert(id.clone(), outcome);
        }
        keep_families_together(&mut self.workflows);
        Ok(())
    }

    /// Copies the *orphans* again: the children of recently closed runs. When a parent closes, its close policy may cancel
    /// or terminate its children, and their copies may have been made before that.
    async fn visit_orphans(&mut self) -> CopyResult<()> {
        let copier = &self.copier;
        let workflows = &mut self.workflows;
        let label = format!("{}: comparing children", copier.settings.name);
        let until = Instant::now() + copier.source.retry_timeout;

        // An orphan that has closed can leave orphans of its own, so each round covers one generation.
        while workflows.values().any(|known| !known.orphans.is_empty()) {
            let mut ids = BTreeSet::new();
            for known in workflows.values_mut() {
                ids.extend(std::mem::take(&mut known.orphans));
            }
            let open: Vec<_> = workflows
                .iter_mut()
                .filter(|(id, known)| ids.contains(*id) && known.needs_visit())
                .collect();
            let visits = open
                .into_iter()
                .map(|(id, known)| copier.visit(id, known, until));
            run_concurrently(visits, &label, self.progress).await?;
        }
        keep_families_together(workflows);
        Ok(())
    }

    async fn visit_deployments(&mut self) -> CopyResult<()> {
        let existing = self
            .copier
            .target
            .settings()
            .await?
            .map(|settings| settings.deployments)
            .unwrap_or_default();
        self.deployments = read_deployments(
            &self.copier.source,
            self.copier.mode,
            existing,
            &mut self.skipped,
        )
        .await?;
        Ok(())
    }

    /// Deletes the held copies whose originals have since been deleted, or can no longer be moved.
    async fn discard_outdated(&self) -> CopyResult<()> {
        let RunCopier {
            target, settings, ..
        } = &self.copier;
        for id in target.open_workflow_ids(settings).await? {
            if !self
                .workflows
                .get(&id)
                .is_some_and(KnownWorkflow::is_releasable)
            {
                target.discard(&id).await?;
            }
        }

        for id in target.schedule_ids(settings).await? {
            if self
                .schedules
                .get(&id)
                .is_some_and(ScheduleOutcome::is_movable)
            {
                continue;
            }
            let is_held = target.schedule::<bool>(&id, ScheduleCall::IsHeld).await?;
            if is_held == Some(true) {
                target.schedule::<()>(&id, ScheduleCall::Delete).await?;
            }
        }
        Ok(())
    }

    /// Stores the deployments, and lets the held runs and schedules continue.
    pub async fn release(&self) -> CopyResult<()> {
        // Deployments can't be held, so they are written last. A released run needs them to route its tasks.
        if self.copier.mode.copies() {
            for request in &self.deployments {
                self.copier.target.add_deployment(request.clone()).await?;
            }
        }
        self.store_phase(Phase::Releasing).await?;

        let RunCopier {
            target, settings, ..
        } = &self.copier;
        // An earlier command may have left held copies that are outdated by now. They stay held.
        let mut ids = target.open_workflow_ids(settings).await?;
        ids.retain(|id| {
            self.workflows
                .get(id)
                .is_none_or(|known| known.obstacle.is_none())
        });
        let releases = ids
            .iter()
            .map(|id| target.workflow::<()>(id, WorkflowCall::Release));
        run_concurrently(
            releases,
            &format!("{}: releasing workflows", settings.name),
            self.progress,
        )
        .await?;
        for id in target.schedule_ids(settings).await? {
            if self
                .schedules
                .get(&id)
                .is_none_or(ScheduleOutcome::is_movable)
            {
                target.schedule::<()>(&id, ScheduleCall::Release).await?;
            }
        }
        self.store_phase(Phase::Finished).await
    }

    pub fn report(&self) -> ImportedNamespace {
        let mut report = self.skipped.clone();
        for (id, known) in &self.workflows {
            let warnings = known.closed_warnings.iter().chain(&known.warnings);
            match &known.obstacle {
                Some(reason) => report.refuse("workflow", id, reason),
                None => warnings.for_each(|reason| report.warn("workflow", id, reason)),
            }
        }

        for (id, outcome) in &self.schedules {
            match outcome {
                ScheduleOutcome::Movable { buffered_starts: 0 } => {}
                ScheduleOutcome::Movable { buffered_starts: count } => report.warn(
                    "schedule",
                    id,
                    format!("its buffered starts ({count}) are kept, but their times and policies are inferred. This can be wrong \
                         after triggers, backfills, pauses and updates"),
                ),
                ScheduleOutcome::Obstacle(reason) => report.refuse("schedule", id, reason),
            }
        }

        let mut open_runs = 0;
        let mut closed_runs = 0;
        for known in self.workflows.values() {
            if known.obstacle.is_none() {
                open_runs += known.open_runs();
                closed_runs += known.closed_runs();
            }
        }
        let schedules = self
            .schedules
            .values()
            .filter(|outcome| outcome.is_movable())
            .count();
        ImportedNamespace {
            copied_earlier: !self.copier.mode.copies(),
            open_runs,
            closed_runs,
            schedules,
            worker_deployments: self.deployments.len(),
            ..report
        }
    }
}

async fn run_concurrently<E>(
    work: impl ExactSizeIterator<Item = impl Future<Output = Result<(), E>>>,
    label: &str,
    progress: StepProgress<'_>,
) -> Result<(), E> {
    let total = work.len();
    let mut results = stream::iter(work)
        .buffer_unordered(CONCURRENT_WORKFLOWS)
        .enumerate();
    while let Some((index, result)) = results.next().await {
        result?;
        progress(label, index + 1, Some(total));
    }
    Ok(())
}

/// A parent and its pending children must be on the same server, so an obstacle of one becomes an obstacle of all.
/// Also adds the children that no list has shown yet.
fn keep_families_together(workflows: &mut BTreeMap<String, KnownWorkflow>) {
    // For each workflow: its relatives, and the role that it has for each of them.
    let mut relatives = BTreeMap::<String, Vec<(String, &str)>>::new();
    for (parent, known) in &*workflows {
        for child in &known.children {
            relatives
                .entry(parent.clone())
                .or_default()
                .push((child.clone(), "parent"));
            relatives
                .entry(child.clone())
                .or_default()
                .push((parent.clone(), "child"));
        }
    }

    // Spread the obstacles. Removing an entry of `relatives` ensures that each workflow is handled once.
    let mut staying = Vec::new();
    for id in relatives.keys() {
        let known = workflows.entry(id.clone()).or_default();
        if known.obstacle.is_some() {
            staying.push(id.clone());
        }
    }
    while let Some(id) = staying.pop() {
        for (relative, role) in relatives.remove(&id).unwrap_or_default() {
            let known = workflows.entry(relative.clone()).or_default();
            known
                .obstacle
                .get_or_insert_with(|| format!("its {role} {id:?} can't be moved"));
            staying.push(relative);
        }
    }
}
