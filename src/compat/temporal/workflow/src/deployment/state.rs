//! The stored deployments of a namespace, and the routing that follows from them.
//!
//! A deployment has several versions of the same workers. Tasks that are not pinned go to its *current* version, except
//! for a percentage that goes to its *ramping* version. A version that has lost both roles is *draining* until no open run
//! is pinned to it. It is then *drained*.
//!
//! A version has its own *internal queue* for each task queue that its workers poll.
//!
//! A *pinned* run stays on one version. A periodic *count* of these runs decides when a version is drained. A count
//! sees only committed runs, so it races with pinning:
//!
//! ```text
//!   0 s   version V loses its role, and its first count is due at 180 s
//! 179 s   a shard decides to pin a run to V
//! 180 s   the count finds no run, so V is drained
//! 181 s   the run is committed, and is pinned to a drained version
//! ```
//!
//! To prevent this, the shard first *announces* the run if the count is due within `PIN_GRACE_MS`: it records in the
//! deployment that V has runs, as a count would. This restarts the interval, here moving the count to 359 s.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::fingerprint::fingerprint32;
use super::version::{WorkerVersion, versioned_queue};
use crate::api::enums::TaskQueueType;
use crate::error::{ApiError, ApiResult};
use crate::tuning::{DRAINAGE_INTERVAL_MS, PIN_GRACE_MS};

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Deployments {
    pub(super) by_name: BTreeMap<String, Deployment>,
    /// Increases with each change that can affect the routing.
    pub revision: u64,
    /// The revision up to which all shards have moved their waiting tasks.
    pub propagated_revision: u64,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Deployment {
    pub(super) name: String,
    pub(super) request_id: String,
    pub(super) created_ms: u64,
    /// By build id.
    pub(super) versions: BTreeMap<String, VersionState>,
    /// Here and in `ramping`, the empty build id stands for workers without versioning.
    pub(super) current: String,
    pub(super) ramping: Option<String>,
    pub(super) ramp_percent: f32,
    pub(super) current_changed_ms: Option<u64>,
    pub(super) ramping_changed_ms: Option<u64>,
    pub(super) percent_changed_ms: Option<u64>,
    /// The number of routing changes so far. Clients see it as the revision number.
    pub(super) routing_changes: i64,
    /// The revision of the namespace's deployments at the last change of this one.
    pub(super) revision: u64,
    /// Increases when the routing or the manager changes. A request with an older token fails.
    pub(super) conflict_token: u64,
    /// The identity of the client that has made the last change.
    pub(super) modifier: String,
    /// If not empty, only the client with this identity may change the routing or delete versions.
    pub manager: String,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct VersionState {
    /// Empty unless a request has created the version explicitly.
    pub(super) request_id: String,
    pub(super) created_ms: u64,
    /// The values are those of `TaskQueueType`.
    pub(super) queues: BTreeMap<String, BTreeSet<i32>>,
    /// The values are encoded payloads.
    pub(super) metadata: BTreeMap<String, Bytes>,
    pub(super) modifier: String,
    /// When the version last received or lost a role.
    pub(super) routed_ms: Option<u64>,
    /// When the version first became current or ramping.
    pub(super) activated_ms: Option<u64>,
    pub(super) last_current_ms: Option<u64>,
    pub(super) deactivated_ms: Option<u64>,
    /// `None` while the version is current or ramping, or if it has never been used.
    pub(super) drainage: Option<Drainage>,
}

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Drainage {
    pub is_drained: bool,
    /// When `is_drained` last changed.
    pub changed_ms: u64,
    /// The time from which the interval until the next count runs.
    pub checked_ms: u64,
}

impl Drainage {
    /// Returns the time of the next count. An earlier count can't drain the version, because it may miss a newly pinned run.
    pub fn due_ms(self) -> u64 {
        self.checked_ms + DRAINAGE_INTERVAL_MS
    }
}

/// Where the tasks of a queue go unless they are pinned. `None` stands for workers without versioning.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct QueueRouting {
    pub current: Option<WorkerVersion>,
    pub ramping: Option<WorkerVersion>,
    pub ramp_percent: f32,
    pub revision_number: i64,
    pub changed_ms: u64,
}

impl QueueRouting {
    /// All runs of a workflow id get the same version, and a higher percentage only adds ids to the ramp.
    /// Temporal selects the same ids, so an import moves no run to another version.
    pub fn target(self, workflow_id: &str) -> Option<WorkerVersion> {
        let position_percent =
            f64::from(fingerprint32(workflow_id.as_bytes())) / 2_f64.powi(32) * 100.0;
        if position_percent < f64::from(self.ramp_percent) {
            self.ramping
        } else {
            self.current
        }
    }
}

impl VersionState {
    pub(super) fn not_found() -> ApiError {
        ApiError::not_found("Worker Deployment Version not found")
    }

    pub fn has_queue(&self, name: &str, kind: TaskQueueType) -> bool {
        self.queues
            .get(name)
            .is_some_and(|kinds| kinds.contains(&i32::from(kind)))
    }

    /// Returns each queue that the version's workers poll, once for each kind of task.
    pub fn queues(&self) -> impl Iterator<Item = (&str, TaskQueueType)> {
        self.queues.iter().flat_map(|(name, kinds)| {
            let kinds = kinds
                .iter()
                .map(|kind| TaskQueueType::try_from(*kind).unwrap_or_default());
            kinds.map(move |kind| (name.as_str(), kind))
        })
    }

    pub fn is_drained(&self) -> bool {
        self.drainage.is_some_and(|drainage| drainage.is_drained)
    }

    /// Whether the version is unused, or could be drained by a count that misses a run which is pinned now.
    fn may_miss_pin(&self, now_ms: u64) -> bool {
        let is_counted_soon = self
            .drainage
            .is_some_and(|drainage| drainage.due_ms() < now_ms + PIN_GRACE_MS);
        is_counted_soon || !self.is_in_use()
    }

    /// Restarts the interval before the first count since the version has lost its role, if that count could miss a run
    /// which is pinned now.
    ///
    /// Later counts need no such delay. No count begins until all shards follow the routing, so after the first one,
    /// all shards know that the version has lost its role, and announce their runs.
    fn postpone_first_count(&mut self, now_ms: u64) {
        if self.is_in_first_interval()
            && self.may_miss_pin(now_ms)
            && let Some(drainage) = &mut self.drainage
        {
            drainage.checked_ms = now_ms;
        }
    }

    /// The first interval runs from the moment at which the version has lost its role. A count, an announcement or a
    /// postponement ends it by changing `checked_ms`. None of them may do so until all shards follow the routing.
    pub(super) fn is_in_first_interval(&self) -> bool {
        self.drainage.is_some_and(|drainage| {
            !drainage.is_drained && self.deactivated_ms == Some(drainage.checked_ms)
        })
    }

    /// Whether the version is current, ramping or draining.
    pub fn is_in_use(&self) -> bool {
        match self.drainage {
            Some(drainage) => !drainage.is_drained,
            None => self.activated_ms.is_some(),
        }
    }
}

impl Deployment {
    /// Returns `None` for the empty build id.
    pub(super) fn named(&self, build_id: &str) -> Option<WorkerVersion> {
        if build_id.is_empty() {
            return None;
        }
        Some(WorkerVersion {
            deployment: self.name.clone(),
            build_id: build_id.to_owned(),
        })
    }

    /// Whether the version is current or ramping.
    pub(super) fn is_routed(&self, build_id: &str) -> bool {
        self.current == build_id || self.is_ramping(build_id)
    }

    pub(super) fn is_ramping(&self, build_id: &str) -> bool {
        self.ramping.as_deref() == Some(build_id)
    }

    pub fn versions(&self) -> impl Iterator<Item = (WorkerVersion, &VersionState)> {
        self.versions
            .iter()
            .filter_map(|(build_id, state)| Some((self.named(build_id)?, state)))
    }

    pub fn conflict_token(&self) -> Vec<u8> {
        self.conflict_token.to_be_bytes().into()
    }

    /// Returns `None` if neither the current nor the ramping version polls the queue.
    fn routing(&self, queue: &str, kind: TaskQueueType) -> Option<QueueRouting> {
        let if_polling = |build_id: &str| {
            let state = self.versions.get(build_id)?;
            if state.has_queue(queue, kind) {
                self.named(build_id)
            } else {
                None
            }
        };
        let current = if_polling(&self.current);
        let ramping = self.ramping.as_deref().and_then(if_polling);
        if current.is_none() && ramping.is_none() {
            return None;
        }

        // `ramping_changed_ms` isn't needed: a change of the ramping version also sets `percent_changed_ms`.
        let changed_ms = self.current_changed_ms.max(self.percent_changed_ms);
        Some(QueueRouting {
            current,
            ramping,
            ramp_percent: self.ramp_percent,
            revision_number: self.routing_changes,
            changed_ms: changed_ms.unwrap_or(0),
        })
    }
}

impl Deployments {
    pub fn get(&self, name: &str) -> ApiResult<&Deployment> {
        self.by_name.get(name).ok_or_else(|| {
            ApiError::not_found(format!(
                "no Worker Deployment found with name '{name}'; does your Worker Deployment have pollers?"
            ))
        })
    }

    pub fn version(&self, version: &WorkerVersion) -> Option<&VersionState> {
        self.by_name
            .get(&version.deployment)?
            .versions
            .get(&version.build_id)
    }

    pub fn has_queue(&self, version: &WorkerVersion, queue: &str, kind: TaskQueueType) -> bool {
        self.version(version)
            .is_some_and(|state| state.has_queue(queue, kind))
    }

    pub fn versions(&self) -> impl Iterator<Item = (WorkerVersion, &VersionState)> {
        self.by_name.values().flat_map(Deployment::versions)
    }

    /// If a queue is moving from one deployment to another, the more recent change decides.
    pub fn routing(&self, queue: &str, kind: TaskQueueType) -> QueueRouting {
        let mut all: Vec<QueueRouting> = self
            .by_name
            .values()
            .filter_map(|deployment| deployment.routing(queue, kind))
            .collect();
        all.sort_by_key(|routing| routing.changed_ms);

        // A deployment that only ramps leaves the current version of an older one in place.
        let mut merged = QueueRouting::default();
        for newer in all {
            merged = QueueRouting {
                current: newer.current.or(merged.current),
                ..newer
            };
        }
        merged
    }

    /// Returns the internal queues whose tasks may have to move because of the changes after `revision`.
    pub fn changed_queues(&self, revision: u64) -> BTreeSet<(String, TaskQueueType)> {
        let mut queues = BTreeSet::new();
        for deployment in self.by_name.values() {
            if deployment.revision > revision {
                queues.extend(deployment.versions.values().flat_map(VersionState::queues));
            }
        }

        // The tasks of a queue wait for workers without versioning, or for any version that is in use.
        let mut internal = BTreeSet::new();
        for (name, kind) in &queues {
            internal.insert((versioned_queue(name, None), *kind));
        }
        for (version, state) in self.versions().filter(|(_, state)| state.is_in_use()) {
            for (name, kind) in state.queues().filter(|queue| queues.contains(queue)) {
                internal.insert((versioned_queue(name, Some(&version)), kind));
            }
        }
        internal
    }

    /// Returns the internal queues of the current version that would lose their workers if `build_id` replaced it.
    pub fn missing_queues(&self, deployment: &str, build_id: &str) -> Vec<(String, TaskQueueType)> {
        if build_id.is_empty() {
            return Vec::new();
        }
        let Some(deployment) = self.by_name.get(deployment) else {
            return Vec::new();
        };
        let Some(current_state) = deployment.versions.get(&deployment.current) else {
            return Vec::new();
        };
        let current = deployment.named(&deployment.current);
        let proposed = deployment.versions.get(build_id);

        let mut missing = Vec::new();
        for (name, kind) in current_state.queues() {
            let is_served = proposed.is_some_and(|proposed| proposed.has_queue(name, kind));
            if !is_served && self.routing(name, kind).current == current {
                missing.push((versioned_queue(name, current.as_ref()), kind));
            }
        }
        missing
    }

    /// Whether a run must be announced to the deployment before it is pinned to this version. This is the case if the
    /// version is not in use, or if its next count is so close that it could miss the run. The announcement makes an
    /// unused version draining, and postpones the count.
    pub fn may_miss_pin(&self, version: &WorkerVersion, now_ms: u64) -> bool {
        self.version(version)
            .is_some_and(|state| state.may_miss_pin(now_ms))
    }

    /// Records that all shards follow a revision.
    pub fn confirm_propagation(&mut self, revision: u64, now_ms: u64) {
        // A run is pinned to a current version without an announcement. Until now, a shard may have treated a replaced
        // version as current, and the commits of such runs may still be in flight.
        let confirmed = self.propagated_revision + 1..=revision;
        let changed = self
            .by_name
            .values_mut()
            .filter(|deployment| confirmed.contains(&deployment.revision));
        for state in changed.flat_map(|deployment| deployment.versions.values_mut()) {
            state.postpone_first_count(now_ms);
        }
        self.propagated_revision = revision.max(self.propagated_revision).min(self.revision);
    }

    /// Returns the draining version whose runs must be counted next, and when.
    pub fn next_drainage_check(&self) -> Option<(u64, WorkerVersion)> {
        let mut checks = Vec::new();
        for (version, state) in self.versions() {
            if let Some(drainage) = state.drainage
                && !drainage.is_drained
            {
                checks.push((drainage.due_ms(), version));
            }
        }
        checks.into_iter().min()
    }
}
