//! Tests of the console's HTTP API, without a browser.

use std::collections::BTreeSet;

use bytes::Bytes;
use kvorum::client::{Batch, CancellationToken, SagaFilter, SagaStart, SubscribeOptions, Task};
use kvorum::saga::Failure;
use kvorum::types::KeyRange;
use serde_json::{Value, json};

use crate::incidents::require;
use crate::security::http_client;
use crate::support::{Cluster, eventually};

pub struct Api(reqwest::Client, String);

impl Api {
    pub fn of(cluster: &Cluster) -> Self {
        Self(
            http_client(rustls::RootCertStore::empty()),
            format!("http://{}", cluster.nodes[0].http),
        )
    }

    async fn send(request: reqwest::RequestBuilder) -> (u16, Value) {
        let reply = request.send().await.expect("a reply");
        (
            reply.status().as_u16(),
            reply.text().await.expect("a body").parse().expect("JSON"),
        )
    }

    pub async fn try_get(&self, path: &str) -> (u16, Value) {
        Self::send(self.0.get(format!("{}/api/v1/{path}", self.1))).await
    }

    pub async fn get(&self, path: &str) -> Value {
        let (status, reply) = self.try_get(path).await;
        assert_eq!(status, 200, "{path}: {reply}");
        reply
    }

    async fn post(&self, path: &str, body: &Value) -> (u16, Value) {
        let request = self.0.post(format!("{}/api/v1/{path}", self.1));
        Self::send(
            request
                .header("content-type", "application/json")
                .body(body.to_string()),
        )
        .await
    }

    /// Waits until the saga has this status, and returns its page.
    async fn saga_with_status(&self, id: &str, status: &str) -> Value {
        eventually(&format!("{id} is {status}"), async || {
            let page = self.get(&format!("saga?id={id}")).await;
            if page["saga"]["status"] == status {
                Ok(page)
            } else {
                Err(page.to_string())
            }
        })
        .await
    }

    /// Follows `next` through all pages of a list, and returns the field `name` of each item.
    async fn all(
        &self,
        path: &str,
        (list, name): (&str, &str),
        (next, parameter): (&str, &str),
    ) -> Vec<String> {
        let mut names = Vec::new();
        let mut position = Some(String::new());
        while let Some(from) = position {
            let page = self.get(&format!("{path}&{parameter}={from}")).await;
            names.extend(
                page[list]
                    .as_array()
                    .expect("a list")
                    .iter()
                    .map(|item| item[name].as_str().expect("text").to_owned()),
            );
            position = page[next].as_str().map(str::to_owned);
        }
        names
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn other_websites_cannot_use_a_node_without_tls() {
    let cluster = Cluster::start_single().await;
    let api = Api::of(&cluster);
    let write = async |headers: &[(&str, &str)]| {
        let body = json!({ "key": "a", "value": "b", "expected_commit_ts": 0 });
        let request = api
            .0
            .post(format!("{}/api/v1/key", api.1))
            .body(body.to_string());
        Api::send(headers.iter().fold(request, |request, (name, value)| {
            request.header(*name, *value)
        }))
        .await
        .0
    };
    let json = ("content-type", "application/json");
    let foreign = ("origin", "http://evil.example");
    assert_eq!(write(&[("content-type", "text/plain")]).await, 400);
    assert_eq!(write(&[json, foreign]).await, 403);
    assert_eq!(
        write(&[json, foreign, ("host", "evil.example")]).await,
        403,
        "DNS rebinding"
    );
    assert_eq!(cluster.client().await.get("a").await.expect("read"), None);
    assert_eq!(
        [
            write(&[json, ("origin", &api.1)]).await,
            write(&[json]).await
        ],
        [200, 409]
    );

    let page = api.0.get(&api.1).send().await.expect("a reply");
    let policy = page.headers()["content-security-policy"]
        .to_str()
        .expect("text");
    assert!(
        policy.contains("default-src 'none'")
            && policy.contains("frame-ancestors 'none'")
            && !policy.contains("unsafe")
    );
    let again = api
        .0
        .get(&api.1)
        .header("if-none-match", &page.headers()["etag"])
        .send()
        .await;
    assert_eq!(again.expect("a reply").status(), 304);
    for (path, status) in [
        ("keys?prefx=a", 400),
        ("keys?limit=201", 400),
        ("key?key=%5C", 400),
        ("nothing", 404),
    ] {
        assert_eq!(api.try_get(path).await.0, status, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_contain_each_key_change_and_saga_exactly_once() {
    let cluster = Cluster::start(1, 4).await;
    let api = Api::of(&cluster);
    let client = cluster.client().await;
    let before = client.timestamp().await.expect("a timestamp");
    let keys: [&[u8]; 9] = [
        b"a",
        b"a/1",
        b"a/2",
        b"a/3/x",
        b"a0",
        b"m/1",
        b"m/2",
        b"z\\",
        b"\xff/\xff",
    ];
    for key in keys {
        // Two of these values exceed the size of a scan.
        client.put(key, vec![b'x'; 40_000]).await.expect("written");
    }
    let texts = [
        "a",
        "a/1",
        "a/2",
        "a/3/x",
        "a0",
        "m/1",
        "m/2",
        r"z\\",
        r"\xff/\xff",
    ];
    for limit in [1, 2, 50] {
        let list = async |query| {
            api.all(
                &format!("keys?limit={limit}&{query}"),
                ("entries", "key"),
                ("next", "from"),
            )
            .await
        };
        assert_eq!(list("prefix=").await, texts);
        assert_eq!(
            list("delimiter=/").await,
            ["a", "a/", "a0", "m/", r"z\\", r"\xff/"]
        );
        assert_eq!(list("delimiter=/&prefix=a/").await, ["a/1", "a/2", "a/3/"]);
    }
    assert_eq!(
        api.get(&format!("keys?at_ts={before}")).await["entries"],
        json!([])
    );

    let large = (0..450).fold(Batch::new(), |batch, number| {
        batch.then_put(format!("n/{number}"), "")
    });
    client.batch(large).await.expect("written");
    let mut changes = 0;
    let mut after_ts = json!(before.0);
    while changes < keys.len() as u64 + 450 {
        let page = api.get(&format!("changes?after_ts={after_ts}")).await;
        changes += page["changes"].as_array().expect("a list").len() as u64
            + page["omitted"].as_u64().expect("a number");
        after_ts = page["next_ts"].clone();
    }
    assert_eq!(changes, keys.len() as u64 + 450);
    assert_eq!(
        api.get(&format!("changes?after_ts={after_ts}&wait_ms=500"))
            .await["changes"],
        json!([])
    );

    let tuple = |name: &str| kvorum::tuple::pack((name, 1));
    client
        .batch(
            Batch::new()
                .then_put(tuple("t"), "")
                .then_put(tuple("t\0"), ""),
        )
        .await
        .expect("written");
    let page = api
        .get(&format!(
            "changes?after_ts={after_ts}&wait_ms=30000&prefix=(%22t%22)"
        ))
        .await;
    assert_eq!(
        page["changes"].as_array().map(Vec::len),
        Some(1),
        "a tuple selects whole elements: {page}"
    );

    client
        .sagas()
        .define_json(r#"{"name":"wait","version":1,"steps":[{"name":"go","signal":"go"}]}"#)
        .await
        .expect("defined");
    let ids: BTreeSet<String> = (0..25).map(|number| format!("saga:{number}")).collect();
    futures::future::try_join_all(
        ids.iter()
            .map(|id| client.sagas().start(SagaStart::new("wait", id))),
    )
    .await
    .expect("started");
    let mut listed = api
        .all("sagas?limit=4", ("sagas", "id"), ("next_page", "page"))
        .await;
    listed.sort();
    assert_eq!(listed, Vec::from_iter(ids));
    assert_eq!(
        api.all(
            "sagas?search=:2&limit=4",
            ("sagas", "id"),
            ("next_page", "page")
        )
        .await
        .len(),
        6
    );
    // The console checks this condition again, so test the node's filter separately.
    let filter = SagaFilter::all().id_contains(":2");
    assert_eq!(
        client
            .sagas()
            .list(filter)
            .all()
            .await
            .expect("listed")
            .len(),
        6
    );
}

pub async fn write_keys(client: &kvorum::Client, prefix: &str, count: usize) {
    let put = |batch: Batch, number| batch.then_put(format!("{prefix}{number}"), "");
    let batch = (0..count).fold(Batch::new(), put);
    client.batch(batch).await.expect("written");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_changes_of_its_own_keys_are_unprocessed_for_a_consumer() {
    let cluster = Cluster::start(1, 4).await;
    let api = Api::of(&cluster);
    let client = cluster.client().await;
    for (name, prefix) in [("busy", "a/"), ("idle", "a-/")] {
        let options = SubscribeOptions::prefix(prefix);
        client
            .consumers()
            .open(name, options)
            .await
            .expect("opened");
    }
    let before = client.timestamp().await.expect("a timestamp");
    for (prefix, count) in [("a/", 40), ("a0/", 2_700), ("a1/", 2), ("z/", 5)] {
        write_keys(&client, prefix, count).await;
    }
    eventually("the console shows 40 changes and none", async || {
        let reply = api.get("consumers").await;
        let changes = |at: usize| {
            let last = reply["consumers"][at]["lag"].as_array()?.last()?;
            last["changes"].as_u64()
        };
        require(
            [changes(0), changes(1)] == [Some(40), Some(0)],
            reply.to_string(),
        )
    })
    .await;

    let count = async |prefixes: &[&'static str]| {
        let ranges: Vec<KeyRange> = prefixes.iter().copied().map(KeyRange::prefix).collect();
        let counted = client.connection().count_changes_after(&ranges, before);
        counted.await.expect("counted")
    };
    assert_eq!(count(&["a/", "a1/", "z/"]).await, 47);
    assert_eq!(count(&[""]).await, 2_747);

    // The rows of `a2/` come after those that a count reads.
    for _ in 0..3 {
        write_keys(&client, "a0/", 5_000).await;
    }
    write_keys(&client, "a2/", 1).await;
    assert_eq!(count(&["a2/"]).await, 1);
    let estimate = count(&["a0/"]).await;
    assert!((17_000..18_000).contains(&estimate), "{estimate} of 17,700");
}

const TRIP: &str = r#"{"name": "trip", "version": 1, "queue": "trips", "steps": [
    {"name": "book", "activity": "work", "compensation": {"activity": "work", "retry": {"max_attempts": 1}}},
    {"name": "pay", "activity": "work", "pivot": true, "retry": {"max_attempts": 1}},
    {"name": "mail", "activity": "work", "retry": {"max_attempts": 1}}
]}"#;

/// Executes a task of [`TRIP`]. The saga's ID says which tasks fail.
async fn work_on_trip(task: Task) -> Result<Bytes, Failure> {
    let is_compensation = task.idempotency_key().ends_with("/compensation");
    match (task.saga_id(), task.step()) {
        ("paid" | "unpaid", "pay") => Err(Failure::new("no reply")),
        ("no-mail", "mail") | ("no-refund", "pay") => Err(Failure::new("refused").did_nothing()),
        ("no-refund", "book") if is_compensation => Err(Failure::new("refused").did_nothing()),
        _ => Ok(Bytes::new()),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_of_a_blocked_saga_offers_the_actions_that_it_advises() {
    let cluster = Cluster::start_single().await;
    let api = Api::of(&cluster);
    let client = cluster.client().await;
    client.sagas().define_json(TRIP).await.expect("defined");
    let worker = client
        .sagas()
        .worker("trips")
        .activity("work", work_on_trip);
    let mut workers = tokio::task::JoinSet::new();
    workers.spawn(worker.run(CancellationToken::new()));

    let paid = json!({ "step": "pay", "task": "action", "is_done": true });
    let unpaid = json!({ "step": "pay", "task": "action", "is_done": false });
    let mailed = json!({ "step": "mail", "task": "action", "is_done": true });
    let refunded = json!({ "step": "book", "task": "compensation", "is_done": true });
    for (id, offered, chosen, outcome) in [
        ("paid", json!([paid, unpaid]), &paid, "completed"),
        ("unpaid", json!([paid, unpaid]), &unpaid, "compensated"),
        ("no-mail", json!([mailed]), &mailed, "completed"),
        ("no-refund", json!([refunded]), &refunded, "compensated"),
    ] {
        client
            .sagas()
            .start(SagaStart::new("trip", id))
            .await
            .expect("started");
        let page = api.saga_with_status(id, "paused").await;
        assert_eq!(page["resolutions"], offered, "{id}");

        // The reason names actions in backticks.
        let reason = page["saga"]["reason"].as_str().expect("a reason");
        let actions = page["actions"].as_array().expect("a list");
        assert!(reason.contains("`resolve`"), "{reason}");
        for advised in reason.split('`').skip(1).step_by(2) {
            assert!(actions.contains(&json!(advised)), "{reason}: {actions:?}");
        }

        assert!(!actions.contains(&json!("resume")), "{id}: {actions:?}");
        let resume = json!({ "id": id, "action": "resume" });
        assert_ne!(api.post("saga", &resume).await.0, 200, "{id}");

        let body = json!({ "id": id, "action": "resolve", "step": chosen["step"], "is_done": chosen["is_done"] });
        assert_eq!(
            api.post("saga", &body).await,
            (200, json!({ "changed": true }))
        );
        let page = api.saga_with_status(id, outcome).await;
        assert_eq!(page["resolutions"], json!([]), "{id}");
    }
}
