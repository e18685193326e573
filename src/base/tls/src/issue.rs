//! A small certificate authority (CA), for users who don't have their own. New keys are ECDSA P-256.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // Simulated nodes don't use TLS.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};
use rustls::pki_types::ServerName;

use crate::files::pem_text;
use crate::signing::AuthorityKey;
use crate::tuning::BACKDATE;
use kvorum_types::{Error, Result};

/// A certificate and its private key, in PEM format.
pub struct IssuedCertificate {
    certificate: String,
    key: String,
}

impl IssuedCertificate {
    /// Writes `NAME.crt` and `NAME.key` to a directory, and returns their paths. Only the owner can read the key.
    /// Each file is replaced atomically.
    ///
    /// # Errors
    ///
    /// `Invalid` if a file can't be written, or if it exists and `overwrite` is false.
    pub fn write(&self, directory: &Path, name: &str, overwrite: bool) -> Result<[PathBuf; 2]> {
        let paths = ["crt", "key"].map(|extension| directory.join(format!("{name}.{extension}")));
        if let Some(existing) = paths.iter().find(|path| !overwrite && path.exists()) {
            return Err(Error::invalid(format!(
                "{} already exists. Nothing was written: add --overwrite to replace it",
                existing.display()
            )));
        }
        let [certificate, key] = &paths;
        for (path, content, mode) in [
            (key, &self.key, 0o600),
            (certificate, &self.certificate, 0o644),
        ] {
            replace_file(directory, path, content, mode).map_err(|error| {
                Error::invalid(format!("can't write {}: {error}", path.display()))
            })?;
        }
        Ok(paths)
    }
}

fn replace_file(directory: &Path, path: &Path, content: &str, mode: u32) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let temporary = path.with_extension(format!("{}.tmp", std::process::id()));
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(&temporary)?;
    file.write_all(content.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    File::open(directory)?.sync_all()
}

/// Issues certificates.
pub struct Authority(Issuer<'static, AuthorityKey>);

impl Authority {
    /// Creates the certificate of a new CA.
    ///
    /// # Errors
    ///
    /// `Invalid` if the certificate can't be created.
    pub fn create(expires: SystemTime) -> Result<IssuedCertificate> {
        let key = KeyPair::generate().map_err(issue_error)?;
        // Old and new CAs need different names, because both are trusted during a rotation.
        let id: String = key
            .public_key_raw()
            .iter()
            .skip(1)
            .take(4)
            .map(|byte| format!("{byte:02x}"))
            .collect();
        let mut params = parameters(&format!("kvorum CA {id}"), Vec::new(), expires)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).map_err(issue_error)?;
        Ok(IssuedCertificate {
            certificate: certificate.pem(),
            key: key.serialize_pem(),
        })
    }

    /// Reads `ca.crt` and `ca.key` in a directory. If `ca.crt` has several certificates, the key must belong to the
    /// first one.
    ///
    /// # Errors
    ///
    /// `Invalid` if a file can't be read or is malformed.
    pub fn open(directory: &Path) -> Result<Self> {
        let read = |name: &str| {
            let path = directory.join(name);
            let text = fs::read(&path).map(|content| pem_text(&content));
            text.map_err(|error| {
                Error::invalid(format!(
                    "can't read {}: {error}; create it with `kvorum cert create-ca`",
                    path.display()
                ))
            })
        };
        let malformed = |error: &str| {
            Error::invalid(format!(
                "can't use the CA in {}: {error}",
                directory.display()
            ))
        };
        let certificate = read("ca.crt")?;
        let key = read("ca.key")?;
        let key = AuthorityKey::parse(&certificate, &key).map_err(malformed)?;
        Ok(Self(
            Issuer::from_ca_cert_pem(&certificate, key)
                .map_err(|error| malformed(&error.to_string()))?,
        ))
    }

    /// Issues a certificate with the common name `name`. It is valid for clients, and also for servers with the host
    /// names or IP addresses in `hosts`.
    ///
    /// # Errors
    ///
    /// `Invalid` if a host is malformed.
    pub fn issue(
        &self,
        name: &str,
        hosts: &[String],
        expires: SystemTime,
    ) -> Result<IssuedCertificate> {
        let is_valid =
            |host: &str| ServerName::try_from(host.strip_prefix("*.").unwrap_or(host)).is_ok();
        if let Some(host) = hosts.iter().find(|host| !is_valid(host)) {
            return Err(Error::invalid(format!(
                "{host:?} is not a host name or an IP address; omit any port"
            )));
        }

        let mut params = parameters(name, hosts.to_vec(), expires)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !hosts.is_empty() {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }

        let key = KeyPair::generate().map_err(issue_error)?;
        let certificate = params.signed_by(&key, &self.0).map_err(issue_error)?;
        Ok(IssuedCertificate {
            certificate: certificate.pem(),
            key: key.serialize_pem(),
        })
    }
}

fn parameters(name: &str, hosts: Vec<String>, expires: SystemTime) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts).map_err(issue_error)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = (SystemTime::now().min(expires) - BACKDATE).into();
    params.not_after = expires.into();
    Ok(params)
}

fn issue_error(error: rcgen::Error) -> Error {
    Error::invalid(format!("can't create the certificate: {error}"))
}
