//! TLS connections and certificates, with rustls.
//!
//! Certificates and keys are PEM files. When the files change, new connections use the new contents. If the new
//! contents are invalid, for example because only one of two files has been replaced so far, the old ones remain in
//! use.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

#[cfg(feature = "server")]
mod certificate;
mod coalescing;
mod racing;

mod files;
mod resolver;

mod connector;
mod tuning;

#[cfg(feature = "server")]
mod signing;

#[cfg(feature = "server")]
mod acceptor;
#[cfg(feature = "server")]
mod issue;
#[cfg(feature = "server")]
mod stream;

#[cfg(test)]
#[cfg(feature = "server")]
mod tests;

#[cfg(feature = "server")]
pub use {
    acceptor::{Acceptor, HttpVersion, NodeNames},
    certificate::CertificateInfo,
    issue::{Authority, IssuedCertificate},
    stream::{RemotePeer, ServerStream},
};
pub use {
    connector::{ClientSocket, Connector, Dial, connection_error},
    files::{TlsFiles, provider, read_certificates, read_private_key, unusable},
    racing::first_success,
};
