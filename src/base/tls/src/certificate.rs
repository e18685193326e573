//! Reads the fields of a certificate that kvorum uses.

use std::time::{Duration, SystemTime};

use x509_parser::prelude::{FromDer, X509Certificate};

use kvorum_types::{Error, Result};

/// The owner and the lifetime of a certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CertificateInfo {
    /// The common name of the subject. Empty if the subject has none, or several.
    pub name: String,
    /// The end of the certificate's validity.
    pub expires: SystemTime,
}

impl CertificateInfo {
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
        Ok(Self {
            name,
            expires: SystemTime::UNIX_EPOCH + Duration::from_secs(unix_s),
        })
    }
}
