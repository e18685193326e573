//! Opens gRPC connections, with or without TLS.

use std::io;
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
use kvorum_platform::net::TcpStream;
use kvorum_types::{Error, Result};

/// Opens gRPC connections. The default doesn't use TLS. Cheap to clone.
#[derive(Clone, Default)]
pub struct Connector(Option<Arc<Reloadable<ClientConfig>>>);

impl Connector {
    /// Creates a connector that uses TLS if `files` is set. It reads the files again before each connection.
    ///
    /// # Errors
    ///
    /// `Invalid` if a file can't be read or used.
    pub fn new(files: Option<TlsFiles>) -> Result<Self> {
        Ok(Self(files.map(|files| Reloadable::load(files, client_config)).transpose()?.map(Arc::new)))
    }

    /// Whether connections use TLS.
    pub fn is_encrypted(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the settings for a connection to `addr`, which is `host:port`.
    ///
    /// # Errors
    ///
    /// `Invalid` if the address is malformed.
    pub fn endpoint(addr: &str) -> Result<Endpoint> {
        // The scheme is `http` even with TLS, because tonic must not add TLS itself.
        Endpoint::from_shared(format!("http://{addr}"))
            .map_err(|error| Error::invalid(format!("{addr:?} is not an address ({error}): give host:port")))
    }

    /// Connects to a node.
    ///
    /// # Errors
    ///
    /// See [`connection_error`].
    pub async fn connect(&self, endpoint: &Endpoint) -> Result<Channel> {
        let connected = endpoint.connect_with_connector(tower::service_fn(dial(self.0.clone()))).await;
        connected.map_err(|error| connection_error(&error))
    }

    /// Returns a channel that connects when it is first used.
    pub fn connect_lazy(&self, endpoint: &Endpoint) -> Channel {
        endpoint.connect_with_connector_lazy(tower::service_fn(dial(self.0.clone())))
    }
}

fn client_config(material: KeyMaterial) -> Result<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder.map_err(setup_error)?.with_root_certificates(material.roots);
    let mut config = match material.identity {
        None => builder.with_no_client_auth(),
        Some(own) => builder
            .with_client_auth_cert(own.chain.clone(), own.key.clone_key())
            .map_err(|error| own.rejected(error))?,
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    // A resumed session would skip the check of the certificate, which may have expired.
    config.resumption = Resumption::disabled();
    Ok(config)
}

type PendingSocket =
    BoxFuture<'static, io::Result<TokioIo<CoalescingStream<Either<TcpStream, TlsStream<TcpStream>>>>>>;

fn dial(config: Option<Arc<Reloadable<ClientConfig>>>) -> impl Fn(Uri) -> PendingSocket {
    move |uri| {
        let config = config.clone();
        Box::pin(async move {
            let host = uri.host().unwrap_or_default();
            let stream = TcpStream::connect(format!("{host}:{}", uri.port_u16().unwrap_or(443))).await?;
            stream.set_nodelay(true)?;
            let Some(config) = config else {
                return Ok(TokioIo::new(CoalescingStream::new(Either::Left(stream))));
            };
            let name =
                ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)?;
            if let Err(error) = config.reload() {
                tracing::warn!(%error, "using the previous certificates");
            }
            let stream = TlsConnector::from(config.get()).connect(name, stream).await?;
            Ok(TokioIo::new(CoalescingStream::new(Either::Right(stream))))
        })
    }
}

/// Describes why a connection has failed. Returns `Denied` if one side has rejected the certificate of the other,
/// `Invalid` if only this side uses TLS, and otherwise `Unavailable`.
pub fn connection_error(error: &(dyn std::error::Error + 'static)) -> Error {
    // The outer messages only say that the connection failed. The HTTP/2 library keeps only the text of a TLS error.
    let cause =
        std::iter::successors(Some(error), |error| error.source()).last().unwrap_or(error).to_string();
    if cause.contains("invalid peer certificate") {
        Error::denied(format!(
            "the node's certificate is not trusted ({cause}): check the CA and the address"
        ))
    } else if cause.contains("received fatal alert") {
        Error::denied(format!(
            "the node has rejected the TLS connection ({cause}): check that the certificate is from the cluster's CA, \
             and has not expired"
        ))
    } else if cause.contains("received corrupt message") {
        Error::invalid(format!("the node doesn't seem to use TLS ({cause}): omit --tls-ca"))
    } else {
        Error::unavailable(cause)
    }
}
