//! The list of all calls of all ports. It is built from the protobuf descriptors and from the tables of HTTP paths.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use kvorum::types::limits::MAX_MESSAGE_BYTES;
use prost_reflect::{DescriptorPool, MethodDescriptor};

use super::MIB;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Port {
    Kvorum,
    Etcd,
    Temporal,
    Http,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Encoding {
    Grpc,
    /// A POST request with a body.
    Json,
    /// A GET request with parameters in the URL.
    Query,
}

#[derive(Clone)]
pub struct Call {
    /// For example `Kv/Put`, `etcd:KV/Put`, `json:KV/Put`, `temporal:ListSchedules` or `GET:/api/v1/keys`.
    pub name: String,
    pub port: Port,
    pub encoding: Encoding,
    pub path: String,
    /// `None` if the call has no protobuf messages.
    pub method: Option<MethodDescriptor>,
}

impl Call {
    /// Returns the size of the largest request that the port accepts.
    pub fn max_request_bytes(&self) -> usize {
        match (self.port, self.encoding) {
            (_, Encoding::Query) => 60_000,
            (Port::Kvorum, _) => MAX_MESSAGE_BYTES,
            (Port::Etcd, Encoding::Grpc) => 3 * MIB / 2,
            (Port::Etcd, _) => 3 * MIB,
            (Port::Temporal, _) => kvorum_temporal_workflow::limits::MAX_REQUEST_BYTES,
            (Port::Http, _) => 4 * MIB,
        }
    }

    /// Returns whether this is a call of Temporal's API that has no handler.
    pub fn is_unimplemented(&self) -> bool {
        self.port == Port::Temporal
            && kvorum_temporal_server::METHODS
                .iter()
                .all(|method| method.path != self.path)
    }
}

/// All calls, by name.
pub static CALLS: LazyLock<BTreeMap<String, Call>> = LazyLock::new(|| {
    let mut calls = BTreeMap::new();
    for call in [kvorum_calls(), etcd_calls(), temporal_calls(), http_calls()].concat() {
        assert!(
            !calls.contains_key(&call.name),
            "two calls have the name {}",
            call.name
        );
        calls.insert(call.name.clone(), call);
    }
    calls
});

pub fn call(name: &str) -> &'static Call {
    CALLS
        .get(name)
        .unwrap_or_else(|| panic!("there is no call {name}"))
}

fn grpc_calls(port: Port, prefix: &str, descriptors: &[u8]) -> Vec<Call> {
    let pool = DescriptorPool::decode(descriptors).expect("descriptors");
    let mut calls = Vec::new();
    for service in pool.services() {
        calls.extend(service.methods().map(|method| Call {
            name: format!("{prefix}{}/{}", service.name(), method.name()),
            port,
            encoding: Encoding::Grpc,
            path: format!("/{}/{}", service.full_name(), method.name()),
            method: Some(method),
        }));
    }
    calls
}

fn kvorum_calls() -> Vec<Call> {
    let health = tonic_health::pb::FILE_DESCRIPTOR_SET;
    let reflection = tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET;
    [kvorum_protocol::DESCRIPTORS, health, reflection]
        .map(|set| grpc_calls(Port::Kvorum, "", set))
        .concat()
}

fn etcd_calls() -> Vec<Call> {
    let mut calls = grpc_calls(Port::Etcd, "etcd:", kvorum_etcd::pb::DESCRIPTORS);
    for method in kvorum_etcd::METHODS {
        let grpc = calls
            .iter()
            .find(|call| call.path == method.grpc_path)
            .expect("a descriptor")
            .clone();
        // Further paths are aliases.
        if let Some(path) = method.json_paths.first() {
            let name = grpc.name.replace("etcd:", "json:");
            let path = format!("/v3{path}");
            calls.push(Call {
                name,
                path,
                encoding: Encoding::Json,
                ..grpc
            });
        }
    }
    calls.extend(
        ["/version", "/health", "/livez", "/readyz", "/metrics"]
            .map(|path| http_call(Port::Etcd, "etcd", path)),
    );
    calls
}

fn temporal_calls() -> Vec<Call> {
    let mut calls = grpc_calls(
        Port::Temporal,
        "temporal:",
        kvorum_temporal_server::api::DESCRIPTORS,
    );
    for call in &mut calls {
        call.name = call.name.replace(":WorkflowService/", ":");
    }
    for method in kvorum_temporal_server::METHODS {
        assert!(
            calls.iter().any(|call| call.path == method.path),
            "{} has no descriptor",
            method.path
        );
    }
    calls
}

fn http_calls() -> Vec<Call> {
    let endpoints = kvorum_console::endpoint_rules(kvorum_server::FEATURES)
        .into_iter()
        .map(|(endpoint, _)| {
            let (verb, path) = endpoint.split_once(' ').expect("a method and a path");
            http_call(Port::Http, verb, path)
        });
    // All other static files have the same handler as `/`.
    let pages = kvorum_server::http::paths().into_iter().chain(["/"]);
    endpoints
        .chain(pages.map(|path| http_call(Port::Http, "GET", path)))
        .collect()
}

fn http_call(port: Port, prefix: &str, path: &str) -> Call {
    let encoding = if prefix == "POST" {
        Encoding::Json
    } else {
        Encoding::Query
    };
    Call {
        name: format!("{prefix}:{path}"),
        port,
        encoding,
        path: path.to_owned(),
        method: None,
    }
}
