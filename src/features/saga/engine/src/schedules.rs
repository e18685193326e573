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

use crate::engine::SagaEngine;
use crate::schedule_guard::ScheduleGuard;
use crate::tuning::{SCHEDULE_LOCK_TIMEOUT, TRANSITION_TIMEOUT};
use crate::wire::{schedule_to_proto, scheduled_start};
use kvorum_definitions::saga::keys::{SAGA_SCHEDULE, saga_row};
use kvorum_memory::ComputeLimiter;
use kvorum_protocol::v1;
use kvorum_protocol::v1::saga_request::What;
use kvorum_saga_core::limits;
use kvorum_saga_core::{OverlapPolicy, Schedule, ScheduleSpec, check_name};
use kvorum_types::{Error, ErrorKind, Result};

fn key_of(name: &str) -> Bytes {
    saga_row(name, SAGA_SCHEDULE, &[])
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
    crate::start::check_start(&v1::SagaStart {
        id: "run".to_owned(),
        ..start.clone()
    })?;
    Ok(ScheduleSpec {
        cron: request.cron.clone(),
        time_zone: request.time_zone.clone(),
        saga: start.name,
        version: start.version,
        input: start.input,
        attributes: start.attributes.into_iter().collect(),
        priority: start.priority as u8,
        overlap: OverlapPolicy::parse(&request.overlap)?,
        is_paused: request.paused,
    })
}

/// Runs work that may search for the next time of a cron expression. Such a search can use much CPU time, so it waits
/// for its turn at `limiter`.
async fn search<T>(
    limiter: &ComputeLimiter,
    deadline: Instant,
    work: impl FnOnce() -> Result<T>,
) -> Result<T> {
    tokio::time::timeout_at(deadline, limiter.run(work))
        .await
        .map_err(|_| {
            Error::overloaded(
                "the node is processing too many schedules. Nothing was changed: retry later",
            )
        })?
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
        guard: &ScheduleGuard,
        deadline: Instant,
    ) -> Result<v1::SagaSchedules> {
        let spec = spec_from_proto(&request)?;
        search(&self.searches.clients, deadline, || spec.check()).await?;
        self.definitions
            .get_for_start(&self.client, &spec.saga, spec.version)
            .await?;
        let change = |old: Option<Schedule>, now_ms| match old {
            None => Schedule::new(spec, now_ms).map(Some),
            Some(mut schedule) => schedule.update(spec, now_ms).map(|()| Some(schedule)),
        };
        self.change_schedule(&request.name, guard, change, deadline)
            .await
    }

    /// Deletes a schedule. Sagas that it has started are not affected.
    ///
    /// # Errors
    ///
    /// Errors from reads and commits are passed on.
    pub async fn drop_schedule(
        &self,
        name: &str,
        guard: &ScheduleGuard,
        deadline: Instant,
    ) -> Result<v1::SagaSchedules> {
        check_name("the schedule", name)?;
        self.change_schedule(name, guard, |_, _| Ok(None), deadline)
            .await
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
        guard: &ScheduleGuard,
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
        self.change_schedule(name, guard, trigger, deadline).await
    }

    /// Starts a run of a locked schedule if one is due.
    pub(crate) async fn run_schedule(&self, name: &str) -> Result<()> {
        let driver = &self.driver;
        let clock = &self.driver.clock;
        let mut loaded = driver.load_record::<Schedule>(key_of(name)).await?;
        if let Some(schedule) = &mut loaded.value
            && schedule.is_due(clock.now_ms())
        {
            let last_is_open = match &schedule.last_id {
                Some(id) => self
                    .find_saga(id)
                    .await?
                    .is_some_and(|saga| saga.closed_unix_ms == 0),
                None => false,
            };
            let advance = || schedule.advance(name, clock.now_ms(), last_is_open);
            search(
                &self.searches.engines,
                Instant::now() + TRANSITION_TIMEOUT,
                advance,
            )
            .await?;

            // Store the run before its saga is started, and the result afterwards.
            driver.save_record(&mut loaded).await?;
            if let Some(schedule) = &mut loaded.value {
                self.start_run(name, schedule).await?;
            }
            driver.save_record(&mut loaded).await?;
        }

        if let Some(at_ms) = loaded
            .value
            .and_then(|schedule| schedule.next_check_ms(clock.now_ms()))
        {
            driver.wake_record(&key_of(name), at_ms);
        }
        Ok(())
    }

    /// Starts the saga of the run in `schedule.starting`, if any, and records the result in `schedule`.
    async fn start_run(&self, name: &str, schedule: &mut Schedule) -> Result<()> {
        let Some(run) = schedule.starting.clone() else {
            return Ok(());
        };
        if let Some(cancels) = &run.cancels {
            match self
                .client
                .sagas()
                .cancel(cancels, "the next run of its schedule begins")
                .await
            {
                // The previous run has ended, or is past its pivot and can no longer be cancelled.
                Err(error) if error.kind == ErrorKind::Invalid => {}
                Err(error) => return Err(error),
                Ok(_) => {}
            }
        }
        let id = run.id.as_str();
        let start = v1::SagaStart {
            id: id.to_owned(),
            ..scheduled_start(&schedule.spec)
        };
        match self
            .client
            .connection()
            .saga_request(id, What::StartRun(start))
            .await
        {
            Ok(_) => schedule.run_started(id),
            Err(error) if error.kind != ErrorKind::Invalid => return Err(error),
            Err(error) => match self.find_saga(id).await? {
                // An earlier attempt has started the run, and the schedule was changed afterwards.
                Some(saga) if saga.created_unix_ms >= run.due_ms => schedule.run_started(id),
                // Clients can't use the id, but a restored backup can contain it.
                Some(_) => schedule.run_collided(id),
                None => {
                    tracing::error!(schedule = name, id, %error, "skipped a scheduled run that can't be started");
                    schedule.run_failed(id);
                }
            },
        }
        Ok(())
    }

    async fn find_saga(&self, id: &str) -> Result<Option<v1::SagaView>> {
        match self
            .client
            .with_deadline(TRANSITION_TIMEOUT)
            .connection()
            .saga(id)
            .await
        {
            Ok(saga) => Ok(Some(saga)),
            // The saga has been deleted, or was never started.
            Err(error) if error.kind == ErrorKind::Invalid => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Applies a client's change to a schedule, and returns its new value.
    async fn change_schedule(
        &self,
        name: &str,
        guard: &ScheduleGuard,
        change: impl FnOnce(Option<Schedule>, u64) -> Result<Option<Schedule>>,
        deadline: Instant,
    ) -> Result<v1::SagaSchedules> {
        self.check_in_shard(name)?;
        // The lock is not needed for correctness, because saving the record fails if it has changed since it was
        // loaded. The lock only avoids such conflicts. Its holder may be starting a saga in an unavailable shard, so
        // continue without the lock after a timeout.
        let _lock = tokio::time::timeout(
            SCHEDULE_LOCK_TIMEOUT,
            self.driver.lock_record(&key_of(name)),
        )
        .await;
        let mut loaded = self.driver.load_record(key_of(name)).await?;
        guard.check(name, loaded.value.as_ref())?;
        let existed = loaded.value.is_some();
        let old = loaded.value.take();
        loaded.value = search(&self.searches.clients, deadline, || {
            change(old, self.driver.clock.now_ms())
        })
        .await?;
        self.driver.save_record(&mut loaded).await?;
        let schedules = loaded
            .value
            .iter()
            .map(|schedule| schedule_to_proto(name, schedule))
            .collect();
        Ok(v1::SagaSchedules {
            schedules,
            existed,
            ..v1::SagaSchedules::default()
        })
    }
}
