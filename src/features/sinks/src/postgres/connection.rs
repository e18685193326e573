//! Connections to PostgreSQL: TLS, timeouts, the sink's lock, and the meaning of errors.

use std::net::IpAddr;
use std::time::Duration;

use itertools::Itertools;
use kvorum_client::sink::SinkInfo;
use kvorum_types::{Error, Result, error_chain};
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::error::DbError;
use tokio_postgres::types::{FromSqlOwned, ToSql};
use tokio_postgres::{Client, Config, Row};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::task::AbortOnDropHandle;
use xxhash_rust::xxh3::xxh3_64;

use crate::Options;
use crate::errors::{self, SECRET_HINT};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout of statements that rewrite or sort a whole table.
pub const TABLE_TIMEOUT: Duration = Duration::from_secs(3600);
const MAX_MESSAGE_CHARS: usize = 300;
/// Makes the conversion of texts to times independent of the server's settings.
pub const TIME_FORMAT: &str = "SET LOCAL TimeZone = 'UTC'; SET LOCAL DateStyle = 'ISO, YMD'";
/// The key of an advisory lock consists of two numbers. This is the first one, and the second one identifies the sink.
pub const LOCK_CLASS: i32 = i32::from_be_bytes(*b"kvrm");

pub struct Server {
    config: Config,
    /// The URL without the user and the parameters.
    pub address: String,
}

impl Server {
    pub fn new(url: &str, options: &Options) -> Result<Self> {
        // tokio-postgres doesn't know this mode. Our connector verifies the certificate and the host name in every mode.
        let url = url.replace("sslmode=verify-full", "sslmode=require");
        let mut config = url
            .parse::<Config>()
            .map_err(|error| errors::malformed_url(&error))?;
        if config.get_password().is_some() {
            return Err(errors::password_in_url());
        }
        if let Some(password) = options
            .secret
            .clone()
            .or_else(|| std::env::var("PGPASSWORD").ok())
        {
            config.password(password);
        }

        let hosts = config.get_hosts();
        let addresses = config.get_hostaddrs();
        let is_local = hosts.iter().all(is_local) && addresses.iter().all(IpAddr::is_loopback);
        let is_socket =
            hosts.iter().all(|host| matches!(host, Host::Unix(_))) && addresses.is_empty();
        // With libpq's default mode, `prefer`, an attacker could turn TLS off. Any local user can listen on a free port
        // of the loopback interface, so a password needs TLS there too.
        let url_allows_plain = match config.get_ssl_mode() {
            SslMode::Disable => true,
            SslMode::Prefer => is_socket || (is_local && config.get_password().is_none()),
            _ => false,
        };
        let is_plain = options.tls.is_none() && url_allows_plain;
        config.ssl_mode(if is_plain {
            SslMode::Disable
        } else {
            SslMode::Require
        });

        config.connect_timeout(
            config
                .get_connect_timeout()
                .copied()
                .unwrap_or(CONNECT_TIMEOUT),
        );
        Ok(Self {
            address: address(&config),
            config,
        })
    }

    pub async fn connect(&self, options: &Options, sink: &SinkInfo) -> Result<Connection> {
        let mut config = self.config.clone();
        if config.get_application_name().is_none() {
            config.application_name(format!("kvorum sink {}", sink.name));
        }
        let tls = MakeRustlsConnect::new(options.tls_config()?);
        let (client, socket) = within(REQUEST_TIMEOUT, config.connect(tls)).await?;
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            if let Err(error) = socket.await {
                tracing::warn!(
                    error = error
                        .as_db_error()
                        .map_or_else(|| error_chain::describe(&error), report),
                    "the connection to PostgreSQL has ended"
                );
            }
        }));
        let mut connection = Connection {
            client,
            lock: 0,
            _task: task,
        };
        // Advisory locks belong to the database, and each of its schemas can have a sink with this name.
        let name: String = connection
            .value(
                "SELECT concat(current_schema(), '.', $1::text)",
                &[&sink.name],
            )
            .await?;
        connection.lock = (xxh3_64(name.as_bytes()) >> 33).max(1);
        Ok(connection)
    }
}

fn is_local(host: &Host) -> bool {
    match host {
        Host::Tcp(name) => {
            name == "localhost"
                || name
                    .parse()
                    .is_ok_and(|address: IpAddr| address.is_loopback())
        }
        Host::Unix(_) => true,
    }
}

fn address(config: &Config) -> String {
    let ports = config.get_ports();
    let mut hosts = config
        .get_hosts()
        .iter()
        .enumerate()
        .map(|(index, host)| match host {
            Host::Tcp(name) => format!(
                "{name}:{}",
                ports.get(index).or(ports.first()).unwrap_or(&5432)
            ),
            Host::Unix(path) => path.display().to_string(),
        });
    format!(
        "postgres://{}/{}",
        hosts.join(","),
        config.get_dbname().unwrap_or_default()
    )
}

/// A connection of one sink. Dropping it closes the socket, even during a request.
pub struct Connection {
    pub client: Client,
    /// The second half of the key of the sink's advisory lock: 31 bits, and not 0.
    lock: u64,
    _task: AbortOnDropHandle<()>,
}

impl Connection {
    pub async fn run(&self, statements: &str) -> Result<()> {
        within(REQUEST_TIMEOUT, self.client.batch_execute(statements)).await
    }

    pub async fn query(
        &self,
        statement: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>> {
        within(REQUEST_TIMEOUT, self.client.query(statement, parameters)).await
    }

    /// Runs a query that returns one row with one column.
    pub async fn value<T: FromSqlOwned>(
        &self,
        query: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<T> {
        let rows = self.query(query, parameters).await?;
        let Some(row) = rows.first() else {
            return Err(Error::corrupt(format!(
                "PostgreSQL returned no row for: {query}"
            )));
        };
        get(row, 0)
    }

    /// Returns whether a table with this quoted name exists.
    pub async fn has_table(&self, table: &str) -> Result<bool> {
        self.value("SELECT to_regclass($1) IS NOT NULL", &[&table])
            .await
    }

    /// Begins a transaction that holds the sink's lock.
    pub async fn begin(&self) -> Result<()> {
        let statements = format!(
            "BEGIN ISOLATION LEVEL READ COMMITTED;
             SET LOCAL lock_timeout = '10s';
             SET LOCAL idle_in_transaction_session_timeout = '120s';
             SET LOCAL client_min_messages = warning;
             SET LOCAL jit = off;
             {TIME_FORMAT};
             SET CONSTRAINTS ALL DEFERRED;
             SELECT pg_advisory_xact_lock({LOCK_CLASS}, {})",
            self.lock
        );
        self.run(&statements).await
    }

    /// Ends the sessions that hold or await the sink's lock. Their process may have been paused in a transaction.
    pub async fn terminate_other_writers(&self) -> Result<()> {
        let statement = format!(
            "SELECT pg_terminate_backend(pid) FROM pg_locks JOIN pg_stat_activity USING (pid)
             WHERE locktype = 'advisory' AND classid = {LOCK_CLASS} AND objid = {} AND objsubid = 2
               AND datname = current_database() AND usename = session_user",
            self.lock
        );
        self.run(&statement).await
    }
}

pub fn get<T: FromSqlOwned>(row: &Row, column: usize) -> Result<T> {
    row.try_get(column).map_err(|error| {
        Error::invalid(format!(
            "a table of the sink has an unexpected column: {}",
            error_chain::describe(&error)
        ))
    })
}

pub async fn within<T>(
    timeout: Duration,
    request: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<T> {
    match tokio::time::timeout(timeout, request).await {
        Ok(result) => result.map_err(|error| convert(&error)),
        Err(_) => Err(Error::unavailable(format!(
            "PostgreSQL has not answered within {timeout:?}"
        ))),
    }
}

/// Returns the reason if a row has caused the error: by its data, a constraint, a limit, or an exception in a trigger.
/// These are the SQLSTATE codes 22, 23, 54 and P0001, in this order.
pub fn refusal(error: &tokio_postgres::Error) -> Option<String> {
    let error = error.as_db_error()?;
    ["22", "23", "54", "P0001"]
        .iter()
        .any(|class| error.code().code().starts_with(class))
        .then(|| report(error))
}

/// Formats an error of the server. The text goes to logs, so it has nothing that can quote a value: neither the error's
/// detail, nor the message of a data exception (class 22), of an internal error, or of a function such as a trigger.
fn report(error: &DbError) -> String {
    let code = error.code().code();
    let context = error.where_().unwrap_or_default();
    let is_from_function = code.starts_with("P0")
        || error.routine() == Some("exec_stmt_raise")
        || ["function", "PL/"]
            .iter()
            .any(|word| context.contains(word));
    let summary = match code {
        _ if is_from_function => "a trigger or function has failed",
        "22P02" | "22007" => "the value is not JSON, or a field doesn't have its column's type",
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

fn convert(error: &tokio_postgres::Error) -> Error {
    let Some(error) = error.as_db_error() else {
        return convert_client_error(error);
    };
    let is_any = |classes: &[&str]| {
        classes
            .iter()
            .any(|class| error.code().code().starts_with(class))
    };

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
        Error::denied(format!("PostgreSQL requires a password: {SECRET_HINT}"))
    } else if text.contains("server does not support TLS") {
        Error::denied(
            "PostgreSQL doesn't offer TLS: enable it, or add ?sslmode=disable to the URL and omit --to-tls-ca",
        )
    } else if text.starts_with("invalid configuration") || text.starts_with("authentication error")
    {
        Error::invalid(format!("can't connect to PostgreSQL: {text}"))
    } else {
        errors::connection_failed("PostgreSQL", error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_needs_tls_unless_it_is_disabled_or_goes_through_a_socket() {
        let options = Options {
            secret: Some("password".into()),
            ..Options::default()
        };
        for (url, mode) in [
            ("postgres://localhost/shop", SslMode::Require),
            ("postgres:///shop?hostaddr=127.0.0.1", SslMode::Require),
            (
                "postgres://localhost/shop?sslmode=disable",
                SslMode::Disable,
            ),
            ("postgres:///shop?host=/run/postgresql", SslMode::Disable),
        ] {
            let server = Server::new(url, &options).unwrap();
            assert_eq!(server.config.get_ssl_mode(), mode, "{url}");
        }
    }

    #[test]
    fn other_machines_need_tls_unless_it_is_disabled() {
        for (url, mode) in [
            ("postgres://localhost/shop", SslMode::Disable),
            ("postgres:///shop?host=/run/postgresql", SslMode::Disable),
            ("postgres://db/shop?sslmode=disable", SslMode::Disable),
            ("postgres://db/shop", SslMode::Require),
            (
                "postgres://127.0.0.1,db/shop?sslmode=prefer",
                SslMode::Require,
            ),
            (
                "postgres://localhost/shop?hostaddr=192.0.2.1",
                SslMode::Require,
            ),
            (
                "postgres://localhost/shop?sslmode=verify-full",
                SslMode::Require,
            ),
        ] {
            assert_eq!(
                Server::new(url, &Options::default())
                    .unwrap()
                    .config
                    .get_ssl_mode(),
                mode,
                "{url}"
            );
        }
    }
}
