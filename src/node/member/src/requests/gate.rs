//! Admits requests to the [`Dispatcher`]. Every request for data passes through here, on the node that executes it.
//!
//! ```text
//! find the user -> quotas -> permissions -> overload -> memory -> dispatcher -> filter the reply -> audit log, metrics
//! ```

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::{Instrument, Span};

use super::dispatch::Dispatcher;
use super::reply_memory::{self, ReplyEstimate, ReplyMemory};
use super::request_kind::{self, RequestKind};
use crate::access::{self, Quotas, RequestAuthorizer, RulesCache, UserPermissions};
use crate::measurements::{TrafficClass, now_unix_ms};
use kvorum_gateway::{Caller, ConcurrencyLimit, Principal, RulesFreshness};
use kvorum_memory::CallMemory;
use kvorum_protocol::trace::{self, TRACE_TARGET};
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{convert, v1};
use kvorum_replica::wait_times::WaitTimes;
use kvorum_types::{Error, ErrorKind, Result};

/// The minimum time between two log lines about slow requests. All of them are counted in the metrics.
const SLOW_LOG_INTERVAL: Duration = Duration::from_millis(100);

pub struct RequestGate {
    pub dispatcher: Dispatcher,
    pub rules: Arc<RulesCache>,
    pub quotas: Quotas,
    writes: ConcurrencyLimit,
    slow_logged_at: Mutex<Option<Instant>>,
}

impl RequestGate {
    pub fn new(dispatcher: Dispatcher) -> Self {
        let rules = RulesCache::new(dispatcher.node.member.clone());
        let writes = ConcurrencyLimit::new("writes", dispatcher.node.config.max_requests);
        Self {
            dispatcher,
            rules,
            quotas: Quotas::default(),
            writes,
            slow_logged_at: Mutex::default(),
        }
    }

    /// Handles a request. Errors are returned as replies. Afterwards, `memory` covers the reply.
    ///
    /// The request is boxed. Otherwise, each of the nested futures would contain and copy it.
    pub async fn call(
        &self,
        caller: &Caller,
        request: Box<Request>,
        memory: &mut ReplyMemory,
    ) -> Reply {
        let began = Instant::now();
        let kind = RequestKind::of(&request);
        let is_wait = request_kind::is_wait(&request);
        let class = request_kind::traffic_class(&request);
        let delegated = delegated_user(caller, &request).map(|user| Caller {
            principal: Principal::named(user),
            addr: None,
        });
        let caller = delegated.as_ref().unwrap_or(caller);
        let span = self.span(&request, kind, is_wait);
        let waits = WaitTimes::default();
        let result = match caller.principal {
            Principal::Node => {
                waits
                    .clone()
                    .scope(self.dispatch(request, memory))
                    .instrument(span)
                    .await
            }
            Principal::Anonymous => {
                waits
                    .clone()
                    .scope(self.execute(request, memory))
                    .instrument(span)
                    .await
            }
            Principal::Root | Principal::User { .. } => {
                let call =
                    Box::pin(self.call_as_user(caller, delegated.is_some(), request, memory));
                waits.clone().scope(call).instrument(span).await
            }
        };
        let took = began.elapsed();
        kind.record(took, result.as_ref().err());
        let traffic = &self.dispatcher.node.member.traffic;
        match &result {
            Err(error) if error.overloaded => {
                traffic.record(now_unix_ms(), TrafficClass::Rejected, took)
            }
            Err(error) if error.kind == ErrorKind::Moved => {}
            _ if is_wait => {}
            Err(error)
                if matches!(
                    error.kind,
                    ErrorKind::Unavailable | ErrorKind::Undetermined | ErrorKind::Corrupt
                ) =>
            {
                traffic.record(now_unix_ms(), TrafficClass::Failed, took);
            }
            _ => traffic.record(now_unix_ms(), class, took),
        }
        if took >= self.dispatcher.node.config.slow_request && !is_wait {
            self.log_slow(caller, kind, took, &waits, result.as_ref().err());
        }
        result.unwrap_or_else(|error| Reply::Error(convert::error_to_proto(&error)))
    }

    async fn call_as_user(
        &self,
        caller: &Caller,
        is_delegated: bool,
        mut request: Box<Request>,
        memory: &mut ReplyMemory,
    ) -> Result<Reply> {
        let kind = RequestKind::of(&request).name();
        let feature = self.dispatcher.features.of_request(&request);
        let action = request_kind::administrative_action(&request)
            .or_else(|| feature?.administrative_action(&request));
        let audit = &self.dispatcher.node.security.audit;
        let denied = |error| {
            audit.denied(
                caller,
                action.as_ref().map_or(kind, |(action, _)| action),
                error,
            )
        };
        let user = self
            .rules
            .rights(&caller.principal, RulesFreshness::Current)
            .await
            .map_err(denied)?;
        // The node that has received a delegated request has already counted it.
        if !is_delegated {
            self.quotas.count_request(&user)?;
            // The quota may have changed since the session was admitted.
            if let Some(account) = CallMemory::current().account() {
                account.set_quota(user.memory_quota_bytes());
            }
        }
        self.authorize(&user, &mut request).await.map_err(denied)?;
        // A generic call may change data, so its reply must never be replaced with a denial.
        let only_waits =
            request_kind::is_wait(&request) && !matches!(*request, Request::Feature(_));
        let waiting = only_waits.then(|| request.clone());
        let is_list = matches!(
            &*request,
            Request::Consumer(v1::ConsumerRequest {
                what: Some(v1::consumer_request::What::List(_)),
                ..
            })
        );
        let result = match &action {
            None => self.execute(request, memory).await,
            Some((action, target)) => {
                Box::pin(audit.record(caller, (action, target), self.execute(request, memory)))
                    .await
            }
        };
        // The user may have lost the permission while the request was waiting.
        if let (Some(mut request), Ok(_)) = (waiting, &result) {
            let user = self
                .rules
                .rights(&caller.principal, RulesFreshness::Current)
                .await
                .map_err(denied)?;
            self.authorize(&user, &mut request).await.map_err(denied)?;
        }
        let mut reply = result.map_err(|error| access::filter_error(&user.permissions, error))?;
        access::filter_reply(RequestAuthorizer { user: &user }, is_list, &mut reply);
        if let Some(feature) = feature {
            feature.filter_reply(&user.permissions, &mut reply);
        }
        Ok(reply)
    }

    async fn authorize(&self, user: &UserPermissions, request: &mut Request) -> Result<()> {
        if user.permissions.is_unrestricted() {
            return Ok(());
        }
        let check = RequestAuthorizer { user };
        let features = &self.dispatcher.features;
        if let Some(feature) = features.of_request(request) {
            return feature.authorize(check, request).await;
        }
        check.request(request)?;
        if let Request::Commit(commit) = request
            && kvorum_protocol::feature::has_operations(commit)
        {
            for feature in features.all() {
                feature.authorize_commit(check, commit).await?;
            }
        }
        Ok(())
    }

    /// Executes a client's request. Rejects a write if too many are in progress: a longer queue would only add
    /// latency. The dispatcher has its own limits for reads.
    async fn execute(&self, request: Box<Request>, memory: &mut ReplyMemory) -> Result<Reply> {
        let _permit = request_kind::is_write(&request)
            .then(|| self.writes.admit())
            .transpose()?;
        self.dispatch(request, memory).await
    }

    async fn dispatch(&self, mut request: Box<Request>, memory: &mut ReplyMemory) -> Result<Reply> {
        let mut estimate = ReplyEstimate::of(&request);
        // Most values are small, so a get reserves nothing in advance. If there is no memory for its value, it waits
        // for enough, and reads again.
        let mut again = matches!(*request, Request::Get(_)).then(|| request.clone());
        // Otherwise, each of thousands of gets would read a large value only to drop it.
        if again
            .take_if(|_| reply_memory::lacks_memory_for_a_value())
            .is_some()
        {
            estimate = ReplyEstimate::PAGE;
        }
        loop {
            memory.reserve(estimate).await?;
            let reply = self
                .dispatcher
                .call(request)
                .await
                .inspect_err(|_| memory.release())?;
            match (memory.settle(estimate, reply), again.take()) {
                (Err(_), Some(get)) => (request, estimate) = (get, ReplyEstimate::PAGE),
                (settled, _) => return settled,
            }
        }
    }

    /// Returns the span of a request. It is disabled unless the caller traces the request, or it is sampled here.
    fn span(&self, request: &Request, kind: RequestKind, is_wait: bool) -> Span {
        if !trace::is_enabled() {
            return Span::none();
        }
        let parent = convert::raw_header(request).map_or("", |header| &header.trace_parent);
        if parent.is_empty()
            && (is_wait || rand::random::<f64>() >= self.dispatcher.node.config.trace_ratio)
        {
            return Span::none();
        }
        let span = tracing::info_span!(target: TRACE_TARGET, parent: None, "request", otel.name = kind.name(), otel.kind = "server");
        trace::set_parent(&span, parent);
        span
    }

    fn log_slow(
        &self,
        caller: &Caller,
        kind: RequestKind,
        took: Duration,
        waits: &WaitTimes,
        error: Option<&Error>,
    ) {
        metrics::counter!("kvorum_slow_requests_total", "kind" => kind.name()).increment(1);
        let mut logged_at = self.slow_logged_at.lock();
        if logged_at.is_some_and(|at| at.elapsed() < SLOW_LOG_INTERVAL) {
            return;
        }
        *logged_at = Some(Instant::now());
        drop(logged_at);
        let (reason, reason_time) = waits.main_reason(took);
        tracing::warn!(
            kind = kind.name(),
            user = caller.principal.name(),
            took_ms = took.as_millis() as u64,
            reason,
            reason_ms = reason_time.as_millis() as u64,
            outcome = error.map(|error| error.kind).map_or("ok", ErrorKind::name),
            "slow request"
        );
    }
}

/// Returns the user for whom a node has forwarded a request, if any.
pub fn delegated_user<'a>(caller: &Caller, request: &'a Request) -> Option<&'a str> {
    let user = convert::raw_header(request)?.on_behalf_of.as_str();
    (matches!(caller.principal, Principal::Node) && !user.is_empty()).then_some(user)
}
