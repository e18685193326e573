//! The private key of a CA. rustls reads it, because rcgen accepts only PKCS#8, while kubeadm and cfssl write PKCS#1 and
//! SEC1.

use rcgen::{PublicKeyData, SignatureAlgorithm, SigningKey};
use rustls::SignatureScheme;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::Signer;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::files::provider;

pub struct AuthorityKey {
    signer: Box<dyn Signer>,
    algorithm: &'static SignatureAlgorithm,
    public_key: Vec<u8>,
}

impl AuthorityKey {
    /// Parses a key, and checks that it belongs to the certificate. Both are in PEM format.
    pub fn parse(certificate: &str, key: &str) -> Result<Self, &'static str> {
        let malformed = "ca.crt contains no valid certificate in PEM format";
        let unsupported =
            "ca.key must be an RSA key with 2048 to 4096 bits, or a P-256, P-384 or Ed25519 key";
        let der = CertificateDer::from_pem_slice(certificate.as_bytes()).map_err(|_| malformed)?;
        let (_, certificate) = X509Certificate::from_der(&der).map_err(|_| malformed)?;
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
            .map_err(|_| "ca.key contains no unencrypted private key in PEM format")?;
        let key = provider()
            .key_provider
            .load_private_key(key)
            .map_err(|_| unsupported)?;
        if let Some(public_key) = key.public_key()
            && public_key[..] != *certificate.public_key().raw
        {
            return Err("ca.key doesn't belong to the first certificate in ca.crt");
        }

        // Find the scheme with which the key can sign, and rcgen's name for it.
        let schemes = [
            (
                SignatureScheme::ECDSA_NISTP256_SHA256,
                &rcgen::PKCS_ECDSA_P256_SHA256,
            ),
            (
                SignatureScheme::ECDSA_NISTP384_SHA384,
                &rcgen::PKCS_ECDSA_P384_SHA384,
            ),
            (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
            (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
        ];
        for (scheme, algorithm) in schemes {
            if let Some(signer) = key.choose_scheme(&[scheme]) {
                return Ok(Self {
                    signer,
                    algorithm,
                    public_key: certificate.public_key().subject_public_key.data.to_vec(),
                });
            }
        }
        Err(unsupported)
    }
}

impl PublicKeyData for AuthorityKey {
    fn der_bytes(&self) -> &[u8] {
        &self.public_key
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

impl SigningKey for AuthorityKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.signer
            .sign(message)
            .map_err(|_| rcgen::Error::RemoteKeyError)
    }
}
