//! Runs the cases in the directory `cases`. Each line has a verb, a call, options, and a template of the request:
//!
//! ```text
//! prepare Kv/Put, copies 15 | key:big/@ value:<1M*x>
//! attack Kv/GetMany, may fail: several calls | keys*10000:big/00001
//! ```
//!
//! A line that begins with a space continues the previous line. `template.rs` describes the templates.
//!
//! `prepare` creates data, and all of its requests must succeed. `attack` has three steps:
//!
//! 1. It sends the request once, and reads the reply. The request must succeed, which shows that the case is valid.
//! 2. It sends many copies at once, and doesn't read the replies.
//! 3. In the first attack on a call, it sends the requests that `shapes.rs` builds from the descriptor.
//!
//! | Option | Meaning |
//! | --- | --- |
//! | `copies N` | the number of requests. By default, an attack sends enough for replies that exceed the node's memory |
//! | `messages N` | each stream contains the request N times |
//! | `as USER` | the user who sends the requests. By default, this is an administrator |
//! | `waits` | the call may wait for an event, so the test cancels it |
//! | `may fail: TEXT` | the single request may also be refused with an error that contains the text |
//! | `fails: TEXT` | the single request must be refused with such an error |
//! | `keep NAME PATH` | stores a field of the reply in a variable. If the field is empty, the request is repeated |

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt, stream};
use prost_reflect::{DynamicMessage, Value};
use tokio::time::{Instant, sleep, timeout};

use super::MIB;
use super::calls::{CALLS, Call, Port, call};
use super::connection::{Connection, Failure, HostileRequest, messages, session_failure};
use super::shapes::Shapes;
use super::target::{ATTACKER, Target};
use super::template::{Scope, Variables};
use crate::support::TIMEOUT;

/// By default, the replies of an attack have this total size, unless that needs more than [`MAX_COPIES`] requests.
const REPLIES_BYTES: usize = 640 * MIB;
const MAX_COPIES: usize = 400;
/// The default number of copies if the replies are too small to matter.
const FEW_COPIES: usize = 16;
/// By default, the requests of an attack have at most this total size.
const REQUESTS_BYTES: usize = 40 * MIB;
/// A stream is read up to this size.
const MAX_READ_BYTES: usize = 32 * MIB;
/// The time after which a single request of a call that waits is cancelled.
const WAIT: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub struct Case {
    pub is_attack: bool,
    pub call: &'static Call,
    pub template: String,
    copies: Option<usize>,
    messages: usize,
    user: String,
    waits: bool,
    /// A part of the error with which the request may fail, and whether it must fail.
    error: Option<(String, bool)>,
    /// The name of a variable, and the path to a field of the reply.
    keep: Option<(String, String)>,
}

impl Case {
    fn parse(line: &str) -> Self {
        let (head, template) = line.split_once('|').unwrap_or((line, ""));
        let mut options = head.trim().split(", ");
        let (verb, name) = options
            .next()
            .and_then(|first| first.split_once(' '))
            .expect("a verb and a call");
        assert!(
            verb == "attack" || verb == "prepare",
            "unknown verb in {line}"
        );
        let mut case = Self {
            is_attack: verb == "attack",
            call: call(name),
            template: template.trim().to_owned(),
            copies: None,
            messages: 1,
            user: ATTACKER.to_owned(),
            waits: false,
            error: None,
            keep: None,
        };
        for option in options {
            match option.split(' ').collect::<Vec<_>>()[..] {
                ["copies", count] => case.copies = Some(count.parse().expect("a number")),
                ["messages", count] => case.messages = count.parse().expect("a number"),
                ["as", user] => case.user = user.to_owned(),
                ["waits"] => case.waits = true,
                ["may", "fail:", ref text @ ..] => case.error = Some((text.join(" "), false)),
                ["fails:", ref text @ ..] => case.error = Some((text.join(" "), true)),
                ["keep", name, path] => case.keep = Some((name.to_owned(), path.to_owned())),
                _ => panic!("unknown option {option:?} in {line}"),
            }
        }
        case
    }

    /// Turns an attack on etcd's gRPC API into the same attack on its JSON API, if that has the call.
    pub fn over_json(self) -> Option<Self> {
        match self.call.name.strip_prefix("etcd:") {
            Some(name) if self.is_attack => Some(Self {
                call: CALLS.get(&format!("json:{name}"))?,
                ..self
            }),
            _ => Some(self),
        }
    }

    fn description(&self) -> String {
        format!(
            "{} | {}",
            self.call.name,
            self.template.chars().take(70).collect::<String>()
        )
    }

    fn allows(&self, failure: &Failure) -> bool {
        self.error
            .as_ref()
            .is_some_and(|(text, _)| failure.contains(text))
    }
}

pub fn parse(script: &str) -> Vec<Case> {
    let joined = script.replace("\n ", " ");
    joined
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(Case::parse)
        .collect()
}

/// Returns the cases in some files of the directory `cases`.
pub fn load(files: &[&str]) -> Vec<Case> {
    let path = |file| format!("tests/cluster/hostile/cases/{file}.txt");
    files
        .iter()
        .flat_map(|file| parse(&std::fs::read_to_string(path(file)).expect("the file exists")))
        .collect()
}

/// Runs cases against a target.
pub struct Attacker {
    pub target: Target,
    pub variables: Variables,
    shapes: Shapes,
    /// The calls whose shapes have been sent.
    attacked: BTreeSet<&'static str>,
}

impl Attacker {
    pub async fn start(nodes: usize) -> Self {
        let target = Target::start(nodes).await;
        Self {
            target,
            variables: Variables::new(),
            shapes: Shapes::default(),
            attacked: BTreeSet::new(),
        }
    }

    /// Runs the lines of a script, without shapes.
    pub async fn run(&mut self, script: &str) {
        for case in parse(script) {
            self.run_case(&case).await;
        }
    }

    pub async fn run_with_shapes(&mut self, cases: Vec<Case>) {
        for case in cases {
            self.run_case(&case).await;
            if case.is_attack && self.attacked.insert(&case.call.name) {
                self.send_shapes(&case).await;
            }
        }
    }

    async fn run_case(&mut self, case: &Case) {
        let began = Instant::now();
        let what = case.description();
        let summary = if case.is_attack {
            self.attack(case).await
        } else {
            self.prepare(case).await
        };
        let used_mib = self.target.check(&what);
        self.print_costs(began, used_mib, &format!("{what}: {summary}"));
    }

    fn print_costs(&self, began: Instant, used_mib: u64, what: &str) {
        let elapsed_ms = began.elapsed().as_millis();
        let put_ms = self.target.take_max_put_latency().as_millis();
        let threads = self.target.threads();
        println!(
            "{elapsed_ms:>6} ms {used_mib:>4} MiB {threads:>3} threads, slowest put {put_ms:>5} ms: {what}"
        );
    }

    /// Returns `count` requests, whose numbers begin at `first`.
    fn requests(&self, case: &Case, first: usize, count: usize) -> Vec<HostileRequest> {
        let build = |number| {
            let scope = Scope::new(&self.variables, number);
            let request = HostileRequest::from_template(case.call, &case.template, &scope)
                .repeated(case.messages);
            if case.waits {
                request.left_open()
            } else {
                request
            }
        };
        if case.template.contains('@') {
            (first..first + count).map(build).collect()
        } else {
            vec![build(first); count]
        }
    }

    async fn prepare(&mut self, case: &Case) -> String {
        let connection = self.target.connect(case.call.port, &case.user, None).await;
        let count = case.copies.unwrap_or(1);
        let size_bytes = self.requests(case, 1, 1)[0].size_bytes();
        let send =
            async |number| send_alone(&connection, case, &self.requests(case, number, 1)[0]).await;
        let at_once = (8 * MIB / size_bytes.max(1)).clamp(1, 32);
        let results: Vec<_> = stream::iter(1..=count)
            .map(send)
            .buffer_unordered(at_once)
            .collect()
            .await;
        for result in results {
            self.check_result(case, result);
        }
        "prepared".to_owned()
    }

    async fn attack(&mut self, case: &Case) -> String {
        let what = case.description();
        let request = self.requests(case, 1, 1).remove(0);
        let result = send_alone(
            &self.target.connect(case.call.port, &case.user, None).await,
            case,
            &request,
        )
        .await;
        let single = result.as_ref().map(Vec::len).map_err(Failure::clone);
        self.check_result(case, result);
        let copies = case.copies.unwrap_or_else(|| {
            let for_replies = REPLIES_BYTES / single.clone().unwrap_or_default().max(1);
            // The HTTP port accepts only a few connections.
            let max_copies = if case.call.port == Port::Http {
                MAX_COPIES / 2
            } else {
                MAX_COPIES
            };
            let wanted = if for_replies > 4 * MAX_COPIES {
                FEW_COPIES
            } else {
                for_replies.min(max_copies)
            };
            wanted
                .min(REQUESTS_BYTES / request.size_bytes().max(1))
                .max(2)
        });
        let flood = self
            .target
            .flood(&case.user, self.requests(case, 2, copies))
            .await;
        let outcomes = if case.waits {
            self.target.cancel(&what, flood)
        } else {
            self.target.drain(&what, flood).await
        };
        format!("alone {single:?}, {copies} at once {outcomes:?}")
    }

    /// Checks the result of a single request against the options of its case.
    fn check_result(&mut self, case: &Case, result: Result<Vec<u8>, Failure>) {
        match (result, &case.error, &case.keep) {
            (Ok(_), Some((text, true)), _) => self.target.report(
                &case.description(),
                &format!("the request should fail with {text:?}"),
            ),
            (Ok(reply), _, Some((name, path))) => {
                let value = reply_field(case.call, &reply, path);
                if value.is_empty() {
                    self.target
                        .report(&case.description(), &format!("the reply has no {path}"));
                }
                self.variables.insert(name.clone(), value);
            }
            (Err(failure), ..) if !case.allows(&failure) => self
                .target
                .report(&case.description(), &format!("{failure:?}")),
            _ => {}
        }
    }

    async fn send_shapes(&mut self, case: &Case) {
        let Some(method) = &case.call.method else {
            return;
        };
        let base = Scope::new(&self.variables, 0)
            .without_repetitions()
            .message(&method.input(), &case.template);
        let began = Instant::now();
        let shapes = self.shapes.of(case.call, &Bytes::from(base));
        let mut used_mib = 0;
        for shape in &shapes {
            // Each shape has its own connection, because a node closes a connection on which too many calls are reset.
            let connection = self.target.connect(case.call.port, &case.user, None).await;
            let what = format!("{} | {}", case.call.name, shape.description);
            for result in
                join_all((0..shape.copies).map(|_| exchange(&connection, case, &shape.request, 1)))
                    .await
            {
                self.target.outcome(&what, result.map(drop));
            }
            used_mib = used_mib.max(self.target.check(&what));
        }
        if !shapes.is_empty() {
            self.print_costs(
                began,
                used_mib,
                &format!("{}: {} shapes", case.call.name, shapes.len()),
            );
        }
    }
}

/// Sends a request, and reads the reply up to `max_bytes`.
async fn exchange(
    connection: &Connection,
    case: &Case,
    request: &HostileRequest,
    max_bytes: usize,
) -> Result<Vec<u8>, Failure> {
    let mut data = Vec::new();
    let read = async {
        connection
            .send(request)
            .await?
            .read(&mut data, max_bytes)
            .await
    };
    let may_wait = case.waits && !case.error.as_ref().is_some_and(|(_, must_fail)| *must_fail);
    match timeout(if may_wait { WAIT } else { TIMEOUT }, read).await {
        Ok(result) => result?,
        Err(_) if may_wait => {}
        Err(_) => return Err(Failure::Broken("the node doesn't reply".to_owned())),
    }
    Ok(data)
}

/// Sends a request, and reads the reply. Follows the advice to retry, because the node may still be busy with the
/// previous attack.
async fn send_alone(
    connection: &Connection,
    case: &Case,
    request: &HostileRequest,
) -> Result<Vec<u8>, Failure> {
    let give_up_at = Instant::now() + TIMEOUT / 4;
    loop {
        let mut result = exchange(connection, case, request, MAX_READ_BYTES).await;
        if case.call.name == "Kv/Session" {
            result = result.and_then(|reply| session_failure(&reply).map_or(Ok(reply), Err));
        }
        let should_retry = match (&result, &case.keep) {
            (Ok(reply), Some((_, path))) => reply_field(case.call, reply, path).is_empty(),
            (Ok(_), None) => false,
            (Err(failure), _) => failure.is_temporary() && !case.allows(failure),
        };
        if !should_retry || Instant::now() > give_up_at {
            return result;
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Returns a field of the first message of a reply, or nothing if the field is not set. In lists, the path continues
/// with the first element.
fn reply_field(call: &Call, reply: &[u8], path: &str) -> Vec<u8> {
    let output = call.method.as_ref().expect("a gRPC call").output();
    let message =
        DynamicMessage::decode(output, messages(reply).first().copied().unwrap_or_default());
    let mut value = Value::Message(message.expect("a valid reply"));
    for name in path.split('.') {
        let message = value
            .as_message()
            .filter(|message| message.has_field_by_name(name));
        value = match message
            .and_then(|message| message.get_field_by_name(name))
            .map(|field| field.into_owned())
        {
            Some(Value::List(mut elements)) => elements.remove(0),
            Some(field) => field,
            None => return Vec::new(),
        };
    }
    match value {
        Value::Bytes(bytes) => bytes.into(),
        Value::String(text) => text.into(),
        Value::U64(number) => number.to_string().into(),
        Value::I64(number) => number.to_string().into(),
        other => panic!("a variable can't store {other:?}"),
    }
}
