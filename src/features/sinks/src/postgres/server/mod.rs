//! Connects to the server that a connection string selects, as `psql` would.
//!
//! tokio-postgres only gets one address at a time. Its own loop over the hosts has no timeout for the handshake, so one
//! hung server would hide all others.

mod limits;
mod parameters;
mod passfile;
mod revocation;
mod syntax;
mod tls;
mod verifier;

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use itertools::Itertools;
use kvorum_client::sink::SinkInfo;
use kvorum_types::{Error, ErrorKind, Result};
use tokio_postgres::config::SslMode;
use tokio_postgres::{Config, NoTls};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::connection::Connection;
use super::failure::{self, NO_PASSWORD, NO_TLS};
use crate::tuning::{POSTGRES_CONNECT_TIMEOUT, POSTGRES_REQUEST_TIMEOUT};
use crate::{Options, errors};
use parameters::{Environment, Parameters};
pub use syntax::has_keywords;
use tls::{PasswordSource, Route, TlsSettings, Transport};
use verifier::Verification;

const DEFAULT_PORT: u16 = 5432;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Read,
    Write,
}

/// The kind of server that `target_session_attrs` asks for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ServerKind {
    Any,
    ReadWrite,
    ReadOnly,
    Primary,
    Standby,
}

const SERVER_KINDS: [(&str, ServerKind); 6] = [
    ("any", ServerKind::Any),
    ("read-write", ServerKind::ReadWrite),
    ("read-only", ServerKind::ReadOnly),
    ("primary", ServerKind::Primary),
    ("standby", ServerKind::Standby),
    ("prefer-standby", ServerKind::Any),
];

/// One item of the list of hosts.
struct Endpoint {
    /// A name, an IP address, or the directory of a Unix socket.
    host: String,
    /// The value of `hostaddr`, which replaces the lookup of the host.
    address: Option<IpAddr>,
    port: u16,
}

impl Endpoint {
    fn route(&self) -> Route {
        match self.address.or(self.host.parse().ok()) {
            Some(address) if address.is_loopback() => Route::Loopback,
            None if self.host == "localhost" => Route::Loopback,
            None if self.host.starts_with('/') => Route::Socket,
            _ => Route::Network,
        }
    }

    fn describe(&self) -> String {
        match self.route() {
            Route::Socket => self.host.clone(),
            _ => format!("{}:{}", self.host, self.port),
        }
    }

    /// Returns the IP addresses to try. A Unix socket has a single `None`.
    async fn resolve(&self) -> Result<Vec<Option<IpAddr>>> {
        if self.address.is_some() || self.route() == Route::Socket {
            return Ok(vec![self.address]);
        }
        match tokio::net::lookup_host((self.host.as_str(), self.port)).await {
            Ok(found) => Ok(found.map(|address| Some(address.ip())).collect()),
            Err(error) => Err(errors::connection_failed("PostgreSQL", &error)),
        }
    }
}

pub struct Server {
    parameters: Parameters,
    endpoints: Vec<Endpoint>,
    /// The settings that all endpoints share.
    config: Config,
    password: Option<String>,
    tls: TlsSettings,
    kind: ServerKind,
    /// The timeout for each address, including the handshake.
    timeout: Duration,
}

impl Server {
    pub fn new(text: &str, options: &Options) -> Result<Self> {
        Self::in_environment(text, options, Environment::of_process())
    }

    fn in_environment(text: &str, options: &Options, environment: Environment) -> Result<Self> {
        let parameters = Parameters::new(text, options.is_url_secret, environment)?;
        let timeout_s = parameters.get("connect_timeout").map(str::trim);
        let timeout = match timeout_s.map(str::parse::<i32>) {
            None => POSTGRES_CONNECT_TIMEOUT,
            Some(Ok(..=0)) => POSTGRES_REQUEST_TIMEOUT,
            Some(Ok(seconds)) => Duration::from_secs(seconds.unsigned_abs().into()),
            Some(Err(_)) => return Err(malformed("connect_timeout", "a number of seconds")),
        };
        let password = parameters.get("password").map(str::to_owned);
        let kind = parameters.choice("target_session_attrs", &SERVER_KINDS)?;
        Ok(Self {
            endpoints: endpoints(&parameters)?,
            config: shared_config(&parameters)?,
            password: options.secret.clone().or(password),
            tls: TlsSettings::new(&parameters, options.tls.as_ref())?,
            kind: kind.unwrap_or(ServerKind::Any),
            timeout,
            parameters,
        })
    }

    /// Returns a URL without the user and the parameters.
    pub fn describe(&self) -> String {
        format!(
            "postgres://{}/{}",
            self.endpoints.iter().map(Endpoint::describe).join(","),
            self.config.get_dbname().unwrap_or_default()
        )
    }

    /// Connects to the first server that answers in time, and suits the purpose. A refused login ends the search.
    pub async fn connect(&self, sink: &SinkInfo, purpose: Purpose) -> Result<Connection> {
        let kind = match (purpose, self.kind) {
            (Purpose::Read, kind) => kind,
            (Purpose::Write, ServerKind::ReadOnly | ServerKind::Standby) => {
                return Err(Error::invalid(
                    "target_session_attrs selects a server that the sink can't write to: remove it",
                ));
            }
            (Purpose::Write, _) => ServerKind::ReadWrite,
        };
        let mut failures = Vec::new();
        for endpoint in &self.endpoints {
            let describe = |error: Error| format!("{}: {}", endpoint.describe(), error.message);
            let addresses = failure::with_timeout(self.timeout, endpoint.resolve()).await;
            let addresses = addresses.unwrap_or_else(|error| {
                failures.push(describe(error));
                Vec::new()
            });
            for address in addresses {
                let attempt = self.log_in(endpoint, address, sink);
                let attempt = failure::with_timeout(self.timeout, attempt).await;
                match attempt.and_then(|connection| check_kind(connection, kind)) {
                    Ok(connection) => return Ok(connection),
                    Err(error) if error.kind == ErrorKind::Unavailable => {
                        failures.push(describe(error));
                    }
                    Err(error) => return Err(Error::new(error.kind, describe(error))),
                }
            }
        }
        Err(Error::unavailable(failures.iter().unique().join("; ")))
    }

    /// Tries each transport that is allowed for an address.
    async fn log_in(
        &self,
        endpoint: &Endpoint,
        address: Option<IpAddr>,
        sink: &SinkInfo,
    ) -> Result<Connection> {
        let mut config = self.config.clone();
        config.host(&endpoint.host).port(endpoint.port);
        if let Some(address) = address {
            config.hostaddr(address);
        }
        if config.get_application_name().is_none() {
            config.application_name(format!("kvorum sink {}", sink.name));
        }

        let (password, source) = self.find_password(endpoint)?;
        let mut refusals = Vec::new();
        for transport in self.tls.transports(endpoint.route(), source) {
            let mut config = config.clone();
            if let Some(password) = &password
                && transport != Transport::PlainWithoutPassword
            {
                config.password(password);
            }
            match self.open(config, transport, sink).await {
                Err(error) if error.message == limits::REVOKED => return Err(error),
                Err(error) if error.kind == ErrorKind::Denied => refusals.push(error.message),
                Ok(connection) if transport == Transport::Tls(Verification::None) => {
                    tracing::warn!(
                        server = endpoint.describe(),
                        "PostgreSQL's certificate is not verified: set sslmode=verify-full and sslrootcert"
                    );
                    return Ok(connection);
                }
                other => return other,
            }
        }
        Err(explain_refusals(refusals, password.is_some()))
    }

    async fn open(
        &self,
        mut config: Config,
        transport: Transport,
        sink: &SinkInfo,
    ) -> Result<Connection> {
        if let Transport::Tls(verification) = transport {
            let tls = MakeRustlsConnect::new(self.tls.client_config(verification)?);
            let opened = config.ssl_mode(SslMode::Require).connect(tls).await;
            let (client, socket) = opened.map_err(|error| limits::convert(&error))?;
            Connection::start(client, socket, sink).await
        } else {
            let opened = config.ssl_mode(SslMode::Disable).connect(NoTls).await;
            let (client, socket) = opened.map_err(|error| limits::convert(&error))?;
            Connection::start(client, socket, sink).await
        }
    }

    fn find_password(&self, endpoint: &Endpoint) -> Result<(Option<String>, PasswordSource)> {
        if self.password.is_some() {
            return Ok((self.password.clone(), PasswordSource::Given));
        }
        let Some(path) = self.parameters.file("passfile", ".pgpass") else {
            return Ok((None, PasswordSource::None));
        };
        let is_default_socket =
            Path::new(&endpoint.host) == self.parameters.environment.socket_directory;
        let host = if is_default_socket {
            "localhost"
        } else {
            &endpoint.host
        };
        let user = self.config.get_user().unwrap_or_default();
        let database = self.config.get_dbname().unwrap_or(user);
        let port = endpoint.port.to_string();
        Ok(
            match passfile::read(&path, [host, &port, database, user])? {
                Some(password) => (Some(password), PasswordSource::File),
                None => (None, PasswordSource::None),
            },
        )
    }
}

/// The value is not quoted, because it can be part of a password with a character that should have been escaped.
fn malformed(keyword: &str, expected: &str) -> Error {
    Error::invalid(format!(
        "PostgreSQL's parameter {keyword} must be {expected}. In a URL, escape : / ? and @ in other parts with %"
    ))
}

fn endpoints(parameters: &Parameters) -> Result<Vec<Endpoint>> {
    let [hosts, addresses, mut ports] =
        ["host", "hostaddr", "port"].map(|key| parameters.list(key));
    let count = hosts.len().max(addresses.len()).max(1);
    if let [port] = ports[..] {
        ports = vec![port; count];
    }
    if [&hosts, &addresses, &ports]
        .iter()
        .any(|list| !list.is_empty() && list.len() != count)
    {
        return Err(Error::invalid(
            "PostgreSQL's parameters host, hostaddr and port must list the same number of servers",
        ));
    }

    let endpoint = |index: usize| {
        let [host, address, port] = [&hosts, &addresses, &ports]
            .map(|list| list.get(index).copied().filter(|item| !item.is_empty()));
        let address: Option<IpAddr> = (address.map(str::parse).transpose())
            .map_err(|_| malformed("hostaddr", "an IP address"))?;
        let port = (port.map(|port| port.trim().parse()).transpose())
            .map_err(|_| malformed("port", "a number up to 65535"))?;
        let host = match (host, address) {
            (Some(directory), None) if directory.starts_with('/') => directory.to_owned(),
            (Some(name), _) if name.contains(['@', '/']) => {
                return Err(malformed("host", "a name, an address or an absolute path"));
            }
            (Some(name), _) => name.to_owned(),
            (None, Some(address)) => address.to_string(),
            (None, None) => parameters
                .environment
                .socket_directory
                .display()
                .to_string(),
        };
        Ok(Endpoint {
            host,
            address,
            port: port.unwrap_or(DEFAULT_PORT),
        })
    };
    (0..count).map(endpoint).collect()
}

/// Passes the parameters to tokio-postgres that it interprets as libpq does.
fn shared_config(parameters: &Parameters) -> Result<Config> {
    let get = |keyword: &str| parameters.get(keyword);
    let user = get("user").or(parameters.environment.user.as_deref());
    let name = get("application_name").or(get("fallback_application_name"));
    let retries = get("keepalives_count").filter(|count| *count != "0");
    let unchanged = [
        "channel_binding",
        "dbname",
        "keepalives",
        "keepalives_idle",
        "keepalives_interval",
        "options",
        "sslnegotiation",
        "tcp_user_timeout",
    ];
    let pairs = [
        ("user", user),
        ("application_name", name),
        ("keepalives_retries", retries),
    ];
    pairs
        .into_iter()
        .chain(unchanged.map(|keyword| (keyword, get(keyword))))
        .filter_map(|(keyword, value)| {
            let escaped = value?.replace('\\', r"\\").replace('\'', r"\'");
            Some(format!("{keyword}='{escaped}'"))
        })
        .join(" ")
        .parse()
        .map_err(|error: tokio_postgres::Error| errors::malformed_url(&error))
}

fn check_kind(connection: Connection, kind: ServerKind) -> Result<Connection> {
    let problem = match kind {
        ServerKind::ReadWrite | ServerKind::Primary if connection.is_standby => "is a standby",
        ServerKind::ReadWrite if connection.is_read_only => "is read-only",
        ServerKind::ReadOnly if !connection.is_read_only => "is not read-only",
        ServerKind::Standby if !connection.is_standby => "is not a standby",
        _ => return Ok(connection),
    };
    Err(Error::unavailable(format!("PostgreSQL {problem}")))
}

/// Combines the reasons why each transport has failed.
fn explain_refusals(mut reasons: Vec<String>, has_password: bool) -> Error {
    match reasons.iter().position(|reason| reason == NO_PASSWORD) {
        Some(index) if has_password => reasons[index] = "the password is sent only over TLS".into(),
        // TLS was optional, so its absence is not the cause.
        None if reasons.len() > 1 => reasons.retain(|reason| reason != NO_TLS),
        _ => {}
    }
    Error::denied(reasons.iter().unique().join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(text: &str) -> Result<Server> {
        let environment = Environment {
            user: Some("ada".into()),
            socket_directory: "/sockets".into(),
            ..Environment::default()
        };
        let options = Options {
            is_url_secret: true,
            ..Options::default()
        };
        Server::in_environment(text, &options, environment)
    }

    #[test]
    fn each_host_gets_its_port_and_its_route() {
        use Route::{Loopback, Network, Socket};
        for (text, expected) in [
            ("postgres:///shop", &[("/sockets", 5432, Socket)][..]),
            (
                "postgres://localhost,db:2",
                &[("localhost", 5432, Loopback), ("db", 2, Network)],
            ),
            (
                "host=,::1 port=7",
                &[("/sockets", 7, Socket), ("::1", 7, Loopback)],
            ),
            ("postgres://db?port=7", &[("db", 7, Network)]),
            ("hostaddr=127.0.0.1", &[("127.0.0.1", 5432, Loopback)]),
            (
                "host=localhost hostaddr=192.0.2.1",
                &[("localhost", 5432, Network)],
            ),
        ] {
            let endpoints = server(text).unwrap().endpoints;
            let found = endpoints
                .iter()
                .map(|endpoint| (endpoint.host.as_str(), endpoint.port, endpoint.route()));
            assert_eq!(found.collect_vec(), expected, "{text}");
        }
    }

    #[test]
    fn invalid_values_are_refused_without_showing_a_password() {
        for text in [
            "host=a,b,c port=1,2",
            "host=a,b hostaddr=127.0.0.1",
            "hostaddr=db",
            "connect_timeout=2s",
            "keepalives=yes",
            "sslmode=verify",
            "postgres://ada:hunter2/x@db/shop",
            "postgres://ada:x@hunter2@db/shop",
        ] {
            let error = server(text).err().expect(text);
            assert!(!error.message.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn the_default_socket_is_localhost_in_the_password_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "localhost:5432:ada:ada:secret").unwrap();
        let server = server(&format!("passfile={}", file.path().display())).unwrap();
        let (password, _) = server.find_password(&server.endpoints[0]).unwrap();
        assert_eq!(password.as_deref(), Some("secret"));
    }
}
