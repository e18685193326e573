//! Verifies the certificate of a server.
//!
//! rustls follows the rules of the public web, and so refuses the certificates that PostgreSQL's manual creates. If the
//! user has named a file of trusted certificates, this module also accepts these, as libpq does:
//!
//! - a certificate that is itself in the file, even if it is marked as a CA;
//! - a certificate of X.509 version 1, which `openssl x509 -req` creates;
//! - a host name in the common name, if the certificate has no alternative name of the same kind.

use std::net::IpAddr;

use kvorum_types::{Error, Result};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, RootCertStore, SignatureScheme};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::oid_registry::OID_PKCS1_SHA1WITHRSA;
use x509_parser::x509::{SubjectPublicKeyInfo, X509Version};

/// The most certificates that a server may send in addition to its own.
const MAX_INTERMEDIATES: usize = 16;

type TlsResult<T> = Result<T, rustls::Error>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verification {
    None,
    /// The certificate must be trusted.
    Issuer,
    /// The certificate must also have the host's name.
    Full,
}

#[derive(Debug)]
pub enum Trust {
    System(RootCertStore),
    File(Vec<CertificateDer<'static>>),
}

#[derive(Debug)]
pub struct Verifier {
    verification: Verification,
    trust: Trust,
    /// The issuer and the serial number of each revoked certificate.
    revoked: Vec<(Vec<u8>, Vec<u8>)>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// The revocation lists are the user's own files, so their signatures are not checked.
    pub fn new(
        verification: Verification,
        trust: Trust,
        revocation_lists: &[CertificateRevocationListDer<'_>],
    ) -> Result<Self> {
        let mut revoked = Vec::new();
        for list in revocation_lists {
            let (_, list) = x509_parser::parse_x509_crl(list).map_err(|error| {
                Error::invalid(format!(
                    "a revocation list of sslcrl or sslcrldir is malformed: {error}"
                ))
            })?;
            let issuer = list.issuer().as_raw();
            let entries = list.iter_revoked_certificates();
            revoked.extend(entries.map(|entry| (issuer.to_vec(), entry.raw_serial().to_vec())));
        }
        Ok(Self {
            verification,
            trust,
            revoked,
            algorithms: kvorum_tls::provider().signature_verification_algorithms,
        })
    }

    fn check_revocation<'c>(
        &self,
        chain: impl IntoIterator<Item = &'c X509Certificate<'c>>,
    ) -> TlsResult<()> {
        for certificate in chain {
            if self.revoked.iter().any(|(issuer, serial)| {
                issuer == certificate.issuer().as_raw() && serial == certificate.raw_serial()
            }) {
                return Err(CertificateError::Revoked.into());
            }
        }
        Ok(())
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> TlsResult<ServerCertVerified> {
        if self.verification == Verification::None {
            return Ok(ServerCertVerified::assertion());
        }
        if intermediates.len() > MAX_INTERMEDIATES {
            return Err(CertificateError::UnknownIssuer.into());
        }
        let own = parse(end_entity)?;
        let sent = intermediates
            .iter()
            .map(parse)
            .collect::<TlsResult<Vec<_>>>()?;
        let verify_with_rustls = |roots: &RootCertStore| {
            let all = self.algorithms.all;
            let verified = ParsedCertificate::try_from(end_entity).and_then(|parsed| {
                verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, all)
            });
            // For a self-signed certificate, rustls would blame its form, although it only needs to be trusted.
            if verified.is_err() && own.issuer().as_raw() == own.subject().as_raw() {
                return Err(CertificateError::UnknownIssuer.into());
            }
            verified
        };

        let mut may_use_common_name = false;
        match &self.trust {
            Trust::System(roots) => verify_with_rustls(roots)?,
            Trust::File(file) => {
                let trusted: Vec<_> = file.iter().filter_map(|der| parse(der).ok()).collect();
                let issuers = find_issuers(&own, &sent, &trusted, now);
                let is_listed = file.iter().any(|der| der[..] == end_entity[..]);
                if is_listed {
                    check_validity(&own, now)?;
                } else if own.version() == X509Version::V1 {
                    check_validity(&own, now)?;
                    issuers.as_ref().ok_or(CertificateError::UnknownIssuer)?;
                } else {
                    let mut roots = RootCertStore::empty();
                    roots.add_parsable_certificates(file.iter().cloned());
                    verify_with_rustls(&roots)?;
                }
                // rustls doesn't apply name constraints to the common name, so it needs issuers without any.
                may_use_common_name = is_listed || issuers.is_some();
                self.check_revocation(issuers.into_iter().flatten())?;
            }
        }
        self.check_revocation(sent.iter().chain([&own]))?;

        if self.verification == Verification::Full {
            if may_use_common_name && !has_alternative_name(&own, name) {
                check_common_name(&own, name)?;
            } else {
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, name)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    // The usual functions for the next two methods can't read the key of a certificate of version 1.
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> TlsResult<HandshakeSignatureValid> {
        let key = &public_key(certificate)?.subject_public_key.data;
        let schemes = self.algorithms.mapping.iter();
        let is_valid = schemes
            .filter(|(scheme, _)| *scheme == signed.scheme)
            .flat_map(|(_, algorithms)| algorithms.iter())
            .any(|algorithm| {
                algorithm
                    .verify_signature(key, message, signed.signature())
                    .is_ok()
            });
        if is_valid {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> TlsResult<HandshakeSignatureValid> {
        let key = public_key(certificate)?.raw.into();
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn parse<'c>(der: &'c CertificateDer<'_>) -> TlsResult<X509Certificate<'c>> {
    match x509_parser::parse_x509_certificate(der) {
        Ok((_, certificate)) => Ok(certificate),
        Err(_) => Err(CertificateError::BadEncoding.into()),
    }
}

fn public_key<'c>(der: &'c CertificateDer<'_>) -> TlsResult<SubjectPublicKeyInfo<'c>> {
    Ok(parse(der)?.tbs_certificate.subject_pki)
}

fn check_validity(certificate: &X509Certificate<'_>, now: UnixTime) -> TlsResult<()> {
    let validity = certificate.validity();
    let now_s = now.as_secs().cast_signed();
    if now_s < validity.not_before.timestamp() {
        Err(CertificateError::NotValidYet.into())
    } else if now_s > validity.not_after.timestamp() {
        Err(CertificateError::Expired.into())
    } else {
        Ok(())
    }
}

/// Returns the chain from the issuer of `own` to a trusted certificate. It uses no issuer with restrictions that this
/// module can't check.
fn find_issuers<'c>(
    own: &'c X509Certificate<'c>,
    sent: &'c [X509Certificate<'c>],
    trusted: &'c [X509Certificate<'c>],
    now: UnixTime,
) -> Option<Vec<&'c X509Certificate<'c>>> {
    let mut issuers = Vec::new();
    for depth in 0..=sent.len() {
        let last: &X509Certificate<'_> = issuers.last().copied().unwrap_or(own);
        let has_issued = |issuer: &&X509Certificate<'_>| {
            issuer.subject().as_raw() == last.issuer().as_raw()
                && check_validity(issuer, now).is_ok()
                && may_issue(issuer, depth)
                && last.signature_algorithm.algorithm != OID_PKCS1_SHA1WITHRSA
                && last.verify_signature(Some(issuer.public_key())).is_ok()
        };
        if let Some(root) = trusted.iter().find(has_issued) {
            issuers.push(root);
            return Some(issuers);
        }
        issuers.push(sent.iter().filter(|ca| ca.is_ca()).find(has_issued)?);
    }
    None
}

/// Returns whether the extensions of a certificate allow it to issue certificates for any server, through `depth`
/// intermediate CAs.
fn may_issue(issuer: &X509Certificate<'_>, depth: usize) -> bool {
    issuer
        .iter_extensions()
        .all(|extension| match extension.parsed_extension() {
            ParsedExtension::BasicConstraints(limits) => {
                let limit = limits.path_len_constraint;
                limits.ca && limit.is_none_or(|limit| depth <= limit as usize)
            }
            ParsedExtension::KeyUsage(usage) => usage.key_cert_sign(),
            ParsedExtension::ExtendedKeyUsage(usage) => usage.server_auth,
            ParsedExtension::NameConstraints(_) | ParsedExtension::ParseError { .. } => false,
            _ => !extension.critical,
        })
}

/// Returns whether a certificate has an alternative name of the same kind as `name`, or alternative names that are malformed.
fn has_alternative_name(certificate: &X509Certificate<'_>, name: &ServerName<'_>) -> bool {
    let is_same_kind = |alternative: &GeneralName<'_>| match name {
        ServerName::IpAddress(_) => matches!(alternative, GeneralName::IPAddress(_)),
        _ => matches!(alternative, GeneralName::DNSName(_)),
    };
    match certificate.subject_alternative_name() {
        Ok(names) => names.is_some_and(|names| names.value.general_names.iter().any(is_same_kind)),
        Err(_) => true,
    }
}

fn check_common_name(certificate: &X509Certificate<'_>, name: &ServerName<'_>) -> TlsResult<()> {
    let common_name = certificate.subject().iter_common_name().next();
    let common_name = common_name.and_then(|common_name| common_name.as_str().ok());
    if common_name.is_some_and(|pattern| matches_host(pattern, &name.to_str())) {
        return Ok(());
    }
    Err(CertificateError::NotValidForNameContext {
        expected: name.to_owned(),
        presented: Vec::from_iter(common_name.map(|common_name| format!("{common_name:?}"))),
    }
    .into())
}

/// A leading `*.` in the pattern matches one label of a host name.
fn matches_host(pattern: &str, host: &str) -> bool {
    match (pattern.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((_, parent))) if host.parse::<IpAddr>().is_err() => {
            domain.eq_ignore_ascii_case(parent)
        }
        _ => pattern.eq_ignore_ascii_case(host),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_matches_one_label() {
        for (pattern, host, expected) in [
            ("DB.example", "db.example", true),
            ("*.example", "db.example", true),
            ("*.example", "a.db.example", false),
            ("*.example", "example", false),
            ("*.0.0.1", "127.0.0.1", false),
            ("127.0.0.1", "127.0.0.1", true),
        ] {
            assert_eq!(matches_host(pattern, host), expected, "{pattern} {host}");
        }
    }
}
