//! Reads certificates and keys from files, and reads them again when they change.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use kvorum_types::{Error, Result};

/// The PEM files for TLS.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TlsFiles {
    ca: PathBuf,
    /// This process's certificate and its private key.
    identity: Option<(PathBuf, PathBuf)>,
}

impl TlsFiles {
    /// Trusts only the certificate authorities (CAs) in the file `ca`.
    pub fn new(ca: impl Into<PathBuf>) -> Self {
        Self {
            ca: ca.into(),
            identity: None,
        }
    }

    /// Authenticates with a certificate and its private key. The certificate's common name is the name of the user.
    /// Intermediate certificates may follow it in the same file.
    #[must_use]
    pub fn identity(self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self {
            identity: Some((certificate.into(), key.into())),
            ..self
        }
    }

    /// Uses the files `ca.crt`, `NAME.crt` and `NAME.key` in a directory, as `kvorum cert` creates them.
    pub fn in_directory(directory: impl AsRef<Path>, name: &str) -> Self {
        let file = |name: &str| directory.as_ref().join(name);
        Self::new(file("ca.crt"))
            .identity(file(&format!("{name}.crt")), file(&format!("{name}.key")))
    }

    /// Combines three optional settings. Returns `None` if none of them is set.
    ///
    /// # Errors
    ///
    /// `Invalid` if a required file is missing.
    pub fn from_options(
        ca: Option<PathBuf>,
        cert: Option<PathBuf>,
        key: Option<PathBuf>,
    ) -> Result<Option<Self>> {
        match (ca, cert, key) {
            (None, None, None) => Ok(None),
            (Some(ca), None, None) => Ok(Some(Self::new(ca))),
            (Some(ca), Some(cert), Some(key)) => Ok(Some(Self::new(ca).identity(cert, key))),
            (None, _, _) => Err(Error::invalid(
                "TLS needs the certificate of the CA: set --tls-ca or KVORUM_TLS_CA",
            )),
            _ => Err(Error::invalid(
                "a certificate and its key are needed together: set both --tls-cert and --tls-key, or both \
                 KVORUM_TLS_CERT and KVORUM_TLS_KEY",
            )),
        }
    }

    /// Returns the file with the trusted CAs.
    pub fn ca(&self) -> &Path {
        &self.ca
    }

    /// Returns the files that [`identity`](Self::identity) has set.
    pub fn certificate_and_key(&self) -> Option<(&Path, &Path)> {
        let (certificate, key) = self.identity.as_ref()?;
        Some((certificate, key))
    }

    pub(crate) fn read(&self) -> Result<FileContents> {
        let mut contents = FileContents {
            ca: read(&self.ca)?,
            ..FileContents::default()
        };
        if let Some((certificate, key)) = &self.identity {
            contents.certificate = read(certificate)?;
            contents.key = read(key)?;
        }
        Ok(contents)
    }

    pub(crate) fn parse(&self, contents: &FileContents) -> Result<KeyMaterial> {
        let mut roots = RootCertStore::empty();
        let authorities = certificates(&self.ca, &contents.ca)?;
        for ca in &authorities {
            roots
                .add(ca.clone())
                .map_err(|error| unusable(&self.ca, error))?;
        }

        let mut identity = None;
        if let Some((certificate_path, key_path)) = &self.identity {
            let chain = certificates(certificate_path, &contents.certificate)?;
            let key = private_key(key_path, &contents.key)?;
            let path = certificate_path.clone();
            identity = Some(TlsIdentity { path, chain, key });
        }

        Ok(KeyMaterial {
            roots: Arc::new(roots),
            authorities,
            identity,
        })
    }
}

/// The bytes of [`TlsFiles`]. Without an identity, the certificate and the key are empty.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct FileContents {
    ca: Vec<u8>,
    certificate: Vec<u8>,
    key: Vec<u8>,
}

/// Decodes a PEM file, and moves each boundary such as `-----BEGIN CERTIFICATE-----` to the start of a line. The parser
/// would skip a section that is indented, or that follows the byte order mark or the last line of a joined file.
pub(crate) fn pem_text(content: &[u8]) -> String {
    let (text, ..) = encoding_rs::UTF_8.decode(content);
    let text = text.replace("----------BEGIN", "-----\n-----BEGIN");
    let lines = text.split(['\r', '\n', '\u{feff}']).map(str::trim);
    lines
        .filter(|line| !line.is_empty())
        .flat_map(|line| [line, "\n"])
        .collect()
}

pub(crate) fn certificates(path: &Path, content: &[u8]) -> Result<Vec<CertificateDer<'static>>> {
    let text = pem_text(content);
    match CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(chain) if chain.is_empty() => {
            Err(unusable(path, "it contains no certificate in PEM format"))
        }
        parsed => parsed.map_err(|error| unusable(path, error)),
    }
}

fn private_key(path: &Path, content: &[u8]) -> Result<PrivateKeyDer<'static>> {
    PrivateKeyDer::from_pem_slice(pem_text(content).as_bytes())
        .map_err(|_| unusable(path, "it contains no unencrypted private key in PEM format"))
}

#[allow(clippy::disallowed_methods)] // Simulated nodes don't use TLS.
fn read(path: &Path) -> Result<Vec<u8>> {
    std::fs::read(path)
        .map_err(|error| Error::invalid(format!("can't read {}: {error}", path.display())))
}

/// Reads the certificates in a file.
///
/// # Errors
///
/// `Invalid` if the file can't be read, or has no certificate.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    certificates(path, &read(path)?)
}

/// Reads the private key in a file.
///
/// # Errors
///
/// `Invalid` if the file can't be read, or has no unencrypted key.
pub fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>> {
    private_key(path, &read(path)?)
}

/// Returns the error for a file that can't be used for TLS.
pub fn unusable(path: &Path, reason: impl std::fmt::Display) -> Error {
    Error::invalid(format!("can't use {} for TLS: {reason}", path.display()))
}

/// Returns the `ring` crypto provider.
#[allow(
    deprecated,
    reason = "rustls prefers aws-lc-rs for its post-quantum key exchange, but that takes long to build"
)]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

pub(crate) fn setup_error(error: impl std::fmt::Display) -> Error {
    Error::invalid(format!("can't set up TLS: {error}"))
}

/// The parsed contents of [`TlsFiles`].
pub(crate) struct KeyMaterial {
    pub roots: Arc<RootCertStore>,
    /// The certificates from which `roots` was built.
    #[cfg_attr(
        not(feature = "server"),
        allow(dead_code, reason = "only nodes report their expiry")
    )]
    pub authorities: Vec<CertificateDer<'static>>,
    pub identity: Option<TlsIdentity>,
}

pub(crate) struct TlsIdentity {
    pub path: PathBuf,
    pub chain: Vec<CertificateDer<'static>>,
    pub key: PrivateKeyDer<'static>,
}

impl TlsIdentity {
    /// Explains why rustls has rejected this certificate or its key.
    pub fn rejected(&self, error: rustls::Error) -> Error {
        match error {
            rustls::Error::InconsistentKeys(_) => {
                unusable(&self.path, "the private key belongs to another certificate")
            }
            error => unusable(&self.path, error),
        }
    }
}

/// A configuration that was built from files.
pub(crate) struct Reloadable<T> {
    files: TlsFiles,
    build: Box<dyn Fn(KeyMaterial) -> Result<T> + Send + Sync>,
    /// The contents of the files, and the configuration that was built from them.
    current: Mutex<(FileContents, Arc<T>)>,
}

impl<T> Reloadable<T> {
    pub fn load(
        files: TlsFiles,
        build: impl Fn(KeyMaterial) -> Result<T> + Send + Sync + 'static,
    ) -> Result<Self> {
        let contents = files.read()?;
        let built = Arc::new(build(files.parse(&contents)?)?);
        Ok(Self {
            files,
            build: Box::new(build),
            current: Mutex::new((contents, built)),
        })
    }

    pub fn get(&self) -> Arc<T> {
        self.current.lock().1.clone()
    }

    /// Reads the files again, and returns whether they have changed. After an error, the configuration is unchanged.
    pub fn reload(&self) -> Result<bool> {
        let contents = self.files.read()?;
        if contents == self.current.lock().0 {
            return Ok(false);
        }
        let built = Arc::new((self.build)(self.files.parse(&contents)?)?);
        *self.current.lock() = (contents, built);
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_certificate_of_a_saved_or_joined_file_is_skipped() {
        let one = "-----BEGIN CERTIFICATE-----\nAQID\n-----END CERTIFICATE-----\n";
        let two = one.repeat(2);
        let utf_16 = format!("\u{feff}{two}");
        for content in [
            format!("\u{feff}{one}").repeat(2).into_bytes(),
            one.trim_end().repeat(2).into_bytes(),
            two.replace('\n', " \r\n  ").into_bytes(),
            two.replace('\n', "\r").into_bytes(),
            utf_16.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        ] {
            assert_eq!(
                certificates(Path::new("ca.crt"), &content).expect("valid"),
                vec![CertificateDer::from(vec![1, 2, 3]); 2],
                "{}",
                content.escape_ascii()
            );
        }
    }
}
