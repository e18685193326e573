//! The global flags, and clients configured by them.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde_json::{Value, json};

use crate::exit::{CliError, Exit};
use kvorum_client::{Client, ClientBuilder, Credentials, TlsFiles};
use kvorum_routing::GrpcDialer;
use kvorum_types::limits::MAX_DEADLINE_MS;
use kvorum_types::{ClusterId, Error, Result};

use crate::output::{OutputFormat, Text, print_line};
use crate::settings::{secret_variable, variable};

/// The flags that every command accepts.
#[derive(clap::Args, Clone, derive_more::Debug)]
#[command(next_help_heading = "Global options")]
pub struct CliContext {
    /// Addresses of nodes to connect to.
    ///
    /// One reachable node is enough, because it returns the addresses of all other nodes.
    #[arg(
        long,
        global = true,
        env = "KVORUM_ENDPOINTS",
        value_name = "HOST:PORT,...",
        value_delimiter = ',',
        default_value = "127.0.0.1:7400"
    )]
    pub endpoints: Vec<String>,
    /// The format of results and errors.
    #[arg(
        long,
        global = true,
        env = "KVORUM_OUTPUT",
        value_name = "FORMAT",
        default_value = "text"
    )]
    pub output: OutputFormat,
    /// The time limit for one operation and its retries.
    ///
    /// For example, 500ms or 10s. The maximum is 5m.
    #[arg(long, global = true, env = "KVORUM_DEADLINE", value_name = "TIME", value_parser = deadline)]
    #[arg(default_value = "10s")]
    pub deadline: Duration,
    /// Fail unless the cluster has this ID.
    ///
    /// An ID has 32 hexadecimal digits.
    #[arg(long, global = true, env = "KVORUM_CLUSTER_ID", value_name = "ID")]
    pub cluster_id: Option<ClusterId>,
    #[command(flatten)]
    pub tls: TlsArgs,
    /// Authenticate as this user.
    ///
    /// The password is read from KVORUM_PASSWORD, or from the terminal. To use a token instead, set KVORUM_TOKEN.
    #[arg(long, global = true, env = "KVORUM_USER", value_name = "NAME")]
    pub user: Option<String>,
    /// Send traces to this collector.
    ///
    /// The protocol is OpenTelemetry's OTLP over gRPC. An example is http://127.0.0.1:4317.
    #[arg(long, global = true, env = "KVORUM_OTLP_ENDPOINT", value_name = "URL")]
    pub otlp_endpoint: Option<String>,
    /// Use hexadecimal for keys and values, in arguments and output.
    #[arg(long, global = true)]
    pub hex: bool,
    /// The format of the log on standard error.
    ///
    /// KVORUM_LOG sets the log level, such as kvorum=debug.
    #[arg(
        long,
        global = true,
        env = "KVORUM_LOG_FORMAT",
        value_name = "FORMAT",
        default_value = "text"
    )]
    pub log_format: LogFormat,
    /// Created at its first use, because many commands need no certificates and no password.
    #[arg(skip)]
    #[debug(skip)]
    dialer: OnceLock<Result<GrpcDialer>>,
}

/// The format of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum LogFormat {
    /// One line per event.
    Text,
    /// One JSON object per event.
    Json,
}

// The files for TLS. Nodes and clients use the same flags.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct TlsArgs {
    /// Use TLS, and trust these authorities.
    ///
    /// The file contains their certificates, in PEM format.
    #[arg(long, global = true, env = "KVORUM_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// Authenticate with this certificate.
    ///
    /// Its common name is the name of the user, or `node` for a node.
    #[arg(long, global = true, env = "KVORUM_TLS_CERT", value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// The private key of the certificate.
    #[arg(long, global = true, env = "KVORUM_TLS_KEY", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
}

impl TlsArgs {
    pub fn files(&self) -> Result<Option<TlsFiles>> {
        TlsFiles::from_options(
            self.tls_ca.clone(),
            self.tls_cert.clone(),
            self.tls_key.clone(),
        )
    }
}

/// Parses a time limit with its unit, from 1 ms to [`MAX_DEADLINE_MS`].
pub fn deadline(text: &str) -> std::result::Result<Duration, String> {
    let time = crate::settings::duration(text)
        .map_err(|error| format!("{error}; give a number and a unit, such as 500ms, 10s or 2m"))?;
    let limit = Duration::from_millis(MAX_DEADLINE_MS);
    if time < Duration::from_millis(1) || time > limit {
        return Err(format!(
            "a deadline must be from 1ms to {}",
            humantime::format_duration(limit)
        ));
    }
    Ok(time)
}

impl CliContext {
    /// Validates the flags, and converts the endpoints to `host:port`.
    ///
    /// # Errors
    /// `Invalid` if the client library would reject an endpoint.
    pub fn validate(mut self) -> Result<Self> {
        let source = "--endpoints or KVORUM_ENDPOINTS";
        if let Some(with_user) = self
            .endpoints
            .iter()
            .find(|endpoint| endpoint.contains('@'))
        {
            check_address(with_user, source)?;
        }
        let mut builder = Client::builder().endpoints(self.endpoints);
        if let Some(ca) = &self.tls.tls_ca {
            builder = builder.tls(TlsFiles::new(ca));
        }
        let invalid = |reason: &str| Error::invalid(format!("invalid {source}: {reason}"));
        let addresses = builder
            .addresses()
            .map_err(|error| invalid(&error.message))?;
        if addresses.is_empty() {
            return Err(invalid("name at least one node as host:port"));
        }
        self.endpoints = addresses.iter().map(ToString::to_string).collect();
        Ok(self)
    }

    /// Returns `text` or `json`, depending on `--output`.
    pub fn format(&self, text: impl Into<Text>, json: Value) -> Text {
        match self.output {
            OutputFormat::Text => text.into(),
            OutputFormat::Json => json.into(),
        }
    }

    /// Prints `text` or `json` with [`print_line`].
    pub fn print(&self, text: impl Into<Text>, json: Value) -> Result<(), CliError> {
        Ok(print_line(self.format(text, json))?)
    }

    /// Prints the result of a successful command.
    pub fn finish(&self, text: impl Into<Text>, json: Value) -> Result<Exit, CliError> {
        self.answer(true, text, json)
    }

    /// Prints the result of a command whose exit code tells whether the answer is positive.
    pub fn answer(
        &self,
        is_positive: bool,
        text: impl Into<Text>,
        json: Value,
    ) -> Result<Exit, CliError> {
        self.print(text, json)?;
        Ok(if is_positive {
            Exit::Success
        } else {
            Exit::Negative
        })
    }

    /// Prints the result of dropping something, such as `consumer mail`.
    pub fn finish_drop(&self, what: &str, existed: bool) -> Result<Exit, CliError> {
        let text = if existed {
            format!("dropped {what}")
        } else {
            format!("{what} does not exist")
        };
        self.answer(existed, text, json!({ "existed": existed }))
    }

    pub async fn client(&self) -> Result<Client> {
        self.builder()?.connect().await
    }

    /// Returns a client builder with the global flags applied.
    pub fn builder(&self) -> Result<ClientBuilder> {
        let mut builder = Client::builder()
            .endpoints(self.endpoints.clone())
            .deadline(self.deadline)
            .dialer(Arc::new(self.dialer()?));
        if let Some(cluster_id) = self.cluster_id {
            builder = builder.cluster_id(cluster_id);
        }
        Ok(builder)
    }

    /// Returns the dialer with the certificates and credentials. Asks for the password if necessary.
    pub fn dialer(&self) -> Result<GrpcDialer> {
        let create = || {
            let credentials = match &self.user {
                Some(user) => Some(Credentials::Password {
                    user: user.clone(),
                    password: password_of(user)?,
                }),
                None => variable("KVORUM_TOKEN").map(Credentials::Token),
            };
            GrpcDialer::new(self.tls.files()?, credentials)
        };
        self.dialer.get_or_init(create).clone()
    }

    /// Returns a context that connects with these files, and without a password or token.
    pub fn without_credentials(&self, tls: Option<TlsFiles>) -> Self {
        Self {
            dialer: GrpcDialer::new(tls, None).into(),
            ..self.clone()
        }
    }
}

/// Returns the password from the environment, or asks for it.
pub fn password_of(user: &str) -> Result<String> {
    if let Some(password) = secret_variable("KVORUM_PASSWORD") {
        return Ok(password);
    }
    let user = kvorum_types::escape_controls(user);
    rpassword::prompt_password(format!("Password of {user}: ")).map_err(|error| {
        Error::invalid(format!(
            "can't read the password from the terminal ({error}): set KVORUM_PASSWORD"
        ))
    })
}

/// Checks that an address has the form `host:port`. The error names `flag`.
pub fn check_address(address: &str, flag: &str) -> Result<()> {
    if address.contains('@') {
        // The address is not shown, because it may contain a password.
        return Err(Error::invalid(format!(
            "an address in {flag} contains a user: give only host:port"
        )));
    }
    let well_formed = address.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty()
            && !host.contains(|c: char| c == '/' || c.is_whitespace())
            && port.parse::<u16>().is_ok()
    });
    if well_formed {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "invalid address {address:?} in {flag}: give host:port, such as 127.0.0.1:7400"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_deadlines_are_validated() {
        for good in ["127.0.0.1:7400", "node-1.example:1", "[::1]:7400"] {
            check_address(good, "--listen").expect(good);
        }
        for bad in ["", "localhost", ":7400", "a:70000", "http://a:1"] {
            check_address(bad, "--listen").expect_err(bad);
        }
        assert_eq!(deadline("500ms"), Ok(Duration::from_millis(500)));
        assert!(deadline("0s").is_err() && deadline("6m").is_err() && deadline("ten").is_err());
    }
}
