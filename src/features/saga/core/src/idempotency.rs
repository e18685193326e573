//! The idempotency keys of tasks.
//!
//! After a restore, sagas repeat the steps that followed the backup, and must repeat them with the same keys. So the key
//! of a saga that a node starts contains no start time and no fencing token, which differ in a repetition:
//!
//! | saga | key of the step `charge` |
//! | --- | --- |
//! | started by a client | `order-1/19b8f2c1a40-0/charge/action` |
//! | run of a schedule | `nightly@2026-12-27T02:00:00Z/charge/action` |
//! | first child of the step `pay` | `order-1/19b8f2c1a40-0/pay/action/child-1/charge/action` |

use serde::{Deserialize, Serialize};

use super::{SagaState, TaskKind};

/// What tells the idempotency keys of a saga apart from those of all other sagas.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum KeyScope {
    /// The saga's id and its start time, because a client may use the id again for a later saga.
    #[default]
    StartTime,
    /// A prefix that no other saga has.
    Prefix(String),
    /// The saga's id alone. Only a saga from a backup of a build before the first release has this scope.
    Prerelease,
}

impl SagaState {
    /// Returns the key that all attempts at a task have. `name` is the name of the step with the index `step`.
    pub fn idempotency_key(&self, id: &str, step: usize, name: &str, kind: TaskKind) -> String {
        let generation = self.steps.get(step).map_or(0, |step| step.generation);
        let kind = kind.name();
        let prefix = match &self.key_scope {
            KeyScope::StartTime => {
                return format!("{id}/{:x}-{generation}/{name}/{kind}", self.created_ms);
            }
            KeyScope::Prefix(prefix) => prefix,
            KeyScope::Prerelease => id,
        };
        match generation {
            0 => format!("{prefix}/{name}/{kind}"),
            _ => format!("{prefix}/{generation}/{name}/{kind}"),
        }
    }

    /// Returns the [prefix](KeyScope::Prefix) for the child saga that a step has started last. Each child of a step has its own,
    /// because an earlier one may have undone its work.
    pub fn child_key_prefix(&self, id: &str, step: usize, name: &str) -> String {
        if let (KeyScope::Prerelease, Some(state)) = (&self.key_scope, self.steps.get(step)) {
            return self.child_id(id, step, state.action.fence);
        }
        let action = self.idempotency_key(id, step, name, TaskKind::Action);
        let number = self.started_children.get(&step).unwrap_or(&0);
        format!("{action}/child-{number}")
    }
}
