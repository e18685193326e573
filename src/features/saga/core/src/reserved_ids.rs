//! The ids that nodes choose for sagas. They are predictable, so clients must not start sagas with such ids.
//! Otherwise, one user could prevent the sagas of another from starting.
//!
//! | saga | id |
//! | --- | --- |
//! | run of a schedule | `nightly@2026-12-27T02:00:00Z` |
//! | triggered run | `nightly@2026-12-27T09:30:12.345Z` |
//! | run whose first id was in use | `nightly@2026-12-27T02:00:00Z~` |
//! | child saga | `trip-17/child-2-66351a2b3c4d5` |

use super::{KeyScope, SagaState, check_id, check_name};
use kvorum_definitions::saga::CHILD_ID_SEPARATOR;
use kvorum_types::{Error, Result};

impl SagaState {
    /// Returns the id of the child that the saga `id` has started in a step. It contains the fencing token, because the
    /// step may be started again, and because a later saga may have the same id as the parent.
    pub fn child_id(&self, id: &str, step: usize, fence: u64) -> String {
        if self.key_scope == KeyScope::Prerelease {
            return format!("{id}/{:011x}/{step}/{fence}", self.created_ms);
        }
        format!("{id}{CHILD_ID_SEPARATOR}{step}-{fence:013x}")
    }
}

/// Returns the id of the parent, if `id` has the form of [`SagaState::child_id`].
pub(super) fn parent_id(id: &str) -> Option<&str> {
    let (parent, suffix) = id.rsplit_once(CHILD_ID_SEPARATOR)?;
    let (step, fence) = suffix.split_once('-')?;
    let is_step = (1..=3).contains(&step.len()) && step.bytes().all(|byte| byte.is_ascii_digit());
    let is_fence =
        (13..=16).contains(&fence.len()) && fence.bytes().all(|byte| byte.is_ascii_hexdigit());
    (is_step && is_fence).then_some(parent)
}

/// Checks that a client may start a saga with this id.
///
/// # Errors
///
/// `Invalid` if the id is malformed, or has the form of the ids of scheduled runs or child sagas.
pub fn check_not_reserved(id: &str) -> Result<()> {
    check_id(id)?;
    let reserved_for = match id {
        _ if is_run_id(id) => "the runs of schedules",
        _ if parent_id(id).is_some() => "child sagas",
        _ => return Ok(()),
    };
    Err(Error::invalid(format!(
        "the saga id {id:?} has a form that is reserved for {reserved_for}, and nothing was started; use another id"
    )))
}

fn is_run_id(id: &str) -> bool {
    let Some((name, time)) = id.split_once('@') else {
        return false;
    };
    // Replace all digits by 0, to compare the time with the two formats.
    let shape = time
        .trim_end_matches('~')
        .replace(|c: char| c.is_ascii_digit(), "0");
    matches!(
        shape.as_str(),
        "0000-00-00T00:00:00Z" | "0000-00-00T00:00:00.000Z"
    ) && check_name("the schedule", name).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_ids_that_nodes_choose_are_reserved() {
        let child_id = |parent| SagaState::default().child_id(parent, 2, 7);
        let run = "nightly@2026-12-27T02:00:00Z";
        for id in [
            run,
            "a@2026-12-27T09:30:12.345Z~~",
            &child_id("a/b"),
            &child_id(run),
        ] {
            assert!(
                check_not_reserved(id).is_err_and(|error| error.message.contains("reserved")),
                "{id}"
            );
        }
        for id in [
            "ada@example.org",
            "report@2026-12-27",
            "order/2026/12/27",
            "trip-17",
            "a/b@2026-12-27T02:00:00Z",
        ] {
            assert_eq!(check_not_reserved(id), Ok(()));
        }
    }
}
