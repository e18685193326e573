//! The meaning of the errors of PostgreSQL and PgBouncer.

use std::time::Duration;

use kvorum_types::{Error, ErrorKind, Result, error_chain};
use tokio_postgres::error::{DbError, SqlState};

use crate::errors::{self, SECRET_HINT};

const MAX_MESSAGE_CHARS: usize = 300;
pub const NO_PASSWORD: &str = "PostgreSQL requires a password: set --to-secret-file or KVORUM_TO_SECRET, or add it to ~/.pgpass";
pub const NO_TLS: &str = "PostgreSQL doesn't offer TLS: enable it, or set sslmode=disable in the URL and omit --to-tls-ca";

/// PgBouncer has the code 08P01 for all of its errors. A retry can't help against those with these words.
const PERMANENT_POOLER_ERRORS: [(&str, ErrorKind); 9] = [
    ("authentication failed", ErrorKind::Denied),
    ("no such user", ErrorKind::Denied),
    ("login rejected", ErrorKind::Denied),
    ("SSL required", ErrorKind::Denied),
    ("TLS connection required", ErrorKind::Denied),
    ("certificate required", ErrorKind::Denied),
    ("no such database", ErrorKind::Invalid),
    ("unsupported startup parameter", ErrorKind::Invalid),
    ("statement pooling mode", ErrorKind::Invalid),
];

pub async fn with_timeout<T>(
    timeout: Duration,
    request: impl Future<Output = Result<T>>,
) -> Result<T> {
    tokio::time::timeout(timeout, request).await.map_err(|_| {
        Error::unavailable(format!("PostgreSQL has not answered within {timeout:?}"))
    })?
}

pub async fn within<T>(
    timeout: Duration,
    request: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<T> {
    with_timeout(timeout, async {
        request.await.map_err(|error| convert(&error))
    })
    .await
}

/// Why PostgreSQL has refused a row.
#[derive(Clone)]
pub struct RowRefusal {
    pub reason: String,
    pub code: SqlState,
}

/// Returns the reason if a row has caused the error: by its data, a constraint, a limit, or an exception in a trigger.
/// These are the SQLSTATE codes 22, 23, 54 and P0001, in this order.
pub fn refusal(error: &tokio_postgres::Error) -> Option<RowRefusal> {
    let error = error.as_db_error()?;
    let is_refusal = is_untranslatable(error)
        || ["22", "23", "54", "P0001"]
            .iter()
            .any(|class| error.code().code().starts_with(class));
    is_refusal.then(|| RowRefusal {
        reason: report(error),
        code: error.code().clone(),
    })
}

/// In a database with the encoding SQL_ASCII, PostgreSQL 15 reports an escape such as `\u00e9` as an unsupported feature.
fn is_untranslatable(error: &DbError) -> bool {
    *error.code() == SqlState::UNTRANSLATABLE_CHARACTER
        || error.routine() == Some("pg_unicode_to_server")
}

/// Formats an error of the server. The text goes to logs, so it has nothing that can quote a value: neither the error's
/// detail, nor the message of a data exception (class 22), of an internal error, or of a function such as a trigger.
pub fn report(error: &DbError) -> String {
    let code = error.code().code();
    let context = error.where_().unwrap_or_default();
    let is_from_function = code.starts_with("P0")
        || error.routine() == Some("exec_stmt_raise")
        || ["function", "PL/"]
            .iter()
            .any(|word| context.contains(word));
    let summary = match code {
        _ if is_from_function => "a trigger or function has failed",
        _ if is_untranslatable(error) => "the database's encoding lacks a character of the value",
        "22007" => "a field is not a time that has only one reading, such as 2026-03-01T10:00:00Z",
        "22P02" => "the value is not JSON, or a field doesn't have its column's type",
        "22003" | "22008" => "a field is out of the range of its column's type",
        _ if code.starts_with("22") => "the value is invalid for its column",
        _ if code.starts_with("XX") => "an internal error",
        _ => {
            let message = error.message();
            return format!("PostgreSQL reports: {message:.MAX_MESSAGE_CHARS$} (SQLSTATE {code})");
        }
    };
    format!("PostgreSQL reports: {summary} (SQLSTATE {code}; its own log has the message)")
}

pub fn convert(error: &tokio_postgres::Error) -> Error {
    let Some(error) = error.as_db_error() else {
        return convert_client_error(error);
    };
    let is_any = |classes: &[&str]| {
        classes
            .iter()
            .any(|class| error.code().code().starts_with(class))
    };

    if is_any(&["08P01"])
        && let Some((_, kind)) = PERMANENT_POOLER_ERRORS
            .iter()
            .find(|(words, _)| error.message().contains(words))
    {
        return Error::new(*kind, report(error));
    }

    // Class 28 is a failed authentication, 42501 a missing privilege, and 42P01 a missing table.
    if is_any(&["28"]) {
        Error::denied(format!(
            "{}. Check the user in the URL, and {SECRET_HINT}",
            report(error)
        ))
    } else if is_any(&["42501"]) {
        Error::denied(report(error))
    } else if is_any(&["42P01"]) {
        errors::needs_rebuild(report(error))
    } else if is_any(&["08", "25", "40", "53", "55P03", "57", "58"]) {
        // Lost connections, standby servers, deadlocks, exhausted resources, lock timeouts, shutdowns and I/O errors.
        Error::unavailable(report(error))
    } else {
        Error::invalid(report(error))
    }
}

/// tokio-postgres reveals the kinds of its own errors only in their messages.
fn convert_client_error(error: &tokio_postgres::Error) -> Error {
    let text = error_chain::describe(error);
    if text.contains("password missing") {
        Error::denied(NO_PASSWORD)
    } else if text.contains("server does not support TLS") {
        Error::denied(NO_TLS)
    } else if text.starts_with("authentication error") {
        Error::denied(format!("can't connect to PostgreSQL: {text}"))
    } else if text.starts_with("invalid configuration") {
        Error::invalid(format!("can't connect to PostgreSQL: {text}"))
    } else {
        let error = errors::connection_failed("PostgreSQL", error);
        match error.kind {
            ErrorKind::Denied => Error::denied(format!(
                "{}, or sslrootcert and sslmode in the URL",
                error.message
            )),
            _ => error,
        }
    }
}
