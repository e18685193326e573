//! Reads the revocation lists of `sslcrl` and `sslcrldir`, and lets rustls check a server's certificates against them.
//!
//! Each certificate below the root needs a current list with its issuer's signature. If rustls can't check that, the
//! connection is refused.

use std::cmp::Reverse;
use std::path::Path;
use std::sync::Arc;

use kvorum_tls::unusable;
use kvorum_types::{Error, Result};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::{CertificateError, RootCertStore};

use super::limits::Refusal;

const UNKNOWN: &str = "can't check whether PostgreSQL's certificate is revoked";

pub struct RevocationList {
    der: CertificateRevocationListDer<'static>,
    issued_s: i64,
    /// The list's number and its number of entries. They order the lists of one second.
    sequence: (Option<x509_parser::num_bigint::BigUint>, usize),
}

/// Reads the lists of `sslcrl` and `sslcrldir`. The result is empty only if neither is set.
pub fn read_lists(file: Option<&Path>, directory: Option<&Path>) -> Result<Vec<RevocationList>> {
    let has_no_list = |path| unusable(path, "it contains no revocation list in PEM format");
    let mut lists = Vec::new();
    if let Some(file) = file {
        lists = read_file(file)?;
        if lists.is_empty() {
            return Err(has_no_list(file));
        }
    }
    if let Some(directory) = directory {
        let unreadable = |error| unusable(directory, error);
        for entry in directory.read_dir().map_err(unreadable)? {
            let path = entry.map_err(unreadable)?.path();
            if !path.is_dir() {
                lists.extend(read_file(&path)?);
            }
        }
        if lists.is_empty() {
            return Err(has_no_list(directory));
        }
    }
    Ok(lists)
}

fn read_file(path: &Path) -> Result<Vec<RevocationList>> {
    let mut lists = Vec::new();
    let found = CertificateRevocationListDer::pem_file_iter(path);
    for der in found.map_err(|error| unusable(path, error))? {
        let der = der.map_err(|error| unusable(path, error))?;
        let (_, list) = x509_parser::parse_x509_crl(&der)
            .map_err(|error| unusable(path, format!("a revocation list is malformed: {error}")))?;
        if list.extensions().is_empty() {
            let reason = format!(
                "the sink {UNKNOWN}, because it needs a list of version 2 with a CRL number: set crlnumber in the \
                 configuration of `openssl ca`, and create the list again"
            );
            return Err(unusable(path, reason));
        }
        let issued_s = list.last_update().timestamp();
        let entries = list.iter_revoked_certificates().count();
        let sequence = (list.crl_number().cloned(), entries);
        lists.push(RevocationList {
            der,
            issued_s,
            sequence,
        });
    }
    Ok(lists)
}

#[derive(Debug)]
pub struct RevocationCheck {
    verifier: Arc<WebPkiServerVerifier>,
    /// The trusted certificates that are not roots. rustls never checks whether a root is revoked.
    intermediates: Vec<CertificateDer<'static>>,
    /// When the newest list was issued.
    issued_s: i64,
}

impl RevocationCheck {
    pub fn new(
        roots: RootCertStore,
        intermediates: Vec<CertificateDer<'static>>,
        mut lists: Vec<RevocationList>,
    ) -> Result<Self> {
        if roots.is_empty() {
            return Err(Error::invalid(format!(
                "{UNKNOWN} without the certificate of the root CA: add it to sslrootcert"
            )));
        }
        // rustls uses only the first list that covers a certificate, so that must be the newest.
        lists.sort_by_cached_key(|list| Reverse((list.issued_s, list.sequence.clone())));
        let issued_s = lists.first().map_or(0, |list| list.issued_s);
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), kvorum_tls::provider())
                .with_crls(lists.into_iter().map(|list| list.der))
                .enforce_revocation_expiration()
                .build()
                .map_err(|error| {
                    Error::invalid(format!(
                        "{UNKNOWN} ({error}): sslcrl and sslcrldir must contain only complete lists with a next update, \
                         and no delta or indirect lists"
                    ))
                })?;
        Ok(Self {
            verifier,
            intermediates,
            issued_s,
        })
    }

    /// Checks a certificate that is otherwise trusted, and the intermediate ones. Ignores its names.
    pub fn check(
        &self,
        end_entity: &CertificateDer<'_>,
        sent: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        use CertificateError::*;
        use rustls::Error::{InvalidCertRevocationList, InvalidCertificate};
        let refuse = |reason: &str| Err(Refusal(format!("{UNKNOWN}: {reason}")).into());
        if self.issued_s > now.as_secs().cast_signed() {
            return refuse(
                "a revocation list is not valid yet. Check the clocks of this machine and of the CA",
            );
        }

        let intermediates = [sent, &self.intermediates].concat();
        let verified = self
            .verifier
            .verify_server_cert(end_entity, &intermediates, name, &[], now);
        match verified {
            // rustls looks at the names only after it has accepted the chain.
            Ok(_) | Err(InvalidCertificate(NotValidForName | NotValidForNameContext { .. })) => {
                Ok(())
            }
            Err(InvalidCertificate(Revoked)) => Err(Revoked.into()),
            Err(InvalidCertificate(
                ExpiredRevocationList | ExpiredRevocationListContext { .. },
            )) => refuse("a revocation list has expired. Get a current one from the CA"),
            Err(InvalidCertificate(UnknownRevocationStatus)) => refuse(
                "one of its CAs has no revocation list. sslcrl (by default ~/.postgresql/root.crl) or sslcrldir needs \
                 a list from the root CA, and one from each intermediate CA",
            ),
            Err(InvalidCertRevocationList(error)) => refuse(&format!(
                "a revocation list lacks a valid signature of the CA ({error:?}). Get a new one from the CA, signed with \
                 SHA-256 or SHA-384"
            )),
            Err(error) => refuse(&format!(
                "with revocation lists, the certificate must have X.509 version 3, must not be marked as a CA, and must \
                 lead to a root CA in sslrootcert ({error}). Issue it again with basicConstraints=CA:FALSE and a \
                 subjectAltName, or add the root CA"
            )),
        }
    }
}
