//! The connection to the etcd from which `kvorum import --from-etcd` reads.

use std::path::PathBuf;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use kvorum_etcd::pb::AuthenticateRequest;
use kvorum_etcd::pb::auth_client::AuthClient;
use kvorum_pacing::Backoff;
use kvorum_tls::{Connector, TlsFiles};
use kvorum_types::{Error, ErrorKind, Result};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const PASSWORD: &str = "KVORUM_ETCD_PASSWORD";

#[derive(clap::Args, Debug, Default)]
#[command(next_help_heading = "Importing from etcd")]
pub struct EtcdSourceArgs {
    /// Instead of a file, import the etcd cluster with these client addresses.
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',', conflicts_with_all = ["file", "format", "key", "delimiter"])]
    pub from_etcd: Vec<String>,
    /// Exit as soon as the copy has caught up, instead of following the changes until Ctrl-C.
    #[arg(long, requires = "from_etcd")]
    pub no_follow: bool,
    /// Continue an interrupted import: copy no keys, and apply the changes after this revision of etcd.
    #[arg(long, value_name = "REVISION", requires = "from_etcd", value_parser = clap::value_parser!(i64).range(1..i64::MAX))]
    pub after_revision: Option<i64>,
    /// The certificate of etcd's CA. With this option, the connection uses TLS.
    #[arg(long, value_name = "FILE", requires = "from_etcd")]
    etcd_ca: Option<PathBuf>,
    /// The client certificate for etcd.
    #[arg(long, value_name = "FILE", requires_all = ["etcd_ca", "etcd_key"])]
    etcd_cert: Option<PathBuf>,
    /// The key of the client certificate for etcd.
    #[arg(long, value_name = "FILE", requires = "etcd_cert")]
    etcd_key: Option<PathBuf>,
    /// The user in etcd, who must be allowed to read all keys. The password is read from KVORUM_ETCD_PASSWORD.
    #[arg(long, value_name = "NAME", requires = "from_etcd")]
    etcd_user: Option<String>,
}

/// A connection to one member of etcd. Cheap to clone.
#[derive(Clone)]
pub struct EtcdConnection {
    pub channel: Channel,
    token: Option<AsciiMetadataValue>,
}

impl EtcdConnection {
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        // With this header, a member ends its watches if it is cut off from the others.
        request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }
}

pub struct EtcdSource {
    addresses: Vec<String>,
    connector: Connector,
    login: Option<AuthenticateRequest>,
    patience: Duration,
    current: Option<EtcdConnection>,
}

impl EtcdSource {
    pub fn new(args: &EtcdSourceArgs, patience: Duration) -> Result<Self> {
        if args.etcd_ca.is_none() && args.from_etcd.iter().any(|url| url.starts_with("https://")) {
            return Err(Error::invalid(
                "--from-etcd has an https address: set the certificate of its CA with --etcd-ca",
            ));
        }
        let address =
            |url: &String| url.trim_start_matches("http://").trim_start_matches("https://").to_owned();
        let addresses: Vec<String> = args.from_etcd.iter().map(address).collect();
        addresses.iter().try_for_each(|address| crate::context::check_address(address, "--from-etcd"))?;
        let login = args.etcd_user.clone().map(|name| match std::env::var(PASSWORD) {
            Ok(password) => Ok(AuthenticateRequest { name, password }),
            Err(_) => Err(Error::invalid(format!("--etcd-user needs a password: set {PASSWORD}"))),
        });
        let files =
            TlsFiles::from_options(args.etcd_ca.clone(), args.etcd_cert.clone(), args.etcd_key.clone())?;
        Ok(Self {
            addresses,
            connector: Connector::new(files)?,
            login: login.transpose()?,
            patience,
            current: None,
        })
    }

    /// Makes a call. After temporary errors, repeats it with the next member.
    pub async fn call<T>(&mut self, call: impl AsyncFn(EtcdConnection) -> Result<T, Status>) -> Result<T> {
        let until = Instant::now() + self.patience;
        loop {
            let attempt = async { call(self.connection().await?).await };
            match timeout(CALL_TIMEOUT, attempt)
                .await
                .unwrap_or_else(|_| Err(Status::unavailable("no reply")))
            {
                Ok(reply) => return Ok(reply),
                Err(status) if Instant::now() >= until => return Err(self.error(&status)),
                Err(status) => self.switch_member(&status).await?,
            }
        }
    }

    /// Prepares the next attempt after an error, or returns the error if it is permanent.
    pub async fn switch_member(&mut self, status: &Status) -> Result<()> {
        let error = self.error(status);
        if error.kind != ErrorKind::Unavailable {
            return Err(error);
        }
        tracing::info!(%error, "retrying");
        self.current = None;
        self.addresses.rotate_left(1);
        sleep(Backoff::REQUEST.steady_delay()).await;
        Ok(())
    }

    fn error(&self, status: &Status) -> Error {
        let message =
            format!("etcd at {}: {}", self.addresses.first().map_or("", String::as_str), status.message());
        match status.code() {
            Code::OutOfRange => Error::new(ErrorKind::TooOld, message),
            Code::InvalidArgument | Code::PermissionDenied => {
                Error::denied(format!("{message}: check --etcd-user and the certificates"))
            }
            Code::Unimplemented | Code::FailedPrecondition => Error::invalid(message),
            _ => Error::unavailable(message),
        }
    }

    async fn connection(&mut self) -> Result<EtcdConnection, Status> {
        if let Some(connection) = &self.current {
            return Ok(connection.clone());
        }
        let endpoint = Connector::endpoint(self.addresses.first().map_or("", String::as_str));
        let endpoint = endpoint.map_err(|error| Status::failed_precondition(error.message))?;
        // etcd closes connections that send pings more often than every five seconds.
        let endpoint =
            endpoint.connect_timeout(CONNECT_TIMEOUT).http2_keep_alive_interval(Duration::from_secs(10));
        let channel = self.connector.connect(&endpoint).await.map_err(|error| match error.kind {
            ErrorKind::Denied => Status::permission_denied(error.message),
            _ => Status::unavailable(error.message),
        })?;
        let mut token = None;
        if let Some(login) = self.login.clone() {
            let reply = AuthClient::new(channel.clone()).authenticate(login).await?.into_inner();
            token =
                Some(reply.token.parse().map_err(|_| Status::failed_precondition("the token is malformed"))?);
        }
        Ok(self.current.insert(EtcdConnection { channel, token }).clone())
    }
}
