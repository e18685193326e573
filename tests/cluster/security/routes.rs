//! Calls every gRPC method, every kind of session request and every HTTP path: without credentials, with a wrong role,
//! and with the right role. The methods come from the protobuf descriptors, so the test fails if one is added without a
//! request in `requests.rs`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, BufMut, Bytes};
use kvorum::client::SagaStart;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::{DESCRIPTORS, convert, v1};
use kvorum_routing::AuthenticatedChannel;
use prost::Message;
use prost_types::FileDescriptorSet;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Code, Status};

use super::requests::{self, ANY_GRANT, NODES_ONLY};
use super::{PASSWORD, SecureCluster};

/// Grants of the highest level, but for other objects than those in the requests.
const OTHER_OBJECTS: &str =
    "admin keys order0, admin index order, admin consumer bill, admin saga tri, admin queue tri";
/// Calls that return lists. They omit other objects, so a role for other objects may make these calls.
const LISTS: [&str; 4] = [
    "Changelog/ListConsumers",
    "Index/ListIndexes",
    "Saga/ListQueues",
    "Saga/ListSchedules",
];

/// In this test, these calls only read the index, and find nothing to do. The other test sends their session requests.
const WITHOUT_EFFECT: [&str; 3] = [
    "Index/ResumeIndex",
    "Index/SwapIndex",
    "Index/ReplayDeadLetters",
];

/// Passes messages through unchanged.
pub struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// Sends one message, and returns the first message of the reply.
pub async fn send(
    channel: &AuthenticatedChannel,
    path: &str,
    request: Bytes,
) -> Result<Bytes, Status> {
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready().await.expect("a connection");
    let reply = grpc
        .server_streaming(
            tonic::Request::new(request),
            path.parse().expect("a path"),
            RawCodec,
        )
        .await?;
    Ok(reply.into_inner().message().await?.unwrap_or_default())
}

/// Returns the paths of all methods, by service and method name.
fn methods() -> BTreeMap<String, String> {
    let sets = [
        DESCRIPTORS,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
    ];
    let mut methods = BTreeMap::new();
    for file in sets
        .into_iter()
        .flat_map(|set| FileDescriptorSet::decode(set).expect("descriptors").file)
    {
        for service in &file.service {
            for method in &service.method {
                let name = format!("{}/{}", service.name(), method.name());
                methods.insert(name.clone(), format!("/{}.{name}", file.package()));
            }
        }
    }
    methods
}

fn session_request_kinds() -> BTreeSet<String> {
    let files = FileDescriptorSet::decode(DESCRIPTORS)
        .expect("descriptors")
        .file;
    let message = files
        .iter()
        .flat_map(|file| &file.message_type)
        .find(|message| message.name() == "SessionRequest");
    let fields = message.expect("the message exists").field.iter();
    fields
        .filter(|field| field.oneof_index.is_some())
        .map(|field| field.name().to_owned())
        .collect()
}

/// Creates a user for each set of grants, and connects as this user.
struct Users<'a> {
    cluster: &'a SecureCluster,
    channels: BTreeMap<String, AuthenticatedChannel>,
}

impl Users<'_> {
    async fn with(&mut self, grants: &str) -> AuthenticatedChannel {
        if !self.channels.contains_key(grants) {
            let name = if grants == NODES_ONLY {
                "node".to_owned()
            } else {
                format!("user-{}", self.channels.len())
            };
            if grants != NODES_ONLY {
                self.cluster.create_user(&name, grants);
            }
            let last_node = self.cluster.nodes.len() - 1;
            self.channels.insert(
                grants.to_owned(),
                self.cluster.channel(last_node, Some(&name)).await,
            );
        }
        self.channels[grants].clone()
    }
}

/// Returns sets of grants that must not be enough for a call that needs `grants`.
fn wrong_roles(name: &str, grants: &str) -> Vec<String> {
    let mut wrong = vec![String::new()];
    match grants {
        ANY_GRANT => return wrong,
        NODES_ONLY => wrong.push("admin cluster".into()),
        _ if name.to_lowercase().starts_with("lease") && name != "Leases/PutWithLease" => {
            wrong.push("admin saga trip".into())
        }
        // These need a grant for any keys, and are then restricted to them: see tenants.rs.
        _ if name.starts_with("Activity/")
            && !["Activity/EstimateSize", "Activity/CountKeys"].contains(&name) =>
        {
            wrong.push("admin saga trip".into())
        }
        _ if LISTS.contains(&name) => wrong.push(ANY_GRANT.into()),
        _ => wrong.push(OTHER_OBJECTS.into()),
    }
    // The right objects, but one level too low.
    let lower = grants.replace("write", "read").replace("admin", "write");
    if lower != grants && !LISTS.contains(&name) && !WITHOUT_EFFECT.contains(&name) {
        wrong.push(lower);
    }
    wrong
}

fn is_refusal(status: &Status) -> bool {
    let reasons = ["permission", "only nodes"];
    status.code() == Code::PermissionDenied
        && reasons
            .iter()
            .any(|reason| status.message().contains(reason))
}

/// Creates the objects to which the requests refer. Returns a timestamp, the id of the index, and a task token.
async fn prepare(cluster: &SecureCluster) -> (u64, u64, String) {
    let root = cluster.client("root").await;
    let index = root
        .indexes()
        .ensure(requests::orders_index("orders"))
        .await
        .expect("built");
    root.sagas()
        .define_json(requests::TRIP)
        .await
        .expect("defined");
    root.connection()
        .put_saga_schedule(requests::schedule())
        .await
        .expect("stored");
    root.sagas()
        .start(SagaStart::new("trip", "trip-1"))
        .await
        .expect("started");
    let task = root
        .sagas()
        .poll_tasks("trip", "test", 1)
        .await
        .expect("polled")
        .remove(0);
    (
        root.timestamp().await.expect("a timestamp").0,
        index.id,
        task.token,
    )
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn every_grpc_method_needs_credentials_and_the_right_role() {
    // With several nodes, many calls are executed by another node than the one that receives them.
    let cluster = SecureCluster::start(3, 2).await;
    let mut users = Users {
        cluster: &cluster,
        channels: BTreeMap::new(),
    };
    for call in requests::calls(0, "") {
        for grants in wrong_roles(call.name, call.grants)
            .iter()
            .map(String::as_str)
            .chain([call.grants])
        {
            users.with(grants).await;
        }
    }
    let (now, _, task) = prepare(&cluster).await;
    let mut methods = methods();
    let anonymous = cluster.channel(2, None).await;
    let mut problems = Vec::new();
    for call in requests::calls(now, &task) {
        let path = methods
            .remove(call.name)
            .unwrap_or_else(|| panic!("there is no method {}", call.name));
        match send(&anonymous, &path, call.request.clone()).await {
            Err(status) if status.code() == Code::Unauthenticated => {}
            other => problems.push(format!("{path} without credentials: {other:?}")),
        }
        for grants in wrong_roles(call.name, call.grants) {
            match send(&users.with(&grants).await, &path, call.request.clone()).await {
                Err(status) if is_refusal(&status) => {}
                other => problems.push(format!("{path} with the grants {grants:?}: {other:?}")),
            }
        }
        match (
            send(&users.with(call.grants).await, &path, call.request).await,
            call.error,
        ) {
            (Ok(_), None) => {}
            (Err(status), Some(error))
                if !is_refusal(&status) && status.message().contains(error) => {}
            (other, _) => problems.push(format!(
                "{path} with the right grants: {:?}",
                other.map_err(|status| status.message().to_owned())
            )),
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));

    // A logout needs credentials, but no grant.
    let logout = methods.remove("Access/Logout").expect("the method exists");
    let reply = send(&anonymous, &logout, Default::default()).await;
    assert_eq!(
        reply.err().map(|status| status.code()),
        Some(Code::Unauthenticated)
    );

    // The credentials of a login are in its request.
    let login = methods.remove("Access/Login").expect("the method exists");
    cluster.create_user("without-grants", "");
    cluster.create_user("with-grants", ANY_GRANT);
    for (user, password, is_allowed) in [
        ("", "", false),
        ("without-grants", PASSWORD, false),
        ("with-grants", PASSWORD, true),
    ] {
        let request = v1::LoginRequest {
            user: user.into(),
            password: password.into(),
            ..Default::default()
        };
        let reply = send(&anonymous, &login, request.encode_to_vec().into()).await;
        assert_eq!(
            reply.err().map(|status| status.code()),
            (!is_allowed).then_some(Code::PermissionDenied),
            "{user}"
        );
    }
    assert!(
        methods.is_empty(),
        "add requests for these methods to requests.rs: {:?}",
        methods.keys()
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn every_session_request_and_every_http_path_needs_the_right_role() {
    let cluster = SecureCluster::start(1, 1).await;
    let (now, index, _) = prepare(&cluster).await;
    let mut users = Users {
        cluster: &cluster,
        channels: BTreeMap::new(),
    };
    let requests = requests::session_requests(now, index);
    assert_eq!(
        requests
            .iter()
            .map(|(name, ..)| (*name).to_owned())
            .collect::<BTreeSet<_>>(),
        session_request_kinds()
    );
    for (name, grants, mut request) in requests {
        let mut execute = async |grants: &str, request| {
            let message = v1::SessionRequests {
                requests: vec![v1::SessionRequest {
                    call: 1,
                    request: Some(request),
                }],
            };
            let reply = send(
                &users.with(grants).await,
                "/kvorum.v1.Kv/Session",
                message.encode_to_vec().into(),
            )
            .await?;
            match v1::SessionReplies::decode(reply)
                .expect("replies")
                .replies
                .remove(0)
                .reply
            {
                Some(Reply::Error(error)) => {
                    Err(convert::error_to_status(&convert::error_from_proto(error)))
                }
                _ => Ok(()),
            }
        };
        match execute(grants, request.clone()).await {
            // Only nodes can encode a call for a workflow engine. This one is rejected after it was authorized.
            Err(status) if name == "feature" => {
                assert!(status.message().contains("keyspace"), "{status}")
            }
            result => {
                result.unwrap_or_else(|status| panic!("{name} with the right role: {status}"))
            }
        }
        // Only nodes may act for other users.
        if let v1::session_request::Request::Put(put) = &mut request {
            put.header = Some(v1::Header {
                on_behalf_of: "root".into(),
                ..v1::Header::default()
            });
        }
        for wrong in wrong_roles(name, grants) {
            let result = execute(&wrong, request.clone()).await;
            assert!(
                result.as_ref().is_err_and(is_refusal),
                "{name} with the grants {wrong:?}: {result:?}"
            );
        }
    }

    cluster.create_user("monitoring", "read cluster");
    cluster.create_user("application", OTHER_OBJECTS);
    let right = cluster.token("monitoring", "1h");
    let wrong = cluster.token("application", "1h");
    for path in kvorum_server::http::paths() {
        let mut codes = Vec::new();
        for token in [None, Some(&wrong), Some(&right)] {
            codes.push(cluster.https_get(path, token.map(String::as_str)).await.0);
        }
        assert_eq!(codes, [401, 403, 200], "{path}");
    }
}
