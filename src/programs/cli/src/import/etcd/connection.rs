//! The connection to the etcd from which `kvorum import --from-etcd` reads.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep, timeout};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use crate::tuning::{
    ETCD_CALL_TIMEOUT, ETCD_CONNECT_TIMEOUT, ETCD_FIRST_PAGE_KEYS, ETCD_PAGE_BYTES,
    MAX_ETCD_PAGE_KEYS, MAX_ETCD_RESPONSE_BYTES,
};
use kvorum_etcd::pb::auth_client::AuthClient;
use kvorum_etcd::pb::kv_client::KvClient;
use kvorum_etcd::pb::lease_client::LeaseClient;
use kvorum_etcd::pb::watch_client::WatchClient;
use kvorum_etcd::pb::watch_request::RequestUnion;
use kvorum_etcd::pb::{self, AuthenticateRequest};
use kvorum_pacing::Backoff;
use kvorum_protocol::v1::{BackupReply, BackupRow};
use kvorum_tls::{Connector, TlsFiles};
use kvorum_types::{Error, ErrorKind, Result, key_after};

/// In etcd's API, this byte is the smallest key, and as a `range_end`, it means that the range has no end.
const ALL_KEYS: Bytes = Bytes::from_static(&[0]);
const PASSWORD: &str = "KVORUM_ETCD_PASSWORD";

#[derive(clap::Args, Debug, Default)]
#[command(next_help_heading = "Importing from etcd")]
pub struct EtcdSourceArgs {
    /// Instead of a file, import the etcd cluster with these client addresses.
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',', group = "etcd_source", conflicts_with_all = ["file", "format", "key", "key_type", "delimiter"])]
    pub from_etcd: Vec<String>,
    /// Exit as soon as the copy has caught up, instead of following the changes until Ctrl-C.
    #[arg(long, requires = "from_etcd")]
    pub no_follow: bool,
    /// Import this file, which `etcdctl snapshot save` has received from etcd.
    #[arg(long, value_name = "FILE", group = "etcd_source", conflicts_with_all = ["file", "format", "key", "key_type", "delimiter"])]
    pub from_etcd_snapshot: Option<PathBuf>,
    /// Import even if the cluster has keys with the prefix. They are overwritten, or deleted if etcd doesn't have them.
    /// This is refused if etcd has fewer than half as many keys.
    #[arg(long, requires = "etcd_source")]
    pub replace: bool,
    /// The certificate of etcd's CA. With this option, the connection uses TLS.
    #[arg(long, value_name = "FILE", requires = "from_etcd")]
    etcd_ca: Option<PathBuf>,
    /// The client certificate for etcd.
    #[arg(long, value_name = "FILE", requires_all = ["etcd_ca", "etcd_key"])]
    etcd_cert: Option<PathBuf>,
    /// The key of the client certificate for etcd.
    #[arg(long, value_name = "FILE", requires = "etcd_cert")]
    etcd_key: Option<PathBuf>,
    /// The user in etcd, who must be allowed to read all keys. The password is read from KVORUM_ETCD_PASSWORD,
    /// and is sent only over TLS.
    #[arg(long, value_name = "NAME", requires = "from_etcd")]
    etcd_user: Option<String>,
}

impl EtcdSourceArgs {
    /// Returns the credentials, or `None` without `--etcd-user`.
    fn login(&self) -> Result<Option<AuthenticateRequest>> {
        let Some(name) = self.etcd_user.clone() else {
            return Ok(None);
        };
        if self.etcd_ca.is_none() {
            return Err(Error::invalid(
                "the password of --etcd-user is sent only over TLS: set --etcd-ca. If etcd has no TLS, import a file from \
                 `etcdctl snapshot save` with --from-etcd-snapshot",
            ));
        }
        match kvorum_command::settings::secret_variable(PASSWORD) {
            Some(password) => Ok(Some(AuthenticateRequest { name, password })),
            None => Err(Error::invalid(format!(
                "--etcd-user needs a password: set {PASSWORD}"
            ))),
        }
    }
}

/// A connection to one member of etcd. Cheap to clone.
#[derive(Clone)]
struct EtcdConnection {
    channel: Channel,
    token: Option<AsciiMetadataValue>,
}

impl EtcdConnection {
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        // With this header, a member ends its watches if it is cut off from the others.
        request
            .metadata_mut()
            .insert("hasleader", AsciiMetadataValue::from_static("true"));
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }
}

/// A client for an etcd cluster, which uses one member at a time.
pub struct RunningEtcd {
    /// The first address is that of the current member.
    addresses: Vec<String>,
    connector: Connector,
    login: Option<AuthenticateRequest>,
    retry_timeout: Duration,
    current: Option<EtcdConnection>,
    page_keys: usize,
}

impl RunningEtcd {
    pub fn new(args: &EtcdSourceArgs, retry_timeout: Duration) -> Result<Self> {
        if args.etcd_ca.is_none() && args.from_etcd.iter().any(|url| url.starts_with("https://")) {
            return Err(Error::invalid(
                "--from-etcd has an https address: set the certificate of its CA with --etcd-ca",
            ));
        }
        let address = |url: &String| {
            url.trim_start_matches("http://")
                .trim_start_matches("https://")
                .to_owned()
        };
        let addresses: Vec<String> = args.from_etcd.iter().map(address).collect();
        for address in &addresses {
            kvorum_command::context::check_address(address, "--from-etcd")?;
        }
        let files = TlsFiles::from_options(
            args.etcd_ca.clone(),
            args.etcd_cert.clone(),
            args.etcd_key.clone(),
        )?;
        Ok(Self {
            addresses,
            connector: Connector::new(files)?,
            login: args.login()?,
            retry_timeout,
            current: None,
            page_keys: ETCD_FIRST_PAGE_KEYS,
        })
    }

    /// Returns a response header, which contains etcd's current revision.
    pub async fn header(&mut self) -> Result<pb::ResponseHeader> {
        let response = self
            .range(pb::RangeRequest {
                key: ALL_KEYS,
                count_only: true,
                ..Default::default()
            })
            .await?;
        response
            .and_then(|response| response.header)
            .ok_or_else(|| Error::invalid("etcd's response has no header"))
    }

    /// Returns `None` if the response is too large.
    async fn range(&mut self, request: pb::RangeRequest) -> Result<Option<pb::RangeResponse>> {
        let is_too_large = |status: &Status| {
            ["length too large", "larger than max"]
                .iter()
                .any(|text| status.message().contains(text))
        };
        self.call(async |etcd| {
            let mut kv = KvClient::new(etcd.channel.clone())
                .max_decoding_message_size(MAX_ETCD_RESPONSE_BYTES);
            match kv.range(etcd.request(request.clone())).await {
                Err(status) if is_too_large(&status) => Ok(None),
                response => response.map(|response| Some(response.into_inner())),
            }
        })
        .await
    }

    /// Reads the next keys at `revision`, starting at the key `from`. An empty `from` starts a new scan.
    ///
    /// etcd can limit the number of keys in a page, but not its size. So the limit `page_keys` is estimated from the sizes
    /// in the previous page. If a response is too large, the limit is reduced. It reaches 0 only if a single key is too
    /// large.
    pub async fn page(&mut self, from: &Bytes, revision: u64) -> Result<BackupReply> {
        let key = from.clone().max(ALL_KEYS);
        let revision = revision.cast_signed();
        let request = pb::RangeRequest {
            key,
            range_end: ALL_KEYS,
            revision,
            ..Default::default()
        };
        if from.is_empty() {
            self.page_keys = ETCD_FIRST_PAGE_KEYS;
        }
        while self.page_keys > 0 {
            let request = pb::RangeRequest {
                limit: self.page_keys as i64,
                ..request.clone()
            };
            let Some(page) = self.range(request).await? else {
                // The response was too large, so ask for fewer keys.
                self.page_keys = (self.page_keys / 2).min(ETCD_FIRST_PAGE_KEYS);
                continue;
            };
            // Aim at `ETCD_PAGE_BYTES` for the next page, but let the number of keys grow only gradually.
            let size_bytes: usize = page
                .kvs
                .iter()
                .map(|kv| kv.key.len() + kv.value.len())
                .sum();
            let fitting_keys = ETCD_PAGE_BYTES * page.kvs.len() / size_bytes.max(1);
            let max_keys = MAX_ETCD_PAGE_KEYS.min(self.page_keys * 4);
            self.page_keys = fitting_keys.clamp(1, max_keys);

            let next = if page.more {
                page.kvs.last().map(|last| key_after(&last.key))
            } else {
                None
            };
            return Ok(BackupReply {
                rows: page.kvs.into_iter().map(|kv| to_row(true, kv)).collect(),
                next,
                ..Default::default()
            });
        }
        Err(Error::invalid(format!(
            "etcd has a value of more than {MAX_ETCD_RESPONSE_BYTES} bytes: delete it"
        )))
    }

    pub async fn watch(&mut self, revision: u64) -> Result<Streaming<pb::WatchResponse>> {
        let create = pb::WatchCreateRequest {
            key: ALL_KEYS,
            range_end: ALL_KEYS,
            start_revision: revision.cast_signed(),
            fragment: true,
            ..Default::default()
        };
        let request = pb::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let opened = self.call(async |etcd| {
            let requests = stream::iter([request.clone()]).chain(stream::pending());
            let mut watches = WatchClient::new(etcd.channel.clone())
                .max_decoding_message_size(MAX_ETCD_RESPONSE_BYTES);
            watches.watch(etcd.request(requests)).await
        });
        Ok(opened.await?.into_inner())
    }

    pub async fn leases(&mut self) -> Result<BTreeSet<u64>> {
        let list = self.call(async |etcd| {
            let mut leases = LeaseClient::new(etcd.channel.clone())
                .max_decoding_message_size(MAX_ETCD_RESPONSE_BYTES);
            leases
                .lease_leases(etcd.request(pb::LeaseLeasesRequest {}))
                .await
        });
        let leases = list.await?.into_inner().leases;
        Ok(leases
            .iter()
            .map(|lease| lease.id.cast_unsigned())
            .collect())
    }

    /// Returns the time to live with which a lease was granted, or `None` if the lease no longer exists.
    pub async fn lease_ttl_s(&mut self, id: u64) -> Result<Option<u64>> {
        let lease = self.call(async |etcd| {
            let request = etcd.request(pb::LeaseTimeToLiveRequest {
                id: id.cast_signed(),
                keys: false,
            });
            LeaseClient::new(etcd.channel.clone())
                .lease_time_to_live(request)
                .await
        });
        let ttl_s = lease.await?.into_inner().granted_ttl;
        if ttl_s <= 0 {
            return Ok(None);
        }
        Ok(Some(ttl_s.cast_unsigned()))
    }

    /// Makes a call. After temporary errors, repeats it with the next member.
    async fn call<T>(
        &mut self,
        call: impl AsyncFn(EtcdConnection) -> Result<T, Status>,
    ) -> Result<T> {
        let until = Instant::now() + self.retry_timeout;
        loop {
            let attempt = async { call(self.connection().await?).await };
            match timeout(ETCD_CALL_TIMEOUT, attempt)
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
        let message = format!(
            "etcd at {}: {}",
            self.addresses.first().map_or("", String::as_str),
            status.message()
        );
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
        let endpoint = endpoint
            .connect_timeout(ETCD_CONNECT_TIMEOUT)
            .http2_keep_alive_interval(Duration::from_secs(10));
        let channel =
            self.connector
                .connect(&endpoint)
                .await
                .map_err(|error| match error.kind {
                    ErrorKind::Denied => Status::permission_denied(error.message),
                    _ => Status::unavailable(error.message),
                })?;
        let mut token = None;
        if let Some(login) = self.login.clone() {
            let reply = AuthClient::new(channel.clone()).authenticate(login).await?;
            let Ok(parsed) = reply.into_inner().token.parse::<AsciiMetadataValue>() else {
                return Err(Status::failed_precondition("the token is malformed"));
            };
            token = Some(parsed);
        }

        let connection = EtcdConnection { channel, token };
        self.current = Some(connection.clone());
        Ok(connection)
    }
}

/// Converts a put or a deletion. The row has etcd's key instead of an internal key.
pub fn to_row(is_put: bool, kv: pb::KeyValue) -> BackupRow {
    BackupRow {
        key: kv.key,
        value: is_put.then_some(kv.value),
        commit_ts: 0,
        lease: kv.lease.cast_unsigned(),
        original_ts: kv.mod_revision.cast_unsigned(),
        create_ts: kv.create_revision.cast_unsigned(),
        version: kv.version.cast_unsigned(),
        expires_unix_ms: 0,
    }
}
