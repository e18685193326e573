//! The permissions that requests for sagas need. Grants refer to the name of a saga's definition.
//!
//! Each check fails unless the user has a permission:
//!
//! - `named`: a grant for this definition or queue.
//! - `any_in`: a grant for at least one definition, or for at least one queue. If the name must first be read or
//!   parsed, this check comes before that work.
//! - `unrestricted`: full access to the cluster. It applies to empty requests, and to those that only nodes send.

use bytes::Bytes;

use crate::definition_cache::worker_tasks;
use crate::schedule_guard::ScheduleGuard;
use kvorum_access::AccessLevel::{self, Admin, Read, Write};
use kvorum_access::GrantScope::{Queue, Saga};
use kvorum_context::internal_client::InternalClient;
use kvorum_permissions::{RequestAuthorizer, lacks};
use kvorum_protocol::convert::printable;
use kvorum_protocol::v1;
use kvorum_saga_core::{Definition, StepKind, TaskToken, check_name};
use kvorum_types::{Error, Result};

#[derive(Clone, Copy)]
pub struct SagaAuthorizer<'a> {
    pub check: RequestAuthorizer<'a>,
    /// Finds the names for requests that contain only ids.
    pub client: &'a InternalClient,
}

impl SagaAuthorizer<'_> {
    pub(super) async fn commit(self, commit: &v1::CommitRequest) -> Result<()> {
        for start in &commit.saga_starts {
            self.check.named(Write, Saga, &start.name)?;
        }
        match &commit.saga_step {
            Some(step) => self.task(&step.token).await,
            None => Ok(()),
        }
    }

    pub(super) fn saga_catalogue(
        self,
        what: Option<&v1::saga_catalogue_request::What>,
    ) -> Result<()> {
        use v1::saga_catalogue_request::What;
        match what {
            Some(What::Define(json)) => self.define(json),
            Some(What::Find(name)) if name.is_empty() => self.check.any_in(Read, Saga),
            Some(What::Find(name)) => self.check.named(Read, Saga, name),
            Some(What::SetQueue(queue)) => self.check.named(Admin, Queue, &queue.name),
            Some(What::Queues(_)) => self.check.any_in(Read, Queue),
            None => self.check.unrestricted(),
        }
    }

    /// A definition makes workers execute tasks, and starts child sagas. So its author needs permissions for these.
    fn define(self, json: &str) -> Result<()> {
        self.check.any_in(Admin, Saga)?;
        let definition = Definition::from_json(json)?;
        self.check.named(Admin, Saga, definition.name())?;
        for step in definition.steps() {
            if let StepKind::Child { saga, .. } = &step.kind {
                self.check.named(Write, Saga, saga)?;
            }
            for task in worker_tasks(step) {
                self.check.named(Admin, Queue, &task.queue)?;
            }
        }
        Ok(())
    }

    pub(super) async fn saga(self, request: &mut v1::SagaRequest) -> Result<()> {
        use v1::saga_request::What;
        let Some(what) = &request.what else {
            return self.check.unrestricted();
        };
        match what {
            What::Start(start) => self.check.named(Write, Saga, &start.name),
            What::Get(v1::SagaGet { id, .. })
            | What::Wait(v1::SagaWait { id, .. })
            | What::History(v1::SagaHistoryPage { id, .. }) => self.existing(Read, id).await,
            What::Signal(signal) => self.existing(Write, &signal.id).await,
            What::Control(control) if control.action == "cancel" => {
                self.existing(Write, &control.id).await
            }
            What::Control(control) => self.existing(Admin, &control.id).await,
            What::Poll(poll) => self.check.named(Write, Queue, &poll.queue),
            What::Report(report) => {
                if let Some(poll) = &report.next {
                    self.check.named(Write, Queue, &poll.queue)?;
                }
                self.task(&report.token).await
            }
            What::List(page) => self.list(page.filter.as_ref()),
            What::Schedules(_) => self.check.any_in(Read, Saga),
            What::PutSchedule(schedule) => {
                let saga = schedule.start.as_ref().map_or("", |start| &start.name);
                self.check.named(Admin, Saga, saga)?;
                self.schedule(&schedule.name, Some(saga), &mut request.place)
                    .await
            }
            What::DropSchedule(name) | What::TriggerSchedule(v1::SagaTrigger { name, .. }) => {
                self.schedule(name, None, &mut request.place).await
            }
            What::ChildClosed(_)
            | What::StartChild(_)
            | What::StartRun(_)
            | What::CheckLease(_)
            | What::CheckId(_) => self.check.unrestricted(),
        }
    }

    /// A user who may read only some definitions must filter by one of their names, and not by attributes. Otherwise, the
    /// position of the next page could refer to another definition's saga, and reveal its attributes.
    fn list(self, filter: Option<&v1::SagaFilter>) -> Result<()> {
        if self.check.user.permissions.allows_all(Read, Saga) {
            return Ok(());
        }
        match filter {
            Some(filter) if !filter.name.is_empty() && filter.attributes.is_empty() => {
                self.check.named(Read, Saga, &filter.name)
            }
            _ => Err(lacks(
                self.check.user,
                Read,
                "all sagas, so the list must be filtered by name, and not by attributes",
            )),
        }
    }

    /// Checks that the user may report on the task with this token.
    async fn task(self, token: &str) -> Result<()> {
        self.check.any_in(Write, Saga)?;
        let (saga_id, _) = TaskToken::from_text(token)?;
        self.existing(Write, &saga_id).await
    }

    /// Checks that the user has `level` for the definition of an existing saga.
    async fn existing(self, level: AccessLevel, id: &str) -> Result<()> {
        self.check.any_in(level, Saga)?;
        let permissions = &self.check.user.permissions;
        if permissions.allows_all(level, Saga)
            || permissions.allows(level, Saga, &self.name_of_saga(id).await?)
        {
            return Ok(());
        }
        Err(lacks(
            self.check.user,
            level,
            &format!("the saga with the id {}", printable(id.as_bytes())),
        ))
    }

    /// Checks that the user may administer the sagas of the stored schedule with this name, and restricts the request to
    /// that schedule through its `place`. `new_saga` is set if the request creates a missing schedule.
    async fn schedule(self, name: &str, new_saga: Option<&str>, place: &mut Bytes) -> Result<()> {
        self.check.any_in(Admin, Saga)?;
        if self.check.user.permissions.allows_all(Admin, Saga) {
            return Ok(());
        }
        check_name("the schedule", name)?;
        let schedules = self
            .client
            .get()
            .await?
            .connection()
            .saga_schedules()
            .await?;
        let found = schedules.into_iter().find(|schedule| schedule.name == name);
        let stored_saga = found.map(|schedule| schedule.start.unwrap_or_default().name);
        let quoted = printable(name.as_bytes());
        let Some(saga) = stored_saga.as_deref().or(new_saga) else {
            return Err(Error::invalid(format!("there is no schedule {quoted}")));
        };
        if !self.check.user.permissions.allows(Admin, Saga, saga) {
            let what = format!("the sagas of the schedule {quoted}");
            return Err(lacks(self.check.user, Admin, &what));
        }
        check_name("the saga", saga)?;
        *place = ScheduleGuard::place(name, saga);
        Ok(())
    }

    /// Returns the name of a saga's definition. It is not cached, because the id may later be used for another saga.
    async fn name_of_saga(self, id: &str) -> Result<String> {
        let client = self.client.get().await?;
        let saga = client.connection().saga_with(id, false).await?;
        Ok(saga.name)
    }
}
