//! Admits requests to the [`Dispatcher`]. Every request for data passes through here, on the node that executes it.
//!
//! ```text
//! find the user -> quotas -> permissions -> overload -> memory -> dispatcher -> filter the reply -> audit log, metrics
//! ```
//!
//! A request is *delegated* if another node has received it from a user, and has forwarded it with the user's account.
//!
//! A request is a *wait* (`is_wait`) if it is expected to block until an event, such as a long poll for changes or a
//! request for a lock. Its duration says nothing about the node's speed, so only a long wait for a lock is logged as slow. In
//! contrast, `WaitTimes` records where any request has spent its time.
//!
//! A *feature* is a layer on top of transactions, which checks the permissions for its own requests.

use std::sync::Arc;
use std::time::Instant;

use tracing::{Instrument, Span};

use super::dispatch::Dispatcher;
use super::observation::{self, EndedRequest, SlowLog};
use super::reply_memory::{self, ReplyEstimate, ReplyMemory};
use super::request_kind::{self, RequestKind};
use kvorum_access::AccessLevel;
use kvorum_gateway::{Caller, ConcurrencyLimit, Principal, RulesFreshness};
use kvorum_member::measurements::{TrafficClass, now_unix_ms};
use kvorum_permissions::{Quotas, RequestAuthorizer, RulesCache, UserPermissions};

use kvorum_protocol::trace::{self, TRACE_TARGET};
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{convert, v1};
use kvorum_replica::lock_report::Requester;
use kvorum_replica::wait_times::WaitTimes;
use kvorum_types::{Error, ErrorKind, Result};

/// The entry point for the requests of clients.
pub struct RequestAdmission {
    pub dispatcher: Dispatcher,
    pub rules: Arc<RulesCache>,
    pub quotas: Quotas,
    /// Limits the writes of clients that are in progress.
    writes: ConcurrencyLimit,
    slow_log: SlowLog,
}

impl RequestAdmission {
    pub fn new(dispatcher: Dispatcher) -> Self {
        let rules = RulesCache::new(dispatcher.node.member.context.clone());
        let writes = ConcurrencyLimit::new("writes", dispatcher.node.config.max_requests);
        Self {
            slow_log: SlowLog::new(dispatcher.node.config.slow_request),
            dispatcher,
            rules,
            quotas: Quotas::default(),
            writes,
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
        let started_at = Instant::now();
        let started_unix_ms = now_unix_ms();
        let kind = RequestKind::of(&request);
        let is_wait = request_kind::is_wait(&request);
        let class = request_kind::traffic_class(&request);
        let span = self.span(&request, kind, is_wait);

        // A delegated request runs as the user who has sent it, and not as the node that has forwarded it.
        let delegated = delegated_user(caller, &request).map(|user| Caller {
            principal: Principal::of_account(user),
            addr: None,
        });
        let is_delegated = delegated.is_some();
        let caller = delegated.as_ref().unwrap_or(caller);

        let waits = WaitTimes::new(observation::requester(caller, &request));
        let handle = async {
            match caller.principal {
                // Nodes have full access. So do anonymous callers, who get here only without TLS.
                Principal::Node | Principal::Anonymous => {
                    self.execute(caller, request, memory, started_unix_ms).await
                }
                Principal::Root | Principal::User { .. } => {
                    Box::pin(self.call_as_user(
                        caller,
                        is_delegated,
                        request,
                        memory,
                        started_unix_ms,
                    ))
                    .await
                }
            }
        };
        let result = waits.clone().scope(handle).instrument(span).await;

        // Record the request in the metrics, for the console, and in the log if it was slow.
        let took = started_at.elapsed();
        let error = result.as_ref().err();
        kind.record(took, error);
        if let Some(class) = counted_class(class, is_wait, error) {
            let traffic = &self.dispatcher.node.member.traffic;
            traffic.record(started_unix_ms + took.as_millis() as u64, class, took);
        }
        let ended = EndedRequest {
            kind,
            is_wait,
            took,
            waits: &waits,
            lock_wait: waits.take_lock_wait(),
            error,
        };
        ended.record_conflict(&self.dispatcher.node.member.hot_keys);
        self.slow_log.check(&ended);

        result.unwrap_or_else(|error| Reply::Error(convert::error_to_proto(&error)))
    }

    /// Executes a request within the quotas and the permissions of a user.
    async fn call_as_user(
        &self,
        caller: &Caller,
        is_delegated: bool,
        mut request: Box<Request>,
        memory: &mut ReplyMemory,
        started_unix_ms: u64,
    ) -> Result<Reply> {
        // Administrative actions and denials go to the audit log. `action` is a name and a target.
        let feature = self.dispatcher.features.of_request(&request);
        let mut action = request_kind::administrative_action(&request);
        if action.is_none()
            && let Some(feature) = feature
        {
            action = feature.administrative_action(&request);
        }
        let audit_name = match &action {
            Some((action, _)) => *action,
            None => RequestKind::of(&request).name(),
        };
        let audit = &self.dispatcher.node.security.audit;
        let denied = |error| audit.denied(caller, audit_name, error);

        let user = self.current_rights(caller).await.map_err(denied)?;
        // The node that has received a delegated request has already counted it.
        if !is_delegated {
            self.quotas.count_request(&user)?;
            // The quota may have changed since the session was admitted.
            reply_memory::set_quota(user.memory_quota_bytes());
        }
        let filter = |error| {
            let mut error = kvorum_permissions::filter_error(&user.permissions, error);
            // The clients inside nodes have the complete map, and so has root.
            if !is_delegated && matches!(caller.principal, Principal::User { .. }) {
                kvorum_permissions::sometimes_omit_leader(&mut error);
            }
            error
        };
        if let Err(error) = self.authorize(&user, &mut request).await {
            let error = filter(denied(error));
            if is_delegated {
                return Err(without_range(&user, &request, error));
            }
            return Err(error);
        }

        // A request that only waits is authorised again afterwards. `Request::Feature` is excluded: it may change data,
        // so its reply must never be replaced with a denial.
        let only_waits =
            request_kind::is_wait(&request) && !matches!(*request, Request::Feature(_));
        let to_check_again = if only_waits {
            Some(request.clone())
        } else {
            None
        };
        let is_list = lists_consumers(&request);

        let result = match &action {
            None => self.execute(caller, request, memory, started_unix_ms).await,
            Some((action, target)) => {
                let audited = Box::pin(audit.record(
                    caller,
                    (action, target),
                    self.execute(caller, request, memory, started_unix_ms),
                ));
                audited.await
            }
        };

        // The user may have lost the permission while the request was waiting.
        if let Some(mut request) = to_check_again
            && result.is_ok()
        {
            let user = self.current_rights(caller).await.map_err(denied)?;
            self.authorize(&user, &mut request).await.map_err(denied)?;
        }

        // Remove what the user may not see.
        let mut reply = result.map_err(filter)?;
        let check = RequestAuthorizer { user: &user };
        kvorum_permissions::filter_reply(check, is_list, &mut reply);
        if let Reply::Lock(lock) = &mut reply
            && !lock.holder.is_empty()
        {
            lock.holder = visible_holder(check);
        }
        if let Some(feature) = feature {
            feature.filter_reply(check, &mut reply);
        }
        Ok(reply)
    }

    async fn current_rights(&self, caller: &Caller) -> Result<Arc<UserPermissions>> {
        self.rules
            .rights(&caller.principal, RulesFreshness::Current)
            .await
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
        if let Some(name) = reset_sink(request) {
            Box::pin(self.authorize_reset(check, name)).await?;
        }

        // A commit can also contain operations and writes for features, which these check themselves.
        if let Request::Commit(commit) = request
            && kvorum_protocol::feature::is_in_commit(commit)
        {
            for feature in features.all() {
                feature.authorize_commit(check, commit).await?;
            }
        }
        Ok(())
    }

    async fn authorize_reset(&self, check: RequestAuthorizer<'_>, sink: &str) -> Result<()> {
        let client = self.dispatcher.node.client.get().await?;
        match client.connection().find_consumer(sink).await? {
            Some(old) => check.reset_sink(&old),
            None => Ok(()),
        }
    }

    /// Executes a request within the limits for writes and for memory. The dispatcher has its own limits for reads.
    async fn execute(
        &self,
        caller: &Caller,
        mut request: Box<Request>,
        memory: &mut ReplyMemory,
        started_unix_ms: u64,
    ) -> Result<Reply> {
        // Reject a client's write if too many are in progress: a longer queue would only add latency.
        let is_client = !matches!(caller.principal, Principal::Node);
        let _permit = if is_client && request_kind::is_write(&request) {
            Some(self.writes.admit()?)
        } else {
            None
        };

        observation::record_keys(
            &self.dispatcher.node.member.hot_keys,
            &request,
            started_unix_ms,
        );

        // Most values are small, so a get reserves nothing in advance, and is repeated if there is no memory for its value.
        // While memory is short, it does reserve. Otherwise, thousands of gets could read large values only to drop them.
        let mut estimate = ReplyEstimate::of(&request);
        let mut repeatable_get = None;
        if matches!(*request, Request::Get(_)) {
            if reply_memory::lacks_memory_for_a_value() {
                estimate = ReplyEstimate::PAGE;
            } else {
                repeatable_get = Some(request.clone());
            }
        }

        // At most two attempts. An error of the reservation or of the dispatcher is final.
        loop {
            memory.reserve(estimate).await?;
            let result = self.dispatcher.call(request).await;
            let reply = result.inspect_err(|_| memory.release())?;

            // Replace the estimate with the real size of the reply. If there is no memory for it, the reply is dropped.
            let no_memory = match memory.settle(estimate, reply) {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };

            // Repeat a get that has reserved nothing. This time, it waits for enough memory before it reads.
            let Some(get) = repeatable_get.take() else {
                return Err(no_memory);
            };
            request = get;
            estimate = ReplyEstimate::PAGE;
        }
    }

    /// Returns the span of a request. It is disabled unless the caller traces the request, or it is sampled here.
    fn span(&self, request: &Request, kind: RequestKind, is_wait: bool) -> Span {
        if !trace::is_enabled() {
            return Span::none();
        }
        let parent = convert::raw_header(request).map_or("", |header| &header.trace_parent);
        let trace_ratio = self.dispatcher.node.config.trace_ratio;
        if parent.is_empty() {
            let is_sampled = !is_wait && rand::random_range(0.0..1.0) < trace_ratio;
            if !is_sampled {
                return Span::none();
            }
        }

        let span = tracing::info_span!(target: TRACE_TARGET, parent: None, "request", otel.name = kind.name(), otel.kind = "server");
        trace::set_parent(&span, parent);
        span
    }
}

/// Returns the class under which the console counts a finished request, or `None` if it isn't counted.
fn counted_class(
    class: TrafficClass,
    is_wait: bool,
    error: Option<&Error>,
) -> Option<TrafficClass> {
    if error.is_some_and(|error| error.overloaded) {
        return Some(TrafficClass::Rejected);
    }
    if is_wait {
        return None;
    }
    match error.map(|error| error.kind) {
        Some(ErrorKind::Moved) => None,
        Some(ErrorKind::Unavailable | ErrorKind::Undetermined | ErrorKind::Corrupt) => {
            Some(TrafficClass::Failed)
        }
        _ => Some(class),
    }
}

/// Describes the holder of the lock for which the current request has waited, as far as the user may see it.
fn visible_holder(check: RequestAuthorizer<'_>) -> String {
    let Some(mut holder) = WaitTimes::current().lock_holder() else {
        return String::new();
    };
    if !check.may_see_sender(holder.requester.user.as_deref().unwrap_or_default()) {
        holder.requester = Requester::default();
    }
    holder.to_string()
}

/// Removes the range from the denial of a delegated request. The forwarding node has cut it at the boundaries of shards.
fn without_range(user: &UserPermissions, request: &Request, error: Error) -> Error {
    if error.kind != ErrorKind::Denied {
        return error;
    }
    let level = match request {
        Request::ScanPage(page) if page.lock_owner.is_empty() => AccessLevel::Read,
        Request::ChangesPage(_) => AccessLevel::Read,
        Request::ScanPage(_) => AccessLevel::Write,
        Request::Lock(lock) if lock.range.is_some() => AccessLevel::Write,
        _ => return error,
    };
    kvorum_permissions::lacks(user, level, "all keys in the requested range")
}

/// Returns the name of the sink that a request resets, if any.
fn reset_sink(request: &Request) -> Option<&str> {
    if let Request::Consumer(consumer) = request
        && let Some(v1::consumer_request::What::Open(open)) = &consumer.what
        && open.reset
        && open.sink.is_some()
    {
        return Some(&open.name);
    }
    None
}

fn lists_consumers(request: &Request) -> bool {
    let Request::Consumer(consumer) = request else {
        return false;
    };
    matches!(consumer.what, Some(v1::consumer_request::What::List(_)))
}

/// Returns the account of the user for whom a node has forwarded a request, if any.
pub fn delegated_user<'a>(caller: &Caller, request: &'a Request) -> Option<&'a str> {
    let user = convert::raw_header(request)?.on_behalf_of.as_str();
    // Only nodes may act on behalf of a user.
    let is_node = matches!(caller.principal, Principal::Node);
    if is_node && !user.is_empty() {
        Some(user)
    } else {
        None
    }
}
