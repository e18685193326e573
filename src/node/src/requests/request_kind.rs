//! Classifies the requests of sessions, for metrics, limits and the audit log.

use std::sync::OnceLock;
use std::time::Duration;

use crate::measurements::TrafficClass;
use kvorum_rpc::feature;
use kvorum_rpc::v1::session_request::Request;
use kvorum_rpc::v1::{backup_request, consumer_request};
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
        "saga",
        "backup",
        "lease",
        "timestamp",
        "empty",
    ];

    /// Returns all outcomes that [`record`](Self::record) counts.
    pub fn outcomes() -> impl Iterator<Item = &'static str> {
        ErrorKind::ALL.into_iter().map(ErrorKind::name).chain(["ok", "overloaded"])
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
            Request::Backup(_) => kind!("backup"),
            Request::Timestamp(_) => kind!("timestamp"),
            Request::Empty(_) => kind!("empty"),
            _ => match feature::of_request(request) {
                Some(feature::INDEX) => kind!("index"),
                Some(feature::LEASE) => kind!("lease"),
                Some(feature::SAGA) => kind!("saga"),
                _ => kind!("wait"),
            },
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
        Request::Lock(_) => true,
        _ => feature::is_wait(request),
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
    match request {
        Request::Consumer(request) => match request.what.as_ref()? {
            consumer_request::What::Drop(name) => Some(("consumer.drop", name.clone())),
            _ => None,
        },
        Request::Backup(request) => backup_action(request.what.as_ref()?),
        _ => None,
    }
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
