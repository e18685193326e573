//! Verifies the certificate of a server.
//!
//! rustls follows the rules of the public web, and so refuses the certificates that PostgreSQL's manual creates. If the
//! user has named a file of trusted certificates, this module also accepts these, as libpq does:
//!
//! - a certificate that is itself in the file, even if it is marked as a CA;
//! - a certificate of X.509 version 1, which `openssl x509 -req` creates;
//! - a host name in the common name, if the certificate has no alternative name of the same kind.
//!
//! With revocation lists, rustls must accept the chain as well.

use std::net::IpAddr;

use kvorum_types::Result;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, RootCertStore, SignatureScheme};
use x509_parser::certificate::X509Certificate;
use x509_parser::error::X509Error;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::oid_registry::OID_PKCS1_SHA1WITHRSA;
use x509_parser::x509::{SubjectPublicKeyInfo, X509Version};

use super::limits::Refusal;
use super::revocation::{RevocationCheck, RevocationList};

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
    revocation: Option<RevocationCheck>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    pub fn new(
        verification: Verification,
        trust: Trust,
        lists: Vec<RevocationList>,
    ) -> Result<Self> {
        let revocation = match &trust {
            _ if lists.is_empty() => None,
            Trust::System(roots) => Some(RevocationCheck::new(roots.clone(), Vec::new(), lists)?),
            Trust::File(file) => {
                let is_root =
                    |der: &CertificateDer<'_>| parse(der).is_ok_and(|ca| is_self_issued(&ca));
                let (own_roots, intermediates): (Vec<_>, _) =
                    file.iter().cloned().partition(is_root);
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(own_roots);
                Some(RevocationCheck::new(roots, intermediates, lists)?)
            }
        };
        Ok(Self {
            verification,
            trust,
            revocation,
            algorithms: kvorum_tls::provider().signature_verification_algorithms,
        })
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
            match verified {
                // For a self-signed certificate, rustls would blame its form, although it only needs to be trusted.
                Err(_) if is_self_issued(&own) => Err(CertificateError::UnknownIssuer.into()),
                Err(_) if own.is_ca() => Err(Refusal::ca_as_server().into()),
                Err(rustls::Error::InvalidCertificate(
                    CertificateError::UnsupportedSignatureAlgorithmContext { .. }
                    | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
                )) => Err(Refusal::signature().into()),
                verified => verified,
            }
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
                    if issuers.is_none() {
                        return Err(explain_missing_issuer(&own, &sent, &trusted));
                    }
                } else {
                    let mut roots = RootCertStore::empty();
                    roots.add_parsable_certificates(file.iter().cloned());
                    verify_with_rustls(&roots)?;
                }
                // rustls doesn't apply name constraints to the common name, so it needs issuers without any.
                may_use_common_name = is_listed || issuers.is_some();
            }
        }
        if let Some(revocation) = &self.revocation {
            revocation.check(end_entity, intermediates, name, now)?;
        }

        if self.verification == Verification::Full {
            let verified = if may_use_common_name && !has_alternative_name(&own, name) {
                check_common_name(&own, name)
            } else {
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, name)
            };
            if verified.is_err() && has_address_as_dns_name(&own, name) {
                return Err(Refusal::address_as_name(&name.to_str()).into());
            }
            verified?;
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

fn is_self_issued(certificate: &X509Certificate<'_>) -> bool {
    certificate.issuer().as_raw() == certificate.subject().as_raw()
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

/// Returns the error for a certificate for which [`find_issuers`] has found no chain.
fn explain_missing_issuer(
    own: &X509Certificate<'_>,
    sent: &[X509Certificate<'_>],
    trusted: &[X509Certificate<'_>],
) -> rustls::Error {
    let is_unsupported = |certificate: &X509Certificate<'_>| {
        let mut issuers = sent.iter().chain(trusted);
        issuers.any(|issuer| {
            issuer.subject().as_raw() == certificate.issuer().as_raw()
                && (certificate.signature_algorithm.algorithm == OID_PKCS1_SHA1WITHRSA
                    || certificate.verify_signature(Some(issuer.public_key()))
                        == Err(X509Error::SignatureUnsupportedAlgorithm))
        })
    };
    if is_unsupported(own)
        || sent
            .iter()
            .any(|ca| !is_self_issued(ca) && is_unsupported(ca))
    {
        Refusal::signature().into()
    } else {
        CertificateError::UnknownIssuer.into()
    }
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

fn has_address_as_dns_name(certificate: &X509Certificate<'_>, name: &ServerName<'_>) -> bool {
    let (ServerName::IpAddress(_), Ok(Some(names))) =
        (name, certificate.subject_alternative_name())
    else {
        return false;
    };
    let mut names = names.value.general_names.iter();
    names.any(|other| matches!(other, GeneralName::DNSName(text) if *text == name.to_str()))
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
