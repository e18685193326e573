//! Runs the cases in `conformance.txt` against a real etcd and against kvorum. Each case begins with an empty store.
//!
//! A step is `METHOD REQUEST => EXPECTED`. Messages are in YAML, with text in place of bytes. The response must have
//! the fields of `EXPECTED`, or the call must fail with the given code and text. `*` at the end of the text matches
//! anything. If kvorum differs from etcd, the next line contains kvorum's result, and names the row of the table of
//! differences in docs/reference/etcd-api.md.
//!
//! One test also compares which fields are present in the responses of the two servers: see `presence.rs`.
//!
//! | Notation | Meaning |
//! | --- | --- |
//! | `$a` | a number; its first use in a response defines it |
//! | `$a+1`, `$a-1` | a sum or a difference |
//! | `$b=$a+1`, `$b>$a` | checks a number, and defines `$b` |
//! | `"*100"` | a value of 100 bytes |
//! | `{times: 3, of: X}` | a list with three copies of X |
//! | `Next`, `Event` | reads the next response or the next event of the last stream |
//! | `Start`, `Finish`, `Abandon` | begins a call that waits; reads its response; cancels it |

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::LazyLock;

use bytes::Bytes;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use kvorum_etcd::pb::DESCRIPTORS;
use prost::Message;
use prost_reflect::{
    DescriptorPool, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor, ReflectMessage,
};
use serde_json::{Value, json};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::{connect, plain_channel};
use crate::security::RawCodec;
use crate::support::TIMEOUT;

const CASES: &str = include_str!("conformance.txt");
pub const DOCUMENT: &str = include_str!("../../../docs/reference/etcd-api.md");

/// The response to each successful step, by a description of the step. For `Event`, it is the event.
pub type StepResponses = BTreeMap<String, DynamicMessage>;

/// The state of a case.
struct CaseRun {
    channel: Channel,
    numbers: HashMap<String, i64>,
    stream: Option<(MethodDescriptor, UnboundedSender<Bytes>, Streaming<Bytes>)>,
    events: VecDeque<DynamicMessage>,
    started: Option<AbortOnDropHandle<Result<DynamicMessage, Status>>>,
}

pub fn method(name: &str) -> MethodDescriptor {
    static POOL: LazyLock<DescriptorPool> =
        LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).expect("descriptors"));
    let found = POOL
        .services()
        .find_map(|service| service.methods().find(|method| method.name() == name));
    found.unwrap_or_else(|| panic!("unknown method {name}"))
}

fn yaml(text: &str) -> Value {
    serde_saphyr::from_str(text).unwrap_or_else(|error| panic!("{text}: {error}"))
}

fn expand(text: &str) -> String {
    text.strip_prefix('*').map_or(text.to_owned(), |length| {
        "x".repeat(length.parse().expect("a length"))
    })
}

fn to_json(message: &DynamicMessage) -> Value {
    fn convert(value: &prost_reflect::Value, kind: &Kind) -> Value {
        use prost_reflect::Value as Field;
        match (value, kind) {
            (Field::List(list), _) => list.iter().map(|value| convert(value, kind)).collect(),
            (Field::Message(message), _) => to_json(message),
            (Field::EnumNumber(number), Kind::Enum(names)) => {
                names.get_value(*number).expect("a name").name().into()
            }
            (Field::Bytes(bytes), _) => String::from_utf8_lossy(bytes).into(),
            (Field::String(text), _) => text.as_str().into(),
            (Field::Bool(flag), _) => (*flag).into(),
            (Field::U64(number), _) => (number % (1 << 63)).into(),
            (number, _) => number.as_i64().or(number.as_u32().map(i64::from)).into(),
        }
    }
    let descriptor = message.descriptor();
    let fields = descriptor
        .fields()
        .filter(|field| !field.supports_presence() || message.has_field(field));
    fields
        .map(|field| {
            (
                field.name().to_owned(),
                convert(&message.get_field(&field), &field.kind()),
            )
        })
        .collect()
}

/// Begins a call that requires a leader. The stream of requests stays open if the method takes several.
pub async fn open(
    channel: Channel,
    method: &MethodDescriptor,
    first: Bytes,
) -> Result<(UnboundedSender<Bytes>, Streaming<Bytes>), Status> {
    let (requests, receiver) = unbounded();
    requests.unbounded_send(first).expect("sent");
    if !method.is_client_streaming() {
        requests.close_channel();
    }
    let mut request = tonic::Request::new(receiver);
    // etcdctl sends this metadata.
    for (name, value) in [("client-api-version", "3.5"), ("hasleader", "true")] {
        request
            .metadata_mut()
            .insert(name, value.parse().expect("ASCII"));
    }
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await.expect("a connection");
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    Ok((
        requests,
        grpc.streaming(request, path.parse().expect("a path"), RawCodec)
            .await?
            .into_inner(),
    ))
}

async fn receive(
    method: &MethodDescriptor,
    responses: &mut Streaming<Bytes>,
) -> Result<DynamicMessage, Status> {
    let response = responses.message().await?.expect("a response");
    Ok(DynamicMessage::decode(method.output(), response).expect("a valid response"))
}

impl CaseRun {
    fn number(&self, text: &str) -> i64 {
        let (name, offset) = text.split_at(
            text.find(['+', '-'])
                .filter(|at| *at > 0)
                .unwrap_or(text.len()),
        );
        let base = self.numbers.get(name).copied().or(name.parse().ok());
        base.unwrap_or_else(|| panic!("{name} is not defined")) + offset.parse().unwrap_or(0)
    }

    fn message(&self, descriptor: MessageDescriptor, fields: &Value) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        for (name, value) in fields.as_object().expect("an object") {
            let field = descriptor
                .get_field_by_name(name)
                .unwrap_or_else(|| panic!("unknown field {name}"));
            message.set_field(&field, self.field(&field.kind(), value));
        }
        message
    }

    fn field(&self, kind: &Kind, value: &Value) -> prost_reflect::Value {
        use prost_reflect::Value as Field;
        match (kind, value) {
            (_, Value::Array(list)) => {
                Field::List(list.iter().map(|value| self.field(kind, value)).collect())
            }
            (_, value) if value["times"].is_u64() => {
                Field::List(vec![
                    self.field(kind, &value["of"]);
                    value["times"].as_u64().unwrap_or(0) as usize
                ])
            }
            (Kind::Message(descriptor), fields) => {
                Field::Message(self.message(descriptor.clone(), fields))
            }
            (Kind::Enum(names), Value::String(name)) => {
                Field::EnumNumber(names.get_value_by_name(name).expect("a name").number())
            }
            (Kind::Bytes, Value::String(text)) => Field::Bytes(expand(text).into()),
            (Kind::String, Value::String(text)) => Field::String(text.clone()),
            (Kind::Bool, Value::Bool(flag)) => Field::Bool(*flag),
            (Kind::Int64, Value::String(text)) => Field::I64(self.number(text)),
            (Kind::Int64, Value::Number(number)) => {
                Field::I64(number.as_i64().expect("an integer"))
            }
            _ => panic!("{value} is not a {kind:?}"),
        }
    }

    fn matches(&mut self, expected: &Value, actual: &Value) -> bool {
        match (expected, actual) {
            // Numbers must be defined before other fields use them, and the header defines most of them.
            (Value::Object(fields), Value::Object(_)) => {
                let (header, rest): (Vec<_>, Vec<_>) =
                    fields.iter().partition(|(name, _)| *name == "header");
                header
                    .into_iter()
                    .chain(rest)
                    .all(|(name, value)| self.matches(value, &actual[name]))
            }
            (Value::Array(a), Value::Array(b)) => {
                a.len() == b.len() && a.iter().zip(b).all(|(a, b)| self.matches(a, b))
            }
            (Value::String(text), Value::Number(number)) if text.starts_with('$') => {
                let number = number.as_i64().expect("an integer");
                let (name, rule) = text.split_at(text.find(['=', '>']).unwrap_or(text.len()));
                let holds = match rule.split_at_checked(1) {
                    Some(("=", other)) => number == self.number(other),
                    Some((_, other)) => number > self.number(other),
                    None => true,
                };
                holds && *self.numbers.entry(name.to_owned()).or_insert(number) == number
            }
            (Value::String(text), Value::String(actual)) => expand(text) == *actual,
            _ => expected == actual,
        }
    }

    async fn next(&mut self) -> Result<DynamicMessage, Status> {
        let (method, _, responses) = self.stream.as_mut().expect("an open stream");
        receive(method, responses).await
    }

    async fn execute(
        &mut self,
        name: &str,
        request: &str,
    ) -> Result<Option<DynamicMessage>, Status> {
        match name {
            "Next" => return self.next().await.map(Some),
            "Event" => loop {
                if let Some(event) = self.events.pop_front() {
                    return Ok(Some(event));
                }
                let response = self.next().await?;
                let events = response
                    .get_field_by_name("events")
                    .expect("a response of Watch");
                self.events.extend(
                    events
                        .as_list()
                        .expect("a list")
                        .iter()
                        .filter_map(|event| event.as_message().cloned()),
                );
            },
            "Finish" => {
                return self
                    .started
                    .take()
                    .expect("a started call")
                    .await
                    .expect("no panic")
                    .map(Some);
            }
            "Abandon" => {
                assert!(
                    !self.started.take().expect("a started call").is_finished(),
                    "the call has not waited"
                );
                return Ok(None);
            }
            _ => {}
        }
        let method = method(name.trim_start_matches("Start "));
        let request: Bytes = self
            .message(method.input(), &yaml(request))
            .encode_to_vec()
            .into();
        if method.is_server_streaming() {
            match &self.stream {
                Some((open, requests, _)) if *open.name() == *name => {
                    requests.unbounded_send(request).expect("sent")
                }
                _ => {
                    self.stream = Some(
                        open(self.channel.clone(), &method, request)
                            .await
                            .map(|(a, b)| (method, a, b))?,
                    )
                }
            }
            return self.next().await.map(Some);
        }
        let channel = self.channel.clone();
        let call =
            async move { receive(&method, &mut open(channel, &method, request).await?.1).await };
        if name.starts_with("Start ") {
            self.started = Some(AbortOnDropHandle::new(tokio::spawn(call)));
            return Ok(None);
        }
        call.await.map(Some)
    }

    /// Returns the response, if there is one. Fails with the actual result if it differs from the expected one.
    async fn step(&mut self, call: &str, expected: &str) -> Result<Option<DynamicMessage>, String> {
        let (name, request) = call.split_at(call.find(" {").expect("a request"));
        let Ok(result) = tokio::time::timeout(TIMEOUT, self.execute(name, request)).await else {
            return Err("no response".into());
        };
        let (holds, actual) = match &result {
            Ok(response) => {
                let response = response.as_ref().map_or(json!({}), to_json);
                (
                    expected.starts_with('{') && self.matches(&yaml(expected), &response),
                    response.to_string(),
                )
            }
            Err(status) => {
                let (code, text) = expected.split_once(' ').unwrap_or_default();
                let has_text = text
                    .strip_suffix('*')
                    .map_or(status.message() == text, |start| {
                        status.message().starts_with(start)
                    });
                (
                    has_text
                        && code.replace('_', "") == format!("{:?}", status.code()).to_uppercase(),
                    status.to_string(),
                )
            }
        };
        if holds {
            Ok(result.ok().flatten())
        } else {
            Err(actual.chars().take(1000).collect())
        }
    }
}

/// Runs a case up to its first unexpected result.
pub async fn run_case(
    channel: Channel,
    case: &str,
    is_kvorum: bool,
) -> Result<StepResponses, String> {
    let mut run = CaseRun {
        channel,
        numbers: HashMap::new(),
        stream: None,
        events: VecDeque::new(),
        started: None,
    };
    let mut lines = case
        .lines()
        .filter(|line| !line.is_empty())
        .enumerate()
        .peekable();
    let title = lines.next().expect("a title").1;
    let mut responses = StepResponses::new();
    while let Some((number, line)) = lines.next() {
        let (call, mut expected) = line.split_once(" => ").expect("a step");
        if let Some((_, difference)) = lines.next_if(|(_, line)| line.starts_with("  kvorum, ")) {
            let (row, own) = difference.split_once(" => ").expect("a result");
            let row = row.split('"').nth(1).expect("the name of a difference");
            assert!(
                DOCUMENT.contains(&format!("\n| {row} |")),
                "docs/reference/etcd-api.md doesn't list the difference {row}"
            );
            expected = if is_kvorum { own } else { expected };
        }
        match run.step(call, expected).await {
            Ok(response) => responses
                .extend(response.map(|one| (format!("{title}, line {number}: {call}"), one))),
            Err(actual) => {
                return Err(format!(
                    "{title}\n  {call}\n  expected {expected}\n  actual   {actual}"
                ));
            }
        }
    }
    Ok(responses)
}

/// Runs all cases. They use the addresses in turn.
pub async fn run_cases(addresses: &[&str], is_kvorum: bool) -> StepResponses {
    let mut responses = StepResponses::new();
    let mut problems = Vec::new();
    for (case, address) in CASES
        .split("\ncase: ")
        .skip(1)
        .zip(addresses.iter().cycle())
    {
        let mut client = connect(address).await;
        for lease in client.leases().await.expect("listed").leases() {
            // This fails if the lease has just expired.
            let _ = client.lease_revoke(lease.id()).await;
        }
        client
            .delete("", Some(etcd_client::DeleteOptions::new().with_all_keys()))
            .await
            .expect("deleted");
        match run_case(plain_channel(address), case, is_kvorum).await {
            Ok(more) => responses.extend(more),
            Err(problem) => problems.push(problem),
        }
    }
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
    responses
}

#[tokio::test(flavor = "multi_thread")]
async fn kvorum_behaves_as_the_table_says() {
    let cluster = super::start(3, &[]).await;
    run_cases(
        &cluster
            .nodes
            .iter()
            .map(|node| node.etcd.as_str())
            .collect::<Vec<_>>(),
        true,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn with_a_prefix_kvorum_behaves_the_same_and_leaves_other_keys_alone() {
    let cluster = super::start(1, &[("KVORUM_ETCD_PREFIX", "etcd/")]).await;
    let client = cluster.client().await;
    for key in ["a", "etcd/", "etcd0"] {
        client.put(key, "native").await.expect("written");
    }
    run_cases(&[&cluster.nodes[0].etcd], true).await;
    connect(&cluster.nodes[0].etcd)
        .await
        .put("shared", "value", None)
        .await
        .expect("written");
    let rows = client
        .scan(kvorum::client::ScanOptions::all())
        .collect_rows()
        .await
        .expect("scanned");
    assert_eq!(
        rows.iter().map(|row| &row.key[..]).collect::<Vec<_>>(),
        [&b"a"[..], b"etcd/", b"etcd/shared", b"etcd0"]
    );
}
