//! The link to a node over the network: opens a [session](super::session), and replaces it when necessary.
//!
//! After a failure, the next attempt to connect is made after a pause, which doubles with every failure. Until then, calls
//! fail immediately.
//!
//! If a node can't be reached at its own address, another node *relays* the session (see `routes`). The link then keeps
//! trying to replace this session with a direct one.

use std::sync::{Arc, Weak};

use futures::future::{BoxFuture, FutureExt, Shared};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::credentials::BearerToken;
use super::link::{AttemptDeadline, Link, LinkError, NodeAddress};
use super::routes::NodeRoutes;
use super::session::Session;
use crate::tuning::{CONNECT_TIMEOUT, DIRECT_BACKOFF, RECONNECT_BACKOFF, SILENCE_LIMIT};
use kvorum_protocol::convert;
use kvorum_protocol::relay::RELAYED_HEADER;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_tls::Dial;
use kvorum_types::{Error, ErrorKind, Result};

const SESSION_PATH: &str = "/kvorum.v1.Kv/Session";

/// A connection attempt that all waiting callers share.
type Connecting = Shared<BoxFuture<'static, Result<Arc<OpenSession>>>>;

pub struct SessionLink {
    core: Arc<LinkCore>,
}

impl SessionLink {
    pub fn new(to: NodeAddress, routes: Arc<NodeRoutes>) -> Self {
        Self {
            core: Arc::new(LinkCore {
                to,
                routes,
                state: Mutex::default(),
            }),
        }
    }
}

struct LinkCore {
    to: NodeAddress,
    routes: Arc<NodeRoutes>,
    state: Mutex<LinkState>,
}

#[derive(Default)]
struct LinkState {
    phase: LinkPhase,
    /// The number of failed connections since the last reply.
    failures: u32,
}

#[derive(Default)]
enum LinkPhase {
    #[default]
    Idle,
    Connecting(Connecting),
    Connected(Arc<OpenSession>),
    /// The last connection has failed. Calls fail with `reason` until the pause ends.
    Backoff {
        until: Instant,
        reason: Error,
    },
}

impl Link for SessionLink {
    fn call(
        &self,
        request: Request,
        limit: AttemptDeadline,
    ) -> BoxFuture<'static, Result<Reply, LinkError>> {
        let current = self.core.state.lock().usable_session();
        if let Some(session) = current {
            return session.call(request, limit);
        }

        let core = Arc::clone(&self.core);
        async move {
            let session = match timeout_at(limit.soft, core.session()).await {
                Ok(Ok(session)) => session,
                // A node that rejects the credentials has replied. The error tells whether to retry, and when.
                Ok(Err(error)) if error.kind == ErrorKind::Denied || error.overloaded => {
                    return Ok(Reply::Error(convert::error_to_proto(&error)));
                }
                Ok(Err(error)) => return Err(LinkError::NotSent(error.message)),
                Err(_) => {
                    return Err(LinkError::NotSent(
                        "no connection within the deadline".into(),
                    ));
                }
            };
            session.call(request, limit).await
        }
        .boxed()
    }

    fn last_received(&self) -> Option<Instant> {
        let open = self.core.state.lock().usable_session()?;
        open.session.received_at()
    }
}

impl LinkCore {
    /// Returns the current session, or opens a session if there is none. Fails during the pause after a
    /// failed connection attempt.
    async fn session(self: &Arc<Self>) -> Result<Arc<OpenSession>> {
        let connecting = {
            let mut state = self.state.lock();
            if let Some(session) = state.usable_session() {
                return Ok(session);
            }
            match &state.phase {
                LinkPhase::Backoff { until, reason } if Instant::now() < *until => {
                    return Err(reason.clone());
                }
                LinkPhase::Connecting(connecting) => connecting.clone(),
                // `Connected` means here that the session's token must be renewed. The old session is replaced, but stays
                // open until its calls have finished.
                LinkPhase::Idle | LinkPhase::Backoff { .. } | LinkPhase::Connected(_) => {
                    let connecting = self.spawn_connect();
                    state.phase = LinkPhase::Connecting(connecting.clone());
                    connecting
                }
            }
        };
        connecting.await
    }

    /// Connects in a separate task, so that the attempt continues for the other callers if one caller gives
    /// up.
    fn spawn_connect(self: &Arc<Self>) -> Connecting {
        let core = Arc::clone(self);
        let task = tokio::spawn(async move {
            let result = timeout(CONNECT_TIMEOUT, core.connect())
                .await
                .unwrap_or_else(|_| {
                    Err(Error::unavailable(format!(
                        "no connection within {} s",
                        CONNECT_TIMEOUT.as_secs()
                    )))
                });
            let mut state = core.state.lock();
            match &result {
                // The session has already broken. Its `SessionEnd` does not call `back_off`, because the
                // phase is not `Connected` yet.
                Ok(open) if open.session.is_broken() => {
                    state.back_off(&Error::unavailable("the connection broke immediately"));
                }
                Ok(session) => state.phase = LinkPhase::Connected(Arc::clone(session)),
                Err(reason) => state.back_off(reason),
            }
            result
        });
        async move {
            task.await.unwrap_or_else(|error| {
                Err(Error::unavailable(format!("connecting stopped: {error}")))
            })
        }
        .boxed()
        .shared()
    }

    async fn connect(self: &Arc<Self>) -> Result<Arc<OpenSession>> {
        let (_, session) = self
            .routes
            .reach(&self.to, &|dial, token| self.open(dial, token).boxed())
            .await?;
        if session.is_relayed {
            tracing::debug!(node = %self.to.node, addr = &*self.to.addr, "reached a node through another one");
            tokio::spawn(Self::replace_relayed(
                Arc::downgrade(self),
                Arc::downgrade(&session),
            ));
        }
        Ok(session)
    }

    /// Tries the node's own address for as long as the relayed session is in use.
    async fn replace_relayed(core: Weak<Self>, relayed: Weak<OpenSession>) {
        let mut backoff = DIRECT_BACKOFF;
        loop {
            backoff.wait().await;
            if relayed.strong_count() == 0 {
                return;
            }
            let Some(core) = core.upgrade() else {
                return;
            };

            let open = |dial, token| core.open(dial, token).boxed();
            let opened = timeout(
                CONNECT_TIMEOUT,
                core.routes.call_at(&core.to.addr, &core.to, &open),
            )
            .await;
            let mut state = core.state.lock();
            if let Ok(Ok(direct)) = opened
                && !direct.is_relayed
                && !direct.session.is_broken()
            {
                state.phase = LinkPhase::Connected(direct);
                return;
            }
        }
    }

    async fn open(self: &Arc<Self>, dial: Dial, token: BearerToken) -> Result<Arc<OpenSession>> {
        let mut metadata = tonic::metadata::MetadataMap::new();
        token.add_to(&mut metadata);
        let (writer, mut replies) =
            kvorum_duplex::open(&dial, SESSION_PATH, metadata.into_headers(), SILENCE_LIMIT)
                .await?;
        let metadata = replies.metadata().await;
        let metadata = metadata.map_err(|status| self.routes.tokens.error_for(&status))?;

        let session = Session::new(writer);
        let end = SessionEnd {
            core: Arc::downgrade(self),
            session: Arc::clone(&session),
            reason: "the session ended".into(),
        };
        Ok(Arc::new(OpenSession {
            session,
            renew_at: token.renew_at,
            is_relayed: metadata.contains_key(RELAYED_HEADER),
            _task: AbortOnDropHandle::new(kvorum_platform::task::spawn(end.after(replies))),
        }))
    }
}

impl LinkState {
    fn usable_session(&self) -> Option<Arc<OpenSession>> {
        match &self.phase {
            LinkPhase::Connected(session) if !session.needs_new_token() => {
                Some(Arc::clone(session))
            }
            _ => None,
        }
    }

    fn back_off(&mut self, reason: &Error) {
        let until = Instant::now() + RECONNECT_BACKOFF.ceiling(self.failures);
        self.failures = self.failures.saturating_add(1);
        self.phase = LinkPhase::Backoff {
            until,
            reason: reason.clone(),
        };
    }
}

/// A session and its task. Each call holds it, so that a session that has been replaced stays open until its calls have ended.
struct OpenSession {
    session: Arc<Session>,
    /// The time at which the session must be replaced, because its token will soon expire.
    renew_at: Option<Instant>,
    is_relayed: bool,
    _task: AbortOnDropHandle<()>,
}

impl OpenSession {
    fn needs_new_token(&self) -> bool {
        self.renew_at
            .is_some_and(|renew_at| renew_at <= Instant::now())
    }

    fn call(
        self: Arc<Self>,
        request: Request,
        limit: AttemptDeadline,
    ) -> BoxFuture<'static, Result<Reply, LinkError>> {
        let call = self.session.start(request);
        Box::pin(async move {
            let _open = self;
            call.wait(limit).await
        })
    }
}

/// Fails the calls of a session when its task ends, also if the runtime has stopped.
struct SessionEnd {
    core: Weak<LinkCore>,
    session: Arc<Session>,
    reason: String,
}

impl SessionEnd {
    async fn after(mut self, replies: kvorum_duplex::ReplyReader) {
        // The first reply shows that the connection works.
        let reset_backoff = || {
            if let Some(core) = self.core.upgrade() {
                core.state.lock().failures = 0;
            }
        };
        self.reason = self.session.run(replies, reset_backoff).await;
    }
}

impl Drop for SessionEnd {
    fn drop(&mut self) {
        // Hold the link's state while the callers are notified. Otherwise, a caller that retries immediately could get the
        // broken session again.
        let core = self.core.upgrade();
        let mut state = core.as_ref().map(|core| core.state.lock());
        if let Some(state) = &mut state
            && let LinkPhase::Connected(open) = &state.phase
            && Arc::ptr_eq(&open.session, &self.session)
        {
            state.back_off(&Error::unavailable(&self.reason));
        }
        self.session.fail_all(&self.reason);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn unreachable_nodes_are_not_dialled_for_every_call() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a free port");
        let addr = listener.local_addr().expect("bound").to_string();
        drop(listener);
        let to = NodeAddress {
            cluster_id: "1".into(),
            node: kvorum_types::NodeId(1),
            addr: addr.into(),
        };
        let link = SessionLink::new(to, Arc::default());
        let far = Instant::now() + Duration::from_secs(60);
        let call = || link.call(Request::Empty(Default::default()), far.into());
        let first = call().await.expect_err("gone");
        assert!(
            matches!(&first, LinkError::NotSent(reason) if reason.contains("refused")),
            "{first}"
        );
        link.core.state.lock().phase = LinkPhase::Backoff {
            until: far,
            reason: Error::unavailable("remembered"),
        };
        assert_eq!(call().await, Err(LinkError::NotSent("remembered".into())));
        assert!(link.core.state.lock().failures >= 1);
    }
}
