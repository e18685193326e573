//! Schedules, which start sagas at regular times. The leader of the shard that stores a schedule runs it.
//!
//! A run is stored in the schedule before its saga is started. If the leader crashes before it has stored
//! `last_id`, the next leader starts the saga with the same id. This has no effect if the saga was already
//! started. So no run is lost, and no run starts twice:
//!
//! ```text
//! due ──> store `starting` ──> start the saga ──> store `last_id`
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use chrono::{DateTime, SecondsFormat, Utc};
use serde::{Deserialize, Serialize};

use super::apply::MAX_SEEN_REQUESTS;
use super::{OverlapPolicy, check_name, check_payload};
use kvorum_calendar::{ClockChanges, parse_cron};
use kvorum_types::{Error, Result};

/// The configuration of a schedule.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ScheduleSpec {
    /// A cron expression with five fields: minute, hour, day of the month, month and day of the week. If
    /// there are six or seven fields, the first one contains the seconds. If there are seven fields, the last
    /// one contains the year. If the day of the month and the day of the week are both restricted, a day has
    /// to match only one of them. If the day of the week begins with `+`, a day has to match both.
    pub cron: String,
    /// The IANA name of the time zone; empty for UTC.
    pub time_zone: String,
    /// The name of the saga's definition.
    pub saga: String,
    /// The version of the saga's definition. 0 stands for the newest version at the time of the run.
    pub version: u32,
    pub input: Bytes,
    /// User-defined attributes of the sagas. Clients can list the sagas with a given attribute value.
    pub attributes: BTreeMap<String, String>,
    /// The priority of the sagas' tasks.
    pub priority: u8,
    /// What happens when a run is due while the previous one has not ended.
    pub overlap: OverlapPolicy,
    /// Whether the schedule is paused. Runs that are due while it is paused are not started.
    pub is_paused: bool,
}

impl ScheduleSpec {
    /// Validates the configuration.
    ///
    /// # Errors
    ///
    /// `Invalid` if the saga's name, the input, the expression or the time zone is invalid.
    pub fn check(&self) -> Result<()> {
        check_name("the saga", &self.saga)?;
        check_payload("the schedule's input", self.input.len())?;
        self.next_after(0).map(drop)
    }

    /// Returns when the first run after `after_ms` is due; `None` if the schedule never runs again. Both
    /// times are in milliseconds since 1970. [`ClockChanges::ExactlyOnce`] applies when the clocks change.
    ///
    /// # Errors
    ///
    /// `Invalid` if the cron expression or the time zone is malformed.
    pub fn next_after(&self, after_ms: u64) -> Result<Option<u64>> {
        let (calendar, zone) = parse_cron(&self.cron, &self.time_zone)?;
        let next_s = calendar.first_from(
            zone,
            ClockChanges::ExactlyOnce,
            (after_ms / 1000).cast_signed() + 1,
        );
        Ok(next_s.map(|next_s| next_s.cast_unsigned() * 1000))
    }
}

fn utc(unix_ms: u64) -> DateTime<Utc> {
    i64::try_from(unix_ms)
        .ok()
        .and_then(DateTime::from_timestamp_millis)
        .unwrap_or(DateTime::<Utc>::MAX_UTC)
}

/// A run whose saga is about to be started.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScheduledRun {
    pub id: String,
    /// When the run was due.
    pub due_ms: u64,
    /// The id of the saga that must be cancelled before this run starts; `None` if there is none.
    pub cancels: Option<String>,
}

/// The state of a schedule.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Schedule {
    pub spec: ScheduleSpec,
    /// When the next run is due; `None` if the expression matches no later time.
    pub next_ms: Option<u64>,
    /// The run whose saga is about to be started.
    pub starting: Option<ScheduledRun>,
    /// The due time of the run that is waiting for the previous run to end; `None` if no run is waiting.
    pub waiting_ms: Option<u64>,
    /// The id of the saga that the last run started.
    pub last_id: Option<String>,
    /// The number of runs that were started.
    pub runs: u64,
    /// The number of runs that were skipped, because the previous one had not ended or their saga was invalid.
    pub skipped: u64,
    /// The ids of the last requests to start a run immediately. [`trigger`](Self::trigger) ignores a request
    /// if its id is in this list.
    pub seen_requests: Vec<u128>,
}

kvorum_types::stored!(Schedule);

impl Schedule {
    /// Creates a schedule.
    ///
    /// # Errors
    ///
    /// `Invalid` if the configuration is invalid.
    pub fn new(spec: ScheduleSpec, now_ms: u64) -> Result<Self> {
        spec.check()?;
        Ok(Self {
            next_ms: spec.next_after(now_ms)?,
            spec,
            ..Self::default()
        })
    }

    /// Replaces the configuration. If the new one differs, the next run is the first one that is due after
    /// `now_ms`.
    ///
    /// # Errors
    ///
    /// `Invalid` if the configuration is invalid.
    pub fn update(&mut self, spec: ScheduleSpec, now_ms: u64) -> Result<()> {
        spec.check()?;
        if spec != self.spec {
            self.next_ms = spec.next_after(now_ms)?;
            self.spec = spec;
        }
        Ok(())
    }

    /// Whether the schedule must be checked now. If so, find out whether the saga of the last run is still
    /// open, and call [`advance`](Self::advance).
    pub fn is_due(&self, now_ms: u64) -> bool {
        let is_time =
            self.waiting_ms.is_some() || self.next_ms.is_some_and(|next_ms| next_ms <= now_ms);
        self.starting.is_some() || (is_time && !self.spec.is_paused)
    }

    /// Returns when to check the schedule next; `None` if nothing happens before the next client request.
    pub fn next_check_ms(&self, now_ms: u64) -> Option<u64> {
        /// While a run is being started, or is waiting for the previous run to end, the schedule is checked
        /// at this interval.
        const CHECK_INTERVAL_MS: u64 = 1_000;
        if self.starting.is_some() {
            // Normally, the leader starts the saga right after it has stored the run. Check again in case the
            // start has failed.
            return Some(now_ms.saturating_add(CHECK_INTERVAL_MS));
        }
        if self.spec.is_paused {
            return None;
        }
        if self.waiting_ms.is_none() {
            return self.next_ms;
        }
        let recheck_ms = now_ms.saturating_add(CHECK_INTERVAL_MS);
        Some(recheck_ms.min(self.next_ms.unwrap_or(u64::MAX)))
    }

    /// Prepares a run in the field `starting`, if one is due and the overlap policy allows it. If several
    /// runs were missed, only one of them is started. `last_is_open` says whether the saga of the last run is still open.
    ///
    /// # Errors
    ///
    /// `Invalid` if the stored configuration is invalid.
    pub fn advance(&mut self, name: &str, now_ms: u64, last_is_open: bool) -> Result<()> {
        if self.starting.is_some() || !self.is_due(now_ms) {
            return Ok(());
        }

        // The cron expression has made a new run due.
        if let Some(due_ms) = self.next_ms
            && due_ms <= now_ms
        {
            self.next_ms = self.spec.next_after(now_ms)?;
            if last_is_open {
                self.apply_overlap_policy(name, due_ms);
            } else {
                self.prepare_oldest_run(name, due_ms);
            }
            return Ok(());
        }

        // No new run is due, but a waiting one can start once the last run has ended.
        if last_is_open {
            return Ok(());
        }
        if let Some(waiting_ms) = self.waiting_ms.take() {
            self.prepare_run(name, waiting_ms, None);
        }
        Ok(())
    }

    /// Handles a run that has become due while the saga of the last run is still open.
    fn apply_overlap_policy(&mut self, name: &str, due_ms: u64) {
        match self.spec.overlap {
            OverlapPolicy::Skip => self.skipped += 1,
            // At most one run can wait.
            OverlapPolicy::Wait if self.waiting_ms.is_some() => self.skipped += 1,
            OverlapPolicy::Wait => self.waiting_ms = Some(due_ms),
            OverlapPolicy::Allow => self.prepare_run(name, due_ms, None),
            OverlapPolicy::Cancel => self.prepare_run(name, due_ms, self.last_id.clone()),
        }
    }

    /// Handles a run that has become due while no last run is open. If an older run is still waiting, that one starts,
    /// and the new one waits in its place.
    fn prepare_oldest_run(&mut self, name: &str, due_ms: u64) {
        match (self.spec.overlap, self.waiting_ms) {
            (OverlapPolicy::Wait, Some(older_ms)) => {
                self.waiting_ms = Some(due_ms);
                self.prepare_run(name, older_ms, None);
            }
            _ => self.prepare_run(name, due_ms, None),
        }
    }

    /// Stores a run in `starting`, with an id such as `nightly@2026-12-24T18:00:00Z`. `cancels` is the id of a saga that
    /// must be cancelled first.
    fn prepare_run(&mut self, name: &str, due_ms: u64, cancels: Option<String>) {
        let id = format!(
            "{name}@{}",
            utc(due_ms).to_rfc3339_opts(SecondsFormat::Secs, true)
        );
        self.starting = Some(ScheduledRun {
            id,
            due_ms,
            cancels,
        });
    }

    /// Prepares a run that starts now, regardless of the cron expression and the overlap policy. A repeated
    /// request has no further effect.
    ///
    /// # Errors
    ///
    /// `Unavailable` if another run is being started.
    pub fn trigger(&mut self, name: &str, request_id: u128, now_ms: u64) -> Result<()> {
        if self.seen_requests.contains(&request_id) {
            return Ok(());
        }
        if let Some(run) = &self.starting {
            let id = &run.id;
            return Err(Error::unavailable(format!(
                "run {id} of schedule {name} is being started: try again"
            )));
        }
        if self.seen_requests.len() >= MAX_SEEN_REQUESTS {
            self.seen_requests.remove(0);
        }
        self.seen_requests.push(request_id);
        let id = format!(
            "{name}@{}",
            utc(now_ms).to_rfc3339_opts(SecondsFormat::Millis, true)
        );
        self.starting = Some(ScheduledRun {
            id,
            due_ms: now_ms,
            cancels: None,
        });
        Ok(())
    }

    /// Records that another saga has the id of the run that is being started. The run gets a new id.
    pub fn run_collided(&mut self, id: &str) {
        if let Some(run) = self.starting.as_mut().filter(|run| run.id == id) {
            run.id.push('~');
        }
    }

    /// Records that the saga `id` can't be started. The run is skipped, and doesn't delay later runs.
    pub fn run_failed(&mut self, id: &str) {
        if self.starting.take_if(|run| run.id == id).is_some() {
            self.skipped += 1;
        }
    }

    /// Records that the saga `id` was started. Has no effect if the run in `starting` has another id.
    pub fn run_started(&mut self, id: &str) {
        if let Some(run) = self.starting.take_if(|run| run.id == id) {
            self.last_id = Some(run.id);
            self.runs += 1;
        }
    }
}
