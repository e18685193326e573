//! A workflow together with its stored rows. After each transition, it checks that both agree.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;

use crate::api::command::{self, Command, command::Attributes};
use crate::api::common::{ActivityType, WorkflowType};
use crate::api::history::{History, HistoryEvent};
use crate::api::service::{self as rpc, PollWorkflowTaskQueueResponse};
use crate::api::{normal_queue, pack, protocol, update};
use crate::keys::WORKFLOW_LISTING;
use crate::machine::{TaskCompletion, Workflow, WorkflowHead, WorkflowTransition, head_keys};
use crate::observation::MetricEvent;
use crate::time::duration;
use crate::token::WorkerToken;
use crate::{ApiResult, ObjectName};
use kvorum_types::TxnWrite;

pub struct WorkflowWorld {
    pub workflow: Workflow,
    pub rows: BTreeMap<Bytes, Bytes>,
    pub now_ms: u64,
    /// What the successful transitions have reported for the metrics.
    pub metric_events: Vec<MetricEvent>,
    seed: u128,
}

impl WorkflowWorld {
    pub fn new(id: &str) -> Self {
        let seed = id
            .bytes()
            .fold(0, |seed, byte| seed * 256 + u128::from(byte))
            << 64;
        Self {
            workflow: Workflow::new(ObjectName::new("default", id)),
            rows: BTreeMap::new(),
            now_ms: 1_000_000,
            metric_events: Vec::new(),
            seed,
        }
    }

    /// Returns a world whose workflow has just been started.
    pub fn started(id: &str) -> Self {
        let mut world = Self::new(id);
        world
            .apply(|it| it.start(&start_request(), None))
            .expect("started");
        world
    }

    pub fn apply<T>(
        &mut self,
        operation: impl FnOnce(&mut WorkflowTransition<'_>) -> ApiResult<T>,
    ) -> ApiResult<T> {
        self.seed += 1;
        let mut transition = self.workflow.begin(self.now_ms, self.seed);
        let result = operation(&mut transition);
        let writes = if result.is_ok() {
            transition.enforce_limits();
            let change = transition.finish();
            let events = change.observations.iter().map(|(_, event)| *event);
            self.metric_events.extend(events);
            change.writes
        } else {
            drop(transition);
            Vec::new()
        };
        let keys: std::collections::BTreeSet<_> = writes.iter().map(TxnWrite::key).collect();
        assert_eq!(
            keys.len(),
            writes.len(),
            "a transaction can write a key only once"
        );
        for write in writes {
            match write {
                TxnWrite::Put { key, value, .. } => drop(self.rows.insert(key, value)),
                other => assert!(
                    self.rows.remove(other.key()).is_some() || other.key()[2] == WORKFLOW_LISTING,
                    "deletes a missing row"
                ),
            }
        }

        let loaded = self.load();
        assert!(
            loaded == self.workflow || self.rows.is_empty(),
            "stored: {loaded:?}\nin memory: {:?}",
            self.workflow
        );
        result
    }

    fn load(&self) -> Workflow {
        let mut workflow = Workflow::new(self.workflow.name.clone());
        let heads: Vec<_> = head_keys(&workflow.name)
            .iter()
            .filter_map(|key| self.rows.get(key))
            .collect();
        assert!(heads.len() <= 1, "the workflow is both open and closed");
        workflow.head = heads
            .first()
            .map(|head| WorkflowHead::decode(head).expect("a head"))
            .unwrap_or_default();
        let range = workflow.parts_range();
        for (key, value) in self.rows.iter().filter(|(key, _)| range.contains(key)) {
            workflow.load_part(key, value).expect("a part");
        }
        workflow
    }

    pub fn history_of(&self, run_id: &str) -> Vec<HistoryEvent> {
        let range = self.workflow.name.history_range(run_id, 1);
        let rows = self.rows.iter().filter(|(key, _)| range.contains(key));
        rows.flat_map(|(_, row)| History::decode(&row[..]).expect("events").events)
            .collect()
    }

    /// Returns the types of the latest run's events, from the id `from`.
    pub fn events_from(&self, from: usize) -> String {
        let history = self.history_of(&self.workflow.run().id);
        let names = history
            .iter()
            .skip(from - 1)
            .map(|event| format!("{:?}", event.event_type()));
        names
            .collect::<Vec<_>>()
            .join(" ")
            .replace("WorkflowExecution", "")
            .replace("WorkflowTask", "Task")
    }

    pub fn pass(&mut self, time_ms: u64) {
        self.now_ms += time_ms;
        while self
            .workflow
            .due_ms()
            .is_some_and(|due_ms| due_ms <= self.now_ms)
        {
            let before = self.workflow.clone();
            self.apply(|it| {
                it.tick();
                Ok(())
            })
            .expect("a tick can't fail");
            assert_ne!(before, self.workflow, "the timer would fire forever");
        }
    }

    pub fn take_task(&mut self) -> Option<PollWorkflowTaskQueueResponse> {
        self.apply(|it| Ok(it.start_task("worker", false)))
            .expect("can't fail")
    }

    pub fn take_activity(&mut self, id: i64) -> Option<WorkerToken> {
        let task = self
            .apply(|it| Ok(it.start_activity(id, "worker")))
            .expect("can't fail");
        task.map(|task| token(&task.task_token))
    }

    pub fn complete(
        &mut self,
        task: &[u8],
        commands: Vec<Attributes>,
        messages: Vec<protocol::Message>,
    ) -> ApiResult<TaskCompletion> {
        let commands = commands
            .into_iter()
            .map(|it| Command {
                attributes: Some(it),
                ..Command::default()
            })
            .collect();
        let request = rpc::RespondWorkflowTaskCompletedRequest {
            commands,
            messages,
            ..Default::default()
        };
        self.apply(|it| it.complete_task(&token(task), &request, None))
    }

    /// Takes the next workflow task, and completes it.
    pub fn run_task(&mut self, commands: Vec<Attributes>) {
        let task = self.take_task().expect("a task is ready").task_token;
        self.complete(&task, commands, Vec::new())
            .expect("a valid token")
            .expect("valid commands");
    }

    pub fn signal(&mut self, request_id: &str) -> ApiResult<()> {
        let request = rpc::SignalWorkflowExecutionRequest {
            request_id: request_id.to_owned(),
            ..Default::default()
        };
        self.apply(|it| it.signal(&request))
    }

    pub fn update(&mut self, id: &str) -> ApiResult<()> {
        let request = update::Request {
            meta: Some(update::Meta {
                update_id: id.to_owned(),
                ..Default::default()
            }),
            ..Default::default()
        };
        self.apply(|it| {
            it.admit_update(&rpc::UpdateWorkflowExecutionRequest {
                request: Some(request),
                ..Default::default()
            })
        })
    }

    pub fn reset(&mut self, event_id: i64) -> ApiResult<Option<String>> {
        let request_id = format!("reset-{}", self.seed);
        let request = rpc::ResetWorkflowExecutionRequest {
            workflow_task_finish_event_id: event_id,
            request_id,
            ..Default::default()
        };
        let mut source = crate::machine::ResetSource::new(self.workflow.run().clone());
        self.history_of(&self.workflow.run().id)
            .into_iter()
            .try_for_each(|event| source.add(&request, event))?;
        self.apply(|it| it.reset(&request, &source))
    }
}

pub fn token(token: &[u8]) -> WorkerToken {
    WorkerToken::decode(token, "").expect("a token")
}

pub fn start_request() -> rpc::StartWorkflowExecutionRequest {
    let workflow_type = Some(WorkflowType {
        name: "type".to_owned(),
    });
    rpc::StartWorkflowExecutionRequest {
        workflow_type,
        task_queue: normal_queue("queue"),
        ..Default::default()
    }
}

pub fn activity(id: &str) -> Attributes {
    Attributes::from(command::ScheduleActivityTaskCommandAttributes {
        activity_id: id.to_owned(),
        activity_type: Some(ActivityType {
            name: "type".to_owned(),
        }),
        start_to_close_timeout: duration(5_000),
        schedule_to_close_timeout: duration(30_000),
        ..Default::default()
    })
}

pub fn timer(id: &str, delay_ms: u64) -> Attributes {
    command::StartTimerCommandAttributes {
        timer_id: id.to_owned(),
        start_to_fire_timeout: duration(delay_ms),
    }
    .into()
}

pub fn child(id: &str) -> Attributes {
    let workflow_type = start_request().workflow_type;
    command::StartChildWorkflowExecutionCommandAttributes {
        workflow_id: id.to_owned(),
        workflow_type,
        ..Default::default()
    }
    .into()
}

pub fn finish() -> Attributes {
    command::CompleteWorkflowExecutionCommandAttributes::default().into()
}

pub fn continue_as_new() -> Attributes {
    command::ContinueAsNewWorkflowExecutionCommandAttributes::default().into()
}

pub fn answer(update_id: &str, body: &impl prost::Name) -> protocol::Message {
    protocol::Message {
        protocol_instance_id: update_id.to_owned(),
        body: Some(pack(body)),
        ..Default::default()
    }
}
