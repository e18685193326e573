//! Errors that all targets have in common. None of them quotes a URL, which might contain a secret.

use std::error::Error as StdError;

use kvorum_types::error_chain::{causes, describe};
use kvorum_types::{Error, ErrorKind};

pub const SECRET_HINT: &str = "set --to-secret-file or KVORUM_TO_SECRET";

pub fn malformed_url(error: &(dyn StdError + 'static)) -> Error {
    Error::invalid(format!(
        "the target's URL is malformed: {}",
        describe(error)
    ))
}

pub fn password_in_url() -> Error {
    Error::invalid(format!(
        "the target's URL contains a password: remove it, and {SECRET_HINT}"
    ))
}

pub fn not_open() -> Error {
    Error::unavailable("there is no connection to the target")
}

pub fn needs_rebuild(reason: String) -> Error {
    Error::new(ErrorKind::TooOld, reason)
}

/// Returns `Denied` if either side has rejected the other's certificate, and `Unavailable` otherwise.
pub fn connection_failed(target: &str, error: &(dyn StdError + 'static)) -> Error {
    use rustls::AlertDescription as Alert;
    let message = format!("the request to {target} failed: {}", describe(error));
    match causes(error).find_map(|cause| cause.downcast_ref()) {
        Some(
            rustls::Error::InvalidCertificate(_)
            | rustls::Error::AlertReceived(
                Alert::BadCertificate
                | Alert::CertificateExpired
                | Alert::CertificateRequired
                | Alert::UnknownCA,
            ),
        ) => Error::denied(format!(
            "{message}. Check the host name, --to-tls-ca and --to-tls-cert"
        )),
        _ => Error::unavailable(message),
    }
}
