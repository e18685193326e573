//! Failpoints for tests. A release build has none.
//!
//! - `KVORUM_FAILPOINT=NAME:N` aborts the process at a marker; see [`reached`].
//! - `KVORUM_DELAY=primary:MS:PERCENT` delays randomly chosen commands of transactions; see [`delay`].
//! - `KVORUM_IGNORE_REMOVALS=1` makes the node miss the messages that its replicas were removed from their groups.
//! - `KVORUM_PANIC_KEY=SUFFIX` panics in each command that writes a key with this suffix; see [`after_evaluation`].

use std::sync::OnceLock;
use std::time::Duration;

use kvorum_platform::{HAS_FAILPOINTS, reached};
use kvorum_two_phase_commit::TxnAction;
use kvorum_types::{Operation, TxnCommand};

/// Aborts the process if the failpoint of `action` is selected. Transaction coordinators and recoveries must
/// call this function before they execute an action.
pub fn before(action: &TxnAction) {
    let name = match action {
        TxnAction::Send { command, .. } => match command {
            TxnCommand::Commit { .. } => "commit",
            TxnCommand::Prepare { .. } => "prepare",
            TxnCommand::Decide { .. } => "decide",
            TxnCommand::Abort { .. } => "abort",
            TxnCommand::WriteRollbackMarker { .. } => "write-marker",
            TxnCommand::ResolveLocks { .. } => "resolve-locks",
            TxnCommand::Forget { .. } => "forget",
            TxnCommand::CommitPrimary { .. } => "commit-primary",
        },
        TxnAction::Acknowledge(_) => "acknowledge",
        TxnAction::Done => "ended",
        TxnAction::QueryStatus { .. } | TxnAction::QueryLock { .. } => return,
    };
    reached(name);
}

pub fn ignores_removals() -> bool {
    HAS_FAILPOINTS && std::env::var_os("KVORUM_IGNORE_REMOVALS").is_some()
}

/// Panics if an operation writes the selected key. The leader calls this when it has computed the rows of a command,
/// to simulate a bug in its evaluation.
pub fn after_evaluation(operation: &Operation) {
    static SUFFIX: OnceLock<Option<String>> = OnceLock::new();
    if HAS_FAILPOINTS
        && let Some(suffix) = SUFFIX.get_or_init(|| std::env::var("KVORUM_PANIC_KEY").ok())
    {
        let is_selected = operation
            .written_keys()
            .iter()
            .any(|key| key.ends_with(suffix.as_bytes()));
        assert!(
            !is_selected,
            "a command has reached the failpoint KVORUM_PANIC_KEY"
        );
    }
}

/// Returns the delay to inject before an action, to simulate a process that is paused between two messages.
///
/// `KVORUM_DELAY=primary:4500:5` applies to transactions over several shards. Of the commands that lock or
/// commit the primary key, 5 % are delayed by 4.5 s. No other action can be delayed.
pub fn delay(action: &TxnAction) -> Option<Duration> {
    let delay = delay_for(action)?;
    rand::random_bool(delay.probability).then_some(delay.duration)
}

/// Returns whether [`delay`] can select an action. Such an action must not share a call with others.
pub fn may_delay(action: &TxnAction) -> bool {
    delay_for(action).is_some()
}

#[derive(Clone, Copy)]
struct InjectedDelay {
    duration: Duration,
    probability: f64,
}

fn delay_for(action: &TxnAction) -> Option<InjectedDelay> {
    static DELAY: OnceLock<Option<InjectedDelay>> = OnceLock::new();
    if !HAS_FAILPOINTS || !locks_or_commits_primary(action) {
        return None;
    }
    *DELAY.get_or_init(configured_delay)
}

fn locks_or_commits_primary(action: &TxnAction) -> bool {
    let TxnAction::Send { command, .. } = action else {
        return false;
    };
    match command {
        // Only the prepare for the primary key's shard lists the keys of the transaction.
        TxnCommand::Prepare { listed, .. } => listed.is_some(),
        TxnCommand::CommitPrimary { .. } => true,
        _ => false,
    }
}

/// Parses `KVORUM_DELAY`. Returns `None` if it is missing or malformed.
fn configured_delay() -> Option<InjectedDelay> {
    let text = std::env::var("KVORUM_DELAY").ok()?;
    let (ms, percent) = text.strip_prefix("primary:")?.split_once(':')?;
    let percent: u8 = percent.parse().ok()?;
    Some(InjectedDelay {
        duration: Duration::from_millis(ms.parse().ok()?),
        probability: f64::from(percent.min(100)) / 100.0,
    })
}
