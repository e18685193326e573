//! The permissions that requests for sagas need. Grants refer to the name of a saga's definition.

use super::check::{RequestCheck, lacks};
use kvorum_core::access::AccessLevel::{self, Admin, Read, Write};
use kvorum_core::access::GrantScope::{Namespace, Queue, Saga};
use kvorum_definitions::saga::{Definition, StepKind, TaskToken};
use kvorum_rpc::convert::printable;
use kvorum_rpc::v1;
use kvorum_types::{Error, Result};

impl RequestCheck<'_> {
    pub(super) async fn commit_with_sagas(self, commit: &v1::CommitRequest) -> Result<()> {
        self.commit_keys(commit)?;
        commit.saga_starts.iter().try_for_each(|start| self.named(Write, Saga, &start.name))?;
        commit.workflow_operations.iter().try_for_each(|it| self.named(Write, Namespace, &it.namespace))?;
        match &commit.saga_step {
            Some(step) => self.task(&step.token).await,
            None => Ok(()),
        }
    }

    pub(super) fn saga_catalogue(self, what: Option<&v1::saga_catalogue_request::What>) -> Result<()> {
        use v1::saga_catalogue_request::What;
        match what {
            Some(What::Define(json)) => self.define(json),
            Some(What::Find(name)) if name.is_empty() => self.any_in(Read, Saga),
            Some(What::Find(name)) => self.named(Read, Saga, name),
            Some(What::SetQueue(queue)) => self.named(Admin, Queue, &queue.name),
            Some(What::Queues(_)) => self.any_in(Read, Queue),
            None => self.unrestricted(),
        }
    }

    /// A definition makes workers execute tasks, and starts child sagas. So its author needs permissions for these.
    fn define(self, json: &str) -> Result<()> {
        self.any_in(Admin, Saga)?;
        let definition = Definition::from_json(json)?;
        self.named(Admin, Saga, definition.name())?;
        for step in definition.steps() {
            let action = match &step.kind {
                StepKind::Task(task) => Some(task),
                StepKind::Child { saga, .. } => self.named(Write, Saga, saga).map(|()| None)?,
                StepKind::Sleep { .. } | StepKind::Signal { .. } => None,
            };
            let mut tasks = action.into_iter().chain(&step.compensation).chain(&step.check);
            tasks.try_for_each(|task| self.named(Admin, Queue, &task.queue))?;
        }
        Ok(())
    }

    pub(super) async fn saga(self, what: Option<&v1::saga_request::What>) -> Result<()> {
        use v1::saga_request::What;
        let Some(what) = what else { return self.unrestricted() };
        match what {
            What::Start(start) => self.named(Write, Saga, &start.name),
            What::Get(v1::SagaGet { id, .. })
            | What::Wait(v1::SagaWait { id, .. })
            | What::History(v1::SagaHistoryPage { id, .. }) => self.existing(Read, id).await,
            What::Signal(signal) => self.existing(Write, &signal.id).await,
            What::Control(control) if control.action == "cancel" => self.existing(Write, &control.id).await,
            What::Control(control) => self.existing(Admin, &control.id).await,
            What::Poll(poll) => self.named(Write, Queue, &poll.queue),
            What::Report(report) => {
                report.next.iter().try_for_each(|poll| self.named(Write, Queue, &poll.queue))?;
                self.task(&report.token).await
            }
            What::List(page) => self.list(page.filter.as_ref()),
            What::Schedules(_) => self.any_in(Read, Saga),
            What::PutSchedule(schedule) => {
                self.named(Admin, Saga, schedule.start.as_ref().map_or("", |start| &start.name))?;
                self.schedule(&schedule.name, true).await
            }
            What::DropSchedule(name) | What::TriggerSchedule(v1::SagaTrigger { name, .. }) => {
                self.schedule(name, false).await
            }
            What::ChildClosed(_)
            | What::StartChild(_)
            | What::StartRun(_)
            | What::CheckLease(_)
            | What::CheckId(_)
            | What::Workflow(_) => self.unrestricted(),
        }
    }

    /// The position of the next page can refer to a saga of another kind, and would reveal its attributes.
    fn list(self, filter: Option<&v1::SagaFilter>) -> Result<()> {
        match filter.filter(|filter| !filter.name.is_empty() && filter.attributes.is_empty()) {
            _ if self.user.permissions.allows_all(Read, Saga) => Ok(()),
            Some(filter) => self.named(Read, Saga, &filter.name),
            None => Err(lacks(
                self.user,
                Read,
                "all sagas, so the list must be filtered by name, and not by attributes",
            )),
        }
    }

    async fn task(self, token: &str) -> Result<()> {
        self.any_in(Write, Saga)?;
        self.existing(Write, &TaskToken::from_text(token)?.0).await
    }

    async fn existing(self, level: AccessLevel, id: &str) -> Result<()> {
        self.any_in(level, Saga)?;
        let permissions = &self.user.permissions;
        if permissions.allows_all(level, Saga)
            || permissions.allows(level, Saga, &self.lookup.saga(id).await?)
        {
            return Ok(());
        }
        Err(lacks(self.user, level, &format!("the saga with the id {}", printable(id.as_bytes()))))
    }

    async fn schedule(self, name: &str, may_be_new: bool) -> Result<()> {
        self.any_in(Admin, Saga)?;
        if self.user.permissions.allows_all(Admin, Saga) {
            return Ok(());
        }
        match self.lookup.schedule(name).await? {
            // Otherwise, the request could affect a schedule that another user is creating at this moment.
            None if !may_be_new => {
                Err(Error::invalid(format!("there is no schedule {}", printable(name.as_bytes()))))
            }
            Some(saga) if !self.user.permissions.allows(Admin, Saga, &saga) => Err(lacks(
                self.user,
                Admin,
                &format!("the sagas of the schedule {}", printable(name.as_bytes())),
            )),
            _ => Ok(()),
        }
    }
}
