//! Records who has sent a request, which keys it uses, and why it was slow.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::request_kind::RequestKind;
use crate::tuning::SLOW_LOG_INTERVAL;
use kvorum_gateway::{Caller, Principal};
use kvorum_member::measurements::hot_keys::HotKeys;
use kvorum_member::measurements::now_unix_ms;
use kvorum_protocol::convert::printable_internal;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::v1::{self, lock_request};
use kvorum_replica::lock_report::Requester;
use kvorum_replica::wait_times::{LockWait, WaitCause, WaitTimes};
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, ErrorKind, limits, printable};

pub fn requester(caller: &Caller, request: &Request) -> Requester {
    let label = match request {
        Request::Commit(commit) => &commit.label,
        Request::Lock(lock) => &lock.label,
        Request::ScanPage(page) => &page.label,
        _ => "",
    };
    let user = match &caller.principal {
        Principal::User { name, .. } => Some(name.clone()),
        other => other.name().map(Arc::from),
    };
    Requester {
        user,
        addr: caller.addr,
        label: label[..label.floor_char_boundary(limits::MAX_LABEL_BYTES)].to_owned(),
    }
}

/// Counts the single keys that a request reads or writes.
pub fn record_keys(hot_keys: &HotKeys, request: &Request, now_unix_ms: u64) {
    use v1::step::Step;
    use v1::write::Write;

    let read = |key: &[u8]| hot_keys.reads.record(now_unix_ms, key);
    let write = |key: &[u8]| hot_keys.writes.record(now_unix_ms, key);
    match request {
        Request::Get(get) => read(&get.key),
        Request::GetMany(get) => {
            for key in &get.keys {
                read(key);
            }
        }
        Request::Lock(lock) if lock.action() == lock_request::Action::Acquire => {
            for key in &lock.keys {
                read(key);
            }
        }
        Request::Put(v1::PutRequest { key, .. })
        | Request::Delete(v1::DeleteRequest { key, .. })
        | Request::CompareAndSwap(v1::CompareAndSwapRequest { key, .. })
        | Request::Add(v1::AddRequest { key, .. }) => write(key),
        // Which branch runs is not known yet. It is usually the first one.
        Request::Batch(batch) => {
            for step in batch.then.iter().filter_map(|step| step.step.as_ref()) {
                match step {
                    Step::Get(key) => read(key),
                    Step::Put(v1::PutStep { key, .. })
                    | Step::Add(v1::AddStep { key, .. })
                    | Step::Delete(key) => write(key),
                }
            }
        }
        Request::Commit(commit) => {
            for written in commit.writes.iter().filter_map(|it| it.write.as_ref()) {
                let (Write::Put(v1::PutStep { key, .. })
                | Write::Add(v1::AddStep { key, .. })
                | Write::LeasedPut(v1::LeasedPut { key, .. })
                | Write::Delete(key)) = written;
                write(key);
            }
        }
        _ => {}
    }
}

/// A request that has ended.
pub struct EndedRequest<'a> {
    pub kind: RequestKind,
    /// Whether the request was expected to wait for an event.
    pub is_wait: bool,
    pub took: Duration,
    pub waits: &'a WaitTimes,
    pub lock_wait: Option<Box<LockWait>>,
    pub error: Option<&'a Error>,
}

impl EndedRequest<'_> {
    /// Returns the key at which the request has lost a conflict.
    fn conflict_key(&self) -> Option<&[u8]> {
        let error = self.error.filter(|error| error.kind == ErrorKind::Conflict);
        error?.conflict.as_ref()?.key.as_deref()
    }

    /// Counts a conflict, or the beginning of a wait for a lock.
    pub fn record_conflict(&self, hot_keys: &HotKeys) {
        if let Some(key) = self.conflict_key() {
            hot_keys.conflicts.record(now_unix_ms(), key);
        } else if let Some(wait) = &self.lock_wait
            && wait.series.as_ref().is_none_or(|it| it.start.is_zero())
            && let Some(key) = wait.obstacle.key.strip_prefix(&[keyspace::USER])
        {
            hot_keys.conflicts.record(now_unix_ms(), key);
        }
    }
}

/// The log of slow requests.
pub struct SlowLog {
    threshold: Duration,
    logged_at: Mutex<Option<Instant>>,
}

impl SlowLog {
    pub fn new(threshold: Duration) -> Self {
        Self {
            threshold,
            logged_at: Mutex::default(),
        }
    }

    /// Logs a request if it was slow. A locking read is logged once, when its total wait reaches the threshold.
    pub fn check(&self, request: &EndedRequest<'_>) {
        let lock_wait = request.lock_wait.as_deref();
        if let Some(series) = lock_wait.and_then(|wait| wait.series.as_ref()) {
            if series.contains(&self.threshold) {
                self.log(request, series.end, (WaitCause::Lock.name(), series.end));
            }
        } else if request.took >= self.threshold && !request.is_wait {
            self.log(
                request,
                request.took,
                request.waits.main_reason(request.took),
            );
        }
    }

    fn log(&self, request: &EndedRequest<'_>, took: Duration, main_reason: (&str, Duration)) {
        let kind = request.kind.name();
        metrics::counter!("kvorum_slow_requests_total", "kind" => kind).increment(1);

        let mut logged_at = self.logged_at.lock();
        if logged_at.is_some_and(|last| last.elapsed() < SLOW_LOG_INTERVAL) {
            return;
        }
        *logged_at = Some(Instant::now());
        drop(logged_at);

        let Requester { user, addr, label } = request.waits.requester();
        let obstacle = request.lock_wait.as_ref().map(|wait| &wait.obstacle);
        let key = match obstacle {
            Some(obstacle) => Some(printable_internal(&obstacle.key)),
            None => request.conflict_key().map(printable),
        };
        let label = if label.is_empty() {
            None
        } else {
            Some(label.as_str())
        };
        let (reason, reason_time) = main_reason;
        tracing::warn!(
            kind,
            user = user.as_deref(),
            client = addr.map(tracing::field::display),
            label,
            took_ms = took.as_millis() as u64,
            reason,
            reason_ms = reason_time.as_millis() as u64,
            key = key.map(tracing::field::display),
            holder = obstacle.map(|obstacle| tracing::field::display(&obstacle.holder)),
            outcome = request.error.map_or("ok", |error| error.kind.name()),
            "slow request"
        );
    }
}
