//! The audit log: administrative actions, logins and denied requests, as JSON lines.
//!
//! Old entries are deleted when the files are full. So that no caller can push out the entries of others, there are
//! three files, which are rotated separately:
//!
//! | file | entries | entries over the caller's budget |
//! | --- | --- | --- |
//! | `audit.log` | actions and logins | are counted, and written to `audit-excess.log` |
//! | `audit-denied.log` | denials | are only counted |
//!
//! A *budget* limits the bytes per second that a caller can add to a file. Once a minute, an entry `audit.omitted` has
//! the counts of the entries over budget.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // Simulated nodes have no audit log.

pub(crate) mod budget;
mod files;

use std::borrow::Borrow;

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Instant, SystemTime};

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use self::budget::AuditBudgets;
use self::files::{AuditFile, WriteFailurePolicy};
use crate::caller::{Caller, machine_of};
use crate::tuning::{ALL_ACTIONS, ALL_DENIALS, CALLER_DENIALS, USER_ACTIONS};
use kvorum_types::{Error, ErrorKind, Result, escape_controls};

/// Longer texts are truncated, because callers control their length.
const MAX_TEXT_BYTES: usize = 512;
/// A longer action is not the path of any gRPC method.
const MAX_ACTION_BYTES: usize = 128;

/// The audit log of a node. The default records nothing. Cheap to clone.
#[derive(Clone, Default)]
pub struct AuditLog(Option<Arc<AuditFiles>>);

struct AuditFiles {
    actions: BudgetedFile,
    excess: AuditFile,
    denials: BudgetedFile,
}

struct BudgetedFile {
    file: AuditFile,
    budgets: Arc<Mutex<AuditBudgets>>,
}

impl BudgetedFile {
    fn open(path: &Path, on_failure: WriteFailurePolicy, budgets: AuditBudgets) -> Result<Self> {
        let budgets = Arc::new(Mutex::new(budgets));
        let summary_budgets = budgets.clone();
        let summary = move || {
            let omitted = summary_budgets.lock().summarise(Instant::now());
            if omitted.is_empty() {
                return None;
            }
            let entry = json!({ "time": now(), "action": "audit.omitted", "omitted": omitted });
            Some(to_line(&entry))
        };
        Ok(Self {
            file: AuditFile::open(path, on_failure, summary)?,
            budgets,
        })
    }

    /// Takes the size of `line` from the budgets. If they don't suffice, counts the entry as omitted, and returns false.
    fn take_budget(&self, caller: &str, line: &str) -> bool {
        self.budgets.lock().take(caller, line.len(), Instant::now())
    }
}

impl AuditLog {
    /// Opens or creates the file, and the two files next to it.
    ///
    /// # Errors
    ///
    /// `Invalid` if a file can't be written.
    pub fn open(path: PathBuf) -> Result<Self> {
        use WriteFailurePolicy::{Counted, Logged};

        let action_budgets = AuditBudgets::new(USER_ACTIONS, ALL_ACTIONS);
        let denial_budgets = AuditBudgets::new(CALLER_DENIALS, ALL_DENIALS);
        let no_summary = || None;
        let files = AuditFiles {
            actions: BudgetedFile::open(&path, Logged, action_budgets)?,
            excess: AuditFile::open(&sibling(&path, "-excess"), Counted, no_summary)?,
            denials: BudgetedFile::open(&sibling(&path, "-denied"), Counted, denial_budgets)?,
        };
        Ok(Self(Some(Arc::new(files))))
    }

    /// Runs an administrative action, and returns when its outcome is in the log. If the future is dropped, for
    /// example because the caller disconnects, the outcome is logged as `undetermined`.
    pub fn record<T>(
        &self,
        caller: &Caller,
        (action, target): (&str, &str),
        run: impl Future<Output = Result<T>>,
    ) -> impl Future<Output = Result<T>> {
        self.record_with_late_target(caller, action, OnceLock::from(target.to_owned()), run)
    }

    /// Like [`record`](Self::record), for an action that sets its `target` before it changes anything. If it never does,
    /// nothing is logged.
    pub async fn record_with_late_target<T>(
        &self,
        caller: &Caller,
        action: &str,
        target: impl Borrow<OnceLock<String>>,
        run: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let Some(files) = &self.0 else {
            return run.await;
        };
        let mut unfinished = UnfinishedAction {
            files,
            target: target.borrow(),
            entry: Some(new_entry(caller, action, "")),
        };

        let result = run.await;
        let error = result.as_ref().err();
        // After `Moved`, the client repeats the request on another node, which logs it.
        let is_moved = error.is_some_and(|error| error.kind == ErrorKind::Moved);
        let entry = unfinished.take_entry();
        if !is_moved && let Some(entry) = entry {
            let (on_disk, written) = oneshot::channel();
            files.push_action(entry, error, Some(on_disk));
            // Nothing is sent on this channel. `on_disk` is dropped when the write has ended, which ends this wait.
            let _ = written.await;
        }
        result
    }

    /// Logs that a request was refused, if `error` is `Denied`. Returns the error.
    pub fn denied(&self, caller: &Caller, action: &str, error: Error) -> Error {
        self.denied_for(caller, (action, ""), error)
    }

    /// Like [`denied`](Self::denied), for an action with a target.
    pub fn denied_for(
        &self,
        caller: &Caller,
        (action, target): (&str, &str),
        error: Error,
    ) -> Error {
        if error.kind != ErrorKind::Denied {
            return error;
        }
        metrics::counter!("kvorum_denied_requests_total").increment(1);
        if let Some(files) = &self.0 {
            let line = finish_line(new_entry(caller, action, target), Some(&error));
            let budget_owner = denied_caller(caller, action);
            let is_within_budget = files.denials.take_budget(&budget_owner, &line);
            if is_within_budget {
                files.denials.file.push(line, None);
            }
        }
        error
    }
}

/// Returns the path with a suffix before its extension.
fn sibling(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.file_stem().unwrap_or_default().to_owned();
    name.push(suffix);
    if let Some(extension) = path.extension() {
        name.push(".");
        name.push(extension);
    }
    path.with_file_name(name)
}

/// Returns whose budget a denial uses: the user's, or that of the address if there are no valid credentials.
fn denied_caller(caller: &Caller, action: &str) -> String {
    // The name in a failed login is not verified.
    if action != "login"
        && let Some(user) = caller.principal.name()
    {
        return truncated(user).to_owned();
    }
    match caller.addr {
        Some(addr) => machine_of(addr.ip()).to_string(),
        None => String::new(),
    }
}

fn now() -> String {
    humantime::format_rfc3339_millis(SystemTime::now()).to_string()
}

/// Returns an entry that has no outcome yet.
fn new_entry(caller: &Caller, action: &str, target: &str) -> Value {
    // The action can be the path of a request, which its caller controls.
    let is_plain_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"/._- ".contains(&byte);
    let is_plain = action.len() <= MAX_ACTION_BYTES && action.bytes().all(is_plain_byte);
    json!({
        "time": now(),
        "user": caller.principal.name().map(truncated),
        "from": caller.addr.map(|addr| addr.to_string()),
        "action": if is_plain { action } else { "unknown" },
        "target": truncated(target),
    })
}

/// Adds the outcome to an entry, and returns it as a line of the log.
fn finish_line(mut entry: Value, error: Option<&Error>) -> String {
    entry["outcome"] = error.map_or("ok", |error| error.kind.name()).into();
    if let Some(error) = error {
        entry["reason"] = truncated(&error.message).into();
    }
    to_line(&entry)
}

fn to_line(entry: &Value) -> String {
    format!("{}\n", escape_controls(&entry.to_string()))
}

fn truncated(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_TEXT_BYTES)]
}

/// Logs an action as undetermined if it is dropped before its entry was taken.
struct UnfinishedAction<'a> {
    files: &'a AuditFiles,
    target: &'a OnceLock<String>,
    entry: Option<Value>,
}

impl UnfinishedAction<'_> {
    /// Returns `None` if the entry was already taken, or if the action has not set its target.
    fn take_entry(&mut self) -> Option<Value> {
        let mut entry = self.entry.take()?;
        entry["target"] = truncated(self.target.get()?).into();
        Some(entry)
    }
}

impl Drop for UnfinishedAction<'_> {
    fn drop(&mut self) {
        if let Some(entry) = self.take_entry() {
            let error = Error::undetermined("the caller did not wait for the outcome");
            self.files.push_action(entry, Some(&error), None);
        }
    }
}

impl AuditFiles {
    /// Queues the entry of an action for `audit.log`, or for `audit-excess.log` if it is over the budget.
    fn push_action(
        &self,
        entry: Value,
        error: Option<&Error>,
        on_disk: Option<oneshot::Sender<()>>,
    ) {
        let user = entry["user"].as_str().unwrap_or_default().to_owned();
        let line = finish_line(entry, error);
        let is_within_budget = self.actions.take_budget(&user, &line);
        let file = if is_within_budget {
            &self.actions.file
        } else {
            &self.excess
        };
        file.push(line, on_disk);
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use futures::FutureExt;

    use super::*;
    use crate::caller::Principal;

    #[tokio::test]
    async fn floods_use_only_the_budget_of_their_caller() {
        let dir = tempfile::tempdir().unwrap();
        let log = AuditLog::open(dir.path().join("audit.log")).unwrap();
        let user = |name| Caller {
            principal: Principal::of_account(name),
            addr: None,
        };
        let stranger = Caller {
            principal: Principal::Anonymous,
            addr: Some(([10, 0, 0, 1], 1).into()),
        };
        let long = "x".repeat(10_000);
        for _ in 0..2_000 {
            log.denied(&stranger, &long, Error::denied("no credentials"));
        }
        log.denied(&user("ada"), "put", Error::denied("no grant"));
        let eve = user("eve");
        for _ in 0..4 {
            let actions =
                (0..500).map(|_| log.record(&eve, ("console.put", &long), async { Ok(()) }));
            futures::future::try_join_all(actions).await.unwrap();
        }
        log.record(&user("root"), ("role.create", "shop"), async { Ok(()) })
            .await
            .unwrap();
        let (on_disk, written) = oneshot::channel();
        log.0
            .as_ref()
            .unwrap()
            .denials
            .file
            .push("\n".into(), Some(on_disk));
        let _ = written.await;

        let [actions, excess, denials] = ["audit.log", "audit-excess.log", "audit-denied.log"]
            .map(|name| fs::read_to_string(dir.path().join(name)).unwrap());
        assert!(
            actions.len() < 1030 * 1024
                && actions.contains("role.create")
                && !actions.contains("denied")
        );
        let of_eve = |text: &str| text.matches("console.put").count();
        assert!(
            of_eve(&excess) > 0 && of_eve(&actions) + of_eve(&excess) == 2_000,
            "no action is lost"
        );
        assert!(
            denials.len() < 36 * 1024 && denials.contains("no grant") && !denials.contains("xxx")
        );
    }

    #[tokio::test]
    async fn a_cancelled_action_is_logged_once_it_has_a_target() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let log = AuditLog::open(path.clone()).unwrap();
        for is_authorized in [false, true] {
            let target = OnceLock::new();
            let run = async {
                if is_authorized {
                    target.get_or_init(|| "shop".to_owned());
                }
                std::future::pending::<Result<()>>().await
            };
            assert!(
                log.record_with_late_target(&Caller::THIS_NODE, "first", &target, run)
                    .now_or_never()
                    .is_none()
            );
        }
        log.record(&Caller::THIS_NODE, ("second", "other"), async { Ok(()) })
            .await
            .unwrap();
        let entries: Vec<Value> = fs::read_to_string(path)
            .unwrap()
            .lines()
            .map(|line| line.parse().unwrap())
            .collect();
        let found: Value = entries
            .iter()
            .map(|entry| json!([entry["target"], entry["outcome"]]))
            .collect();
        assert_eq!(found, json!([["shop", "undetermined"], ["other", "ok"]]));
    }

    #[tokio::test]
    async fn a_caller_cannot_avoid_the_log_by_disconnecting() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let log = AuditLog::open(path.clone()).unwrap();
        let abandoned = log.record(
            &Caller::THIS_NODE,
            ("first", ""),
            std::future::pending::<Result<()>>(),
        );
        assert!(abandoned.now_or_never().is_none());
        log.record(&Caller::THIS_NODE, ("second", ""), async { Ok(()) })
            .await
            .unwrap();
        let text = fs::read_to_string(path).unwrap();
        let outcomes: Vec<Value> = text
            .lines()
            .map(|line| line.parse::<Value>().unwrap()["outcome"].take())
            .collect();
        assert_eq!(outcomes, ["undetermined", "ok"]);
    }
}
