//! Tests of clusters with TLS: certificates, users, permissions, quotas and the audit log.

mod batches;
mod boundaries;
mod certificates;
mod console;
mod ended_access;
mod isolation;
mod outages;
mod ports;
mod proxy;
mod quotas;
mod requests;
mod routes;
mod tenants;
mod users;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use kvorum::client::{ClientBuilder, Credentials, TlsFiles};
use kvorum::{Client, Error, ErrorKind};
use kvorum_routing::{AuthenticatedChannel, GrpcDialer};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::Value;
use tempfile::TempDir;
use tokio::sync::SemaphorePermit;

use crate::support::{Process, TIMEOUT, eventually, kvorum, share_machine};

pub use routes::RawCodec;

pub const PASSWORD: &str = "correct horse";

/// A directory with a CA, and certificates for nodes and for root.
pub struct Certificates(PathBuf);

impl Certificates {
    pub fn create(dir: PathBuf) -> Self {
        let certificates = Self(dir);
        for arguments in ["create-ca", "create-node 127.0.0.1", "create-client root"] {
            certificates.issue(arguments);
        }
        certificates
    }

    /// Runs `kvorum cert` with arguments that are separated by spaces.
    pub fn issue(&self, arguments: &str) {
        success(
            kvorum()
                .arg("cert")
                .args(arguments.split(' '))
                .arg("--dir")
                .arg(&self.0)
                .output(),
        );
    }

    pub fn path(&self, file: &str) -> PathBuf {
        self.0.join(file)
    }

    pub fn files(&self, name: &str) -> TlsFiles {
        TlsFiles::in_directory(&self.0, name)
    }

    pub fn only_ca(&self) -> TlsFiles {
        TlsFiles::new(self.path("ca.crt"))
    }

    /// Returns the `kvorum` command with the certificate `name`.
    pub fn command(&self, name: &str) -> Command {
        let mut command = kvorum();
        command.env("KVORUM_TLS_CA", self.path("ca.crt"));
        command.env("KVORUM_TLS_CERT", self.path(&format!("{name}.crt")));
        command.env("KVORUM_TLS_KEY", self.path(&format!("{name}.key")));
        command
    }
}

/// Checks that a command has succeeded, and returns its output.
pub fn success(output: std::io::Result<Output>) -> String {
    let output = output.expect("the program starts");
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(
        output.status.success(),
        "{}: {stdout}{stderr}",
        output.status
    );
    stdout.trim_end().to_owned()
}

/// Checks that a call was denied, with an error message that contains `reason`.
#[track_caller]
pub fn assert_denied<T>(result: Result<T, Error>, reason: &str) {
    let Err(error) = result else {
        panic!("the call was allowed, but should fail with: {reason}")
    };
    assert!(
        error.kind == ErrorKind::Denied && error.message.contains(reason),
        "{error:?}"
    );
}

/// Waits until a call is denied. Nodes need up to a second to learn about changes.
pub async fn eventually_denied<T>(what: &str, call: impl AsyncFn() -> Result<T, Error>) {
    eventually(what, async || match call().await {
        Err(error) if error.kind == ErrorKind::Denied => Ok(()),
        Err(error) => Err(error.message),
        Ok(_) => Err("the call is allowed".into()),
    })
    .await;
}

pub struct SecureCluster {
    pub nodes: Vec<Process>,
    pub certificates: Certificates,
    pub dir: TempDir,
    _machine: SemaphorePermit<'static>,
}

impl SecureCluster {
    pub async fn start(nodes: usize, shards: u32) -> Self {
        Self::start_with(nodes, shards, &[]).await
    }

    /// Starts nodes with additional environment variables, and bootstraps a cluster.
    pub async fn start_with(nodes: usize, shards: u32, environment: &[(&str, &str)]) -> Self {
        let _machine = share_machine().await;
        let dir = tempfile::tempdir().expect("a directory");
        let certificates = Certificates::create(dir.path().join("certs"));
        let nodes = (1..=nodes)
            .map(|id| Process::new(dir.path(), &format!("node-{id}")))
            .collect();
        let mut cluster = Self {
            nodes,
            certificates,
            dir,
            _machine,
        };
        let endpoints = cluster.endpoints();
        for node in &mut cluster.nodes {
            node.join.clone_from(&endpoints);
            let mut command = cluster.certificates.command("node");
            command.envs(environment.iter().copied());
            node.start_as(command);
        }
        eventually("the cluster is bootstrapped", async || {
            let output = cluster
                .command("root")
                .args(["cluster", "init", "--shards", &shards.to_string()])
                .output();
            let error =
                String::from_utf8_lossy(&output.expect("the program starts").stderr).into_owned();
            if error.is_empty() || error.contains("already belongs") {
                Ok(())
            } else {
                Err(error)
            }
        })
        .await;
        cluster
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.grpc.clone()).collect()
    }

    /// Returns the `kvorum` command for this cluster, with the certificate `name`.
    pub fn command(&self, name: &str) -> Command {
        let mut command = self.certificates.command(name);
        command
            .env("KVORUM_ENDPOINTS", self.endpoints().join(","))
            .env("KVORUM_DEADLINE", "2m");
        command
    }

    /// Runs `kvorum` as root, with arguments that are separated by spaces. Standard input is [`PASSWORD`].
    pub fn run(&self, arguments: &str) -> String {
        let mut command = self.command("root");
        command
            .args(arguments.split(' '))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn().expect("the program starts");
        // This fails if the command has already ended without reading its input.
        let _ = writeln!(child.stdin.take().expect("a pipe"), "{PASSWORD}");
        success(child.wait_with_output())
    }

    /// Creates a user with a password, a certificate, and a role of the same name. Grants are separated by commas.
    pub fn create_user(&self, name: &str, grants: &str) {
        self.run(&format!("role create {name}"));
        for grant in grants.split(", ").filter(|grant| !grant.is_empty()) {
            self.run(&format!("role grant {name} {grant}"));
        }
        self.run(&format!(
            "user create {name} --role {name} --password-stdin"
        ));
        self.certificates.issue(&format!("create-client {name}"));
    }

    pub fn builder(&self) -> ClientBuilder {
        Client::builder()
            .endpoints(self.endpoints())
            .deadline(TIMEOUT)
            .tls(self.certificates.only_ca())
    }

    /// Connects with the certificate `name`.
    pub async fn client(&self, name: &str) -> Client {
        self.builder()
            .tls(self.certificates.files(name))
            .connect()
            .await
            .expect("connected")
    }

    /// Connects to one node, with the certificate `name` or without credentials.
    pub async fn channel(&self, node: usize, name: Option<&str>) -> AuthenticatedChannel {
        let files = name.map_or(self.certificates.only_ca(), |name| {
            self.certificates.files(name)
        });
        let dialer = GrpcDialer::new(Some(files), None).expect("valid files");
        dialer
            .connect(&self.nodes[node].grpc, TIMEOUT)
            .await
            .expect("connected")
    }

    /// Returns a token for a user with [`PASSWORD`].
    pub fn token(&self, user: &str, lifetime: &str) -> String {
        success(
            self.command("root")
                .env("KVORUM_PASSWORD", PASSWORD)
                .args(["login", user, "--lifetime", lifetime])
                .output(),
        )
    }

    /// Sends a request to the HTTP port of the first node. Returns the status code and the body.
    pub async fn https_get(&self, path: &str, token: Option<&str>) -> (u16, String) {
        self.https(&self.nodes[0].http, path, token, None).await
    }

    /// Like [`https_get`](Self::https_get), for any port. With a body, this sends a POST request.
    pub async fn https(
        &self,
        address: &str,
        path: &str,
        token: Option<&str>,
        body: Option<String>,
    ) -> (u16, String) {
        let client = self.https_client();
        let url = format!("https://{address}{path}");
        let request = body.map_or(client.get(&url), |body| {
            client
                .post(&url)
                .header("content-type", "application/json")
                .body(body)
        });
        let reply = token
            .into_iter()
            .fold(request, |request, token| request.bearer_auth(token))
            .send()
            .await;
        let reply = reply.expect("a reply");
        (reply.status().as_u16(), reply.text().await.expect("a body"))
    }

    fn https_client(&self) -> reqwest::Client {
        let mut roots = rustls::RootCertStore::empty();
        roots
            .add(
                CertificateDer::from_pem_file(self.certificates.path("ca.crt"))
                    .expect("a certificate"),
            )
            .expect("a CA");
        http_client(roots)
    }

    /// Returns the entries of the audit logs of all nodes.
    pub fn audit_entries(&self) -> Vec<Value> {
        let files = ["audit.log", "audit-excess.log", "audit-denied.log"];
        self.nodes
            .iter()
            .flat_map(|node| files.map(|file| json_lines(&node.data.join(file))))
            .flatten()
            .collect()
    }

    /// Waits until an audit log has a matching entry. A denial is written after its reply has been sent.
    pub async fn audit_entry(&self, is_match: impl Fn(&Value) -> bool) -> Value {
        crate::support::eventually("the audit log has the entry", async || {
            let entries = self.audit_entries();
            entries
                .iter()
                .find(|entry| is_match(entry))
                .cloned()
                .ok_or_else(|| format!("{entries:?}"))
        })
        .await
    }
}

pub fn http_client(roots: rustls::RootCertStore) -> reqwest::Client {
    let tls = rustls::ClientConfig::builder_with_provider(kvorum_tls::provider())
        .with_safe_default_protocol_versions();
    let tls = tls
        .expect("versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    reqwest::Client::builder()
        .no_proxy()
        .tls_backend_preconfigured(tls)
        .build()
        .expect("a client")
}

fn json_lines(path: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(path).expect("the file exists");
    text.split_inclusive('\n')
        .filter(|line| line.ends_with('\n'))
        .map(|line| line.parse().expect("JSON"))
        .collect()
}

fn password(user: &str, password: &str) -> Credentials {
    Credentials::Password {
        user: user.into(),
        password: password.into(),
    }
}
