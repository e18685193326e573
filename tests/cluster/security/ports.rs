//! Checks that every port allows exactly what docs/reference/permissions.md says.
//!
//! `ports.txt` has a paragraph for each action. Its lines are `PORT | CALL | REQUEST`, and optionally `| RESULT`. A request
//! is in YAML, with text in place of bytes, or is the query of a URL. [`Fixtures::fill`] creates the objects that a line
//! mentions, even in a comment. A user without the needed grants must be refused. For other users, the call must succeed.
//!
//! | Result | Meaning |
//! | --- | --- |
//! | `shows TEXT` | the reply contains the text |
//! | `lists TEXT` | the same, but instead of refusing a user, the call may omit the text |
//! | `fails with TEXT` | the call passes the check of permissions, and fails later |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use kvorum::Client;
use kvorum::client::{IndexKind, IndexSpec, SagaStart};
use kvorum_protocol::v1;
use kvorum_routing::{AuthenticatedChannel, GrpcDialer};
use prost::Message;
use prost_reflect::{
    DescriptorPool, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor, Value as Field,
};
use serde_json::{Value, json};

use super::routes::send;
use super::{SecureCluster, requests};
use crate::support::{TIMEOUT, WITH_ETCD};

const PORTS: [&str; 4] = ["gRPC", "Session", "Console", "etcd"];
const LEVELS: [&str; 3] = ["read", "write", "admin"];
/// The user to whom all leases are granted.
const OWNER: &str = "writer";
const USERS: [(&str, &str); 6] = [
    (
        "stranger",
        "admin keys other/, admin index other, admin saga other, admin queue other",
    ),
    (
        "reader",
        "read keys order/, read index orders*, read saga trip, read queue trip*",
    ),
    ("only-keys", "write keys order/"),
    (
        "no-keys",
        "admin index orders*, admin saga trip, admin queue trip*",
    ),
    (
        OWNER,
        "write keys order/, write index orders*, write saga trip, write queue trip*",
    ),
    (
        "admin",
        "admin keys order/, admin index orders*, admin saga trip, admin queue trip*",
    ),
];
/// These calls would find nothing to do here. Otherwise, they send the session requests of their rows.
const WITHOUT_EFFECT: [&str; 3] = [
    "Index/ResumeIndex",
    "Index/ReplayDeadLetters",
    "Index/SwapIndex",
];

/// An action, a port and a call.
type CallName = (String, String, String);

/// Returns the column "Needs" for each call in the tables of the document.
fn documented_calls() -> BTreeMap<CallName, String> {
    let document = std::fs::read_to_string("docs/reference/permissions.md").expect("a document");
    let mut calls = BTreeMap::new();
    for line in document.lines() {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        let ["", action, needs, ports @ .., ""] = &cells[..] else {
            continue;
        };
        for (port, cell) in PORTS.iter().zip(ports) {
            for call in quoted(cell) {
                let name = ((*action).to_owned(), (*port).to_owned(), call.to_owned());
                assert!(calls.insert(name, (*needs).to_owned()).is_none(), "{line}");
            }
        }
    }
    calls
}

fn quoted(cell: &str) -> impl Iterator<Item = &str> {
    cell.split('`').skip(1).step_by(2)
}

/// Whether a user meets the column "Needs". The requests concern no object whose name begins with `other`.
fn meets(needs: &str, user: &ConnectedUser) -> bool {
    let has = |needed: &str| {
        let needed: Vec<&str> = needed.split(' ').collect();
        user.grants.split(", ").any(|grant| {
            let grant: Vec<&str> = grant.split(' ').collect();
            let has_target = needed.len() == 2 || !grant[2].starts_with("other");
            let position = |level: &str| LEVELS.iter().position(|other| *other == level);
            position(grant[0]) >= position(needed[0]) && grant[1] == needed[1] && has_target
        })
    };
    quoted(needs).all(has) && (user.name == OWNER || !needs.contains("owning the lease"))
}

/// Creates the objects to which the requests refer.
struct Fixtures {
    root: Client,
    owner: Client,
    constants: Vec<(&'static str, String)>,
    next_number: u64,
}

impl Fixtures {
    async fn new(cluster: &SecureCluster) -> Self {
        let root = cluster.client("root").await;
        let beginning = root.timestamp().await.expect("a timestamp");
        for key in ["order/1", "order/election/1"] {
            root.put(key, r#"{"item":"tea"}"#).await.expect("written");
        }
        let sagas = root.sagas();
        sagas.define_json(requests::TRIP).await.expect("defined");
        let ended = SagaStart::new("trip", "ended");
        sagas.start(ended).await.expect("started");
        sagas.terminate("ended", "").await.expect("terminated");

        let mut fixtures = Self {
            owner: cluster.client(OWNER).await,
            root,
            constants: Vec::new(),
            next_number: 1,
        };
        fixtures.schedule("yearly").await;
        fixtures.constants = vec![
            ("$BEGINNING", beginning.0.to_string()),
            ("$INDEX", fixtures.index("orders").await),
            ("$LEASE", fixtures.lease("order/held").await),
            ("$TRIP", requests::TRIP.to_owned()),
        ];
        fixtures
    }

    async fn index(&self, name: &str) -> String {
        let spec = IndexSpec::new(name, IndexKind::Value).prefix("order/1");
        let index = self.root.indexes().ensure(spec.on("$.item")).await;
        index.expect("built").id.to_string()
    }

    async fn lease(&self, key: &str) -> String {
        let lease = self.owner.leases().grant(Duration::from_secs(600)).await;
        let id = lease.expect("granted").id;
        let put = self.owner.put_with_lease(key.to_owned(), "{}", id).await;
        put.expect("written");
        id.0.to_string()
    }

    async fn schedule(&self, name: &str) -> String {
        let schedule = v1::SagaSchedule {
            name: name.to_owned(),
            ..requests::schedule()
        };
        let stored = self.root.connection().put_saga_schedule(schedule).await;
        stored.expect("stored");
        name.to_owned()
    }

    /// Replaces the variables in a line. `$N` is a new number, and a new index has the name `orders$N`.
    async fn fill(&mut self, line: &str) -> String {
        let number = self.next_number;
        self.next_number += 1;
        let mut values = self.constants.clone();
        if line.contains("$NEW_LEASE") {
            let key = format!("order/held-{number}");
            values.push(("$NEW_LEASE", self.lease(&key).await));
        }
        let index = format!("orders{number}");
        if line.contains("$NEW_INDEX") {
            values.push(("$NEW_INDEX", self.index(&index).await));
        }
        if line.contains("$REBUILT_INDEX") {
            values.push(("$REBUILT_INDEX", self.index(&index).await));
            let rebuild = self.root.connection().rebuild_index(&index, None, true);
            rebuild.await.expect("started");
        }
        if line.contains("$SCHEDULE") {
            let name = format!("yearly-{number}");
            values.push(("$SCHEDULE", self.schedule(&name).await));
        }
        if line.contains("$SAGA") || line.contains("$TASK") {
            let id = format!("trip-{number}");
            let start = self.root.sagas().start(SagaStart::new("trip", &id));
            start.await.expect("started");
            values.push(("$SAGA", id));
        }
        if line.contains("$TASK") {
            let tasks = self.root.sagas().poll_tasks("trip", "test", 1).await;
            values.push(("$TASK", tasks.expect("polled").remove(0).token));
        }
        let now = self.root.timestamp().await.expect("a timestamp");
        values.extend([("$NOW", now.0.to_string()), ("$N", number.to_string())]);

        let mut line = line.split(" # ").next().unwrap_or_default().to_owned();
        for (variable, value) in values {
            line = line.replace(variable, &value);
        }
        line
    }
}

fn yaml(text: &str) -> Value {
    serde_saphyr::from_str(text).unwrap_or_else(|error| panic!("{text}: {error}"))
}

fn message(descriptor: MessageDescriptor, fields: &Value) -> DynamicMessage {
    let mut message = DynamicMessage::new(descriptor.clone());
    for (name, value) in fields.as_object().expect("a message") {
        let field = descriptor.get_field_by_name(name);
        let field = field.unwrap_or_else(|| panic!("{} has no {name}", descriptor.name()));
        message.set_field(&field, field_value(&field.kind(), value));
    }
    message
}

fn field_value(kind: &Kind, value: &Value) -> Field {
    let text = || value.as_str().expect("a text").to_owned();
    let number = || value.as_u64().expect("a number");
    match (kind, value) {
        (_, Value::Array(list)) => {
            Field::List(list.iter().map(|it| field_value(kind, it)).collect())
        }
        (Kind::Message(descriptor), _) => Field::Message(message(descriptor.clone(), value)),
        (Kind::Enum(names), _) => {
            Field::EnumNumber(names.get_value_by_name(&text()).expect("a name").number())
        }
        (Kind::Bool, Value::Bool(flag)) => Field::Bool(*flag),
        (Kind::Bytes, _) => Field::Bytes(text().into()),
        (Kind::String, _) => Field::String(text()),
        (Kind::Uint32, _) => Field::U32(number().try_into().expect("32 bits")),
        (Kind::Uint64, _) => Field::U64(number()),
        (Kind::Int64 | Kind::Sint64, _) => Field::I64(number().cast_signed()),
        (Kind::Double, _) => Field::F64(value.as_f64().expect("a number")),
        _ => panic!("{value} doesn't fit the type {kind:?}"),
    }
}

/// The text of a reply, or of an error.
type Outcome = Result<String, String>;

struct ConnectedUser {
    name: &'static str,
    grants: &'static str,
    token: String,
    grpc: AuthenticatedChannel,
    etcd: AuthenticatedChannel,
}

struct Ports<'a> {
    cluster: &'a SecureCluster,
    http: reqwest::Client,
    /// kvorum's methods by service and name, and etcd's by name.
    methods: BTreeMap<String, MethodDescriptor>,
}

fn grpc_path(method: &MethodDescriptor) -> String {
    format!("/{}/{}", method.parent_service().full_name(), method.name())
}

fn json_path(method: &MethodDescriptor) -> Option<&'static str> {
    let mut methods = kvorum_etcd::METHODS.iter();
    let found = methods.find(|other| other.grpc_path == grpc_path(method))?;
    found.json_paths.first().copied()
}

async fn call_grpc(
    channel: &AuthenticatedChannel,
    method: &MethodDescriptor,
    request: &Value,
) -> Outcome {
    let request = message(method.input(), request).encode_to_vec();
    let reply = send(channel, &grpc_path(method), request.into()).await;
    let reply: Bytes = reply.map_err(|status| status.message().to_owned())?;

    // JSON shows the numbers, and the encoded message shows the keys and values.
    let decoded = DynamicMessage::decode(method.output(), reply.clone()).expect("a reply");
    let json = serde_json::to_value(&decoded).expect("JSON");
    let error = json.pointer("/replies/0/error/message");
    match error.or(json.get("cancelReason")) {
        Some(error) => Err(error.to_string()),
        None => Ok(format!("{json} {}", String::from_utf8_lossy(&reply))),
    }
}

impl Ports<'_> {
    async fn call(&self, user: &ConnectedUser, port: &str, call: &str, request: &str) -> Outcome {
        let node = &self.cluster.nodes[0];
        match port {
            "gRPC" => call_grpc(&user.grpc, &self.methods[call], &yaml(request)).await,
            "Session" => {
                let kind = call.split('.').next().unwrap_or_default();
                let requests = json!({ "requests": [{ "call": 1, kind: yaml(request) }] });
                call_grpc(&user.grpc, &self.methods["Kv/Session"], &requests).await
            }
            "etcd" => call_grpc(&user.etcd, &self.methods[call], &yaml(request)).await,
            "etcd's JSON" => {
                let method = &self.methods[call];
                let path = json_path(method).expect("a path");
                let body = serde_json::to_value(message(method.input(), &yaml(request)));
                let post = self.http.post(format!("https://{}/v3{path}", node.etcd));
                let post = post.body(body.expect("JSON").to_string());
                call_http(post, user, method.is_server_streaming()).await
            }
            "Console" => {
                let (method, path) = call.split_once(' ').expect("a method and a path");
                let url = format!("https://{}/api/v1/{path}", node.http);
                let request = match method {
                    "GET" => self.http.get(format!("{url}?{request}")),
                    _ => self.http.post(url).body(yaml(request).to_string()),
                };
                call_http(request, user, false).await
            }
            _ => panic!("unknown port {port}"),
        }
    }
}

/// Returns the body or, for a stream, its first line.
async fn call_http(
    request: reqwest::RequestBuilder,
    user: &ConnectedUser,
    is_stream: bool,
) -> Outcome {
    let request = request.header("content-type", "application/json");
    let reply = request.bearer_auth(&user.token).send().await;
    let mut reply = reply.expect("a reply");
    let mut body = String::new();
    while let Some(chunk) = reply.chunk().await.expect("a body") {
        body += &String::from_utf8_lossy(&chunk);
        if is_stream && body.contains('\n') {
            break;
        }
    }
    let is_error = body.starts_with(r#"{"error""#) || body.contains("cancel_reason");
    if reply.status().is_success() && !is_error {
        Ok(body)
    } else {
        Err(body)
    }
}

fn is_expected(outcome: &Outcome, is_allowed: bool, result: &str) -> bool {
    let listed = result.strip_prefix("lists ");
    match outcome {
        Err(error) if error.contains("permission") => !is_allowed,
        Ok(reply) if !is_allowed => listed.is_some_and(|text| !reply.contains(text)),
        Ok(reply) => {
            let shown = listed.or(result.strip_prefix("shows "));
            shown.map_or(result.is_empty(), |text| reply.contains(text))
        }
        Err(error) => {
            let expected = result.strip_prefix("fails with ");
            is_allowed && expected.is_some_and(|text| error.contains(text))
        }
    }
}

fn methods() -> BTreeMap<String, MethodDescriptor> {
    let mut methods = BTreeMap::new();
    for descriptors in [kvorum_protocol::DESCRIPTORS, kvorum_etcd::pb::DESCRIPTORS] {
        let pool = DescriptorPool::decode(descriptors).expect("descriptors");
        for service in pool.services() {
            for method in service.methods() {
                let name = if service.full_name().starts_with("kvorum") {
                    format!("{}/{}", service.name(), method.name())
                } else {
                    method.name().to_owned()
                };
                methods.insert(name, method);
            }
        }
    }
    methods
}

#[test]
fn the_tables_have_every_method_for_their_objects() {
    let services = [
        "Kv", "Activity", "Leases", "Index", "Saga", "KV", "Watch", "Lease", "Lock", "Election",
    ];
    let documented: BTreeSet<String> = documented_calls().into_keys().map(|it| it.2).collect();
    let mut methods = methods();
    methods.retain(|name, method| {
        services.contains(&method.parent_service().name()) && !documented.contains(name)
    });
    assert_eq!(
        Vec::from_iter(methods.keys()),
        ["Compact", "Kv/Session", "Kv/Timestamp"]
    );
}

async fn connect(
    cluster: &SecureCluster,
    name: &'static str,
    grants: &'static str,
) -> ConnectedUser {
    cluster.create_user(name, grants);
    let dialer = GrpcDialer::new(Some(cluster.certificates.files(name)), None);
    let dialer = dialer.expect("valid files");
    let etcd = dialer.connect(&cluster.nodes[0].etcd, TIMEOUT).await;
    ConnectedUser {
        name,
        grants,
        token: cluster.token(name, "1h"),
        grpc: cluster.channel(0, Some(name)).await,
        etcd: etcd.expect("connected"),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn all_ports_make_the_documented_checks() {
    let cluster = SecureCluster::start_with(1, 1, &[WITH_ETCD]).await;
    let mut users = Vec::new();
    for (name, grants) in USERS {
        users.push(connect(&cluster, name, grants).await);
    }
    let mut fixtures = Fixtures::new(&cluster).await;
    let ports = Ports {
        cluster: &cluster,
        http: cluster.https_client(),
        methods: methods(),
    };

    let mut untested = documented_calls();
    let cases = std::fs::read_to_string("tests/cluster/security/ports.txt").expect("the cases");
    let mut problems = Vec::new();
    for paragraph in cases.split("\n\n").skip(1) {
        let (action, lines) = paragraph.split_once('\n').expect("an action");
        for line in lines.lines() {
            let cells: Vec<&str> = line.split('|').map(str::trim).collect();
            let (port, call) = (cells[0], cells[1]);
            let needs = untested.remove(&(action.into(), port.into(), call.into()));
            let needs = needs.unwrap_or_else(|| panic!("{action} is not documented: {line}"));
            let has_json = port == "etcd" && json_path(&ports.methods[call]).is_some();

            for port in std::iter::once(port).chain(has_json.then_some("etcd's JSON")) {
                // A refused call changes nothing, so the next user can use its objects.
                let mut unused = None;
                for user in &users {
                    let line = match unused.take() {
                        Some(line) => line,
                        None => fixtures.fill(line).await,
                    };
                    let cells: Vec<&str> = line.split('|').map(str::trim).collect();
                    let outcome = ports.call(user, port, call, cells[2]).await;
                    let is_allowed = meets(&needs, user);
                    if !is_expected(&outcome, is_allowed, cells.get(3).unwrap_or(&"")) {
                        let name = user.name;
                        let problem = format!("{action}, {port} {call} as {name}: {outcome:?}");
                        problems.push(format!("{problem:.400}"));
                    }
                    unused = (!is_allowed).then_some(line);
                }
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
    untested.retain(|(_, _, call), _| !WITHOUT_EFFECT.contains(&call.as_str()));
    assert!(untested.is_empty(), "add to ports.txt: {untested:?}");
}
