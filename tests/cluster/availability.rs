//! Tests what works and what fails while nodes are down or paused.

use std::time::Duration;

use futures::future::join_all;
use kvorum::{Client, ErrorKind};
use kvorum_protocol::v1;
use kvorum_protocol::v1::kv_client::KvClient;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::support::{Cluster, TIMEOUT, eventually, kvorum};

/// A key in each of the four shards.
const KEYS: [&str; 4] = ["1", "a", "j", "z"];
const SHARDS: u32 = 4;
/// The deadline of calls that can't succeed.
const SHORT: Duration = Duration::from_secs(2);

/// Makes a call that must fail by its deadline. Returns the kind of the error.
async fn error_kind<T: std::fmt::Debug>(
    call: impl Future<Output = kvorum::Result<T>>,
) -> ErrorKind {
    timeout(TIMEOUT, call)
        .await
        .expect("the call ends by its deadline")
        .expect_err("there is no quorum")
        .kind
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn calls_fail_without_a_quorum_and_succeed_after_it_returns() {
    let mut cluster = Cluster::start(3, SHARDS).await;
    let client = cluster.client().await;
    for key in KEYS {
        client.put(key, "before").await.expect("written");
    }
    // Keep a leader running. It must find out by itself that it has lost its majority.
    let left = cluster.leader_of(KEYS[1].as_bytes()).await;
    let down: Vec<usize> = (0..3).filter(|node| *node != left).collect();
    for node in &down {
        cluster.kill(*node);
    }
    let short = client.with_deadline(SHORT);

    // Until it notices the loss of its majority, a leader may append writes to its log. Their outcome is unknown.
    let mut undetermined = Vec::new();
    eventually("writes are rejected", async || {
        let value = format!("undetermined {}", undetermined.len());
        match error_kind(short.put(KEYS[1], value.clone())).await {
            ErrorKind::Unavailable => Ok(()),
            ErrorKind::Undetermined => {
                undetermined.push(value);
                Err("it was written to the log".to_owned())
            }
            kind => panic!("a write without a quorum failed with an unexpected error: {kind}"),
        }
    })
    .await;
    join_all(KEYS.map(async |key| {
        // Each call takes until its deadline, so make all of them at the same time.
        let (get, put, delete) = tokio::join!(
            error_kind(short.get(key)),
            error_kind(short.put(key, "rejected")),
            error_kind(short.delete(key)),
        );
        assert_eq!(
            [get, put, delete],
            [ErrorKind::Unavailable; 3],
            "get, put and delete of {key}"
        );
    }))
    .await;
    assert_eq!(
        error_kind(short.get_many(KEYS)).await,
        ErrorKind::Unavailable,
        "get of several shards"
    );
    assert_eq!(
        error_kind(short.timestamp()).await,
        ErrorKind::Unavailable,
        "timestamp"
    );
    assert_unavailable_exit_code(&cluster.nodes[left].grpc);

    // Restart one node, so that there is a majority again. The existing client must recover by itself.
    cluster.restart(down[0]);
    for key in KEYS {
        let value = client
            .get(key)
            .await
            .expect("read")
            .expect("the key exists")
            .value;
        let was_written =
            value == "before" || (key == KEYS[1] && undetermined.iter().any(|one| value == *one));
        assert!(
            was_written,
            "the value {value:?} of {key} was never written"
        );
        client.put(key, "after").await.expect("written");
    }
    cluster.restart(down[1]);
    cluster.wait_serving().await;
    cluster.assert_equal_replicas().await;
    for at in 0..3 {
        let rows = cluster.replica_rows(at).await;
        assert!(
            rows.len() == KEYS.len() && rows.values().all(|value| value == "after"),
            "{rows:?}"
        );
    }
}

/// Checks that the command line exits with the code for an unavailable cluster.
fn assert_unavailable_exit_code(endpoint: &str) {
    let get = kvorum()
        .args(["--endpoints", endpoint, "--deadline", "2s", "get", KEYS[0]])
        .output();
    let output = get.expect("the command runs");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(
        output.status.code(),
        Some(i32::from(ErrorKind::Unavailable.exit_code())),
        "{errors}"
    );
}

const LEADERS_KILLED: usize = 5;

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_leader_is_replaced() {
    let mut cluster = Cluster::start(3, SHARDS).await;
    let client = cluster.client().await;
    let mut load = JoinSet::new();
    for n in 0..16 {
        load.spawn(put_repeatedly(
            client.clone(),
            format!("{}/load/{n}", KEYS[n % KEYS.len()]),
        ));
    }
    let mut times = Vec::new();
    for round in 0..LEADERS_KILLED {
        let key = format!("{}/probe", KEYS[round % KEYS.len()]);
        client.put(&key, "before").await.expect("written");
        let leader = cluster.leader_of(key.as_bytes()).await;
        cluster.kill(leader);
        let since = Instant::now();
        client
            .put(&key, round.to_string())
            .await
            .expect("written on another node");
        times.push(since.elapsed());
        let next = cluster.leader_of(key.as_bytes()).await;
        assert_ne!(next, leader, "the leader was killed");
        cluster.restart(leader);
        cluster.wait_serving().await;
        assert_eq!(
            client
                .get(&key)
                .await
                .expect("read")
                .expect("the key exists")
                .value,
            round.to_string()
        );
    }
    load.shutdown().await;
    times.sort_unstable();
    println!(
        "times from killing a leader under load to the first write on another node: {times:.2?}"
    );
    cluster.assert_equal_replicas().await;
}

async fn put_repeatedly(client: Client, key: String) {
    for n in 0..u64::MAX {
        client.put(&key, n.to_string()).await.expect("written");
    }
}

const LEADERS_PAUSED: u64 = 4;
/// The number of reads that wait at a paused leader.
const READS_WAITING: u64 = 100;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_paused_leader_returns_no_stale_values() {
    let cluster = Cluster::start(3, SHARDS).await;
    let client = cluster.client().await;
    let key = KEYS[2];
    client.put(key, "0").await.expect("written");
    let mut current = 0;
    let mut rejected = 0;
    for round in 1..=LEADERS_PAUSED {
        let leader = cluster.leader_of(key.as_bytes()).await;
        let mut session = SingleNodeSession::open(
            &cluster.nodes[leader].grpc,
            &client.connection().cluster_id(),
        )
        .await;
        let before = session.get(0, key).await.expect("read from the leader");
        assert_eq!(before, (round - 1).to_string());

        cluster.nodes[leader].signal(Signal::STOP);
        client
            .put(key, round.to_string())
            .await
            .expect("written on another node");
        for call in 1..=READS_WAITING {
            session.send(call, key).await;
        }
        cluster.nodes[leader].signal(Signal::CONT);
        // All of these reads began after the write had been acknowledged.
        for _ in 1..=READS_WAITING {
            match session.reply().await {
                Ok(value) => {
                    assert_eq!(
                        value,
                        round.to_string(),
                        "the paused node returned a stale value"
                    );
                    current += 1;
                }
                Err(error) => {
                    let kind = error.kind.as_str();
                    assert!(matches!(kind, "moved" | "unavailable"), "{error:?}");
                    rejected += 1;
                }
            }
        }
        cluster.wait_serving().await;
    }
    println!(
        "reads at paused leaders: {current} returned the current value, {rejected} were rejected"
    );
    cluster.assert_equal_replicas().await;
}

/// A session with one node. Unlike the client library, it doesn't follow `moved` errors to another node.
struct SingleNodeSession {
    requests: mpsc::Sender<v1::SessionRequests>,
    replies: Streaming<v1::SessionReplies>,
    received: Vec<v1::SessionReply>,
    cluster: String,
}

impl SingleNodeSession {
    async fn open(addr: &str, cluster: &str) -> Self {
        let mut client = KvClient::connect(format!("http://{addr}"))
            .await
            .expect("connected");
        let (requests, stream) = mpsc::channel(READS_WAITING as usize + 1);
        let replies = client
            .session(ReceiverStream::new(stream))
            .await
            .expect("a session")
            .into_inner();
        Self {
            requests,
            replies,
            received: Vec::new(),
            cluster: cluster.to_owned(),
        }
    }

    async fn send(&self, call: u64, key: &str) {
        let header = v1::Header {
            cluster_id: self.cluster.clone(),
            ..v1::Header::default()
        };
        let get = v1::GetRequest {
            header: Some(header),
            key: key.to_owned().into(),
            ..Default::default()
        };
        let request = v1::SessionRequest {
            call,
            request: Some(Request::Get(get)),
        };
        self.requests
            .send(v1::SessionRequests {
                requests: vec![request],
            })
            .await
            .expect("the session is open");
    }

    async fn reply(&mut self) -> Result<String, v1::Error> {
        while self.received.is_empty() {
            let message = timeout(TIMEOUT, self.replies.message())
                .await
                .expect("a reply");
            self.received = message
                .expect("the session is open")
                .expect("the session is open")
                .replies;
        }
        match self
            .received
            .remove(0)
            .reply
            .expect("a reply of a known kind")
        {
            Reply::Get(reply) => {
                let value = reply.record.expect("the key exists").value;
                Ok(String::from_utf8(value.to_vec()).expect("text"))
            }
            Reply::Error(error) => Err(error),
            other => panic!("unexpected reply to a get: {other:?}"),
        }
    }

    async fn get(&mut self, call: u64, key: &str) -> Result<String, v1::Error> {
        self.send(call, key).await;
        self.reply().await
    }
}
