//! A webhook as a target, over HTTPS.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use kvorum::client::sink::SinkBuilder;
use kvorum_types::ErrorKind::{Denied, Invalid, TooOld};
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use standardwebhooks::Webhook;
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::{Source, assert_fails, certificates, credentials, summary};
use crate::incidents::{metric, require};
use crate::support::{eventually, kvorum};

const SECRET: &str = "whsec_AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";
const OTHER_SECRET: &str = "whsec_BBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBB";

struct TlsListener(TcpListener, TlsAcceptor);

impl axum::serve::Listener for TlsListener {
    type Io = tokio_rustls::server::TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        loop {
            let (socket, address) = TcpListener::accept(&self.0).await.expect("a connection");
            if let Ok(stream) = self.1.accept(socket).await {
                return (stream, address);
            }
        }
    }

    fn local_addr(&self) -> std::io::Result<Self::Addr> {
        self.0.local_addr()
    }
}

struct Receiver {
    url: String,
    certificates: TempDir,
    /// The requests with a valid signature.
    requests: Mutex<Vec<(HeaderMap, Bytes)>>,
    /// The statuses of the next responses. The default is 200.
    statuses: Mutex<VecDeque<u16>>,
}

impl Receiver {
    async fn start() -> Arc<Self> {
        let certificates = certificates();
        let chain = vec![
            CertificateDer::from_pem_file(certificates.path().join("server.crt"))
                .expect("a certificate"),
        ];
        let key =
            PrivateKeyDer::from_pem_file(certificates.path().join("server.key")).expect("a key");
        let tls = ServerConfig::builder_with_provider(kvorum_tls::provider())
            .with_safe_default_protocol_versions();
        let tls = tls
            .and_then(|tls| tls.with_no_client_auth().with_single_cert(chain, key))
            .expect("valid files");
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!(
            "https://{}/events",
            listener.local_addr().expect("an address")
        );
        let receiver = Arc::new(Self {
            url,
            certificates,
            requests: Mutex::default(),
            statuses: Mutex::default(),
        });
        let shared = Arc::clone(&receiver);
        let router = axum::Router::new().fallback(move |headers: HeaderMap, body: Bytes| {
            std::future::ready((
                shared.receive(headers, body),
                [("retry-after", "1"), ("location", "/other")],
            ))
        });
        tokio::spawn(
            axum::serve(TlsListener(listener, Arc::new(tls).into()), router).into_future(),
        );
        receiver
    }

    fn receive(&self, headers: HeaderMap, body: Bytes) -> StatusCode {
        if Webhook::new(SECRET)
            .expect("a secret")
            .verify(&body, &headers)
            .is_err()
        {
            return StatusCode::UNAUTHORIZED;
        }
        self.requests.lock().push((headers, body));
        StatusCode::from_u16(self.statuses.lock().pop_front().unwrap_or(200)).expect("a status")
    }

    /// Returns the summaries of the requests since the last call.
    fn take_events(&self) -> Vec<String> {
        let requests = std::mem::take(&mut *self.requests.lock());
        requests.iter().map(|(_, body)| summary(body)).collect()
    }

    fn sink(&self, source: &Source, secrets: &str) -> SinkBuilder {
        source.sink(
            "shop",
            &self.url,
            &credentials(self.certificates.path(), secrets),
        )
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn events_arrive_in_order_and_a_retry_has_the_same_id_and_a_new_signature() {
    let source = Source::start().await;
    let receiver = Receiver::start().await;
    source.client.put("k/a", vec![0xff_u8]).await.unwrap();
    let secrets = format!("{OTHER_SECRET} {SECRET}");
    let running = source
        .run(receiver.sink(&source, &secrets).first_run())
        .await;
    receiver.statuses.lock().extend([200, 503]);
    source
        .put(&[("k/a", "1"), ("k/b", ""), ("k/c", "1\n2")])
        .await;
    source.client.delete("k/a").await.unwrap();
    source.catch_up(&running).await;

    let requests = receiver.requests.lock();
    let events: Vec<_> = requests.iter().map(|(_, body)| summary(body)).collect();
    assert_eq!(
        events,
        ["r k/a", "u k/a", "c k/b", "c k/b", "c k/c", "d k/a"]
    );
    for (headers, body) in requests.iter() {
        assert!(
            requests
                .iter()
                .all(|other| (other.0["webhook-id"] == headers["webhook-id"]) == (other.1 == *body))
        );
    }
    assert_ne!(
        requests[2].0["webhook-timestamp"],
        requests[3].0["webhook-timestamp"]
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn only_the_refusal_of_an_event_creates_a_dead_letter() {
    let source = Source::start().await;
    let receiver = Receiver::start().await;
    let foreign = certificates();
    let sink = |secret| receiver.sink(&source, secret).dead_letters("refused/");
    source.run(sink(SECRET).first_run()).await.stop().await;
    source
        .put(&[("k/a", "1"), ("k/b", "1"), ("k/c", "1")])
        .await;
    assert_fails(
        source.sink("shop", &receiver.url, &credentials(foreign.path(), SECRET)),
        Denied,
        "certificate",
    )
    .await;
    assert_fails(sink(OTHER_SECRET), Denied, "signing secret").await;
    for status in [302, 307, 400, 410] {
        receiver.statuses.lock().push_back(status);
        assert_fails(sink(SECRET), Invalid, "k/a").await;
    }
    receiver.statuses.lock().extend([422, 422, 413]);
    assert_fails(receiver.sink(&source, SECRET), Invalid, "k/a").await;
    assert_eq!(source.run(sink(SECRET)).await.status().dead_letters, 2);

    let requests = receiver.requests.lock();
    assert_eq!(
        (requests.len(), summary(&requests[7].1).as_str()),
        (8, "c k/c")
    );
    assert!(
        requests[..6]
            .iter()
            .all(|(headers, _)| headers["webhook-id"] == requests[0].0["webhook-id"])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn another_address_needs_a_rebuild_but_another_token_does_not() {
    let source = Source::start().await;
    let receiver = Receiver::start().await;
    let options = credentials(receiver.certificates.path(), SECRET);
    let sink = |suffix: &str| source.sink("shop", &format!("{}{suffix}", receiver.url), &options);
    source.put(&[("k/a", "1")]).await;
    receiver.statuses.lock().push_back(410);
    assert_fails(sink("/mistyped").first_run(), Invalid, "410").await;
    assert_fails(sink(""), TooOld, "has changed").await;
    source.run(sink("").first_run()).await.stop().await;
    assert_fails(
        source.sink("shop", "https://127.0.0.1:1/events", &options),
        TooOld,
        "--rebuild",
    )
    .await;
    assert_fails(sink("/new"), TooOld, "--rebuild").await;
    source.run(sink("?token=2")).await.stop().await;
    source.run(sink("/new").rebuild()).await.stop().await;
    let events: Vec<_> = receiver
        .requests
        .lock()
        .iter()
        .map(|(_, body)| summary(body))
        .collect();
    assert_eq!(events, ["r k/a", "r k/a", "t", "r k/a"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn no_event_of_a_replaced_process_follows_the_truncation() {
    let source = Source::start().await;
    let receiver = Receiver::start().await;
    let _replaced = source
        .run(
            receiver
                .sink(&source, SECRET)
                .first_run()
                .takeover_after(Duration::from_secs(5)),
        )
        .await;
    let keys: Vec<String> = (0..9000).map(|number| format!("k/{number}")).collect();
    source
        .put(
            &keys
                .iter()
                .map(|key| (key.as_str(), "v"))
                .collect::<Vec<_>>(),
        )
        .await;
    eventually("the batch has begun", async || {
        require(receiver.requests.lock().len() > 1, "not yet")
    })
    .await;
    let rebuild = receiver.sink(&source, SECRET).rebuild().start().unwrap();
    eventually("the snapshot has begun", async || {
        require(rebuild.status().snapshot_rows > 0, "not yet")
    })
    .await;
    let mut operations: Vec<_> = receiver
        .requests
        .lock()
        .iter()
        .map(|(_, body)| summary(body).remove(0))
        .collect();
    operations.dedup();
    assert_eq!(operations, ['c', 't', 'r']);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_secret_url_can_be_in_a_file_or_the_environment_and_is_never_shown() {
    let source = Source::start().await;
    let receiver = Receiver::start().await;
    let url = format!("{}/hunter2", receiver.url);
    let dir = receiver.certificates.path();
    source.put(&[("k/a", "1")]).await;
    std::fs::write(dir.join("url"), format!("{url}\n")).unwrap();
    receiver.statuses.lock().push_back(503);
    for (line, variable, code) in [
        (
            "sink run a --first-run --once --to-tls-ca ca.crt --to-file url",
            "",
            0,
        ),
        (
            "sink run b --first-run --once --to-tls-ca ca.crt",
            url.as_str(),
            0,
        ),
        ("sink run untrusted --first-run --once", url.as_str(), 7),
        ("sink run missing --once", "", 2),
        ("sink run --help", url.as_str(), 0),
        ("consumer list --output json", "", 0),
    ] {
        let mut command = kvorum();
        command
            .current_dir(dir)
            .args(line.split(' '))
            .env("KVORUM_ENDPOINTS", &source.cluster.nodes[0].grpc);
        command
            .env("KVORUM_TO", variable)
            .env("KVORUM_TO_SECRET", SECRET);
        let output = tokio::task::block_in_place(|| command.output()).unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(
            output.status.code() == Some(code) && !text.contains("hunter2"),
            "{line}: {text}"
        );
    }
    assert_eq!(receiver.requests.lock().len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn dead_letters_reach_their_limit_without_a_count_for_each_one() {
    let source = Source::start().await;
    let receiver = Receiver::start().await;
    for (prefix, count) in [("refused/shop/", 9950), ("k/", 51)] {
        let keys: Vec<String> = (0..count)
            .map(|number| format!("{prefix}{number:02}"))
            .collect();
        source
            .put(
                &keys
                    .iter()
                    .map(|key| (key.as_str(), "v"))
                    .collect::<Vec<_>>(),
            )
            .await;
    }
    receiver.statuses.lock().extend([422; 200]);
    let sink = || receiver.sink(&source, SECRET).dead_letters("refused/");
    assert_fails(sink().first_run(), Invalid, "k/50").await;
    let scans = metric(
        &source.cluster.nodes[0],
        r#"kvorum_requests_total{kind="scan",outcome="ok"}"#,
    )
    .await
    .unwrap();
    assert!((1.0..50.0).contains(&scans), "{scans} scans");
    // The batch is repeated, and its earlier dead letters don't count twice.
    source.client.delete("refused/shop/00").await.unwrap();
    assert_eq!(source.run(sink()).await.status().dead_letters, 10_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_rebuild_keeps_the_checkpoint_and_requests_name_their_source() {
    let source = Source::start().await;
    let receiver = Receiver::start().await;
    source.put(&[("k/a", "1")]).await;
    source
        .run(receiver.sink(&source, SECRET).first_run())
        .await
        .stop()
        .await;
    source.client.delete("k/a").await.unwrap();
    assert_fails(
        receiver.sink(&source, SECRET).rebuild(),
        Invalid,
        "last copy",
    )
    .await;
    source.run(receiver.sink(&source, SECRET)).await;

    let requests = receiver.requests.lock();
    let events: Vec<_> = requests.iter().map(|(_, body)| summary(body)).collect();
    assert_eq!(events, ["r k/a", "d k/a"]);
    assert_eq!(
        requests[0].0["kvorum-cluster"],
        source.client.connection().cluster_id()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn other_fields_or_keys_need_a_rebuild_even_within_the_first_batch() {
    let source = Source::start().await;
    let receiver = Receiver::start().await;
    let sink = || receiver.sink(&source, SECRET);
    source
        .put(&[("k/a", r#"{"hash": 1}"#), ("k/b", "{}")])
        .await;
    receiver.statuses.lock().extend([200, 410]);
    assert_fails(sink().first_run(), Invalid, "k/b").await;
    assert_eq!(receiver.take_events(), ["r k/a", "r k/b"]);

    for start in [|sink| sink, SinkBuilder::first_run] {
        assert_fails(start(sink().omit("hash")), Invalid, "same --omit").await;
        assert_fails(start(sink().prefix("l/")), Invalid, "other keys").await;
    }
    source.run(sink().omit("hash").rebuild()).await;
    assert_eq!(receiver.take_events(), ["t", "r k/a", "r k/b"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_without_a_checkpoint_sends_nothing_until_the_user_decides() {
    let source = Source::start().await;
    let receiver = Receiver::start().await;
    let sink = |source| receiver.sink(source, SECRET);
    source.put(&[("k/a", "1"), ("k/b", "1")]).await;
    assert_fails(sink(&source), TooOld, "--first-run").await;
    source.run(sink(&source).first_run()).await.stop().await;
    assert_fails(sink(&source).first_run(), Invalid, "remove --first-run").await;
    assert_eq!(receiver.take_events(), ["r k/a", "r k/b"]);

    // The sink is dropped, or its source is a restored or wrong cluster.
    source.client.consumers().delete("shop").await.unwrap();
    source.client.delete("k/a").await.unwrap();
    let other = Source::start_another().await;
    other.put(&[("k/b", "2")]).await;
    for source in [&source, &other] {
        assert_fails(sink(source), TooOld, "no checkpoint").await;
        assert_fails(sink(source).rebuild(), Invalid, "last copy").await;
        let rebuild = sink(source).rebuild().allow_empty_source();
        source.run(rebuild).await.stop().await;
        assert_eq!(receiver.take_events(), ["t", "r k/b"]);
    }
}
