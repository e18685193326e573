//! Opens gRPC connections, with or without TLS.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::coalescing::CoalescingStream;
use crate::files::{KeyMaterial, Reloadable, TlsFiles, provider, setup_error};
use crate::racing::first_success;
use crate::resolver::Resolver;
use kvorum_platform::net::TcpStream;
use kvorum_types::{Error, ErrorCause, Result, error_chain};

/// The names of protocols in the TLS handshake.
pub(crate) const ALPN_HTTP2: &[u8] = b"h2";
pub(crate) const ALPN_DUPLEX: &[u8] = b"kvorum/1";

/// Opens gRPC connections. The default doesn't use TLS. Cheap to clone.
#[derive(Clone, Default)]
pub struct Connector {
    tls: Option<Arc<Reloadable<ClientConfig>>>,
    resolver: Resolver,
}

impl Connector {
    /// Creates a connector that uses TLS if `files` is set. It reads the files again before each connection.
    ///
    /// # Errors
    ///
    /// `Invalid` if a file can't be read or used.
    pub fn new(files: Option<TlsFiles>) -> Result<Self> {
        let tls = match files {
            Some(files) => Some(Arc::new(Reloadable::load(files, client_config)?)),
            None => None,
        };
        Ok(Self {
            tls,
            resolver: Resolver::default(),
        })
    }

    /// Like [`new`](Self::new), but uses the files only while they pass `check`.
    #[cfg(feature = "server")]
    pub(crate) fn with_check(
        files: TlsFiles,
        check: impl Fn(&KeyMaterial) -> Result<()> + Send + Sync + 'static,
    ) -> Result<Self> {
        let build = move |material| check(&material).and_then(|()| client_config(material));
        Ok(Self {
            tls: Some(Arc::new(Reloadable::load(files, build)?)),
            resolver: Resolver::default(),
        })
    }

    /// Whether connections use TLS.
    pub fn is_encrypted(&self) -> bool {
        self.tls.is_some()
    }

    /// Returns the settings for a connection to `addr`, which is `host:port`.
    ///
    /// # Errors
    ///
    /// `Invalid` if the address is malformed.
    pub fn endpoint(addr: &str) -> Result<Endpoint> {
        // The scheme is `http` even with TLS, because tonic must not add TLS itself.
        Endpoint::from_shared(format!("http://{addr}")).map_err(|error| {
            Error::invalid(format!(
                "{addr:?} is not an address ({error}): give host:port"
            ))
        })
    }

    /// Connects to any address of a host. The endpoint's time limit for connecting doesn't include the lookup of its name.
    ///
    /// # Errors
    ///
    /// See [`connection_error`].
    pub async fn connect(&self, endpoint: &Endpoint) -> Result<Channel> {
        let (_, channel) = self
            .race(endpoint, &|dial| {
                Box::pin(async move { dial.channel().await })
            })
            .await?;
        Ok(channel)
    }

    /// Tries the addresses of a host, skips those at which `call` fails or hangs, and returns its result.
    /// Later connections try the successful address first.
    ///
    /// # Errors
    ///
    /// See [`first_success`].
    pub async fn connect_and<'a, T: 'a>(
        &self,
        endpoint: &Endpoint,
        call: FirstCall<'_, 'a, T>,
    ) -> Result<T> {
        let (address, result) = self.race(endpoint, call).await?;
        self.resolver.prefer(&authority(endpoint.uri()), address);
        Ok(result)
    }

    /// Whether the host has more than one address.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the lookup fails.
    pub async fn is_ambiguous(&self, endpoint: &Endpoint) -> Result<bool> {
        let addresses = self.resolver.resolve(&authority(endpoint.uri())).await?;
        Ok(addresses.len() > 1)
    }

    /// Tries the addresses of a host, and returns the first one at which `call` succeeds, with its result.
    async fn race<'a, T: 'a>(
        &self,
        endpoint: &Endpoint,
        call: FirstCall<'_, 'a, T>,
    ) -> Result<(SocketAddr, T)> {
        let mut attempts: Vec<BoxFuture<'_, _>> = Vec::new();
        for address in self.resolver.resolve(&authority(endpoint.uri())).await? {
            let dial = Dial {
                connector: self.clone(),
                endpoint: endpoint.clone(),
                address,
            };
            attempts.push(Box::pin(async move { Ok((address, call(dial).await?)) }));
        }
        first_success(attempts).await
    }

    /// Returns a channel that connects when it is first used.
    pub fn connect_lazy(&self, endpoint: &Endpoint) -> Channel {
        endpoint.connect_with_connector_lazy(tower::service_fn(dial(self.clone(), None)))
    }

    async fn open_socket(&self, uri: &Uri) -> Result<TcpStream> {
        let mut attempts: Vec<BoxFuture<'_, _>> = Vec::new();
        for address in self.resolver.resolve(&authority(uri)).await? {
            attempts.push(Box::pin(async move {
                TcpStream::connect(address)
                    .await
                    .map_err(|error| Error::unavailable(error.to_string()))
            }));
        }
        first_success(attempts).await
    }

    /// Adds TLS to a new connection, if this connector uses it. `protocols` are offered with ALPN.
    async fn secure(
        &self,
        stream: TcpStream,
        uri: &Uri,
        protocols: &[&[u8]],
    ) -> io::Result<ClientSocket> {
        stream.set_nodelay(true)?;
        let Some(config) = &self.tls else {
            return Ok(Either::Left(stream));
        };

        let host = uri.host().unwrap_or_default();
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())
            .map_err(io::Error::other)?;
        if let Err(error) = config.reload() {
            tracing::warn!(%error, "using the previous certificates");
        }
        let protocols = protocols.iter().map(|name| name.to_vec()).collect();
        let tls = TlsConnector::from(config.get());
        let stream = tls.with_alpn(protocols).connect(name, stream).await?;
        Ok(Either::Right(stream))
    }
}

/// Connects to an address, and makes the first call. It shows whether the address leads to a working node.
type FirstCall<'c, 'a, T> = &'c (dyn Fn(Dial) -> BoxFuture<'a, Result<T>> + Sync);

/// A connection, with or without TLS.
pub type ClientSocket = Either<TcpStream, TlsStream<TcpStream>>;

/// Opens connections to one address of a host.
pub struct Dial {
    connector: Connector,
    endpoint: Endpoint,
    address: SocketAddr,
}

impl Dial {
    /// Opens a gRPC connection.
    ///
    /// # Errors
    ///
    /// See [`connection_error`].
    pub fn channel(&self) -> BoxFuture<'_, Result<Channel>> {
        let dial = tower::service_fn(dial(self.connector.clone(), Some(self.address)));
        let connecting = self.endpoint.connect_with_connector(dial);
        Box::pin(async { connecting.await.map_err(|error| connection_error(&error)) })
    }

    /// Opens a socket for a duplex connection. Returns `None` if the TLS handshake shows that the server needs HTTP/2.
    ///
    /// # Errors
    ///
    /// See [`connection_error`].
    pub async fn duplex_socket(&self) -> Result<Option<ClientSocket>> {
        let connect = async {
            let stream = TcpStream::connect(self.address).await?;
            let protocols = [ALPN_DUPLEX, ALPN_HTTP2];
            self.connector
                .secure(stream, self.endpoint.uri(), &protocols)
                .await
        };
        Ok(
            match connect.await.map_err(|error| connection_error(&error))? {
                Either::Right(tls) if tls.get_ref().1.alpn_protocol() != Some(ALPN_DUPLEX) => None,
                socket => Some(socket),
            },
        )
    }
}

fn authority(uri: &Uri) -> String {
    format!(
        "{}:{}",
        uri.host().unwrap_or_default(),
        uri.port_u16().unwrap_or(443)
    )
}

impl TlsFiles {
    /// Reads the files, and returns a configuration for clients of other protocols than gRPC.
    ///
    /// # Errors
    ///
    /// `Invalid` if a file can't be read or used.
    pub fn client_config(&self) -> Result<ClientConfig> {
        client_config(self.parse(&self.read()?)?)
    }
}

fn client_config(material: KeyMaterial) -> Result<ClientConfig> {
    let builder =
        ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder
        .map_err(setup_error)?
        .with_root_certificates(material.roots);
    let mut config = match material.identity {
        None => builder.with_no_client_auth(),
        Some(own) => builder
            .with_client_auth_cert(own.chain.clone(), own.key.clone_key())
            .map_err(|error| own.rejected(error))?,
    };

    // A resumed session would skip the check of the certificate, which may have expired.
    config.resumption = Resumption::disabled();
    Ok(config)
}

type PendingSocket = BoxFuture<'static, io::Result<TokioIo<CoalescingStream<ClientSocket>>>>;

/// The first connection goes to `first`. When the channel reconnects, it looks the name up again.
fn dial(connector: Connector, mut first: Option<SocketAddr>) -> impl FnMut(Uri) -> PendingSocket {
    move |uri| {
        let connector = connector.clone();
        let address = first.take();
        Box::pin(async move {
            let stream = match address {
                Some(address) => TcpStream::connect(address).await?,
                None => connector
                    .open_socket(&uri)
                    .await
                    .map_err(io::Error::other)?,
            };
            let socket = connector.secure(stream, &uri, &[ALPN_HTTP2]).await?;
            Ok(TokioIo::new(CoalescingStream::new(socket)))
        })
    }
}

/// Describes why a connection has failed. Returns `Denied` if one side has rejected the certificate of the other,
/// `Invalid` if only this side uses TLS, and otherwise `Unavailable`.
pub fn connection_error(error: &(dyn std::error::Error + 'static)) -> Error {
    // The outer messages only say that the connection failed. The HTTP/2 library keeps only the text of a TLS error.
    let cause = error_chain::causes(error)
        .last()
        .unwrap_or(error)
        .to_string();
    if cause.contains("invalid peer certificate") {
        Error::denied(format!(
            "the node's certificate is not trusted ({cause}): check the CA and the address"
        ))
        .with_cause(ErrorCause::UntrustedCertificate)
    } else if cause.contains("received fatal alert") {
        Error::denied(format!(
            "the node has rejected the TLS connection ({cause}): check that the certificate is from the cluster's CA, \
             and has not expired"
        ))
    } else if cause.contains("received corrupt message") {
        Error::invalid(format!(
            "the node doesn't seem to use TLS ({cause}): omit --tls-ca"
        ))
    } else {
        Error::unavailable(cause)
    }
}
