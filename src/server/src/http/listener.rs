//! Accepts HTTP connections, with or without TLS, up to a limit.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::serve::{IncomingStream, Listener};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpListener;

use kvorum_tls::{Acceptor, HttpVersion, RemotePeer, ServerStream};

/// Further connections are closed, so that they can't use up the node's file descriptors.
const MAX_CONNECTIONS: usize = 256;
/// Without these probes, the connections of a browser that has lost its network would count towards the limit forever.
const KEEP_ALIVE: TcpKeepalive = TcpKeepalive::new().with_time(Duration::from_secs(60));

pub struct HttpListener {
    listener: TcpListener,
    tls: Option<Acceptor>,
    open: Vec<Weak<RemotePeer>>,
}

impl HttpListener {
    pub fn new(listener: TcpListener, tls: Option<Acceptor>) -> Self {
        Self { listener, tls, open: Vec::new() }
    }
}

impl Listener for HttpListener {
    type Io = ServerStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (ServerStream, SocketAddr) {
        loop {
            let (stream, addr) = Listener::accept(&mut self.listener).await;
            self.open.retain(|peer| peer.strong_count() > 0);
            if self.open.len() < MAX_CONNECTIONS {
                // The node reloads the same files every second, and logs a warning if that fails.
                if let Some(Err(error)) = self.tls.as_ref().map(Acceptor::reload) {
                    tracing::debug!(%error, "using the previous certificates for HTTP");
                }
                let keep_alive = SockRef::from(&stream).set_tcp_keepalive(&KEEP_ALIVE);
                if let Err(error) = keep_alive.and_then(|()| kvorum_api::socket::configure(&stream)) {
                    tracing::debug!(%error, "can't set the options of a socket");
                }
                let stream = ServerStream::new(stream, addr, self.tls.as_ref(), HttpVersion::Http1);
                self.open.push(Arc::downgrade(stream.peer()));
                return (stream, addr);
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

#[derive(Clone)]
pub struct HttpPeer(pub Arc<RemotePeer>);

impl Connected<IncomingStream<'_, HttpListener>> for HttpPeer {
    fn connect_info(stream: IncomingStream<'_, HttpListener>) -> Self {
        Self(stream.io().peer().clone())
    }
}
