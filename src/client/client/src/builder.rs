//! The client's options and the initial connection.

use std::env::VarError;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use crate::{Client, Credentials, ReadPolicy, TlsFiles};
use kvorum_load_balancer::HedgeAfter;
use kvorum_routing::observed_timestamp::ObservedTimestamp;
use kvorum_routing::replica_reads::ReplicaSelector;
use kvorum_routing::shard_map::MapCache;
use kvorum_routing::{Connection, ConnectionState, Deadline, Dialer, GrpcDialer};
use kvorum_types::{ClusterId, Error, NodeId, Result, limits};

const DEFAULT_ENDPOINT: &str = "127.0.0.1:7400";

/// A builder that sets the options of a new [`Client`] and connects it. Created by [`Client::builder`].
#[derive(Clone)]
#[must_use]
pub struct ClientBuilder {
    pub(crate) endpoints: Vec<String>,
    deadline: Duration,
    cluster: Option<ClusterId>,
    dialer: Option<Arc<dyn Dialer>>,
    policy: ReadPolicy,
    zone: String,
    hedge: Option<(HedgeAfter, u32)>,
    prefer: Option<NodeId>,
    tls: Option<TlsFiles>,
    credentials: Option<Credentials>,
}

impl Default for ClientBuilder {
    fn default() -> Self {
        Self {
            endpoints: Vec::new(),
            deadline: Duration::from_millis(limits::DEFAULT_DEADLINE_MS),
            cluster: None,
            dialer: None,
            policy: ReadPolicy::default(),
            zone: String::new(),
            hedge: None,
            prefer: None,
            tls: None,
            credentials: None,
        }
    }
}

impl ClientBuilder {
    /// Returns a builder whose options come from environment variables; [`Client::from_env`] lists them.
    ///
    /// # Errors
    /// `Invalid` if a variable is malformed.
    pub fn from_env() -> Result<Self> {
        Self::from_variables(|name| match std::env::var(name) {
            Ok(value) => Ok(Some(value)),
            Err(VarError::NotPresent) => Ok(None),
            Err(VarError::NotUnicode(value)) => {
                Err(Error::invalid(format!("{name} is not UTF-8: {value:?}")))
            }
        })
    }

    /// Like [`from_env`](Self::from_env), but calls `value_of` with the name of each variable to get its
    /// value. An empty value counts as not set. White space around a value is ignored, except for the spaces of a password.
    #[doc(hidden)]
    pub fn from_variables(value_of: impl Fn(&str) -> Result<Option<String>>) -> Result<Self> {
        let set = |name: &str| {
            let value = value_of(name)?.unwrap_or_default();
            let value = match name {
                "KVORUM_PASSWORD" => value.trim_end_matches(['\r', '\n']),
                _ => value.trim(),
            };
            Ok::<_, Error>((!value.trim().is_empty()).then(|| value.to_owned()))
        };
        let mut builder = Self::default();
        builder = builder
            .endpoints([set("KVORUM_ENDPOINTS")?.unwrap_or_else(|| DEFAULT_ENDPOINT.to_owned())]);
        if let Some(deadline) = set("KVORUM_DEADLINE")? {
            builder.deadline = humantime::parse_duration(&deadline).map_err(|error| {
                Error::invalid(format!(
                    "KVORUM_DEADLINE is {deadline:?} ({error}): give a number and a unit, such as 500ms, 10s \
                     or 2m"
                ))
            })?;
        }

        if let Some(cluster) = set("KVORUM_CLUSTER_ID")? {
            builder.cluster = Some(cluster.parse().map_err(|error: Error| {
                Error::invalid(format!(
                    "KVORUM_CLUSTER_ID is {cluster:?}: {}",
                    error.message
                ))
            })?);
        }

        builder.zone = set("KVORUM_ZONE")?.unwrap_or_default();
        let path = |name| Ok::<_, Error>(set(name)?.map(Into::into));
        builder.tls = TlsFiles::from_options(
            path("KVORUM_TLS_CA")?,
            path("KVORUM_TLS_CERT")?,
            path("KVORUM_TLS_KEY")?,
        )?;
        builder.credentials = match (set("KVORUM_USER")?, set("KVORUM_PASSWORD")?) {
            (Some(user), Some(password)) => Some(Credentials::Password { user, password }),
            (Some(_), None) => {
                return Err(Error::invalid(
                    "KVORUM_USER is set: also set KVORUM_PASSWORD",
                ));
            }
            (None, _) => set("KVORUM_TOKEN")?.map(Credentials::Token),
        };
        Ok(builder)
    }

    /// Adds addresses of nodes to connect to, as `host:port` or `http://host:port`. One string may contain
    /// several addresses, separated by commas. At least one address is required; the client learns the
    /// addresses of the other nodes from the cluster.
    pub fn endpoints<E: Into<String>>(mut self, endpoints: impl IntoIterator<Item = E>) -> Self {
        self.endpoints.extend(endpoints.into_iter().map(Into::into));
        self
    }

    /// Sets the deadline of each call, including [`connect`](Self::connect). The default is 10 seconds, the
    /// maximum five minutes.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Sets the id of the cluster to connect to. The client rejects nodes of other clusters with `Denied`. By
    /// default, the client chooses the cluster to which most of the endpoints belong, and stays with it.
    pub fn cluster_id(mut self, cluster: ClusterId) -> Self {
        self.cluster = Some(cluster);
        self
    }

    /// Connects with TLS. If the files include a certificate, the client authenticates with it. The files are read
    /// again for each new connection, so they can be replaced while the program runs.
    ///
    /// ```no_run
    /// # async fn example() -> kvorum::Result<()> {
    /// use kvorum::client::TlsFiles;
    ///
    /// let files = TlsFiles::new("certs/ca.crt").identity("certs/shop.crt", "certs/shop.key");
    /// let client = kvorum::Client::builder().endpoints(["db1.example:7400"]).tls(files).connect().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn tls(mut self, files: TlsFiles) -> Self {
        self.tls = Some(files);
        self
    }

    /// Authenticates with a password or a token, even if the client has a certificate. Requires [`tls`](Self::tls).
    pub fn credentials(mut self, credentials: Credentials) -> Self {
        self.credentials = Some(credentials);
        self
    }

    /// Replaces gRPC with a custom transport. The settings for TLS and the credentials are then ignored.
    #[doc(hidden)]
    pub fn dialer(mut self, dialer: Arc<dyn Dialer>) -> Self {
        self.dialer = Some(dialer);
        self
    }

    /// Sets the policy for choosing the replicas that serve reads. The default is [`ReadPolicy::Balanced`].
    pub fn read_policy(mut self, policy: ReadPolicy) -> Self {
        self.policy = policy;
        self
    }

    /// Sets the client's zone. [`ReadPolicy::Nearest`] prefers replicas in this zone. The zone of a node is
    /// set with its `--zone` option.
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.zone = zone.into();
        self
    }

    /// Enables hedged reads: if a replica is slow, a copy of the read goes to a second replica, and the
    /// client uses the first reply.
    ///
    /// At most `budget_percent` percent (1 to 100) of the reads are sent twice, so hedging doesn't add much
    /// load to a cluster that is slow because it is overloaded. Disabled by default.
    pub fn hedge(mut self, after: HedgeAfter, budget_percent: u32) -> Self {
        self.hedge = Some((after, budget_percent));
        self
    }

    /// Sends reads to this node first if it has a replica of the shard. With [`ReadPolicy::Leader`], this
    /// applies only if the node leads the shard. Useful for a program that runs on the same machine as the
    /// node. If the node fails, the policy chooses another replica.
    pub fn prefer_node(mut self, node: NodeId) -> Self {
        self.prefer = Some(node);
        self
    }

    /// Connects to the cluster. Retries until an endpoint provides the shard map or the deadline passes.
    ///
    /// # Errors
    /// - `Invalid` if no endpoint is set, or if an endpoint or another option is invalid.
    /// - `Denied` if a certificate or the credentials are rejected, or if the nodes don't belong to the
    ///   [expected](Self::cluster_id) cluster. Also if the endpoints belong to different clusters, and none of
    ///   them has a majority.
    /// - `Unavailable` if no node replies, or if the nodes don't belong to a cluster yet.
    pub async fn connect(self) -> Result<Client> {
        self.connect_boxed().await
    }

    /// The future is boxed, so that it is compiled in this crate, and not again in each program.
    fn connect_boxed(self) -> BoxFuture<'static, Result<Client>> {
        Box::pin(self.connect_to_endpoints())
    }

    async fn connect_to_endpoints(self) -> Result<Client> {
        let client = self.build()?;
        let Connection {
            shared, deadline, ..
        } = &client.connection;
        let first = shared.map.fetch_until(deadline.until()?).await?;
        shared.observed.observe_fresh(first.seen_ts);
        Ok(client)
    }

    /// Returns a client that starts with the knowledge of `inherited`, but shares no connection or task with it. This is
    /// for a child process after a fork. Nothing is sent until the first call.
    #[doc(hidden)]
    pub fn reconnect(self, inherited: &Client) -> Result<Client> {
        let client = self.cluster_id(inherited.connection.cluster()?).build()?;
        let new = &client.connection.shared;
        let old = &inherited.connection.shared;
        new.map.start_from(&old.map);
        new.observed.record_write(old.observed.last_write().0);
        Ok(client)
    }

    /// Returns all endpoints as `host:port`.
    #[doc(hidden)]
    pub fn addresses(&self) -> Result<Vec<Arc<str>>> {
        let mut addresses = Vec::new();
        for mut endpoint in self.endpoints.iter().flat_map(|list| list.split(',')) {
            if endpoint.trim().is_empty() {
                continue;
            }
            if self.tls.is_some() {
                endpoint = endpoint.trim().trim_start_matches("https://");
            }
            addresses.push(address(endpoint)?);
        }
        Ok(addresses)
    }

    /// Returns a client that has no shard map yet.
    fn build(self) -> Result<Client> {
        let endpoints = self.addresses()?;
        if endpoints.is_empty() {
            return Err(Error::invalid(
                "no endpoints: name at least one node as host:port",
            ));
        }

        let deadline = Deadline::After(self.deadline);
        let dialer = match self.dialer {
            Some(dialer) => dialer,
            None => Arc::new(GrpcDialer::new(self.tls, self.credentials)?),
        };
        let map = MapCache::new(dialer, endpoints, self.cluster);
        if let Some((_, percent)) = self.hedge
            && !(1..=100).contains(&percent)
        {
            return Err(Error::invalid(format!(
                "the budget for hedged reads is {percent} percent, but it must be from 1 to 100"
            )));
        }

        let replicas = ReplicaSelector::new(self.hedge);
        let shared = ConnectionState {
            map,
            observed: ObservedTimestamp::default(),
            replicas,
            indexes: Default::default(),
            contended: Default::default(),
            zone: self.zone,
            prefer: self.prefer,
        };
        Ok(Client {
            connection: Connection {
                shared: Arc::new(shared),
                deadline,
                policy: self.policy,
                includes_offline: false,
                label: None,
            },
        })
    }
}

/// Returns the `host:port` part of an endpoint.
fn address(endpoint: &str) -> Result<Arc<str>> {
    let invalid = |why: &str| {
        Err(Error::invalid(format!(
            "the endpoint {endpoint:?} {why}: write host:port, such as 127.0.0.1:7400 or \
             http://db1.example:7400"
        )))
    };
    let text = endpoint.trim();
    if text.starts_with("https://") {
        return Err(Error::invalid(format!(
            "the endpoint {endpoint:?} needs TLS: set the certificate of the CA, for example in KVORUM_TLS_CA"
        )));
    }

    let text = text
        .strip_prefix("http://")
        .unwrap_or(text)
        .trim_end_matches('/');
    match text.rsplit_once(':') {
        Some((host, port))
            if !host.is_empty() && !host.contains(|c: char| c == '/' || c.is_whitespace()) =>
        {
            match port.parse::<u16>() {
                Ok(0) | Err(_) => invalid("has no port between 1 and 65535"),
                Ok(_) => Ok(text.into()),
            }
        }
        _ => invalid("is not host:port"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::ErrorKind;

    #[test]
    fn endpoints_must_be_host_and_port() {
        for (given, expected) in [
            ("127.0.0.1:7400", "127.0.0.1:7400"),
            ("http://db1.example:7400/", "db1.example:7400"),
            ("[::1]:80", "[::1]:80"),
        ] {
            assert_eq!(&*address(given).expect("well formed"), expected);
        }

        for bad in [
            "",
            "db1",
            ":7400",
            "db1:",
            "db1:0",
            "db1:70000",
            "http://a/b:1",
            "https://db1:1",
            "a b:1",
        ] {
            assert_eq!(
                address(bad).expect_err("malformed").kind,
                ErrorKind::Invalid,
                "{bad}"
            );
        }
    }

    #[test]
    fn options_are_read_from_the_environment() {
        let id = "0123456789abcdef0123456789abcdef";
        let from = |variables: &[(&str, &str)]| {
            let value = |name: &str| {
                variables
                    .iter()
                    .find(|(set, _)| *set == name)
                    .map(|(_, value)| value.to_string())
            };
            ClientBuilder::from_variables(|name| Ok(value(name)))
        };
        let unset = from(&[("KVORUM_DEADLINE", "")]).expect("nothing is set");
        assert_eq!(unset.endpoints, ["127.0.0.1:7400"]);
        assert_eq!(
            unset.deadline,
            Duration::from_millis(limits::DEFAULT_DEADLINE_MS)
        );
        let named = from(&[
            ("KVORUM_ENDPOINTS", "a:1,b:2"),
            ("KVORUM_DEADLINE", "2m"),
            ("KVORUM_CLUSTER_ID", id),
        ]);
        let named = named.expect("well formed");
        assert_eq!(
            (named.endpoints, named.deadline),
            (vec!["a:1,b:2".to_owned()], Duration::from_secs(120))
        );
        assert_eq!(
            named.cluster.map(|cluster| cluster.to_string()).as_deref(),
            Some(id)
        );
        let padded = from(&[
            ("KVORUM_ZONE", "a\r"),
            ("KVORUM_USER", " ada\r"),
            ("KVORUM_PASSWORD", "open sesame \r\n"),
        ]);
        let padded = padded.expect("well formed");
        assert_eq!(padded.zone, "a");
        assert!(matches!(
            padded.credentials,
            Some(Credentials::Password { user, password }) if user == "ada" && password == "open sesame "
        ));
        for (name, value) in [("KVORUM_DEADLINE", "soon"), ("KVORUM_CLUSTER_ID", "mine")] {
            let error = from(&[(name, value)]).err().expect("malformed");
            assert!(
                error.message.contains(name) && error.message.contains(value),
                "{error}"
            );
        }
    }

    #[tokio::test]
    async fn endpoints_may_be_separated_by_commas() {
        let connect = |endpoints: &'static str| Client::builder().endpoints([endpoints]).connect();
        let error = connect("127.0.0.1:7400, db1")
            .await
            .expect_err("the second endpoint has no port");
        assert!(
            error.message.contains("\" db1\" is not host:port"),
            "{error}"
        );
        for nothing in ["", " , "] {
            assert!(
                connect(nothing)
                    .await
                    .expect_err("nothing")
                    .message
                    .contains("no endpoints")
            );
        }
    }
}
