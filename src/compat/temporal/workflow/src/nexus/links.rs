//! Links between executions. Events contain them as messages, and Nexus requests as URLs:
//!
//! ```text
//! temporal:///namespaces/shop/workflows/order-1/RUN/history?eventID=5&eventType=NexusOperationScheduled&referenceType=EventReference
//! ```

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use crate::api::common::Link;
use crate::api::common::link::workflow_event::{EventReference, Reference, RequestIdReference};
use crate::api::common::link::{self, Variant};
use crate::api::enums::EventType;
use crate::api::nexus;
use crate::keys::{ExecutionKind, ObjectName};
use crate::limits::{MAX_LINK_BYTES, MAX_LINKS};

const URL_PREFIX: &str = "temporal:///namespaces/";
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// Standalone executions have no visible history, so their links ignore `reference`.
fn link_to(name: &ObjectName, run_id: &str, reference: Reference) -> Link {
    let namespace = name.namespace.clone();
    let id = name.public_id().to_owned();
    let run_id = run_id.to_owned();
    let variant = match name.kind() {
        ExecutionKind::Workflow => Variant::WorkflowEvent(link::WorkflowEvent {
            namespace,
            workflow_id: id,
            run_id,
            reference: Some(reference),
        }),
        ExecutionKind::Activity => Variant::Activity(link::Activity {
            namespace,
            activity_id: id,
            run_id,
        }),
        ExecutionKind::NexusOperation => Variant::NexusOperation(link::NexusOperation {
            namespace,
            operation_id: id,
            run_id,
        }),
    };
    Link {
        variant: Some(variant),
    }
}

pub fn event_link(name: &ObjectName, run_id: &str, event_id: i64, kind: EventType) -> Link {
    link_to(
        name,
        run_id,
        Reference::EventRef(EventReference {
            event_id,
            event_type: kind.into(),
        }),
    )
}

/// Returns a link to the event that a request has caused. The event may be buffered, and have no id yet.
pub fn request_link(name: &ObjectName, run_id: &str, request_id: &str, kind: EventType) -> Link {
    let reference = RequestIdReference {
        request_id: request_id.to_owned(),
        event_type: kind.into(),
    };
    link_to(name, run_id, Reference::RequestIdRef(reference))
}

/// Returns the link for a rejected update, which has no event.
pub fn rejection_link(name: &ObjectName, run_id: &str) -> Link {
    let run = link::Workflow {
        namespace: name.namespace.clone(),
        workflow_id: name.id.clone(),
        run_id: run_id.to_owned(),
        reason: "Update rejected".to_owned(),
    };
    Link {
        variant: Some(Variant::Workflow(run)),
    }
}

pub fn namespace_of(link: &Link) -> Option<&str> {
    match link.variant.as_ref()? {
        Variant::WorkflowEvent(it) => Some(&it.namespace),
        Variant::Activity(it) => Some(&it.namespace),
        _ => None,
    }
}

/// Returns the link with which a handler refers to its caller.
pub fn caller_url(caller: &ObjectName, run_id: &str, scheduled_id: i64) -> nexus::Link {
    let [namespace, id] =
        [&*caller.namespace, caller.public_id()].map(|part| utf8_percent_encode(part, ESCAPED));
    let (kind, path) = if caller.kind() == ExecutionKind::Workflow {
        let query = "eventType=NexusOperationScheduled&referenceType=EventReference";
        (
            "WorkflowEvent",
            format!("workflows/{id}/{run_id}/history?eventID={scheduled_id}&{query}"),
        )
    } else {
        (
            "NexusOperation",
            format!("nexus-operations/{id}/{run_id}/details"),
        )
    };
    nexus::Link {
        url: format!("{URL_PREFIX}{namespace}/{path}"),
        r#type: format!("temporal.api.common.v1.Link.{kind}"),
    }
}

/// Converts a handler's links. Skips those that are too large or don't refer to an execution.
pub fn from_urls(links: &[nexus::Link]) -> Vec<Link> {
    let urls = links
        .iter()
        .map(|link| &*link.url)
        .filter(|url| url.len() <= MAX_LINK_BYTES);
    urls.filter_map(parse).take(MAX_LINKS).collect()
}

fn unescape(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

fn parameter(query: &str, name: &str) -> String {
    let value = query
        .split('&')
        .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    unescape(&value.unwrap_or_default().replace('+', " "))
}

fn parse(url: &str) -> Option<Link> {
    let rest = url.strip_prefix(URL_PREFIX)?;
    let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
    let mut parts = path.split('/').map(unescape);
    let namespace = parts.next()?;
    let kind = parts.next()?;
    let id = parts.next()?;
    let run_id = parts.next()?;
    let variant = match (&*kind, parts.next().as_deref()) {
        ("workflows", Some("history")) => {
            let reference = Some(parse_reference(query)?);
            Variant::WorkflowEvent(link::WorkflowEvent {
                namespace,
                workflow_id: id,
                run_id,
                reference,
            })
        }
        ("workflows", None) => {
            let reason = parameter(query, "reason");
            Variant::Workflow(link::Workflow {
                namespace,
                workflow_id: id,
                run_id,
                reason,
            })
        }
        ("activities", Some("details")) => Variant::Activity(link::Activity {
            namespace,
            activity_id: id,
            run_id,
        }),
        ("nexus-operations", Some("details")) => Variant::NexusOperation(link::NexusOperation {
            namespace,
            operation_id: id,
            run_id,
        }),
        _ => return None,
    };
    Some(Link {
        variant: Some(variant),
    })
}

fn parse_reference(query: &str) -> Option<Reference> {
    // SDKs write either `EVENT_TYPE_TIMER_FIRED` or `TimerFired`.
    let name = parameter(query, "eventType");
    let mut long_name = "EVENT_TYPE".to_owned();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() {
            long_name.push('_');
        }
        long_name.push(letter.to_ascii_uppercase());
    }

    let event_type = EventType::from_str_name(&name)
        .or(EventType::from_str_name(&long_name))?
        .into();
    match &*parameter(query, "referenceType") {
        "EventReference" => {
            let event_id = parameter(query, "eventID").parse().unwrap_or(0);
            Some(Reference::EventRef(EventReference {
                event_id,
                event_type,
            }))
        }
        "RequestIdReference" => {
            let request_id = parameter(query, "requestID");
            Some(Reference::RequestIdRef(RequestIdReference {
                request_id,
                event_type,
            }))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_keeps_all_characters_of_an_id() {
        for kind in [ExecutionKind::Workflow, ExecutionKind::NexusOperation] {
            let caller = ObjectName::new("a b", &kind.stored_id("/?&+%2F ä#"));
            let expected = event_link(&caller, "run", 5, EventType::NexusOperationScheduled);
            assert_eq!(
                from_urls(&[caller_url(&caller, "run", 5), nexus::Link::default()]),
                [expected]
            );
        }
    }
}
