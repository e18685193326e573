//! The workflows of the Python program, as a function from a history to the next command.
//!
//! ```text
//! parent(n)   a = double(n) -> sleep -> b = child(n + 1) -> double(a + b) -> complete
//! child(n)    signal the parent -> double(n) -> complete
//! ```

use std::collections::BTreeMap;

use kvorum_temporal_workflow::api::command::command::Attributes as Order;
use kvorum_temporal_workflow::api::common::{
    ActivityType, RetryPolicy, WorkflowExecution, WorkflowType,
};
use kvorum_temporal_workflow::api::enums::CommandType;
use kvorum_temporal_workflow::api::history::HistoryEvent;
use kvorum_temporal_workflow::api::history::history_event::Attributes as Event;
use kvorum_temporal_workflow::api::{self, command};
use serde_json::{Value, json};

use super::connection::{QUEUE, decode, encode};

/// The time after which the task of a killed worker is dispatched again.
pub const TASK_TIMEOUT: Option<api::Duration> = Some(api::Duration {
    seconds: 4,
    nanos: 0,
});
const SECOND: Option<api::Duration> = Some(api::Duration {
    seconds: 1,
    nanos: 0,
});

/// The state of a workflow after its history.
#[derive(Default)]
pub struct ReplayedWorkflow {
    id: String,
    input: i64,
    parent: Option<String>,
    /// The results of the finished steps.
    results: Vec<i64>,
    is_waiting: bool,
    signals: BTreeMap<String, i64>,
    pub children: Vec<WorkflowExecution>,
    /// Set when a parent has completed.
    pub output: BTreeMap<String, i64>,
    /// Whether the history has a gap, or an event that the workflow can't have caused.
    pub is_inconsistent: bool,
}

impl ReplayedWorkflow {
    pub fn new(id: &str, events: &[HistoryEvent]) -> Self {
        let mut workflow = Self {
            id: id.to_owned(),
            ..Self::default()
        };
        for (number, event) in (1..).zip(events) {
            match &event.attributes {
                Some(attributes) if event.event_id == number => workflow.apply(attributes),
                _ => workflow.is_inconsistent = true,
            }
        }
        workflow
    }

    fn apply(&mut self, event: &Event) {
        match event {
            Event::WorkflowExecutionStartedEventAttributes(event) => {
                self.input = decode(&event.input);
                self.parent = event
                    .parent_workflow_execution
                    .as_ref()
                    .map(|parent| parent.workflow_id.clone());
            }
            Event::WorkflowExecutionSignaledEventAttributes(event) => {
                *self.signals.entry(event.signal_name.clone()).or_default() += 1;
            }
            Event::ActivityTaskScheduledEventAttributes(_) => {
                self.begin(CommandType::ScheduleActivityTask)
            }
            Event::TimerStartedEventAttributes(_) => self.begin(CommandType::StartTimer),
            Event::StartChildWorkflowExecutionInitiatedEventAttributes(_) => {
                self.begin(CommandType::StartChildWorkflowExecution)
            }
            Event::SignalExternalWorkflowExecutionInitiatedEventAttributes(_) => {
                self.begin(CommandType::SignalExternalWorkflowExecution)
            }
            Event::ChildWorkflowExecutionStartedEventAttributes(event) => {
                self.children.extend(event.workflow_execution.clone())
            }
            Event::ActivityTaskCompletedEventAttributes(event) => {
                self.finish(decode(&event.result))
            }
            Event::ChildWorkflowExecutionCompletedEventAttributes(event) => {
                self.finish(decode(&event.result))
            }
            Event::TimerFiredEventAttributes(_)
            | Event::ExternalWorkflowExecutionSignaledEventAttributes(_) => self.finish(0),
            Event::WorkflowExecutionCompletedEventAttributes(event) => {
                self.begin(CommandType::CompleteWorkflowExecution);
                self.output = decode(&event.result);
            }
            _ => {}
        }
    }

    fn begin(&mut self, kind: CommandType) {
        self.is_inconsistent |= self
            .next_command()
            .is_none_or(|command| command.command_type() != kind);
        self.is_waiting = true;
    }

    fn finish(&mut self, result: i64) {
        self.is_inconsistent |= !std::mem::take(&mut self.is_waiting);
        self.results.push(result);
    }

    /// Returns `None` while a step is in progress.
    pub fn next_command(&self) -> Option<command::Command> {
        let (kind, attributes) = match (&self.parent, &self.results[..]) {
            _ if self.is_waiting => return None,
            (None, []) | (Some(_), [_]) => double(self.input),
            (None, [_]) => sleep(),
            (None, [_, _]) => start_child(format!("{}-child", self.id), self.input + 1),
            (None, [first, _, second]) => double(first + second),
            (None, [.., value]) => {
                let mut output = json!(self.signals);
                output["value"] = json!(value);
                complete(output)
            }
            (Some(parent), []) => signal(parent),
            (Some(_), [.., value]) => complete(json!(value)),
        };
        Some(command::Command {
            command_type: kind.into(),
            attributes: Some(attributes),
            ..Default::default()
        })
    }
}

fn double(number: i64) -> (CommandType, Order) {
    let attributes = command::ScheduleActivityTaskCommandAttributes {
        activity_id: number.to_string(),
        activity_type: Some(ActivityType {
            name: "double".into(),
        }),
        task_queue: api::normal_queue(QUEUE),
        input: encode(number),
        start_to_close_timeout: TASK_TIMEOUT,
        retry_policy: Some(RetryPolicy {
            initial_interval: SECOND,
            maximum_interval: SECOND,
            ..Default::default()
        }),
        ..Default::default()
    };
    (
        CommandType::ScheduleActivityTask,
        Order::ScheduleActivityTaskCommandAttributes(attributes),
    )
}

fn sleep() -> (CommandType, Order) {
    let attributes = command::StartTimerCommandAttributes {
        timer_id: "1".into(),
        start_to_fire_timeout: SECOND,
    };
    (
        CommandType::StartTimer,
        Order::StartTimerCommandAttributes(attributes),
    )
}

fn start_child(workflow_id: String, input: i64) -> (CommandType, Order) {
    let attributes = command::StartChildWorkflowExecutionCommandAttributes {
        workflow_id,
        workflow_type: Some(WorkflowType {
            name: "Child".into(),
        }),
        task_queue: api::normal_queue(QUEUE),
        input: encode(input),
        workflow_task_timeout: TASK_TIMEOUT,
        ..Default::default()
    };
    (
        CommandType::StartChildWorkflowExecution,
        Order::StartChildWorkflowExecutionCommandAttributes(attributes),
    )
}

fn signal(parent: &str) -> (CommandType, Order) {
    let attributes = command::SignalExternalWorkflowExecutionCommandAttributes {
        execution: api::execution(parent, ""),
        signal_name: "reports".into(),
        ..Default::default()
    };
    (
        CommandType::SignalExternalWorkflowExecution,
        Order::SignalExternalWorkflowExecutionCommandAttributes(attributes),
    )
}

fn complete(output: Value) -> (CommandType, Order) {
    let attributes = command::CompleteWorkflowExecutionCommandAttributes {
        result: encode(output),
    };
    (
        CommandType::CompleteWorkflowExecution,
        Order::CompleteWorkflowExecutionCommandAttributes(attributes),
    )
}
