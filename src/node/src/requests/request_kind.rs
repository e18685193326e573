//! Classifies the requests of sessions, for metrics, limits and the audit log.

use std::sync::OnceLock;
use std::time::Duration;

use crate::measurements::TrafficClass;
use kvorum_rpc::v1::session_request::Request;
use kvorum_rpc::v1::{
    backup_request, consumer_request, index_catalogue_request, index_version_request, saga_catalogue_request,
    saga_request,
};
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, ErrorKind};

/// A kind of request, with its metrics.
pub struct RequestKind {
    pub name: &'static str,
    /// The number of successful requests, and their durations.
    metrics: OnceLock<(metrics::Counter, metrics::Histogram)>,
}

impl RequestKind {
    /// The names of all kinds.
    pub const NAMES: &[&str] = &[
        "wait",
        "put",
        "get",
        "get_many",
        "delete",
        "compare_and_swap",
        "add",
        "batch",
        "scan",
        "commit",
        "changes",
        "consumer",
        "index",
        "workflow",
        "saga",
        "backup",
        "lease",
        "timestamp",
        "empty",
    ];

    /// Returns all outcomes that [`record`](Self::record) counts.
    pub fn outcomes() -> impl Iterator<Item = &'static str> {
        ErrorKind::ALL.iter().map(|kind| kind.name()).chain(["ok", "overloaded"])
    }

    pub fn of(request: &Request) -> &'static Self {
        macro_rules! kind {
            ($name:literal) => {{
                static KIND: RequestKind = RequestKind { name: $name, metrics: OnceLock::new() };
                &KIND
            }};
        }
        match request {
            _ if is_wait(request) => kind!("wait"),
            Request::Put(_) => kind!("put"),
            Request::Get(_) => kind!("get"),
            Request::GetMany(_) => kind!("get_many"),
            Request::Delete(_) => kind!("delete"),
            Request::CompareAndSwap(_) => kind!("compare_and_swap"),
            Request::Add(_) => kind!("add"),
            Request::Batch(_) => kind!("batch"),
            Request::ScanPage(_) => kind!("scan"),
            Request::Commit(_) => kind!("commit"),
            Request::ChangesPage(_) => kind!("changes"),
            Request::Consumer(_) => kind!("consumer"),
            Request::IndexCatalogue(_) | Request::IndexVersion(_) => kind!("index"),
            Request::Saga(request) if matches!(request.what, Some(saga_request::What::Workflow(_))) => {
                kind!("workflow")
            }
            Request::SagaCatalogue(_) | Request::Saga(_) => kind!("saga"),
            Request::Backup(_) => kind!("backup"),
            Request::Lease(_) => kind!("lease"),
            Request::Timestamp(_) => kind!("timestamp"),
            Request::Empty(_) => kind!("empty"),
        }
    }

    /// Counts a finished request. Redirects and rejections because of overload are not part of the durations.
    pub fn record(&self, took: Duration, error: Option<&Error>) {
        let requests =
            |outcome| metrics::counter!("kvorum_requests_total", "kind" => self.name, "outcome" => outcome);
        let (successes, durations) = self.metrics.get_or_init(|| {
            assert!(Self::NAMES.contains(&self.name), "add {} to the names", self.name);
            (requests("ok"), metrics::histogram!("kvorum_request_duration_seconds", "kind" => self.name))
        });
        match error {
            None => successes.increment(1),
            Some(error) if error.overloaded => return requests("overloaded").increment(1),
            Some(error) if error.kind == ErrorKind::Moved => return requests("moved").increment(1),
            Some(error) => requests(error.kind.name()).increment(1),
        }
        durations.record(took);
    }
}

/// Whether a request only waits for an event, and uses no resources in the meantime.
pub fn is_wait(request: &Request) -> bool {
    match request {
        Request::ChangesPage(page) => page.up_to_ts == 0 && !page.count_only,
        Request::IndexVersion(request) => {
            matches!(request.what, Some(index_version_request::What::ReachTs(_)))
        }
        Request::Saga(request) => {
            matches!(
                request.what,
                Some(
                    saga_request::What::Poll(_)
                        | saga_request::What::Wait(_)
                        | saga_request::What::Workflow(_)
                )
            )
        }
        _ => false,
    }
}

/// Whether a request writes keys.
pub fn is_write(request: &Request) -> bool {
    use Request::{Add, Batch, Commit, CompareAndSwap, Delete, Put};
    matches!(request, Put(_) | Delete(_) | CompareAndSwap(_) | Add(_) | Batch(_) | Commit(_))
}

/// Returns the class under which the console counts a request.
pub fn traffic_class(request: &Request) -> TrafficClass {
    match request {
        Request::Get(_) | Request::GetMany(_) | Request::ScanPage(_) => TrafficClass::Read,
        _ if is_write(request) => TrafficClass::Write,
        _ => TrafficClass::Other,
    }
}

/// Returns the action and its target for the audit log, or `None` if the request is not an administrative action.
pub fn administrative_action(request: &Request) -> Option<(&'static str, String)> {
    Some(match request {
        Request::Consumer(request) => match request.what.as_ref()? {
            consumer_request::What::Drop(name) => ("consumer.drop", name.clone()),
            _ => return None,
        },
        Request::IndexCatalogue(request) => index_action(request.what.as_ref()?)?,
        Request::IndexVersion(request) => match request.what.as_ref()? {
            index_version_request::What::Resume(_) => ("index.resume", format!("id {}", request.id)),
            index_version_request::What::Replay(_) => ("index.replay", format!("id {}", request.id)),
            _ => return None,
        },
        Request::SagaCatalogue(request) => match request.what.as_ref()? {
            saga_catalogue_request::What::Define(json) => ("saga.define", defined_name(json)),
            saga_catalogue_request::What::SetQueue(queue) => ("saga.set_queue", queue.name.clone()),
            _ => return None,
        },
        Request::Saga(request) => saga_action(request.what.as_ref()?)?,
        Request::Backup(request) => backup_action(request.what.as_ref()?)?,
        _ => return None,
    })
}

fn index_action(what: &index_catalogue_request::What) -> Option<(&'static str, String)> {
    use index_catalogue_request::What;
    let (action, name) = match what {
        What::Create(spec) => ("index.create", &spec.name),
        What::Rebuild(rebuild) => ("index.rebuild", &rebuild.name),
        What::Swap(version) => ("index.swap", &version.name),
        What::Cancel(version) => ("index.cancel", &version.name),
        What::Drop(version) => ("index.drop", &version.name),
        What::Built(version) | What::Cleared(version) | What::Restart(version) => {
            ("index.update", &version.name)
        }
        What::Find(_) | What::List(_) => return None,
    };
    Some((action, name.clone()))
}

fn defined_name(json: &str) -> String {
    let definition = kvorum_definitions::saga::Definition::from_json(json);
    definition
        .map(|definition| format!("{} version {}", definition.name(), definition.version()))
        .unwrap_or_default()
}

fn saga_action(what: &saga_request::What) -> Option<(&'static str, String)> {
    use saga_request::What;
    Some(match what {
        What::Control(control) if control.action != "cancel" => {
            ("saga.control", format!("{} {}", control.action, control.id))
        }
        What::PutSchedule(schedule) => ("saga.put_schedule", schedule.name.clone()),
        What::DropSchedule(name) => ("saga.drop_schedule", name.clone()),
        What::TriggerSchedule(trigger) => ("saga.trigger_schedule", trigger.name.clone()),
        _ => return None,
    })
}

/// Backups and restores consist of many requests. Only those for the system keyspace are logged.
fn backup_action(what: &backup_request::What) -> Option<(&'static str, String)> {
    let (action, key) = match what {
        backup_request::What::Read(read) => ("backup.read", &read.start),
        backup_request::What::AdvancePastTs(ts) => return Some(("backup.advance_time", ts.to_string())),
        backup_request::What::DiscardHistoryAt(_) => return Some(("backup.discard_history", String::new())),
        backup_request::What::Write(write) => {
            ("backup.restore", write.rows.iter().map(|row| &row.key).min()?)
        }
    };
    Some((action, String::from_utf8_lossy(key.strip_prefix(&[keyspace::SYSTEM])?).into_owned()))
}
