//! Decides how a connection is encrypted, and reads the files for it.
//!
//! An explicit `sslmode` has libpq's meaning, except that only `disable` and Unix sockets send a password without TLS.
//! libpq's default is `prefer`, with which an attacker can turn TLS off. Here, the default is `verify-full`, except for
//! the loopback interface.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kvorum_tls::{TlsFiles, read_certificates, read_private_key, unusable};
use kvorum_types::{Error, Result};
use rustls::ClientConfig;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};

use super::limits::KEYS;
use super::parameters::Parameters;
use super::revocation::read_lists;
use super::verifier::{Trust, Verification, Verifier};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

const MODES: [(&str, Mode); 6] = [
    ("disable", Mode::Disable),
    ("allow", Mode::Allow),
    ("prefer", Mode::Prefer),
    ("require", Mode::Require),
    ("verify-ca", Mode::VerifyCa),
    ("verify-full", Mode::VerifyFull),
];
const MINOR_VERSIONS: [(&str, u8); 4] =
    [("TLSv1", 0), ("TLSv1.1", 1), ("TLSv1.2", 2), ("TLSv1.3", 3)];

/// One way to connect to a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Transport {
    PlainWithPassword,
    PlainWithoutPassword,
    Tls(Verification),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Route {
    Socket,
    Loopback,
    Network,
}

/// Where the password is from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PasswordSource {
    None,
    /// The password file, whose wildcards also match servers that need no password.
    File,
    Given,
}

pub struct TlsSettings {
    mode: Option<Mode>,
    /// Whether `--to-tls-ca` is set, which also requires TLS on a Unix socket.
    is_mandatory: bool,
    /// The trusted certificates. `None` selects those of the system.
    ca: Option<PathBuf>,
    identity: Option<(PathBuf, PathBuf)>,
    revocation_file: Option<PathBuf>,
    revocation_directory: Option<PathBuf>,
    minor_versions: std::ops::RangeInclusive<u8>,
    sends_name: bool,
}

impl TlsSettings {
    /// `files` are those of the sink's own options, which override the parameters.
    pub fn new(parameters: &Parameters, files: Option<&TlsFiles>) -> Result<Self> {
        let mut mode = parameters.choice("sslmode", &MODES)?;
        let mut ca = parameters.file("sslrootcert", ".postgresql/root.crt");
        if let Some(files) = files {
            ca = Some(files.ca().to_owned());
            mode = mode
                .filter(|mode| *mode == Mode::VerifyCa)
                .or(Some(Mode::VerifyFull));
        } else if parameters.get("sslrootcert") == Some("system") {
            ca = None;
            mode = Some(Mode::VerifyFull);
        }
        // Anyone can get a certificate from a public CA, so it proves nothing without the host name.
        if mode == Some(Mode::VerifyCa) && ca.is_none() {
            return Err(Error::invalid(
                "sslmode=verify-ca needs the certificate of the CA: set sslrootcert or --to-tls-ca",
            ));
        }

        let identity = match files.and_then(TlsFiles::certificate_and_key) {
            Some((certificate, key)) => Some((certificate.to_owned(), key.to_owned())),
            None => identity(parameters)?,
        };
        let oldest = parameters.choice("ssl_min_protocol_version", &MINOR_VERSIONS)?;
        let newest = parameters.choice("ssl_max_protocol_version", &MINOR_VERSIONS)?;
        Ok(Self {
            mode,
            is_mandatory: files.is_some(),
            ca,
            identity,
            revocation_file: parameters.file("sslcrl", ".postgresql/root.crl"),
            revocation_directory: parameters.get("sslcrldir").map(PathBuf::from),
            minor_versions: oldest.unwrap_or(2)..=newest.unwrap_or(3),
            sends_name: parameters.get("sslsni") != Some("0"),
        })
    }

    /// Returns the transports to try. The second one is tried if the server or the sink refuses the first.
    pub fn transports(&self, route: Route, password: PasswordSource) -> Vec<Transport> {
        use Transport::{PlainWithPassword, PlainWithoutPassword, Tls};
        let verified = Tls(Verification::Full);
        let encrypted = Tls(match self.ca {
            Some(_) => Verification::Issuer,
            None => Verification::None,
        });
        if route == Route::Socket && !self.is_mandatory {
            return vec![PlainWithPassword];
        }
        match self.mode {
            Some(Mode::Disable) => vec![PlainWithPassword],
            Some(Mode::Allow) => vec![PlainWithoutPassword, encrypted],
            Some(Mode::Prefer) => vec![encrypted, PlainWithoutPassword],
            Some(Mode::Require | Mode::VerifyCa) => vec![encrypted],
            Some(Mode::VerifyFull) => vec![verified],
            // Any local user can listen on a free port, so a password needs a verified server on this machine, too.
            None => match (route, password) {
                (Route::Loopback, PasswordSource::None) => vec![PlainWithoutPassword, encrypted],
                (Route::Loopback, PasswordSource::File) => vec![PlainWithoutPassword, verified],
                _ => vec![verified],
            },
        }
    }

    /// Reads the files. This happens for each connection, so that it uses renewed certificates.
    pub fn client_config(&self, verification: Verification) -> Result<ClientConfig> {
        let trust = match &self.ca {
            Some(path) => Trust::File(read_certificates(path)?),
            None => Trust::System(crate::system_roots()),
        };
        let lists = match verification {
            Verification::None => Vec::new(),
            _ => read_lists(
                self.revocation_file.as_deref(),
                self.revocation_directory.as_deref(),
            )?,
        };
        let verifier = Verifier::new(verification, trust, lists)?;
        let versions = [(2, &TLS12), (3, &TLS13)]
            .into_iter()
            .filter(|(minor, _)| self.minor_versions.contains(minor))
            .map(|(_, version)| version)
            .collect::<Vec<_>>();
        let builder = ClientConfig::builder_with_provider(kvorum_tls::provider())
            .with_protocol_versions(&versions)
            .map_err(|_| {
                Error::invalid(
                    "ssl_min_protocol_version and ssl_max_protocol_version must allow TLSv1.2 or TLSv1.3",
                )
            })?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match &self.identity {
            Some((certificate, key)) => {
                builder.with_client_cert_resolver(Arc::new(read_identity(certificate, key)?))
            }
            None => builder.with_no_client_auth(),
        };
        config.enable_sni = self.sends_name;
        // `sslnegotiation=direct` needs this.
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(config)
    }
}

/// Returns the files with the client's certificate and its key.
fn identity(parameters: &Parameters) -> Result<Option<(PathBuf, PathBuf)>> {
    let modes = [("disable", false), ("allow", true), ("require", true)];
    let is_allowed = parameters.choice("sslcertmode", &modes)?.unwrap_or(true);
    let certificate = parameters.file("sslcert", ".postgresql/postgresql.crt");
    let Some(certificate) = certificate.filter(|_| is_allowed) else {
        return Ok(None);
    };
    match parameters.file("sslkey", ".postgresql/postgresql.key") {
        Some(key) => Ok(Some((certificate, key))),
        None => Err(unusable(&certificate, "its key is missing: set sslkey")),
    }
}

/// Unlike `CertifiedKey::from_der`, this accepts a certificate of X.509 version 1.
fn read_identity(certificate: &Path, key: &Path) -> Result<SingleCertAndKey> {
    let chain = read_certificates(certificate)?;
    let signer = kvorum_tls::provider()
        .key_provider
        .load_private_key(read_private_key(key)?)
        .map_err(|error| unusable(key, format!("{error}. The key must be {KEYS}")))?;
    let (_, own) = x509_parser::parse_x509_certificate(&chain[0])
        .map_err(|error| unusable(certificate, error))?;
    if signer
        .public_key()
        .is_some_and(|public| public.as_ref() != own.public_key().raw)
    {
        return Err(unusable(key, "it belongs to another certificate"));
    }
    Ok(CertifiedKey::new(chain, signer).into())
}

#[cfg(test)]
mod tests {
    use super::super::parameters::Environment;
    use super::*;
    use Transport::{PlainWithPassword, PlainWithoutPassword, Tls};

    fn settings(text: &str, files: Option<&TlsFiles>) -> Result<TlsSettings> {
        let parameters = Parameters::new(text, false, Environment::default())?;
        TlsSettings::new(&parameters, files)
    }

    #[test]
    fn by_default_passwords_and_other_machines_need_a_verified_certificate() {
        let default = settings("", None).unwrap();
        let verified = Tls(Verification::Full);
        for password in [
            PasswordSource::None,
            PasswordSource::File,
            PasswordSource::Given,
        ] {
            assert_eq!(default.transports(Route::Network, password), [verified]);
            assert_eq!(
                default.transports(Route::Socket, password),
                [PlainWithPassword]
            );
        }
        assert_eq!(
            default.transports(Route::Loopback, PasswordSource::Given),
            [verified]
        );
        assert_eq!(
            default.transports(Route::Loopback, PasswordSource::File),
            [PlainWithoutPassword, verified]
        );
    }

    #[test]
    fn only_disable_sends_a_password_without_tls() {
        for (word, mode) in MODES {
            let settings = settings(&format!("sslmode={word} sslrootcert=ca.crt"), None).unwrap();
            for route in [Route::Loopback, Route::Network] {
                let transports = settings.transports(route, PasswordSource::Given);
                assert_eq!(
                    transports.contains(&PlainWithPassword),
                    mode == Mode::Disable
                );
                assert!(!transports.contains(&Tls(Verification::None)), "{word}");
            }
        }
    }

    #[test]
    fn the_sinks_own_ca_and_the_systems_cas_verify_the_host_name() {
        let files = TlsFiles::new("ca.crt");
        for (text, files) in [
            ("sslmode=disable", Some(&files)),
            ("sslmode=require", Some(&files)),
            ("sslmode=verify-ca sslrootcert=system", None),
        ] {
            let settings = settings(text, files).unwrap();
            assert_eq!(
                settings.transports(Route::Loopback, PasswordSource::None),
                [Tls(Verification::Full)]
            );
        }
        assert!(settings("sslmode=verify-ca", None).is_err());
    }
}
