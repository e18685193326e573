//! Watches of etcd's API outlast the loss of a majority, unless their clients require a leader.

use futures::StreamExt;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use kvorum_etcd::pb::watch_client::WatchClient;
use kvorum_etcd::pb::watch_request::RequestUnion;
use kvorum_etcd::pb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use kvorum_tls::Connector;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::support::{ETCD_PORT, SECOND, Scenario, run};

struct Stream {
    requests: UnboundedSender<RequestUnion>,
    responses: Streaming<WatchResponse>,
}

impl Stream {
    async fn open(channel: &Channel, requires_leader: bool) -> Self {
        let (requests, receiver) = unbounded();
        let mut call = tonic::Request::new(receiver.map(|request| WatchRequest {
            request_union: Some(request),
        }));
        let header = requires_leader.to_string().parse().expect("ASCII");
        call.metadata_mut().insert("hasleader", header);
        let response = WatchClient::new(channel.clone()).watch(call).await;
        Self {
            requests,
            responses: response.expect("a stream").into_inner(),
        }
    }

    /// Opens a stream with one watcher.
    async fn watching(channel: &Channel, requires_leader: bool) -> Self {
        let mut stream = Self::open(channel, requires_leader).await;
        stream.send(watch_from(0));
        assert!(stream.next().await.expect("a response").created);
        stream
    }

    fn send(&self, request: RequestUnion) {
        self.requests.unbounded_send(request).expect("sent");
    }

    async fn next(&mut self) -> Result<WatchResponse, Status> {
        let response = timeout(30 * SECOND, self.responses.message()).await;
        Ok(response.expect("in time")?.expect("the stream is open"))
    }

    /// Returns the values of the next events, in sorted order.
    async fn values(&mut self, count: usize) -> Vec<String> {
        let mut values = Vec::new();
        while values.len() < count {
            let response = self.next().await.expect("a response");
            assert!(!response.canceled, "{response:?}");
            for event in response.events {
                let value = event.kv.expect("a key").value;
                values.push(String::from_utf8_lossy(&value).into_owned());
            }
        }
        values.sort();
        values
    }
}

fn watch_from(start_revision: i64) -> RequestUnion {
    RequestUnion::CreateRequest(WatchCreateRequest {
        key: "key".into(),
        start_revision,
        ..Default::default()
    })
}

#[test]
fn watches_stay_open_without_a_majority_and_miss_nothing() {
    run(|| async {
        let cluster = Scenario::start_with_split_keys(3, Vec::new()).await;
        let client = cluster.client().await;
        let first = client.put("key", "before").await.expect("written");
        let endpoint = Connector::endpoint(&cluster.machines[0].addr(ETCD_PORT));
        let endpoint = endpoint.expect("an address");
        let channel = Connector::default().connect(&endpoint).await;
        let channel = channel.expect("connected");

        let mut requires_leader = Stream::watching(&channel, true).await;
        let mut idle = Stream::watching(&channel, false).await;
        let mut asks_for_progress = Stream::watching(&channel, false).await;
        let mut adds_watcher = Stream::watching(&channel, false).await;

        (1..3).for_each(|node| cluster.kill(node));
        let status = requires_leader.next().await.expect_err("it has ended");
        assert_eq!(status.message(), "etcdserver: no leader");

        // These requests need the cluster.
        asks_for_progress.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        adds_watcher.send(watch_from(first.commit_ts.0.cast_signed()));
        let mut new = Stream::open(&channel, false).await;
        new.send(watch_from(0));

        sleep(150 * SECOND).await;
        (1..3).for_each(|node| cluster.start_node(node));
        let client = client.with_deadline(60 * SECOND);
        client.put("key", "after").await.expect("written");

        for stream in [&mut idle, &mut asks_for_progress, &mut new] {
            assert_eq!(stream.values(1).await, ["after"]);
        }
        assert_eq!(adds_watcher.values(3).await, ["after", "after", "before"]);
    });
}
