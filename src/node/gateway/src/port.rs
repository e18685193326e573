//! Serves the connections of a port: HTTP with hyper, and duplex connections.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::Request;
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::body::Body;

use crate::call::CallHead;
use crate::connections::{self, ConnectionLimiter, IncomingConnection};
use crate::layers::{self, PortHandler, PortService};
use crate::tuning::{CONNECTION_WINDOW_BYTES, MIN_CANCELLED_STREAMS, STREAM_WINDOW_BYTES};
use kvorum_platform::net::TcpListener;
use kvorum_platform::task;
use kvorum_tls::{Acceptor, HttpVersion};

const MAX_HEADERS_BYTES: u32 = 16 * 1024;

#[derive(Clone)]
pub struct PortSettings {
    pub version: HttpVersion,
    /// Whether the port also serves [duplex connections](kvorum_duplex).
    pub accepts_duplex: bool,
    pub tls: Option<Acceptor>,
    /// Several ports can share one limit.
    pub slots: ConnectionLimiter,
    /// The maximum number of concurrent calls in one connection.
    pub max_streams: u32,
    /// The data that a client can send on one HTTP/2 stream before the node reads it.
    pub stream_window_bytes: u32,
    /// The interval and the timeout of HTTP/2 pings.
    pub keep_alive: Duration,
    /// An HTTP/1 connection is closed if the head of its next request doesn't arrive within this time.
    pub idle_timeout: Option<Duration>,
}

impl PortSettings {
    /// Returns the settings for gRPC clients that open a stream for each watch or poll.
    pub fn new(tls: Option<Acceptor>, slots: ConnectionLimiter) -> Self {
        Self {
            version: HttpVersion::Http2,
            accepts_duplex: false,
            tls,
            slots,
            max_streams: 16 * 1024,
            stream_window_bytes: STREAM_WINDOW_BYTES,
            keep_alive: Duration::from_secs(20),
            idle_timeout: Some(Duration::from_secs(30)),
        }
    }

    fn server(&self) -> Builder<CallExecutor> {
        let mut server = Builder::new(CallExecutor::default());
        server
            .http1()
            .timer(TokioTimer::new())
            .header_read_timeout(self.idle_timeout);
        server
            .http2()
            .timer(TokioTimer::new())
            .auto_date_header(false)
            .max_concurrent_streams(self.max_streams)
            .max_pending_accept_reset_streams(self.max_streams.max(MIN_CANCELLED_STREAMS) as usize)
            .keep_alive_interval(self.keep_alive)
            .keep_alive_timeout(self.keep_alive)
            .max_header_list_size(MAX_HEADERS_BYTES)
            // As in tonic. The limit applies to the whole life of a connection, which can be months.
            .max_local_error_reset_streams(None)
            .initial_stream_window_size(self.stream_window_bytes)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        match self.version {
            HttpVersion::Http1 => server.http1_only(),
            HttpVersion::Http2 => server.http2_only(),
            HttpVersion::Both => server,
        }
    }
}

/// Runs the calls of one connection, so that a burst of them doesn't delay other connections.
#[derive(Clone, Default)]
struct CallExecutor(kvorum_platform::TaskGroup);

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for CallExecutor {
    fn execute(&self, call: F) {
        self.0.spawn(call);
    }
}

/// Serves a port until `stopping` is cancelled, and then waits for the calls in progress. Dropping the future closes
/// all connections, and aborts their calls.
pub fn serve(
    listener: TcpListener,
    settings: PortSettings,
    handler: Arc<dyn PortHandler>,
    stopping: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        // `stopping` lets the calls of a connection finish, and `aborted` ends them. Dropping this future cancels both.
        let stopping = stopping.child_token();
        let aborted = CancellationToken::new();
        let _guards = (aborted.clone().drop_guard(), stopping.clone().drop_guard());
        let open = TaskTracker::new();

        let accept = || {
            connections::accept(
                &listener,
                settings.tls.as_ref(),
                settings.version,
                &settings.slots,
            )
        };
        while let Some(connection) = stopping.run_until_cancelled(accept()).await {
            let service = layers::stack(handler.clone());
            let stopping = stopping.child_token();
            let served = serve_connection(
                connection,
                settings.clone(),
                service,
                stopping,
                aborted.clone(),
            );
            task::spawn(open.track_future(served));
        }

        // Refuse new connections while the calls in progress end.
        drop(listener);
        open.close();
        open.wait().await;
    })
}

async fn serve_connection(
    mut stream: IncomingConnection,
    settings: PortSettings,
    service: impl PortService,
    stopping: CancellationToken,
    aborted: CancellationToken,
) {
    let connection = Arc::new(stream.info(settings.stream_window_bytes as usize));
    let call = move |request: Request<Body>| {
        let (http, body) = request.into_parts();
        let head = CallHead {
            http,
            connection: connection.clone(),
            deadline: None,
        };
        service.clone().call((Box::new(head), body))
    };

    if settings.accepts_duplex {
        match stopping.run_until_cancelled(stream.is_duplex()).await {
            Some(Ok(false)) => {}
            Some(Ok(true)) => {
                // The streaming calls end by themselves when the node stops.
                let handle = move |request| call(request).map(|Ok(response)| response);
                let served = Box::pin(kvorum_duplex::serve(stream, handle));
                if let Some(Err(status)) = aborted.run_until_cancelled(served).await {
                    tracing::debug!(reason = status.message(), "a duplex connection has ended");
                }
                return;
            }
            Some(Err(error)) => return tracing::debug!(%error, "a connection has failed"),
            None => return,
        }
    }

    let service =
        hyper::service::service_fn(move |request: Request<Incoming>| call(request.map(Body::new)));
    let server = settings.server();
    let mut served = pin!(server.serve_connection(TokioIo::new(stream), service));
    let ended = tokio::select! {
        biased;
        ended = &mut served => ended,
        () = stopping.cancelled() => {
            served.as_mut().graceful_shutdown();
            aborted.run_until_cancelled(served).await.unwrap_or(Ok(()))
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a connection has failed");
    }
}
