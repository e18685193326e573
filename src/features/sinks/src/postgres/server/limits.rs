//! Explains why the sink refuses a connection that `psql` may accept, or whose certificate may be revoked.
//!
//! None of these failures goes away with a retry. None lets `sslmode=prefer` continue without TLS, either: the server
//! does offer TLS, so the rows would be sent in plain text only because of a limit of the sink.

use std::fmt;
use std::sync::Arc;

use kvorum_types::Error;
use kvorum_types::error_chain::{causes, describe};
use rustls::{AlertDescription, CertificateError, OtherError};

use super::super::failure;

pub const REVOKED: &str = "the certificate of PostgreSQL, or of an intermediate CA, is revoked: give the server a new one";
pub const KEYS: &str = "RSA with 2,048 to 8,192 bits, ECDSA with P-256 or P-384, or Ed25519";

/// The reason why the verifier can't accept a certificate, with advice.
#[derive(Debug)]
pub struct Refusal(pub String);

impl Refusal {
    pub fn signature() -> Self {
        Self(format!(
            "the sink doesn't support the signature of PostgreSQL's certificate, or of an intermediate CA: sign it with \
             SHA-256 or SHA-384 (SHA-512 works only with RSA), and with a key of {KEYS}"
        ))
    }

    pub fn ca_as_server() -> Self {
        Self(
            "PostgreSQL's certificate is marked as a CA (CA:TRUE), which the sink accepts only if sslrootcert contains \
             this certificate: add it there, or issue it again with basicConstraints=CA:FALSE"
                .to_owned(),
        )
    }

    pub fn address_as_name(address: &str) -> Self {
        Self(format!(
            "PostgreSQL's certificate has the IP address {address} only as a DNS name, which the sink doesn't accept: \
             issue it again with subjectAltName=IP:{address}, or connect to one of its host names"
        ))
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl std::error::Error for Refusal {}

impl From<Refusal> for rustls::Error {
    fn from(refusal: Refusal) -> Self {
        CertificateError::Other(OtherError(Arc::new(refusal))).into()
    }
}

/// Converts the error of an attempt to connect.
pub fn convert(error: &tokio_postgres::Error) -> Error {
    use rustls::Error::{AlertReceived, InvalidCertificate, PeerIncompatible};
    match causes(error).find_map(|cause| cause.downcast_ref()) {
        Some(InvalidCertificate(CertificateError::Revoked)) => Error::denied(REVOKED),
        Some(InvalidCertificate(CertificateError::Other(other)))
            if let Some(Refusal(reason)) = other.0.downcast_ref() =>
        {
            Error::invalid(reason.clone())
        }
        Some(
            cause @ (PeerIncompatible(_)
            | AlertReceived(
                AlertDescription::HandshakeFailure
                | AlertDescription::InsufficientSecurity
                | AlertDescription::ProtocolVersion,
            )),
        ) => Error::invalid(format!(
            "PostgreSQL and the sink have no TLS settings in common ({cause}). The server's key must be {KEYS}, so not \
             P-521 or Ed448. The server must also allow TLS 1.2 or 1.3, AES-GCM or ChaCha20, and a key exchange with \
             X25519, P-256 or P-384: replace its certificate, or change its ssl_ settings"
        )),
        // tokio-postgres reveals this cause only in its message.
        _ if describe(error).contains("SCRAM iteration count exceeds") => Error::invalid(
            "the hash of the user's password has more than 100,000 SCRAM iterations, which is the sink's limit: in psql, \
             run SET scram_iterations = 100000, and set the password again with \\password",
        ),
        _ => failure::convert(error),
    }
}
