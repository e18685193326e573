//! Classifies the requests of sessions, for metrics, limits and the audit log.

use std::sync::OnceLock;
use std::time::Duration;

use kvorum_changelog::protection::OwnerKind;
use kvorum_member::measurements::TrafficClass;
use kvorum_protocol::feature;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::v1::{backup_request, consumer_request, protection_request};
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, ErrorKind};

/// The kind of a request. Its name appears in metrics, traces and logs.
#[derive(Clone, Copy)]
pub enum RequestKind {
    Store(StoreRequest),
    /// A position in [`feature::WITH_MESSAGES`].
    Feature(usize),
}

kvorum_types::named_enum! {
    #[derive(Clone, Copy)]
    pub enum StoreRequest {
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
        Backup = "backup",
        Timestamp = "timestamp",
        Empty = "empty",
    }
}

struct KindMetrics {
    successes: metrics::Counter,
    durations: metrics::Histogram,
}

const KINDS: usize = StoreRequest::ALL.len() + feature::WITH_MESSAGES.len();

/// The metrics of each kind. Looking them up for each request would be too slow.
static METRICS: [OnceLock<KindMetrics>; KINDS] = [const { OnceLock::new() }; KINDS];

impl RequestKind {
    pub fn all() -> impl Iterator<Item = Self> {
        let features = (0..feature::WITH_MESSAGES.len()).map(Self::Feature);
        StoreRequest::ALL
            .map(Self::Store)
            .into_iter()
            .chain(features)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Store(kind) => kind.name(),
            Self::Feature(position) => feature::WITH_MESSAGES[position],
        }
    }

    /// Returns all outcomes that [`record`](Self::record) counts.
    pub fn outcomes() -> impl Iterator<Item = &'static str> {
        ErrorKind::ALL
            .into_iter()
            .map(ErrorKind::name)
            .chain(["ok", "overloaded"])
    }

    pub fn of(request: &Request) -> Self {
        Self::Store(match request {
            _ if is_wait(request) => StoreRequest::Wait,
            Request::Put(_) => StoreRequest::Put,
            Request::Get(_) => StoreRequest::Get,
            Request::GetMany(_) => StoreRequest::GetMany,
            Request::Delete(_) => StoreRequest::Delete,
            Request::CompareAndSwap(_) => StoreRequest::CompareAndSwap,
            Request::Add(_) => StoreRequest::Add,
            Request::Batch(_) => StoreRequest::Batch,
            Request::ScanPage(_) => StoreRequest::Scan,
            Request::Commit(_) => StoreRequest::Commit,
            Request::ChangesPage(_) => StoreRequest::Changes,
            Request::Consumer(_) => StoreRequest::Consumer,
            Request::Backup(_) => StoreRequest::Backup,
            Request::Timestamp(_) => StoreRequest::Timestamp,
            Request::Empty(_) => StoreRequest::Empty,
            Request::Lock(_) => StoreRequest::Wait,
            kvorum_protocol::feature_request!() => return Self::of_feature(request),
        })
    }

    fn of_feature(request: &Request) -> Self {
        let name = feature::of_request(request);
        let mut names = feature::WITH_MESSAGES.into_iter();
        match names.position(|other| Some(other) == name) {
            Some(position) => Self::Feature(position),
            // An opaque request is assumed to wait.
            None => Self::Store(StoreRequest::Wait),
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
        let position = match self {
            Self::Store(kind) => kind as usize,
            Self::Feature(position) => StoreRequest::ALL.len() + position,
        };
        let KindMetrics {
            successes,
            durations,
        } = METRICS[position].get_or_init(create);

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
        | Request::Backup(_)
        | kvorum_protocol::feature_request!()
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
