//! Nexus operations: who may complete them, lost requests, and resets.

use super::world::{WorkflowWorld, answer, finish, start_request, token};
use crate::api::command::ScheduleNexusOperationCommandAttributes;
use crate::api::common::{Callback, callback};
use crate::api::enums::WorkflowIdConflictPolicy;
use crate::api::nexus::request::Variant;
use crate::api::service::{StartWorkflowExecutionRequest, UpdateWorkflowExecutionRequest};
use crate::api::{update, workflow::OnConflictOptions};
use crate::machine::WorkflowTaskId;
use crate::nexus::answer::NexusAnswer;
use crate::nexus::operation::{ENDPOINT_ID_HEADER, NexusMessage, NexusTarget};
use crate::token::WorkerToken;
use crate::tuning::NEXUS_REQUEST_TIMEOUT_MS;
use crate::{ApiCode, ApiResult};

/// Returns a workflow whose event 5 has scheduled an operation.
fn caller() -> WorkflowWorld {
    let mut world = WorkflowWorld::started("caller");
    let nexus_header = [(ENDPOINT_ID_HEADER.to_owned(), "id".to_owned())].into();
    world.run_task(vec![
        ScheduleNexusOperationCommandAttributes {
            nexus_header,
            ..Default::default()
        }
        .into(),
    ]);
    world
}

fn resolve(caller: &mut WorkflowWorld, namespace: &str) {
    let key = *caller.workflow.outbox().last().expect("a lookup").0;
    let target = NexusTarget {
        namespace: namespace.to_owned(),
        queue: "queue".to_owned(),
    };
    let confirmed = caller.apply(|it| {
        it.confirm_endpoint(key, Ok(&target));
        Ok(())
    });
    confirmed.expect("can't fail");
}

/// Gives the request to a handler in the namespace `shop`.
fn dispatch(caller: &mut WorkflowWorld) -> (WorkerToken, Vec<Callback>) {
    resolve(caller, "shop");
    let task = caller
        .apply(|it| Ok(it.start_nexus_task(5)))
        .expect("can't fail")
        .expect("ready");
    let Some(Variant::StartOperation(start)) = task.request.and_then(|it| it.variant) else {
        panic!("not a start")
    };
    let nexus = callback::Nexus {
        url: start.callback,
        header: start.callback_header,
    };
    (
        token(&task.task_token),
        vec![Callback {
            variant: Some(callback::Variant::Nexus(nexus)),
            links: Vec::new(),
        }],
    )
}

fn accept(caller: &mut WorkflowWorld, token: &WorkerToken, namespace: &str) -> ApiResult<()> {
    caller.apply(|it| {
        it.answer_nexus_task(
            token,
            namespace,
            NexusAnswer::Started("t".to_owned(), Vec::new()),
        )
    })
}

fn attaching(completion_callbacks: Vec<Callback>) -> StartWorkflowExecutionRequest {
    let options = OnConflictOptions {
        attach_request_id: true,
        attach_completion_callbacks: true,
        attach_links: true,
    };
    StartWorkflowExecutionRequest {
        request_id: "attach".to_owned(),
        workflow_id_conflict_policy: WorkflowIdConflictPolicy::UseExisting.into(),
        on_conflict_options: Some(options),
        completion_callbacks,
        ..start_request()
    }
}

fn finished_handler(callbacks: Vec<Callback>) -> WorkflowWorld {
    let mut handler = WorkflowWorld::new("handler");
    handler
        .apply(|it| it.start(&attaching(callbacks), None))
        .expect("started");
    handler.run_task(vec![finish()]);
    handler
}

/// Delivers the only callback of `handler`, as if this workflow were in `namespace`.
fn call_back(
    handler: &WorkflowWorld,
    namespace: &str,
    caller: &mut WorkflowWorld,
) -> Result<(), ApiCode> {
    let messages = Vec::from_iter(handler.workflow.outbox().filter_map(|(_, it)| it.nexus()));
    let [NexusMessage::Callbacks { outcome, receivers }] = messages[..] else {
        panic!("{messages:?}")
    };
    assert_eq!(receivers.len(), 1);
    caller
        .apply(|it| it.receive_callback(namespace, &receivers[0], outcome.clone()))
        .map_err(|error| error.code)
}

#[test]
fn only_the_namespace_of_the_handler_can_answer_and_call_back() {
    let mut caller = caller();
    let (token, callbacks) = dispatch(&mut caller);
    let handler = finished_handler(callbacks);
    for namespace in ["other", "default", ""] {
        assert!(accept(&mut caller, &token, namespace).is_err());
        assert_eq!(
            call_back(&handler, namespace, &mut caller),
            Err(ApiCode::NotFound)
        );
    }

    for expected in [Ok(()), Err(ApiCode::NotFound)] {
        assert_eq!(call_back(&handler, "shop", &mut caller), expected);
    }
    assert_eq!(
        caller.events_from(6),
        "NexusOperationStarted NexusOperationCompleted TaskScheduled"
    );
}

#[test]
fn lost_and_waiting_requests_follow_a_changed_endpoint() {
    let mut caller = caller();
    let (lost, _) = dispatch(&mut caller);
    caller.pass(NEXUS_REQUEST_TIMEOUT_MS);
    caller.pass(1_000);
    resolve(&mut caller, "unserved");
    assert_eq!(
        caller
            .workflow
            .ready(WorkflowTaskId::Nexus(5))
            .map(|it| it.namespace),
        Some("unserved")
    );
    caller.pass(NEXUS_REQUEST_TIMEOUT_MS);
    let (current, _) = dispatch(&mut caller);
    assert!(accept(&mut caller, &lost, "shop").is_err());
    accept(&mut caller, &current, "shop").expect("the current attempt");
}

#[test]
fn a_callback_directly_after_a_reset_of_the_caller_is_retried() {
    let mut caller = caller();
    let (token, callbacks) = dispatch(&mut caller);
    accept(&mut caller, &token, "shop").expect("running");
    caller.run_task(Vec::new());
    caller.reset(9).expect("valid");
    let handler = finished_handler(callbacks);
    assert_eq!(
        call_back(&handler, "shop", &mut caller),
        Err(ApiCode::Unavailable)
    );
    resolve(&mut caller, "shop");
    assert_eq!(
        caller.workflow.ready(WorkflowTaskId::Nexus(5)),
        None,
        "the operation doesn't start again"
    );
    assert_eq!(call_back(&handler, "shop", &mut caller), Ok(()));
}

#[test]
fn an_attached_callback_survives_a_reset_and_a_repeated_request() {
    let mut caller = caller();
    let mut handler = WorkflowWorld::started("handler");
    let request = attaching(dispatch(&mut caller).1);
    handler.run_task(Vec::new());
    handler
        .apply(|it| it.start(&request, None))
        .expect("attached");
    handler.reset(4).expect("valid");
    handler.run_task(vec![finish()]);
    assert!(
        !handler
            .apply(|it| it.start(&request, None))
            .expect("repeated")
            .started
    );
    assert_eq!(call_back(&handler, "shop", &mut caller), Ok(()));
}

#[test]
fn an_operation_fails_if_the_workflow_closes_before_its_update_completes() {
    let mut caller = caller();
    let mut handler = WorkflowWorld::started("handler");
    let meta = Some(update::Meta {
        update_id: "u".to_owned(),
        ..Default::default()
    });
    let request = Some(update::Request {
        meta,
        completion_callbacks: dispatch(&mut caller).1,
        ..Default::default()
    });
    let request = UpdateWorkflowExecutionRequest {
        request,
        ..Default::default()
    };
    handler
        .apply(|it| it.admit_update(&request))
        .expect("admitted");
    let task = handler.take_task().expect("ready");
    let accepted = answer("u", &update::Acceptance::default());
    handler
        .complete(&task.task_token, vec![finish()], vec![accepted])
        .expect("a token")
        .expect("valid");
    assert_eq!(call_back(&handler, "shop", &mut caller), Ok(()));
    assert_eq!(caller.events_from(7), "NexusOperationFailed TaskScheduled");
}
