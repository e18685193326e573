//! Classifies the requests of sessions, for metrics, limits and the audit log.

use std::sync::OnceLock;
use std::time::Duration;

use crate::measurements::TrafficClass;
use kvorum_changelog::protection::OwnerKind;
use kvorum_protocol::feature;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::v1::{backup_request, consumer_request, protection_request};
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, ErrorKind};

kvorum_types::named_enum! {
    /// The names appear in metrics, traces and logs.
    #[derive(Clone, Copy)]
    pub enum RequestKind {
        // Any request that only waits, whatever its type; see `is_wait`.
        Wait = "wait",
        Put = "put",
        Get = "get",
        GetMany = "get_many",
        Delete = "delete",
        CompareAndSwap = "compare_and_swap",
        Add = "add",
        Batch = "batch",
        Scan = "scan",
        Commit = "commit",
        Changes = "changes",
        Consumer = "consumer",
        Index = "index",
        Saga = "saga",
        Backup = "backup",
        Lease = "lease",
        Timestamp = "timestamp",
        Empty = "empty",
    }
}

struct KindMetrics {
    successes: metrics::Counter,
    durations: metrics::Histogram,
}

/// The metrics of each kind. Looking them up for each request would be too slow.
static METRICS: [OnceLock<KindMetrics>; RequestKind::ALL.len()] =
    [const { OnceLock::new() }; RequestKind::ALL.len()];

impl RequestKind {
    /// Returns all outcomes that [`record`](Self::record) counts.
    pub fn outcomes() -> impl Iterator<Item = &'static str> {
        ErrorKind::ALL
            .into_iter()
            .map(ErrorKind::name)
            .chain(["ok", "overloaded"])
    }

    pub fn of(request: &Request) -> Self {
        match request {
            _ if is_wait(request) => Self::Wait,
            Request::Put(_) => Self::Put,
            Request::Get(_) => Self::Get,
            Request::GetMany(_) => Self::GetMany,
            Request::Delete(_) => Self::Delete,
            Request::CompareAndSwap(_) => Self::CompareAndSwap,
            Request::Add(_) => Self::Add,
            Request::Batch(_) => Self::Batch,
            Request::ScanPage(_) => Self::Scan,
            Request::Commit(_) => Self::Commit,
            Request::ChangesPage(_) => Self::Changes,
            Request::Consumer(_) => Self::Consumer,
            Request::Backup(_) => Self::Backup,
            Request::Timestamp(_) => Self::Timestamp,
            Request::Empty(_) => Self::Empty,
            Request::IndexCatalogue(_) | Request::IndexVersion(_) => Self::Index,
            Request::Lease(_) => Self::Lease,
            Request::SagaCatalogue(_) | Request::Saga(_) => Self::Saga,
            // `is_wait` has already matched these. A feature's request is opaque here, so it is assumed to wait.
            Request::Lock(_) | Request::Feature(_) => Self::Wait,
        }
    }

    /// Counts a finished request. Redirects and rejections because of overload are not part of the durations.
    pub fn record(self, took: Duration, error: Option<&Error>) {
        let kind = self.name();
        let requests = |outcome| metrics::counter!("kvorum_requests_total", "kind" => kind, "outcome" => outcome);
        let create = || KindMetrics {
            successes: requests("ok"),
            durations: metrics::histogram!("kvorum_request_duration_seconds", "kind" => kind),
        };
        let KindMetrics {
            successes,
            durations,
        } = METRICS[self as usize].get_or_init(create);

        match error {
            Some(error) if error.overloaded => requests("overloaded").increment(1),
            Some(error) if error.kind == ErrorKind::Moved => requests("moved").increment(1),
            Some(error) => {
                requests(error.kind.name()).increment(1);
                durations.record(took);
            }
            None => {
                successes.increment(1);
                durations.record(took);
            }
        }
    }
}

/// Whether a request only waits for an event, and uses no resources in the meantime.
pub fn is_wait(request: &Request) -> bool {
    match request {
        // Without an end timestamp, a request for changes is a long poll, unless it only counts them.
        Request::ChangesPage(page) => page.up_to_ts == 0 && !page.count_only,
        Request::Lock(_) => true,
        _ => feature::is_wait(request),
    }
}

/// Whether a request is a write of the key-value API, to which the limit for writes in progress applies. The requests
/// of consumers, features and restores don't count, even if they change data.
pub fn is_write(request: &Request) -> bool {
    match request {
        Request::Put(_)
        | Request::Delete(_)
        | Request::CompareAndSwap(_)
        | Request::Add(_)
        | Request::Batch(_)
        | Request::Commit(_) => true,
        Request::Get(_)
        | Request::GetMany(_)
        | Request::ScanPage(_)
        | Request::Timestamp(_)
        | Request::Empty(_)
        | Request::ChangesPage(_)
        | Request::Consumer(_)
        | Request::IndexCatalogue(_)
        | Request::IndexVersion(_)
        | Request::SagaCatalogue(_)
        | Request::Saga(_)
        | Request::Backup(_)
        | Request::Lease(_)
        | Request::Feature(_)
        | Request::Lock(_) => false,
    }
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

fn backup_action(what: &backup_request::What) -> Option<(&'static str, String)> {
    use backup_request::What;
    match what {
        // Backups and restores read and write many pages. Only those in the system keyspace are logged.
        What::Read(read) => Some(("backup.read", system_key_name(&read.start)?)),
        What::Write(write) => {
            let first_key = write.rows.iter().map(|row| &row.key).min()?;
            Some(("backup.restore", system_key_name(first_key)?))
        }
        What::Divide(_) | What::Changes(_) => None,
        What::SetAccess(_) => Some(("backup.set_access", String::new())),
        What::Protection(request) => {
            let is_release = request.action() == protection_request::Action::Release;
            if is_release && OwnerKind::of(&request.owner) == Some(OwnerKind::Schedule) {
                Some(("backup.release", request.owner.clone()))
            } else {
                None
            }
        }
        What::Mark(_) => Some(("backup.mark", String::new())),
        What::CompletedTs(ts) => Some(("backup.complete", ts.to_string())),
        What::AdvancePastTs(ts) => Some(("backup.advance_time", ts.to_string())),
        What::DiscardHistoryAt(_) => Some(("backup.discard_history", String::new())),
    }
}

/// Returns a key as text without its keyspace byte, or `None` if it is outside the system keyspace.
fn system_key_name(key: &[u8]) -> Option<String> {
    let name = key.strip_prefix(&[keyspace::SYSTEM])?;
    Some(String::from_utf8_lossy(name).into_owned())
}
