//! Requests that start sagas, once or on a schedule.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::Serialize;

use crate::decode::{if_set, to_json};
use kvorum_definitions::saga::OverlapPolicy;
use kvorum_protocol::v1;
use kvorum_types::Result;

/// A request to start a saga.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
#[must_use]
pub struct SagaStart {
    /// The name of the definition.
    pub name: String,
    /// The saga's unique id: 1 to 200 bytes without control characters.
    pub id: String,
    /// The version of the definition. `None` means the latest.
    pub version: Option<u32>,
    /// The input, at most 256 KiB.
    pub input: Bytes,
    /// At most 16 attributes, with values of at most 256 bytes.
    pub attributes: BTreeMap<String, String>,
    /// The priority from 0 to 9.
    pub priority: u32,
}

impl SagaStart {
    /// Creates a request that starts a saga with the latest version of the definition `name`. Each saga needs
    /// its own `id`.
    ///
    /// ```
    /// use kvorum::client::SagaStart;
    ///
    /// let start = SagaStart::new("trip", "trip-17").input("Rome").attribute("customer", "42");
    /// ```
    pub fn new(name: impl Into<String>, id: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            id: id.into(),
            version: None,
            input: Bytes::new(),
            attributes: BTreeMap::new(),
            priority: 0,
        }
    }

    /// Uses a specific version of the definition.
    pub fn version(self, version: u32) -> Self {
        Self {
            version: Some(version),
            ..self
        }
    }

    /// Sets the input, which workers receive with each task.
    pub fn input(self, input: impl Into<Bytes>) -> Self {
        Self {
            input: input.into(),
            ..self
        }
    }

    /// Sets the input as JSON.
    ///
    /// # Errors
    ///
    /// `Invalid` if the value can't be serialized as JSON.
    pub fn input_json<T: Serialize + ?Sized>(self, input: &T) -> Result<Self> {
        Ok(self.input(to_json(input)?))
    }

    /// Adds an attribute. Sagas can be searched by their attributes.
    pub fn attribute(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.attributes.insert(name.into(), value.into());
        self
    }

    /// Sets the priority from 0 to 9. Waiting tasks with a higher priority are dispatched first.
    pub fn priority(self, priority: u32) -> Self {
        Self { priority, ..self }
    }
}

#[doc(hidden)]
impl From<SagaStart> for v1::SagaStart {
    fn from(start: SagaStart) -> Self {
        let SagaStart {
            name,
            id,
            version,
            input,
            attributes,
            priority,
        } = start;
        let attributes = attributes.into_iter().collect();
        Self {
            name,
            id,
            version: version.unwrap_or(0),
            input,
            attributes,
            priority,
        }
    }
}

/// The result of starting a saga.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct SagaStarted {
    /// The version of the definition.
    pub version: u32,
    /// Whether an earlier request with the same id, definition and input had started the saga.
    pub already_started: bool,
}

/// A schedule, which starts sagas periodically.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
#[must_use]
pub struct SagaSchedule {
    /// The schedule's name.
    pub name: String,
    /// A cron expression, such as `30 9 * * MON-FRI`. A field for seconds can precede the minute.
    pub cron: String,
    /// An IANA time zone. `None` means UTC.
    pub time_zone: Option<String>,
    /// The saga to start. Its id is ignored.
    pub start: SagaStart,
    /// What happens if the previous run has not ended.
    pub overlap: OverlapPolicy,
    /// Whether the schedule is paused.
    pub paused: bool,
}

impl SagaSchedule {
    /// Creates a schedule in UTC that skips a run if the previous one has not ended. The id of `start` is ignored.
    pub fn new(name: impl Into<String>, cron: impl Into<String>, start: SagaStart) -> Self {
        let overlap = OverlapPolicy::default();
        Self {
            name: name.into(),
            cron: cron.into(),
            time_zone: None,
            start,
            overlap,
            paused: false,
        }
    }

    /// Sets the IANA time zone, such as `Europe/Berlin`.
    pub fn time_zone(self, zone: impl Into<String>) -> Self {
        Self {
            time_zone: Some(zone.into()),
            ..self
        }
    }

    /// Sets what happens if the previous run has not ended.
    pub fn overlap(self, overlap: OverlapPolicy) -> Self {
        Self { overlap, ..self }
    }

    /// Pauses the schedule.
    pub fn paused(self) -> Self {
        Self {
            paused: true,
            ..self
        }
    }

    pub(super) fn encode(self) -> v1::SagaSchedule {
        v1::SagaSchedule {
            name: self.name,
            cron: self.cron,
            time_zone: self.time_zone.unwrap_or_default(),
            start: Some(self.start.into()),
            overlap: self.overlap.name().to_owned(),
            paused: self.paused,
            ..Default::default()
        }
    }
}

/// A stored schedule and its runs.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct SagaScheduleStatus {
    /// The schedule.
    pub schedule: SagaSchedule,
    /// When the next run is due.
    pub next_unix_ms: Option<u64>,
    /// The id of the saga that was started last.
    pub last_id: Option<String>,
    /// The number of started runs.
    pub runs: u64,
    /// The number of skipped runs.
    pub skipped: u64,
}

impl SagaScheduleStatus {
    pub(super) fn decode(stored: v1::SagaSchedule) -> Result<Self> {
        let v1::SagaStart {
            name,
            id,
            version,
            input,
            attributes,
            priority,
        } = stored.start.unwrap_or_default();
        let attributes = attributes.into_iter().collect();
        let schedule = SagaSchedule {
            name: stored.name,
            cron: stored.cron,
            time_zone: if_set(stored.time_zone),
            start: SagaStart {
                name,
                id,
                version: if_set(version),
                input,
                attributes,
                priority,
            },
            overlap: OverlapPolicy::parse(&stored.overlap)?,
            paused: stored.paused,
        };
        Ok(Self {
            schedule,
            next_unix_ms: if_set(stored.next_unix_ms),
            last_id: if_set(stored.last_id),
            runs: stored.runs,
            skipped: stored.skipped,
        })
    }
}
