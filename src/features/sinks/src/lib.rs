//! Targets for sinks: PostgreSQL, NATS JetStream and webhooks.
//!
//! [`open`] returns a [`Target`] for a URL. The driver in `kvorum_client::sink` runs it. `docs/guides/sink-targets.md`
//! describes the tables and messages.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // The simulation doesn't run this crate.

pub mod debezium;
mod destination;
mod errors;
mod nats;
mod position;
mod postgres;
mod tuning;
mod webhook;

use kvorum_client::sink::Target;
use kvorum_tls::TlsFiles;
use kvorum_types::{Error, Result};
use rustls::{ClientConfig, RootCertStore};
use url::Url;

pub use debezium::Envelope;
pub use postgres::{Column, Table};

/// The settings of a target, besides its URL. A setting for another kind of target is an error.
#[derive(Clone, Default)]
pub struct Options {
    /// The password for PostgreSQL, the password or token for NATS, or a webhook's signing secrets, separated by spaces.
    pub secret: Option<String>,
    /// Whether other users of the machine can't see the URL. Only then may PostgreSQL's URL contain a password.
    pub is_url_secret: bool,
    /// The trusted CAs and the client's certificate. Setting them requires TLS. By default, the system's CAs are trusted.
    pub tls: Option<TlsFiles>,
    /// PostgreSQL: the tables. The default is one table with the sink's name, in which `_` replaces `-`.
    pub tables: Vec<Table>,
    /// PostgreSQL: the typed columns.
    pub columns: Vec<Column>,
    /// NATS: the stream. The default is the sink's name.
    pub stream: Option<String>,
    /// NATS: the subject. The default is `kvorum.` and the sink's name.
    pub subject: Option<String>,
    /// NATS: the number of replicas, if the sink creates the stream. The default is 1.
    pub stream_replicas: Option<usize>,
    /// NATS and webhooks: the format of messages.
    pub envelope: Option<Envelope>,
    /// NATS and webhooks: whether messages contain the previous values of their keys.
    pub before_images: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TargetKind {
    Postgres,
    Nats,
    Webhook,
}

impl TargetKind {
    fn of_scheme(scheme: &str) -> Option<Self> {
        match scheme {
            "postgres" | "postgresql" => Some(Self::Postgres),
            "nats" | "tls" => Some(Self::Nats),
            "http" | "https" => Some(Self::Webhook),
            _ => None,
        }
    }
}

impl Options {
    /// Checks that the settings apply to URLs with this scheme.
    ///
    /// # Errors
    ///
    /// `Invalid`, with the first setting that doesn't apply.
    pub fn check(&self, scheme: &str) -> Result<()> {
        let kind = TargetKind::of_scheme(scheme);
        let is_postgres = kind == Some(TargetKind::Postgres);
        let is_nats = kind == Some(TargetKind::Nats);
        let has_messages = is_nats || kind == Some(TargetKind::Webhook);

        // Each setting's flag, whether it is set, and whether it applies to this kind of target.
        let settings = [
            ("--table", !self.tables.is_empty(), is_postgres),
            ("--column", !self.columns.is_empty(), is_postgres),
            ("--stream", self.stream.is_some(), is_nats),
            ("--subject", self.subject.is_some(), is_nats),
            ("--stream-replicas", self.stream_replicas.is_some(), is_nats),
            ("--envelope", self.envelope.is_some(), has_messages),
            ("--before-images", self.before_images, has_messages),
            ("--to-tls-ca", self.tls.is_some(), scheme != "http"),
        ];
        for (name, is_set, applies) in settings {
            if is_set && !applies {
                return Err(Error::invalid(format!(
                    "{name} doesn't apply to {scheme}:// targets"
                )));
            }
        }
        Ok(())
    }

    /// Reads the certificates. Targets call this whenever they are opened, so that they use renewed files.
    fn tls_config(&self) -> Result<ClientConfig> {
        if let Some(files) = &self.tls {
            return files.client_config();
        }
        let builder = ClientConfig::builder_with_provider(kvorum_tls::provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| Error::invalid(format!("can't set up TLS: {error}")))?;
        Ok(builder
            .with_root_certificates(system_roots())
            .with_no_client_auth())
    }
}

fn system_roots() -> RootCertStore {
    let system = rustls_native_certs::load_native_certs();
    for error in &system.errors {
        tracing::warn!(%error, "can't read some of the system's CA certificates");
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(system.certs);
    roots
}

/// Returns the target for a URL, without connecting to it.
///
/// | Target | URL |
/// | --- | --- |
/// | PostgreSQL | `postgres://USER@HOST:PORT/DATABASE`, or another connection string of `psql` |
/// | NATS JetStream | `nats://USER@HOST:PORT`, or `tls://…`; several URLs are separated by commas |
/// | a webhook | `https://HOST/PATH`, or `http://…` |
///
/// # Errors
///
/// `Invalid` if the URL is malformed or contains a password, or if the options don't suit the target.
pub fn open(url: &str, options: Options) -> Result<Box<dyn Target>> {
    let scheme = if postgres::has_keywords(url) {
        "postgres"
    } else {
        url.split_once("://").map_or("", |(scheme, _)| scheme)
    };
    let Some(kind) = TargetKind::of_scheme(scheme) else {
        return Err(Error::invalid(
            "unknown kind of target: the URL must begin with postgres://, nats://, tls://, https:// or http://. \
             The command also accepts kvorum://",
        ));
    };
    options.check(scheme)?;
    match kind {
        TargetKind::Postgres => Ok(Box::new(postgres::Postgres::new(url, options)?)),
        TargetKind::Nats => Ok(Box::new(nats::Nats::new(url, options)?)),
        TargetKind::Webhook => Ok(Box::new(webhook::Webhook::new(url, options)?)),
    }
}

fn parse_url(text: &str) -> Result<Url> {
    let url = Url::parse(text).map_err(|error| errors::malformed_url(&error))?;
    if url.password().is_some() {
        Err(errors::password_in_url())
    } else {
        Ok(url)
    }
}

/// Returns a key as `kvorum scan` prints it. Different keys have different texts.
fn key_text(key: &[u8]) -> String {
    kvorum_types::tuple_or_text(key, kvorum_types::escaped_text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_in_urls_are_never_shown() {
        let options = Options {
            secret: Some(format!("whsec_{}", "A".repeat(32))),
            ..Options::default()
        };
        for url in [
            "postgres://ada:hunter2@db/shop",
            "postgres://ada@db/shop?password=hunter2",
            "postgres://ada:hunter2@db:port/shop",
            "host=db password=hunter2",
            "nats://one,nats://ada:hunter2@two",
            "https://ada:hunter2@host/",
            "http://hunter2@host/",
            "mysql://ada:hunter2@db",
            "ada:hunter2@db",
        ] {
            let error = open(url, options.clone()).err().expect(url);
            assert!(!error.message.contains("hunter2"), "{error}");
        }
        for url in ["https://host/hunter2?token=hunter2", "nats://hunter2@host"] {
            assert!(
                !open(url, options.clone())
                    .unwrap()
                    .describe()
                    .contains("hunter2")
            );
        }
    }

    #[test]
    fn options_of_other_targets_are_rejected() {
        let options = Options {
            stream: Some("orders".into()),
            ..Options::default()
        };
        assert!(open("nats://host", options.clone()).is_ok());
        assert!(
            open("postgres://host", options)
                .err()
                .unwrap()
                .message
                .contains("--stream")
        );
    }
}
