//! Finds the call for an HTTP request. `scripts/lib/generate/temporal-routes` generates `routes.txt`.

use std::sync::LazyLock;

use percent_encoding::percent_decode_str;
use prost_reflect::{DescriptorPool, MessageDescriptor, MethodDescriptor};
use tonic::Status;

use kvorum_temporal_workflow::api::DESCRIPTORS;

pub const PAYLOAD: &str = "temporal.api.common.v1.Payload";
pub const PAYLOADS: &str = "temporal.api.common.v1.Payloads";
/// In the shorthand for a payload with the encoding `json/protobuf`, this field names the type.
pub const MESSAGE_TYPE: &str = "_protoMessageType";

static POOL: LazyLock<Option<DescriptorPool>> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).ok());

pub static ROUTES: LazyLock<Vec<JsonRoute>> = LazyLock::new(|| {
    let route = |line: &'static str| {
        let [verb, path, grpc_path] = line.split(' ').collect::<Vec<_>>().try_into().ok()?;
        Some(JsonRoute {
            verb,
            segments: path.split('/').collect(),
            grpc_path,
        })
    };
    include_str!("routes.txt")
        .lines()
        .filter_map(route)
        .collect()
});

/// The names of fields, such as `execution.workflow_id`, and their values.
pub type UrlParameters = Vec<(String, String)>;

pub struct JsonRoute {
    /// With `POST`, the body is the request. Otherwise, the query of the URL has its fields.
    pub verb: &'static str,
    /// A segment in braces is the name of a field.
    pub segments: Vec<&'static str>,
    pub grpc_path: &'static str,
}

impl JsonRoute {
    pub fn find(verb: &str, path: &str) -> Result<&'static Self, Status> {
        let length = path.split('/').count();
        let fits = |route: &&Self| {
            let mut pairs = route.segments.iter().zip(path.split('/'));
            route.segments.len() == length
                && pairs.all(|(own, given)| own.starts_with('{') || *own == given)
        };
        let mut routes = ROUTES.iter().filter(fits).peekable();
        if routes.peek().is_none() {
            return Err(Status::not_found("Not Found"));
        }
        routes
            .find(|route| route.verb == verb)
            .ok_or_else(|| Status::unimplemented("Method Not Allowed"))
    }

    /// Returns the fields that a URL sets. Those of the path come last, and so take precedence.
    pub fn parameters(&self, path: &str, query: &str) -> Result<UrlParameters, Status> {
        let query = if self.verb == "POST" { "" } else { query };
        let mut parameters: UrlParameters = form_urlencoded::parse(query.as_bytes())
            .into_owned()
            .collect();
        for (name, value) in self.segments.iter().zip(path.split('/')) {
            if !name.starts_with('{') {
                continue;
            }
            let value = percent_decode_str(value).decode_utf8();
            let value = value.map_err(|_| {
                Status::invalid_argument(format!("{name} in the path is not valid UTF-8"))
            })?;
            parameters.push((name.trim_matches(['{', '}']).to_owned(), value.into_owned()));
        }
        Ok(parameters)
    }

    pub fn method(&self) -> Result<MethodDescriptor, Status> {
        method_at(self.grpc_path).ok_or_else(|| {
            Status::internal(format!("{} has no descriptor: report this", self.grpc_path))
        })
    }
}

/// Finds the method for a path of the form `/SERVICE/NAME`.
fn method_at(grpc_path: &str) -> Option<MethodDescriptor> {
    let (service, name) = grpc_path[1..].split_once('/')?;
    POOL.as_ref()?
        .get_service_by_name(service)?
        .methods()
        .find(|method| method.name() == name)
}

pub fn message_type(full_name: &str) -> Option<MessageDescriptor> {
    POOL.as_ref()?.get_message_by_name(full_name)
}
