//! Reads the fields of a certificate that kvorum uses.

use std::path::Path;
use std::time::{Duration, SystemTime};

use ring::digest::{SHA256, digest};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::files::certificates;
use kvorum_types::{Error, Result};

/// The owner and the lifetime of a certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CertificateInfo {
    /// The common name of the subject. Empty if the subject has none, or several.
    pub name: String,
    /// The end of the certificate's validity.
    pub expires: SystemTime,
    /// The SHA-256 hash of the public key, as a `SubjectPublicKeyInfo` in DER format.
    pub key_sha256: [u8; 32],
}

impl CertificateInfo {
    /// Parses the first certificate in `content`, which was read from the PEM file `path`. Doesn't verify it.
    ///
    /// # Errors
    ///
    /// `Invalid` if there is no well-formed certificate.
    pub fn from_pem(path: &Path, content: &[u8]) -> Result<Self> {
        Self::parse(&certificates(path, content)?[0])
    }

    /// Parses a certificate in DER format. Doesn't verify it.
    pub(crate) fn parse(der: &[u8]) -> Result<Self> {
        let (_, certificate) = X509Certificate::from_der(der)
            .map_err(|error| Error::invalid(format!("the certificate is malformed: {error}")))?;
        let names: Vec<_> = certificate.subject().iter_common_name().collect();
        let name = match names[..] {
            [name] => name.as_str().unwrap_or_default().to_owned(),
            _ => String::new(),
        };
        let unix_s = u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0);
        let hash = digest(&SHA256, certificate.public_key().raw);
        Ok(Self {
            name,
            key_sha256: hash.as_ref().try_into().expect("SHA-256 has 32 bytes"),
            expires: SystemTime::UNIX_EPOCH + Duration::from_secs(unix_s),
        })
    }
}
