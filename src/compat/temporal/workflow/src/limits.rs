//! The limits of workflows. Unless a comment says otherwise, they are Temporal's defaults.

use std::collections::BTreeMap;

use crate::error::{ApiError, ApiResult};

const MIB: usize = 1024 * 1024;

/// The maximum size of a request.
pub const MAX_REQUEST_BYTES: usize = 4 * MIB;
/// The maximum size of an input, a result, a memo, or the details of a heartbeat.
pub const MAX_PAYLOAD_BYTES: usize = 2 * MIB;
/// The maximum length of an id or a name.
pub const MAX_ID_BYTES: usize = 1_000;
/// The maximum number of undelivered signals, cancel requests and starts of children. Temporal allows 2,000 of each.
pub const MAX_OUTBOX: usize = 6_000;
/// The maximum number of pending timers. Temporal has no such limit. kvorum needs one, because one transaction
/// deletes all timers when the run closes.
pub const MAX_PENDING_TIMERS: usize = 10_000;
/// The maximum number of events that arrive during a workflow task. With more, the task fails. Temporal allows
/// only 100.
pub const MAX_BUFFERED_EVENTS: usize = 5_000;
/// The maximum size of the events that arrive during a workflow task.
pub const MAX_BUFFERED_BYTES: usize = 2 * MIB;
/// The maximum size of the events that a reset copies. Temporal doesn't copy them, and has no such limit.
pub const MAX_RESET_BYTES: usize = 12 * MIB;
/// The maximum size of the failure of an activity's earlier attempt. A larger failure is shortened.
pub const MAX_LAST_FAILURE_BYTES: usize = 4 * 1024;

/// The maximum size of the headers of a Nexus operation.
pub const MAX_NEXUS_HEADER_BYTES: usize = 8 * 1024;
/// The maximum length of the token that a handler returns for an asynchronous operation.
pub const MAX_OPERATION_TOKEN_BYTES: usize = 4 * 1024;
/// The maximum number of completion callbacks of a run.
pub const MAX_CALLBACKS: usize = 2_000;
/// The maximum size of a callback with its links. Temporal limits the parts separately.
pub const MAX_CALLBACK_BYTES: usize = 48 * 1024;
/// The maximum total size of a run's callbacks. Temporal has a limit for the whole state of a run.
pub const MAX_CALLBACKS_BYTES: usize = MIB;
/// The maximum number of links in a request.
pub const MAX_LINKS: usize = 10;
/// The maximum size of a link.
pub const MAX_LINK_BYTES: usize = 4_000;

/// The default timeout of a workflow task.
pub const DEFAULT_TASK_TIMEOUT_MS: u64 = 10_000;
/// The maximum timeout of a workflow task.
pub const MAX_TASK_TIMEOUT_MS: u64 = 120_000;
/// The minimum time from the start of a run to the first task of its successor. It slows down endless loops.
pub const MIN_RUN_MS: u64 = 1_000;
/// The maximum total size of the heartbeat details of a run's activities, and of its waiting updates. Temporal has a similar
/// limit for the whole state of a run.
pub const MAX_PENDING_BYTES: usize = 8 * MIB;

/// The keys in the data of a namespace that set limits begin with one of these. After `kvorum.`, they have the names of
/// Temporal's dynamic configuration.
const LIMIT_PREFIXES: [&str; 3] = ["kvorum.limit.", "kvorum.history.", "kvorum.component."];

macro_rules! workflow_limits {
    ($($(#[$doc:meta])* $field:ident: $key:literal, $default:expr, $max:expr;)*) => {
        /// The limits that a namespace can change.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub struct WorkflowLimits {
            $($(#[$doc])* pub $field: usize,)*
        }

        impl Default for WorkflowLimits {
            fn default() -> Self {
                Self { $($field: $default,)* }
            }
        }

        impl WorkflowLimits {
            const KEYS: &[&str] = &[$($key,)*];

            /// Returns the limit with a key, and its largest permitted value.
            fn field(&mut self, key: &str) -> Option<(&mut usize, usize)> {
                match key {
                    $($key => Some((&mut self.$field, $max)),)*
                    _ => None,
                }
            }
        }
    };
}

// The key, the default and the maximum. There are maxima because one transaction deletes all rows of a closing run.
workflow_limits! {
    /// A run with more events is terminated.
    events: "kvorum.limit.historyCount.error", 50 * 1024, 200 * 1024;
    /// A run with a larger history is terminated.
    history_bytes: "kvorum.limit.historySize.error", 50 * MIB, 200 * MIB;
    /// The number of events at which workflow tasks begin to suggest continue-as-new.
    suggested_events: "kvorum.limit.historyCount.suggestContinueAsNew", 4 * 1024, 200 * 1024;
    /// The size of the history at which workflow tasks begin to suggest continue-as-new.
    suggested_history_bytes: "kvorum.limit.historySize.suggestContinueAsNew", 4 * MIB, 200 * MIB;
    pending_activities: "kvorum.limit.numPendingActivities.error", 2_000, 4_000;
    pending_children: "kvorum.limit.numPendingChildExecutions.error", 2_000, 4_000;
    pending_nexus_operations: "kvorum.component.nexusoperations.limit.operation.concurrency", 30, 1_000;
    signals: "kvorum.history.maximumSignalsPerExecution", 10_000, 20_000;
    updates: "kvorum.history.maxTotalUpdates", 2_000, 5_000;
    pending_updates: "kvorum.history.maxInFlightUpdates", 10, 1_000;
}

impl WorkflowLimits {
    /// Returns the limits in the data of a namespace. An empty value stands for the default.
    pub fn parse(data: &BTreeMap<String, String>) -> ApiResult<Self> {
        let mut limits = Self::default();
        let is_limit = |key: &str| LIMIT_PREFIXES.iter().any(|prefix| key.starts_with(prefix));
        for (key, text) in data
            .iter()
            .filter(|(key, text)| is_limit(key) && !text.is_empty())
        {
            let invalid =
                |reason: String| ApiError::invalid(format!("{reason}. Nothing was changed"));
            let (limit, max) = limits.field(key).ok_or_else(|| {
                invalid(format!(
                    "unknown limit {key:.100}; expected one of: {}",
                    Self::KEYS.join(", ")
                ))
            })?;
            match text.parse::<usize>() {
                Ok(value) if (1..=max).contains(&value) => *limit = value,
                _ => {
                    return Err(invalid(format!(
                        "{key} must be a number from 1 to {max}, or empty for the default, but is {text:.100}"
                    )));
                }
            }
        }
        Ok(limits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_limits_with_permitted_values_are_accepted() {
        let parse = |key: &str, text: &str| {
            WorkflowLimits::parse(&[(key.to_owned(), text.to_owned())].into())
        };
        let key = "kvorum.history.maxInFlightUpdates";
        assert_eq!(parse(key, "1000").unwrap().pending_updates, 1_000);
        for (key, text) in [(key, ""), ("team", "x")] {
            assert_eq!(parse(key, text).unwrap(), WorkflowLimits::default());
        }
        for (key, text) in [
            (key, "1001"),
            (key, "0"),
            (key, "ten"),
            ("kvorum.limit.typo", "1"),
        ] {
            assert!(parse(key, text).unwrap_err().message.contains(key));
        }
    }
}
