//! The TLS configuration of a node's listeners.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::ServerConfig;
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use tokio::sync::watch;

use crate::certificate::CertificateInfo;
use crate::connector::{ALPN_DUPLEX, ALPN_HTTP2};
use crate::files::{KeyMaterial, Reloadable, TlsFiles, provider, setup_error, unusable};
use crate::tuning::EXPIRY_CHECK_INTERVAL;
use kvorum_types::{Error, Result};

/// The protocol that a listener speaks inside TLS.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HttpVersion {
    /// HTTP/1.1.
    Http1,
    /// HTTP/2 for gRPC, or a duplex connection.
    Http2,
    /// HTTP/2 if the client supports it, and HTTP/1.1 otherwise.
    Both,
}

struct ListenerConfigs {
    http1: Arc<ServerConfig>,
    http2: Arc<ServerConfig>,
    both: Arc<ServerConfig>,
    verifier: Arc<dyn ClientCertVerifier>,
    own: CertificateInfo,
    authority: CertificateInfo,
}

/// What each certificate of a node must contain: the first one, and every one that replaces it.
#[derive(Clone, Default)]
pub struct NodeNames {
    /// The advertised `host:port`.
    pub addr: Option<String>,
    /// The allowed common names. If there are none, any name is allowed.
    pub common_names: Arc<[String]>,
}

impl NodeNames {
    /// Returns a connector that refuses the same certificates as an [`Acceptor`] with these names.
    ///
    /// # Errors
    ///
    /// As for [`Acceptor::new`].
    pub fn connector(self, files: TlsFiles) -> Result<crate::connector::Connector> {
        crate::connector::Connector::with_check(files, move |material| {
            listener_configs(material, &self).map(drop)
        })
    }

    fn check(&self, own: &CertificateDer<'_>, name: &String) -> Result<()> {
        if !self.common_names.is_empty() && !self.common_names.contains(name) {
            return Err(Error::invalid(format!(
                "the certificate in --tls-cert has the common name {name:?}, which is not the name of a node: \
                 add it to --node-names on all nodes, or create a certificate with `kvorum cert create-node`"
            )));
        }
        let Some(addr) = self.addr.as_deref() else {
            return Ok(());
        };

        let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
        let host = host.trim_matches(['[', ']']);
        let name = ServerName::try_from(host).map_err(setup_error)?;
        let verified =
            ParsedCertificate::try_from(own).and_then(|own| verify_server_name(&own, &name));
        verified.map_err(|error| {
            Error::invalid(format!(
                "clients and other nodes could not connect to {addr} ({error}): change --advertise, or run `kvorum cert \
                 create-node {host}`"
            ))
        })
    }
}

/// The certificates with which a node accepts connections. Clients need no certificate, but if they have one, it must
/// be valid. Cheap to clone.
#[derive(Clone)]
pub struct Acceptor {
    configs: Arc<Reloadable<ListenerConfigs>>,
    reloaded: watch::Sender<()>,
}

impl Acceptor {
    /// Reads the files.
    ///
    /// # Errors
    ///
    /// `Invalid` if a file can't be read or used, or if clients or other nodes would reject the certificate.
    pub fn new(files: TlsFiles, names: NodeNames) -> Result<Self> {
        Ok(Self {
            configs: Arc::new(Reloadable::load(files, move |material| {
                listener_configs(&material, &names)
            })?),
            reloaded: watch::Sender::new(()),
        })
    }

    /// Reads the files again, and returns whether they have changed. Connections whose client certificates are no
    /// longer trusted are closed.
    ///
    /// # Errors
    ///
    /// As for [`new`](Self::new). The previous certificates then remain in use.
    pub fn reload(&self) -> Result<bool> {
        let has_changed = self.configs.reload()?;
        if has_changed {
            self.reloaded.send_replace(());
        }
        Ok(has_changed)
    }

    /// The node's current certificate.
    pub fn certificate(&self) -> CertificateInfo {
        self.configs.get().own.clone()
    }

    /// The certificate that expires first among the trusted CAs and the node's intermediate CAs.
    pub fn authority(&self) -> CertificateInfo {
        self.configs.get().authority.clone()
    }

    /// Returns the configuration for a new connection, and a receiver that is notified when it is outdated.
    pub(crate) fn config(&self, version: HttpVersion) -> (Arc<ServerConfig>, watch::Receiver<()>) {
        let reloaded = self.reloaded.subscribe();
        let configs = self.configs.get();
        match version {
            HttpVersion::Http1 => (configs.http1.clone(), reloaded),
            HttpVersion::Http2 => (configs.http2.clone(), reloaded),
            HttpVersion::Both => (configs.both.clone(), reloaded),
        }
    }

    /// Waits until a client's certificate expires, or until its CA is no longer trusted. Returns the reason.
    #[allow(clippy::disallowed_methods)] // Simulated nodes don't use TLS.
    pub(crate) async fn until_invalid(
        self,
        chain: Vec<CertificateDer<'static>>,
        expires: SystemTime,
        mut reloaded: watch::Receiver<()>,
    ) -> rustls::Error {
        // A certificate is still valid during the second in which it expires.
        let invalid_at = expires + Duration::from_secs(1);
        loop {
            let left = invalid_at
                .duration_since(SystemTime::now())
                .unwrap_or_default();
            let pause = left.min(EXPIRY_CHECK_INTERVAL);
            let was_reloaded = tokio::time::timeout(pause, reloaded.changed())
                .await
                .is_ok();
            if (was_reloaded || SystemTime::now() >= invalid_at)
                && let Err(error) = verify(&*self.configs.get().verifier, &chain)
            {
                return error;
            }
        }
    }
}

fn verify(
    verifier: &dyn ClientCertVerifier,
    chain: &[CertificateDer<'_>],
) -> Result<(), rustls::Error> {
    let (first, intermediates) = chain
        .split_first()
        .ok_or(rustls::Error::NoCertificatesPresented)?;
    verifier
        .verify_client_cert(first, intermediates, UnixTime::now())
        .map(drop)
}

fn listener_configs(material: &KeyMaterial, names: &NodeNames) -> Result<ListenerConfigs> {
    let own = material.identity.as_ref().ok_or_else(|| {
        Error::invalid(
            "a node needs its own certificate: set --tls-cert and --tls-key; see `kvorum cert --help`",
        )
    })?;
    let verifier = WebPkiClientVerifier::builder_with_provider(material.roots.clone(), provider());
    let verifier = verifier
        .allow_unauthenticated()
        .build()
        .map_err(setup_error)?;

    // Nodes also use their certificates as clients of other nodes.
    verify(&*verifier, &own.chain)
        .map_err(|error| unusable(&own.path, format!("other nodes would reject it ({error})")))?;
    let own_der = own
        .chain
        .first()
        .cloned()
        .ok_or_else(|| unusable(&own.path, "it is empty"))?;
    let info = CertificateInfo::parse(&own_der)?;
    names.check(&own_der, &info.name)?;

    // Find the CA that expires first. The rest of the node's chain are intermediate CAs.
    let authorities = material.authorities.iter().chain(own.chain.iter().skip(1));
    let authorities: Vec<_> = authorities
        .map(|der| CertificateInfo::parse(der))
        .collect::<Result<_>>()?;
    let authority = authorities
        .into_iter()
        .min_by_key(|ca| ca.expires)
        .ok_or_else(|| setup_error("no CA is trusted"))?;

    let builder =
        ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder
        .map_err(setup_error)?
        .with_client_cert_verifier(verifier.clone());
    let mut config = builder
        .with_single_cert(own.chain.clone(), own.key.clone_key())
        .map_err(|error| own.rejected(error))?;

    // A resumed session would skip the check of the certificate, which may have expired.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;

    let with_protocols = |protocols: &[&[u8]]| {
        let mut config = config.clone();
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        Arc::new(config)
    };
    let http1 = with_protocols(&[b"http/1.1"]);
    let http2 = with_protocols(&[ALPN_DUPLEX, ALPN_HTTP2]);
    let both = with_protocols(&[ALPN_HTTP2, b"http/1.1"]);
    Ok(ListenerConfigs {
        http1,
        http2,
        both,
        verifier,
        own: info,
        authority,
    })
}
