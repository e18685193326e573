//! The global flags, and clients configured by them.

use std::time::Duration;

use kvorum_client::{Client, ClientBuilder};
use kvorum_types::ClusterId;
use kvorum_types::Error;
use kvorum_types::Result;
use kvorum_types::limits::{DEFAULT_DEADLINE_MS, MAX_DEADLINE_MS};

use super::logging::LogFormat;
use super::output::OutputFormat;

/// The flags that every command accepts.
#[derive(clap::Args, Debug)]
#[command(next_help_heading = "Global options")]
pub struct GlobalArgs {
    /// Addresses of nodes to connect to. One reachable node is enough, because it returns the addresses of
    /// all other nodes.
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
    #[arg(long, global = true, env = "KVORUM_OUTPUT", value_name = "FORMAT", default_value = "text")]
    pub output: OutputFormat,
    /// The time limit for one operation and its retries, for example 500ms or 10s. The maximum is 5m.
    /// [default: 10s]
    #[arg(long, global = true, env = "KVORUM_DEADLINE", value_name = "TIME", value_parser = deadline)]
    pub deadline: Option<Duration>,
    /// Fail unless the cluster has this ID (32 hexadecimal digits).
    #[arg(long, global = true, env = "KVORUM_CLUSTER_ID", value_name = "ID")]
    pub cluster_id: Option<ClusterId>,
    /// Use hexadecimal for keys and values, in arguments and output.
    #[arg(long, global = true)]
    pub hex: bool,
    /// The format of the log on standard error. KVORUM_LOG sets the log level, such as kvorum=debug.
    #[arg(long, global = true, env = "KVORUM_LOG_FORMAT", value_name = "FORMAT", default_value = "text")]
    pub log_format: LogFormat,
}

/// Parses a time limit with its unit, from 1 ms to [`MAX_DEADLINE_MS`].
pub fn deadline(text: &str) -> std::result::Result<Duration, String> {
    let time = humantime::parse_duration(text)
        .map_err(|error| format!("{error}; give a number and a unit, such as 500ms, 10s or 2m"))?;
    let limit = Duration::from_millis(MAX_DEADLINE_MS);
    if time < Duration::from_millis(1) || time > limit {
        return Err(format!("a deadline must be from 1ms to {}", humantime::format_duration(limit)));
    }
    Ok(time)
}

/// The validated global flags.
#[derive(Clone, Debug)]
pub struct CliContext {
    /// Addresses of nodes to connect to, as `host:port`.
    pub endpoints: Vec<String>,
    pub output: OutputFormat,
    /// The time limit for one operation, including retries.
    pub deadline: Duration,
    pub cluster_id: Option<ClusterId>,
    /// Whether keys and values are read and printed in hexadecimal.
    pub hex: bool,
}

impl CliContext {
    /// Validates the flags.
    ///
    /// # Errors
    /// `Invalid` if an endpoint is not `host:port`.
    pub fn new(args: &GlobalArgs) -> Result<Self> {
        let endpoints: Vec<String> = args.endpoints.iter().map(|one| one.trim().to_owned()).collect();
        endpoints.iter().try_for_each(|endpoint| check_address(endpoint, "--endpoints"))?;
        Ok(Self {
            endpoints,
            output: args.output,
            deadline: args.deadline.unwrap_or(Duration::from_millis(DEFAULT_DEADLINE_MS)),
            cluster_id: args.cluster_id,
            hex: args.hex,
        })
    }

    pub async fn client(&self) -> Result<Client> {
        self.builder().connect().await
    }

    /// Returns a client builder with the global flags applied.
    pub fn builder(&self) -> ClientBuilder {
        let builder = Client::builder().endpoints(self.endpoints.clone()).deadline(self.deadline);
        match self.cluster_id {
            Some(cluster_id) => builder.cluster_id(cluster_id),
            None => builder,
        }
    }
}

/// Checks that an address has the form `host:port`. The error names `flag`.
pub fn check_address(address: &str, flag: &str) -> Result<()> {
    let well_formed = address
        .rsplit_once(':')
        .is_some_and(|(host, port)| !host.is_empty() && !host.contains('/') && port.parse::<u16>().is_ok());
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
