//! The rate limits and fairness weights that operators have set for the task queues of a namespace.

use std::collections::BTreeMap;

use prost::Message;
use serde::{Deserialize, Serialize};

use crate::api::enums::TaskQueueType;
use crate::api::queue::{ConfigMetadata, RateLimitConfig, TaskQueueConfig};
use crate::api::service::UpdateTaskQueueConfigRequest;
use crate::checks;
use crate::error::{ApiError, ApiResult};
use crate::proto::Proto;
use crate::time::timestamp;

const MAX_WEIGHTS: usize = 1_000;
/// The limit for all queues of a namespace. Every node reads the settings every few seconds.
const MAX_SETTINGS_BYTES: usize = 256 * 1024;
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// By the name of the queue, and then by its `TaskQueueType`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct QueueSettings(BTreeMap<String, BTreeMap<i32, Proto<TaskQueueConfig>>>);

/// An unspecified type stands for workflow tasks.
fn type_number(kind: TaskQueueType) -> i32 {
    match kind {
        TaskQueueType::Unspecified => TaskQueueType::Workflow.into(),
        kind => kind.into(),
    }
}

fn rate_in(config: &TaskQueueConfig) -> Option<f64> {
    let limit = config.queue_rate_limit.as_ref()?.rate_limit?;
    Some(limit.requests_per_second.into())
}

impl QueueSettings {
    pub fn get(&self, queue: &str, kind: TaskQueueType) -> Option<&TaskQueueConfig> {
        let Proto(config) = self.0.get(queue)?.get(&type_number(kind))?;
        Some(config)
    }

    pub fn rate_per_s(&self, queue: &str, kind: TaskQueueType) -> Option<f64> {
        rate_in(self.get(queue, kind)?)
    }

    pub fn weight(&self, queue: &str, kind: TaskQueueType, fairness_key: &str) -> Option<f32> {
        self.get(queue, kind)?
            .fairness_weight_overrides
            .get(fairness_key)
            .copied()
    }

    /// Applies a request that [`check_queue_update`] has accepted. After an error, discard the settings.
    pub fn update(&mut self, request: &UpdateTaskQueueConfigRequest, now_ms: u64) -> ApiResult<()> {
        let types = self.0.entry(request.task_queue.clone()).or_default();
        let kind = type_number(request.task_queue_type());
        let Proto(config) = types.entry(kind).or_default();
        if let Some(update) = &request.update_queue_rate_limit {
            let metadata = ConfigMetadata {
                reason: update.reason.clone(),
                update_identity: request.identity.clone(),
                update_time: timestamp(now_ms),
            };
            config.queue_rate_limit = Some(RateLimitConfig {
                rate_limit: update.rate_limit,
                metadata: Some(metadata),
            });
        }

        let weights = &mut config.fairness_weight_overrides;
        weights.retain(|key, _| !request.unset_fairness_weight_overrides.contains(key));
        weights.extend(request.set_fairness_weight_overrides.clone());
        check_weight_count(weights.len())?;
        if self.size_bytes() > MAX_SETTINGS_BYTES {
            // Make room by removing the entries that only record who has removed a limit.
            self.0.retain(|_, types| {
                types.retain(|_, config| {
                    rate_in(config).is_some() || !config.fairness_weight_overrides.is_empty()
                });
                !types.is_empty()
            });
        }

        let bytes = self.size_bytes();
        require!(
            bytes <= MAX_SETTINGS_BYTES,
            "the settings of the namespace's task queues would have {bytes} bytes, over the limit of \
             {MAX_SETTINGS_BYTES}. Nothing was changed: remove unused rate limits or weights"
        )
    }

    fn size_bytes(&self) -> usize {
        let mut size_bytes = 0;
        for (name, types) in &self.0 {
            for config in types.values() {
                size_bytes += name.len() + config.encoded_len() + ENTRY_OVERHEAD_BYTES;
            }
        }
        size_bytes
    }
}

fn check_weight_count(count: usize) -> ApiResult<()> {
    require!(
        count <= MAX_WEIGHTS,
        "too many fairness weight overrides: got {count}, maximum {MAX_WEIGHTS}"
    )
}

pub fn check_queue_update(request: &UpdateTaskQueueConfigRequest) -> ApiResult<()> {
    checks::id("TaskQueue", &request.task_queue)?;
    checks::length("Identity", &request.identity)?;
    if let Some(update) = &request.update_queue_rate_limit {
        checks::length("Reason", &update.reason)?;
        if let Some(limit) = update.rate_limit {
            let is_allowed = request.task_queue_type() > TaskQueueType::Workflow;
            require!(
                is_allowed,
                "Setting rate limit on workflow task queues is not allowed."
            )?;
            let is_valid = (0.0..=f32::MAX).contains(&limit.requests_per_second);
            require!(
                is_valid,
                "RequestsPerSecond for UpdateQueueRateLimit rate limit must be non-negative."
            )?;
        }
    }

    if let Some(update) = &request.update_fairness_key_rate_limit_default
        && update.rate_limit.is_some()
    {
        return Err(ApiError::unimplemented("rate limits for fairness keys"));
    }
    if let Some(update) = &request.update_queue_concurrency_limit
        && update.concurrency_limit.is_some()
    {
        return Err(ApiError::unimplemented(
            "concurrency limits for task queues",
        ));
    }

    let set = &request.set_fairness_weight_overrides;
    let unset = &request.unset_fairness_weight_overrides;
    check_weight_count(set.len() + unset.len())?;

    // Sorted, so that the same request always gets the same error.
    let set = BTreeMap::from_iter(set);
    for key in set.keys().copied().chain(unset) {
        require!(
            !key.is_empty(),
            "fairness weight override key must not be empty"
        )?;
        checks::fairness_key(key)?;
    }

    for (key, weight) in set {
        require!(
            *weight > 0.0,
            "invalid fairness weight for key {key:?}: must be greater than zero"
        )?;
        let is_unset = unset.contains(key);
        require!(
            !is_unset,
            "fairness weight override key {key:?} present in both set and unset lists"
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_with_several_invalid_keys_always_gets_the_same_error() {
        // Each map has its own iteration order.
        for _ in 0..64 {
            let request = UpdateTaskQueueConfigRequest {
                task_queue: "queue".to_owned(),
                set_fairness_weight_overrides: [(String::new(), 1.0), ("k".repeat(65), 1.0)].into(),
                ..Default::default()
            };
            let error = check_queue_update(&request).unwrap_err();
            assert_eq!(
                error.message,
                "fairness weight override key must not be empty"
            );
        }
    }

    #[test]
    fn only_settings_that_are_in_use_count_towards_the_size_limit() {
        let request = |number: usize, weights: &[(String, f32)]| UpdateTaskQueueConfigRequest {
            task_queue: format!("{number:1000}"),
            set_fairness_weight_overrides: weights.iter().cloned().collect(),
            ..Default::default()
        };
        let mut settings = QueueSettings::default();
        let weights = [("a".to_owned(), 2.0)];
        settings.update(&request(0, &weights), 0).unwrap();
        (1..500)
            .try_for_each(|number| settings.update(&request(number, &[]), 0))
            .unwrap();
        assert_eq!(
            settings.weight(&request(0, &[]).task_queue, TaskQueueType::Workflow, "a"),
            Some(2.0)
        );
        assert!((1..500).any(|number| settings.update(&request(number, &weights), 0).is_err()));
    }
}
