//! The options that describe a sink's target.

use std::path::PathBuf;

use crate::input::{self, read_secret};
use kvorum_command::settings;
use kvorum_sinks::{Column, Envelope, Options, Table};
use kvorum_tls::TlsFiles;
use kvorum_types::{Error, Result};

#[derive(clap::Args, Debug)]
pub struct TargetArgs {
    /// The target: `postgres://USER@HOST/DATABASE` or another connection string of psql, `kvorum://HOST:PORT`,
    /// `nats://HOST:PORT`, or a webhook at `https://HOST/PATH`. By default, the URL is read from KVORUM_TO.
    #[arg(long, value_name = "URL")]
    to: Option<String>,
    /// A file with the target's URL. Use this or KVORUM_TO if the URL is a secret, because other users can see arguments.
    #[arg(long, value_name = "FILE", conflicts_with = "to")]
    to_file: Option<PathBuf>,
    /// A file with the target's password or token, or with the webhook's signing secret. By default, the secret is read
    /// from KVORUM_TO_SECRET.
    #[arg(long, value_name = "FILE")]
    to_secret_file: Option<PathBuf>,
    /// The certificate of the target's CA. With this option, the connection must use TLS.
    #[arg(long, value_name = "FILE")]
    to_tls_ca: Option<PathBuf>,
    /// A client certificate for the target.
    #[arg(
        long,
        value_name = "FILE",
        requires = "to_tls_ca",
        requires = "to_tls_key"
    )]
    to_tls_cert: Option<PathBuf>,
    /// The private key of --to-tls-cert.
    #[arg(long, value_name = "FILE", requires = "to_tls_cert")]
    to_tls_key: Option<PathBuf>,
    /// The table for the keys with a prefix, or for all other keys. Can be repeated. [default: the sink's name]
    #[arg(long, value_name = "NAME[=PREFIX]", help_heading = "PostgreSQL")]
    table: Vec<String>,
    /// A typed column for a field of the value, such as total:numeric or `orders.city:text=$.address.city`. The types are
    /// text, boolean, integer, bigint, numeric, float8, uuid, date, timestamptz and jsonb. Can be repeated.
    #[arg(
        long,
        value_name = "[TABLE.]NAME:TYPE[=PATH]",
        help_heading = "PostgreSQL"
    )]
    column: Vec<Column>,
    /// The stream, which is created if it is missing. [default: the sink's name]
    #[arg(long, value_name = "NAME", help_heading = "NATS")]
    stream: Option<String>,
    /// The subject of all messages. [default: kvorum.NAME]
    #[arg(long, help_heading = "NATS")]
    subject: Option<String>,
    /// The number of replicas of a new stream. [default: 1]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=5), help_heading = "NATS")]
    stream_replicas: Option<u8>,
    /// The format of messages: debezium, or debezium-schema to include their schema. [default: debezium]
    #[arg(long, value_name = "FORMAT", help_heading = "NATS and webhooks")]
    envelope: Option<Envelope>,
    /// Also send the previous value of each changed key.
    #[arg(long, help_heading = "NATS and webhooks")]
    before_images: bool,
}

impl TargetArgs {
    /// Returns the URL, which may be a secret.
    pub fn url(&self) -> Result<String> {
        let in_file = self.to_file.as_deref().map(read_secret).transpose()?;
        let url = self
            .to
            .clone()
            .or(in_file.map(|url| url.trim().to_owned()))
            .or_else(|| settings::variable("KVORUM_TO"));
        url.ok_or_else(|| {
            Error::invalid("the target's URL is missing: set --to, --to-file or KVORUM_TO")
        })
    }

    /// Reads the secret, and returns the options for [`kvorum_sinks::open`].
    pub fn options(&self, hex: bool) -> Result<Options> {
        let secret = self
            .to_secret_file
            .as_deref()
            .map(read_secret)
            .transpose()?;
        Ok(Options {
            secret: secret.or_else(|| settings::secret_variable("KVORUM_TO_SECRET")),
            is_url_secret: self.to.is_none(),
            tls: TlsFiles::from_options(
                self.to_tls_ca.clone(),
                self.to_tls_cert.clone(),
                self.to_tls_key.clone(),
            )?,
            tables: self
                .table
                .iter()
                .map(|text| parse_table(text, hex))
                .collect::<Result<_>>()?,
            columns: self.column.clone(),
            stream: self.stream.clone(),
            subject: self.subject.clone(),
            stream_replicas: self.stream_replicas.map(usize::from),
            envelope: self.envelope,
            before_images: self.before_images,
        })
    }
}

fn parse_table(text: &str, hex: bool) -> Result<Table> {
    let (name, prefix) = text.split_once('=').unwrap_or((text, ""));
    Ok(Table {
        name: name.to_owned(),
        keys: input::prefix_range(prefix.as_ref(), hex)?,
    })
}
