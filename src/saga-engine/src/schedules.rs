//! Schedules, which start sagas at the times of a cron expression. A schedule's name determines its shard.
//! The saga engine of this shard runs the schedule.
//!
//! A run takes three steps, so that it is started exactly once even if the node crashes in between:
//!
//! ```text
//! 1. store in the schedule which run is being started, with its saga id
//! 2. start the saga; repeating this has no effect, because the id is the same
//! 3. store that the run has been started
//! ```

use bytes::Bytes;
use tokio::time::Instant;

use crate::engine::{SagaEngine, TRANSITION_TIMEOUT};
use kvorum_memory::REQUEST_COPIES;
use kvorum_rpc::v1;
use kvorum_rpc::v1::saga_request::What;
use kvorum_runtime::{ComputeTurns, WorkKind, WorkMemory};
use kvorum_saga_core::{OverlapPolicy, Schedule, ScheduleSpec, ScheduledRun, check_name};
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{Error, ErrorKind, ReadAt, Result, Timestamp, TxnWrite, limits};

/// The first character of the timer ids of schedules. The rest of the id is the schedule's name. A saga's
/// timer has the saga's id, which can't contain control characters.
const SCHEDULE_MARK: char = '\u{1}';
/// The maximum number of attempts to commit a change of a schedule.
const MAX_CONFLICT_RETRIES: usize = 20;

/// Returns the name of the schedule that a timer's id refers to, or `None` if it is the id of a saga.
pub(super) fn schedule_name(timer_id: &str) -> Option<&str> {
    timer_id.strip_prefix(SCHEDULE_MARK)
}

fn key_of(name: &str) -> Bytes {
    keyspace::saga_row(name, keyspace::SAGA_SCHEDULE, &[])
}

pub(super) fn decode(value: &[u8]) -> Result<Schedule> {
    codec::decode(value, "a saga schedule")
}

pub(super) fn to_proto(name: &str, schedule: &Schedule) -> v1::SagaSchedule {
    let spec = &schedule.spec;
    v1::SagaSchedule {
        name: name.to_owned(),
        cron: spec.cron.clone(),
        time_zone: spec.time_zone.clone(),
        start: Some(v1::SagaStart {
            name: spec.saga.clone(),
            version: spec.version,
            input: spec.input.clone(),
            attributes: spec.attributes.clone().into_iter().collect(),
            priority: u32::from(spec.priority),
            ..v1::SagaStart::default()
        }),
        overlap: spec.overlap.name().to_owned(),
        paused: spec.is_paused,
        next_unix_ms: schedule.next_ms.filter(|_| !spec.is_paused).unwrap_or_default(),
        last_id: schedule.last_id.clone().unwrap_or_default(),
        runs: schedule.runs,
        skipped: schedule.skipped,
    }
}

fn spec_from_proto(request: &v1::SagaSchedule) -> Result<ScheduleSpec> {
    check_name("the schedule", &request.name)?;
    let start = request.start.clone().unwrap_or_default();
    if start.priority > limits::MAX_SAGA_PRIORITY {
        return Err(Error::invalid(format!(
            "the priority is {}; it must be between 0 and {}",
            start.priority,
            limits::MAX_SAGA_PRIORITY
        )));
    }
    // Reject invalid values now, since every run would fail because of them.
    crate::start::check_start(&v1::SagaStart { id: "run".to_owned(), ..start.clone() })?;
    let spec = ScheduleSpec {
        cron: request.cron.clone(),
        time_zone: request.time_zone.clone(),
        saga: start.name,
        version: start.version,
        input: start.input,
        attributes: start.attributes.into_iter().collect(),
        priority: start.priority as u8,
        overlap: OverlapPolicy::from_name(&request.overlap)?,
        is_paused: request.paused,
    };
    Ok(spec)
}

/// The origin of a change of a schedule.
#[derive(Clone, Copy)]
enum ScheduleChanger {
    Client,
    Engine,
}

impl ScheduleChanger {
    /// Runs work that may search for the next time of a cron expression. If the expression never matches, the search
    /// covers thousands of years. So searches run one at a time, and the engine doesn't wait for those of clients.
    async fn search<T>(self, deadline: Instant, work: impl FnOnce() -> Result<T>) -> Result<T> {
        static TURNS: [ComputeTurns; 2] = [ComputeTurns::new(), ComputeTurns::new()];
        tokio::time::timeout_at(deadline, TURNS[self as usize].run(work)).await.map_err(|_| {
            Error::overloaded("the node is processing too many schedules. Nothing was changed: retry later")
        })?
    }
}

/// Marks a schedule as busy while this guard exists.
struct ScheduleGuard<'a> {
    engine: &'a SagaEngine,
    name: &'a str,
}

impl Drop for ScheduleGuard<'_> {
    fn drop(&mut self) {
        self.engine.busy_schedules.lock().remove(self.name);
    }
}

impl SagaEngine {
    /// Creates or changes a schedule.
    ///
    /// # Errors
    ///
    /// `Invalid` if the schedule is invalid, or if its saga definition doesn't exist. Errors from reads and
    /// commits are passed on.
    pub async fn put_schedule(
        &self,
        request: v1::SagaSchedule,
        deadline: Instant,
    ) -> Result<v1::SagaSchedules> {
        let spec = spec_from_proto(&request)?;
        ScheduleChanger::Client.search(deadline, || spec.check()).await?;
        self.definitions.get(&self.client, &spec.saga, spec.version).await?;
        let change = |old: Option<Schedule>, now_ms| match old {
            None => Schedule::new(spec.clone(), now_ms).map(Some),
            Some(mut schedule) => {
                schedule.update(spec.clone(), now_ms)?;
                Ok(Some(schedule))
            }
        };
        let (existed, schedule) =
            self.change_schedule(&request.name, ScheduleChanger::Client, change, deadline).await?;
        let schedules = schedule.iter().map(|schedule| to_proto(&request.name, schedule)).collect();
        Ok(v1::SagaSchedules { schedules, existed, ..v1::SagaSchedules::default() })
    }

    /// Deletes a schedule. Sagas that it has started are not affected.
    ///
    /// # Errors
    ///
    /// Errors from reads and commits are passed on.
    pub async fn drop_schedule(&self, name: &str, deadline: Instant) -> Result<v1::SagaSchedules> {
        check_name("the schedule", name)?;
        let (existed, _) =
            self.change_schedule(name, ScheduleChanger::Client, |_, _| Ok(None), deadline).await?;
        Ok(v1::SagaSchedules { existed, ..v1::SagaSchedules::default() })
    }

    /// Starts a run of a schedule now. `request` identifies the request: repeating it doesn't start a second
    /// run.
    ///
    /// # Errors
    ///
    /// `Invalid` if the schedule doesn't exist. `Unavailable` while another run is being started. Errors from
    /// reads and commits are passed on.
    pub async fn trigger_schedule(
        &self,
        name: &str,
        request: u128,
        deadline: Instant,
    ) -> Result<v1::SagaSchedules> {
        check_name("the schedule", name)?;
        let trigger = |old: Option<Schedule>, now_ms| {
            let mut schedule = old.ok_or_else(|| {
                Error::invalid(format!(
                    "there is no schedule {name}; `kvorum saga schedule list` shows all of them"
                ))
            })?;
            schedule.trigger(name, request, now_ms)?;
            Ok(Some(schedule))
        };
        let (existed, schedule) =
            self.change_schedule(name, ScheduleChanger::Client, trigger, deadline).await?;
        self.wake_schedule(name);
        let schedules = schedule.iter().map(|schedule| to_proto(name, schedule)).collect();
        Ok(v1::SagaSchedules { schedules, existed, ..v1::SagaSchedules::default() })
    }

    pub(super) fn wake_schedule(&self, name: &str) {
        self.timers.set_at_most(&format!("{SCHEDULE_MARK}{name}"), 0);
    }

    /// Sets a schedule's timer to the time at which the schedule must be processed next.
    pub(super) fn set_schedule_timer(&self, name: &str, schedule: Option<&Schedule>) {
        // Never set the timer to a later time, because the earlier time may come from a newer change.
        // Processing a schedule too early has no effect.
        if let Some(at_ms) = schedule.and_then(|schedule| schedule.next_check_ms(self.clock.now_ms())) {
            self.timers.set_at_most(&format!("{SCHEDULE_MARK}{name}"), at_ms);
        }
    }

    /// Starts a run of a schedule if one is due.
    ///
    /// # Errors
    ///
    /// Errors from reads, from commits and from starting the saga are passed on.
    pub(super) async fn run_schedule(&self, name: &str, deadline: Instant) -> Result<()> {
        if !self.busy_schedules.lock().insert(name.to_owned()) {
            // Another task is processing the schedule. It may have read the schedule before the last change,
            // so process the schedule again later.
            self.retry_later(&format!("{SCHEDULE_MARK}{name}"));
            return Ok(());
        }
        let _guard = ScheduleGuard { engine: self, name };
        self.run_due_schedule(name, deadline).await
    }

    /// Reads a schedule. Also returns the timestamp of the read, and the memory for working on the schedule.
    async fn read_schedule(
        &self,
        name: &str,
        kind: WorkKind,
        deadline: Instant,
    ) -> Result<(Timestamp, Option<Schedule>, WorkMemory)> {
        let mut memory = self.caches.work_memory(kind);
        loop {
            let (as_of, found) = self.rows.read(&[key_of(name)], ReadAt::Latest, deadline).await?;
            let row = found.into_iter().flatten().next().map(|record| record.value);
            match memory.add(REQUEST_COPIES * row.as_ref().map_or(0, Bytes::len)) {
                Ok(()) => return Ok((as_of, row.as_deref().map(decode).transpose()?, memory)),
                Err(error) => {
                    drop(row);
                    memory.wait_after(error).await?;
                }
            }
        }
    }

    async fn run_due_schedule(&self, name: &str, deadline: Instant) -> Result<()> {
        let (_, found, _memory) = self.read_schedule(name, WorkKind::Coordination, deadline).await?;
        let Some(schedule) = found else { return Ok(()) };
        if !schedule.is_due(self.clock.now_ms()) {
            self.set_schedule_timer(name, Some(&schedule));
            return Ok(());
        }
        let last_is_open = self.is_saga_open(schedule.last_id.as_deref()).await?;
        let due = |old: Option<Schedule>, now_ms| match old {
            None => Ok(None),
            // Another run has started in the meantime, so `last_is_open` is outdated. Don't change the
            // schedule.
            Some(old) if old.last_id != schedule.last_id => Ok(Some(old)),
            Some(mut schedule) => {
                schedule.advance(name, now_ms, last_is_open)?;
                Ok(Some(schedule))
            }
        };
        let (_, schedule) = self.change_schedule(name, ScheduleChanger::Engine, due, deadline).await?;
        let Some(Schedule { starting: Some(run), spec, .. }) = schedule else { return Ok(()) };
        self.start_run(name, run, &spec, deadline).await
    }

    async fn start_run(
        &self,
        name: &str,
        run: ScheduledRun,
        spec: &ScheduleSpec,
        deadline: Instant,
    ) -> Result<()> {
        if let Some(cancels) = &run.cancels {
            match self.client.cancel_saga(cancels, "the next run of its schedule begins").await {
                // The previous run has ended, or is past its pivot and can no longer be cancelled.
                Err(error) if error.kind == ErrorKind::Invalid => {}
                cancelled => drop(cancelled?),
            }
        }
        let start = v1::SagaStart {
            id: run.id.clone(),
            name: spec.saga.clone(),
            version: spec.version,
            input: spec.input.clone(),
            attributes: spec.attributes.clone().into_iter().collect(),
            priority: u32::from(spec.priority),
        };
        let record = match self.client.saga_request(&run.id, What::StartRun(start)).await {
            Err(error) if error.kind == ErrorKind::Invalid => {
                self.explain_rejection(name, &run, &error).await?
            }
            started => started.map(|_| Schedule::run_started)?,
        };
        let recorded = |old: Option<Schedule>, _| {
            Ok(old.map(|mut schedule| {
                record(&mut schedule, &run.id);
                schedule
            }))
        };
        self.change_schedule(name, ScheduleChanger::Engine, recorded, deadline).await.map(drop)
    }

    /// Finds out why the saga of a run was not started. Returns the function that records this in the schedule.
    async fn explain_rejection(
        &self,
        name: &str,
        run: &ScheduledRun,
        error: &Error,
    ) -> Result<fn(&mut Schedule, &str)> {
        let id = run.id.as_str();
        Ok(match self.find_saga(id).await? {
            // An earlier attempt has started the run, and the schedule was changed afterwards.
            Some(saga) if saga.created_unix_ms >= run.due_ms => Schedule::run_started,
            // Clients can't use the id, but a restored backup can contain it.
            Some(_) => Schedule::run_collided,
            None => {
                tracing::error!(schedule = name, id, %error, "skipped a scheduled run that can't be started");
                Schedule::run_failed
            }
        })
    }

    async fn find_saga(&self, id: &str) -> Result<Option<v1::SagaView>> {
        match self.client.with_deadline(TRANSITION_TIMEOUT).saga(id).await {
            Ok(saga) => Ok(Some(saga)),
            // The saga has been deleted, or was never started.
            Err(error) if error.kind == ErrorKind::Invalid => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn is_saga_open(&self, id: Option<&str>) -> Result<bool> {
        let Some(id) = id else { return Ok(false) };
        Ok(self.find_saga(id).await?.is_some_and(|saga| saga.closed_unix_ms == 0))
    }

    /// Applies `change` to a schedule, and tries again after conflicts. Returns whether the schedule existed,
    /// and its new value.
    async fn change_schedule(
        &self,
        name: &str,
        changer: ScheduleChanger,
        change: impl Fn(Option<Schedule>, u64) -> Result<Option<Schedule>>,
        deadline: Instant,
    ) -> Result<(bool, Option<Schedule>)> {
        let key = key_of(name);
        for _ in 0..MAX_CONFLICT_RETRIES {
            let (as_of, old, _memory) = self.read_schedule(name, WorkKind::Transition, deadline).await?;
            let new = changer.search(deadline, || change(old.clone(), self.clock.now_ms())).await?;
            let write = match &new {
                _ if new == old => None,
                Some(new) => Some(TxnWrite::Put { key: key.clone(), value: codec::encode(new).into() }),
                None => Some(TxnWrite::Delete { key: key.clone() }),
            };
            let written = match write {
                None => Ok(as_of),
                Some(write) => self.rows.commit(as_of, vec![key.clone()], vec![write], deadline).await,
            };
            match written {
                Ok(_) => {
                    self.set_schedule_timer(name, new.as_ref());
                    return Ok((old.is_some(), new));
                }
                Err(error) if error.kind == ErrorKind::Conflict => {}
                Err(error) => {
                    // The commit may have succeeded despite the error, so process the schedule again later.
                    self.retry_later(&format!("{SCHEDULE_MARK}{name}"));
                    return Err(error);
                }
            }
        }
        Err(Error::unavailable(format!(
            "schedule {name} is being changed by too many requests at once; nothing was changed, try again"
        )))
    }
}
