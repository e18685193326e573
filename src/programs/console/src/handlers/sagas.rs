//! Searches, shows and controls sagas.
//!
//! The *pivot* is the step after which a saga can no longer be compensated. The *position* of a saga is its start time
//! and its ID, and orders the pages of a search.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::tuning::SAGA_SEARCH_TIMEOUT;
use kvorum_access::AccessLevel::{Admin, Read, Write};
use kvorum_access::{GrantScope, Permissions};
use kvorum_gateway::AdmittedCall;
use kvorum_protocol::v1;
use kvorum_registration::console::ApiRequest;
use kvorum_registration::console::text::{non_empty, non_zero, payload_json};
use kvorum_routing::calls::saga_list::SagaList;
use kvorum_types::{Error, Result};

const ACTIONS: [&str; 6] = ["retry", "resolve", "resume", "pause", "cancel", "terminate"];

/// The newest sagas that match a filter, by their start times and IDs.
pub struct NewestSagas {
    pub sagas: BTreeMap<(u64, String), v1::SagaView>,
    /// Whether there are older ones.
    pub has_more: bool,
    /// Whether the search ran out of time.
    pub is_partial: bool,
}

impl NewestSagas {
    /// Finds up to `limit` sagas that the caller may read, and that are older than the saga at the position `before`.
    pub async fn find(
        caller: &AdmittedCall,
        mut filter: v1::SagaFilter,
        before: Option<(u64, String)>,
        limit: usize,
    ) -> Result<Self> {
        filter.to_unix_ms = before
            .as_ref()
            .map(|(unix_ms, _)| unix_ms.saturating_add(1));
        let lists = lists(caller, &filter).await?;

        let mut newest = Self {
            sagas: BTreeMap::new(),
            has_more: false,
            is_partial: false,
        };
        let search = async {
            for mut list in lists {
                while let Some(saga) = list.next().await? {
                    let position = (saga.created_unix_ms, saga.id.clone());
                    let is_older = before.as_ref().is_none_or(|before| position < *before);
                    let has_attributes = filter
                        .attributes
                        .iter()
                        .all(|(name, value)| saga.attributes.get(name) == Some(value));
                    if is_older && has_attributes {
                        newest.sagas.insert(position, saga);
                    }

                    // Once the page is full, sagas that are older than all on it no longer matter.
                    if newest.sagas.len() > limit
                        && let Some(((unix_ms, _), _)) = newest.sagas.pop_first()
                    {
                        newest.has_more = true;
                        list.skip_older_than(unix_ms);
                    }
                }
            }
            Ok::<_, Error>(())
        };
        match tokio::time::timeout(SAGA_SEARCH_TIMEOUT, search).await {
            Ok(searched) => searched?,
            Err(_) => newest.is_partial = true,
        }
        Ok(newest)
    }
}

/// Returns the lists to search. A user who may not read all sagas must list them by name, and can't filter
/// them by attributes.
async fn lists(caller: &AdmittedCall, filter: &v1::SagaFilter) -> Result<Vec<SagaList>> {
    let client = caller.client().await?;
    if caller.user.permissions.allows_all(Read, GrantScope::Saga) {
        return Ok(vec![client.connection().sagas(filter.clone())]);
    }

    let names: BTreeSet<String> = match non_empty(&filter.name) {
        Some(name) => [name.to_owned()].into(),
        None => client
            .connection()
            .saga_definitions("")
            .await?
            .into_iter()
            .map(|definition| definition.name)
            .collect(),
    };
    let by_name = |name| {
        client.connection().sagas(v1::SagaFilter {
            name,
            attributes: Default::default(),
            ..filter.clone()
        })
    };
    Ok(names.into_iter().map(by_name).collect())
}

fn parse_filter(request: &ApiRequest) -> Result<v1::SagaFilter> {
    let mut filter = v1::SagaFilter {
        status: request.text("status").to_owned(),
        name: request.text("name").to_owned(),
        id_contains: request.text("search").to_owned(),
        ..Default::default()
    };
    if let Some(text) = non_empty(request.text("attribute")) {
        let Some((name, value)) = text.split_once('=') else {
            return Err(Error::invalid(format!(
                "invalid attribute {text:?}: give NAME=VALUE"
            )));
        };
        filter.attributes.insert(name.to_owned(), value.to_owned());
    }
    Ok(filter)
}

/// Parses the start time and the ID of the last saga of the previous page.
fn parse_page(text: &str) -> Result<(u64, String)> {
    let position = text
        .split_once(':')
        .and_then(|(unix_ms, id)| Some((unix_ms.parse().ok()?, id.to_owned())));
    position.ok_or_else(|| {
        Error::invalid(format!(
            "invalid page {text:?}: give `next_page` of the last reply"
        ))
    })
}

pub async fn list(request: &ApiRequest) -> Result<Value> {
    let limit = request.number("limit", 1..=200, 50)? as usize;
    let before = non_empty(request.text("page"))
        .map(parse_page)
        .transpose()?;
    let newest = NewestSagas::find(&request.caller, parse_filter(request)?, before, limit).await?;
    // The next page continues before the oldest saga of this one.
    let oldest = if newest.has_more {
        newest.sagas.keys().next()
    } else {
        None
    };
    Ok(json!({
        "sagas": newest.sagas.values().rev().map(summary_json).collect::<Value>(),
        "is_partial": newest.is_partial,
        "next_page": oldest.map(|(unix_ms, id)| format!("{unix_ms}:{id}")),
    }))
}

fn summary_json(saga: &v1::SagaView) -> Value {
    json!({
        "id": saga.id,
        "name": saga.name,
        "version": saga.version,
        "status": saga.status,
        "reason": non_empty(&saga.reason),
        "started_unix_ms": saga.created_unix_ms,
        "closed_unix_ms": non_zero(saga.closed_unix_ms),
        "active_steps": saga.active_steps,
        "attributes": saga.attributes,
        "parent": non_empty(&saga.parent),
    })
}

fn task_json(task: &v1::SagaTaskView) -> Value {
    json!({
        "status": task.status,
        "attempts": task.attempts,
        "worker": non_empty(&task.worker),
        "error": task.failure.as_ref().map(|failure| &failure.message),
        "due_unix_ms": non_zero(task.due_unix_ms),
        "is_outcome_unknown": task.outcome_unknown,
    })
}

fn step_json(step: &v1::SagaStepView) -> Value {
    json!({
        "name": step.name,
        "kind": step.step_type,
        "stage": step.stage,
        "is_pivot": step.is_pivot,
        "action": step.action.as_ref().map(task_json),
        "compensation": step.compensation.as_ref().map(task_json),
        "check": step.check.as_ref().map(task_json),
        "output": step.output.as_ref().map(|output| payload_json(output, usize::MAX)),
    })
}

fn has_status(task: &Option<v1::SagaTaskView>, status: &str) -> bool {
    task.as_ref().is_some_and(|task| task.status == status)
}

fn is_past_pivot(saga: &v1::SagaView) -> bool {
    saga.steps
        .iter()
        .any(|step| step.is_pivot && has_status(&step.action, "done"))
}

/// A statement about a step with which an operator can unblock a saga.
#[derive(Serialize, PartialEq, Debug)]
struct Resolution<'a> {
    step: &'a str,
    /// `action` or `compensation`.
    task: &'static str,
    is_done: bool,
}

/// Returns the resolutions that fit the saga's state.
fn resolutions<'a>(saga: &'a v1::SagaView) -> Vec<Resolution<'a>> {
    if saga.status != "paused" {
        return Vec::new();
    }
    let resolution = |step: &'a v1::SagaStepView, task, is_done| Resolution {
        step: &step.name,
        task,
        is_done,
    };

    // A pivot with an unknown outcome can be resolved either way, except while a worker is checking it.
    if let Some(pivot) = saga.steps.iter().find(|step| step.is_pivot)
        && has_status(&pivot.action, "failed")
        && pivot
            .action
            .as_ref()
            .is_some_and(|task| task.outcome_unknown)
    {
        if has_status(&pivot.check, "running") {
            return Vec::new();
        }
        return vec![
            resolution(pivot, "action", true),
            resolution(pivot, "action", false),
        ];
    }

    // Compensations and the steps after the pivot must succeed, so they can only be declared done. While a saga is
    // being compensated, its failed actions no longer block it.
    let mut resolutions = Vec::new();
    for step in &saga.steps {
        if has_status(&step.compensation, "failed") {
            resolutions.push(resolution(step, "compensation", true));
        }
    }
    if resolutions.is_empty() && is_past_pivot(saga) {
        for step in &saga.steps {
            if has_status(&step.action, "failed") {
                resolutions.push(resolution(step, "action", true));
            }
        }
    }
    resolutions
}

/// Returns the actions that fit the saga's state, and that the caller may use.
fn offered_actions(saga: &v1::SagaView, permissions: &Permissions) -> Vec<&'static str> {
    if saga.closed_unix_ms != 0 {
        return Vec::new();
    }

    let is_paused = saga.status == "paused";
    let any_task_is = |status| {
        saga.steps
            .iter()
            .flat_map(|step| [&step.action, &step.compensation, &step.check])
            .any(|task| has_status(task, status))
    };
    // A failed task blocks the saga until it is retried or resolved. The cluster refuses to resume such a saga.
    let is_blocked = !resolutions(saga).is_empty();
    let fits = |action: &str| match action {
        "retry" => is_blocked || any_task_is("backoff"),
        "resolve" => is_blocked,
        "resume" => is_paused && !is_blocked,
        "pause" => !is_paused,
        "cancel" => !is_past_pivot(saga) && saga.status != "compensating",
        _ => true,
    };

    let is_allowed = |action: &str| {
        let level = if action == "cancel" { Write } else { Admin };
        permissions.allows(level, GrantScope::Saga, &saga.name)
    };
    ACTIONS
        .into_iter()
        .filter(|action| fits(action) && is_allowed(action))
        .collect()
}

pub async fn get(request: &ApiRequest) -> Result<Value> {
    let id = request.text("id");
    let client = request.caller.client().await?;
    let saga = client.connection().saga(id).await?;
    let (history, next) = client
        .connection()
        .saga_history(id, request.number("history_from", 0..=u64::MAX, 0)?)
        .await?;
    let entry = |entry: &v1::SagaHistoryEntry| {
        json!({
            "number": entry.number,
            "unix_ms": entry.at_unix_ms,
            "event": entry.event,
            "step": non_empty(&entry.step),
            "task": non_empty(&entry.kind),
            "attempt": non_zero(entry.attempt.into()),
            "detail": non_empty(&entry.detail),
        })
    };
    Ok(json!({
        "saga": summary_json(&saga),
        "now_unix_ms": saga.now_unix_ms,
        "input": payload_json(saga.input.as_deref().unwrap_or_default(), usize::MAX),
        "steps": saga.steps.iter().map(step_json).collect::<Value>(),
        "history": history.iter().map(entry).collect::<Value>(),
        "history_next": next,
        "actions": offered_actions(&saga, &request.caller.user.permissions),
        "resolutions": resolutions(&saga),
    }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SagaActionBody {
    id: String,
    action: String,
    #[serde(default)]
    reason: String,
    step: Option<String>,
    is_done: Option<bool>,
}

impl SagaActionBody {
    fn into_control(self) -> Result<v1::SagaControl> {
        let action = self.action;
        if !ACTIONS.contains(&action.as_str()) {
            return Err(Error::invalid(format!(
                "unknown action {action:?}; expected one of: {}",
                ACTIONS.join(", ")
            )));
        }

        // A default for `is_done` would decide whether the saga is compensated.
        if action == "resolve" && (self.step.is_none() || self.is_done.is_none()) {
            return Err(Error::invalid(
                "the action \"resolve\" needs the fields `step` and `is_done`. Nothing was done: add them",
            ));
        }
        if action != "resolve" && (self.step.is_some() || self.is_done.is_some()) {
            return Err(Error::invalid(format!(
                "the action {action:?} doesn't use the fields `step` and `is_done`. Nothing was done: remove them"
            )));
        }

        Ok(v1::SagaControl {
            id: self.id,
            action,
            reason: self.reason,
            step: self.step.unwrap_or_default(),
            is_done: self.is_done.unwrap_or_default(),
            ..Default::default()
        })
    }
}

pub async fn control(request: &ApiRequest) -> Result<Value> {
    let control = request.json::<SagaActionBody>()?.into_control()?;
    let mut target = format!("{} {}", control.action, control.id);
    if control.action == "resolve" {
        let outcome = if control.is_done { "done" } else { "not done" };
        target += &format!(": {} is {outcome}", control.step);
    }

    let client = request.caller.client().await?;
    let send = async {
        let reply = client.connection().send_control(control).await?;
        Ok(json!({ "changed": !reply.no_change }))
    };
    request
        .audited(GrantScope::Saga, ("console.saga", &target), Box::pin(send))
        .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_access::Grant;

    #[test]
    fn actions_depend_on_the_state_and_on_the_grants() {
        let step = |is_pivot, status: &str| v1::SagaStepView {
            is_pivot,
            action: Some(v1::SagaTaskView {
                status: status.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let saga = |status: &str, steps| v1::SagaView {
            name: "trip".into(),
            status: status.into(),
            steps,
            ..Default::default()
        };
        let with = |level| {
            Permissions::new(vec![
                Grant::new(level, GrantScope::Saga, "trip".into()).unwrap(),
            ])
        };
        let running = saga("running", vec![step(true, "running")]);
        assert_eq!(
            offered_actions(&running, &with(Admin)),
            ["pause", "cancel", "terminate"]
        );
        assert_eq!(offered_actions(&running, &with(Write)), ["cancel"]);
        assert!(offered_actions(&running, &with(Read)).is_empty());
        let failed = saga("paused", vec![step(true, "done"), step(false, "failed")]);
        assert_eq!(
            offered_actions(&failed, &with(Admin)),
            ["retry", "resolve", "terminate"]
        );
        let paused_while_compensating = saga("paused", vec![step(false, "failed")]);
        let offered = offered_actions(&paused_while_compensating, &with(Admin));
        assert!(offered.contains(&"resume") && !offered.contains(&"retry"));
        assert!(offered_actions(&failed, &with(Write)).is_empty());
        assert!(
            offered_actions(
                &v1::SagaView {
                    closed_unix_ms: 1,
                    ..failed
                },
                &with(Admin)
            )
            .is_empty()
        );
    }

    #[test]
    fn resolve_needs_a_step_and_an_outcome_and_other_actions_accept_neither() {
        let parse = |action: &str, step: Option<&str>, is_done: Option<bool>| {
            let body = json!({ "id": "a", "action": action, "step": step, "is_done": is_done });
            serde_json::from_value::<SagaActionBody>(body)
                .unwrap()
                .into_control()
        };
        for action in ACTIONS {
            assert_eq!(
                parse(action, Some("pay"), Some(false)).is_ok(),
                action == "resolve"
            );
            assert_eq!(parse(action, None, None).is_ok(), action != "resolve");
            assert!(parse(action, Some("pay"), None).is_err());
            assert!(parse(action, None, Some(true)).is_err());
        }
    }
}
