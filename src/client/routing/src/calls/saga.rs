//! The calls for sagas: define, start, control and inspect them.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::Connection;
use crate::polling::PollDeadline;
use crate::request::{SendMode, expect_reply, unexpected_reply};
use crate::router::{Destination, RequestTarget};
use crate::tuning::MAX_SAGA_WAIT;
use kvorum_definitions::saga::keys::{SAGA_OPEN, saga_row};
use kvorum_definitions::saga::{MIN_LIFETIME_MS, check_payload};
use kvorum_protocol::v1::saga_catalogue_request::What as CatalogueRequest;
use kvorum_protocol::v1::saga_reply::What as ReplyKind;
use kvorum_protocol::v1::saga_request::What as RequestKind;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::v1::{
    self, SagaControl, SagaDefinition, SagaHistoryEntry, SagaQueue, SagaSchedule, SagaStart,
    SagaStarted, SagaUpdateReply, SagaView,
};
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, ErrorKind, Result};

/// How long the start of a saga is retried. A retry is recognized only while the saga exists, which is at least
/// `MIN_LIFETIME_MS`. Half of that time is left as a margin for delays and clock errors.
const START_RETRY_WINDOW: Duration = Duration::from_millis(MIN_LIFETIME_MS / 2);

impl Connection {
    /// Adds a version of a saga's definition from JSON. Adding the same definition again has no effect.
    pub async fn define_saga_json(&self, json: &str) -> Result<SagaDefinition> {
        let defined = self
            .saga_catalogue_request(CatalogueRequest::Define(json.to_owned()))
            .await?
            .definitions;
        defined
            .into_iter()
            .next()
            .ok_or_else(|| Error::corrupt("a node replied without the definition"))
    }

    /// Returns all versions of a saga's definition, or of all definitions if the name is empty.
    pub async fn saga_definitions(&self, name: &str) -> Result<Vec<SagaDefinition>> {
        Ok(self
            .saga_catalogue_request(CatalogueRequest::Find(name.to_owned()))
            .await?
            .definitions)
    }

    /// Limits the number of tasks per second that a queue dispatches in the whole cluster. 0 removes the
    /// limit.
    pub async fn set_saga_queue(&self, name: &str, rate_per_s: f64) -> Result<()> {
        let queue = SagaQueue {
            name: name.to_owned(),
            rate_per_s,
        };
        self.saga_catalogue_request(CatalogueRequest::SetQueue(queue))
            .await
            .map(drop)
    }

    /// Returns the queues that have a rate limit.
    pub async fn saga_queues(&self) -> Result<Vec<SagaQueue>> {
        Ok(self
            .saga_catalogue_request(CatalogueRequest::Queues(true))
            .await?
            .queues)
    }

    /// Starts a saga. Starting it again with the same id, definition and input has no effect.
    pub async fn start_saga(&self, start: SagaStart) -> Result<SagaStarted> {
        // Check the size here, and not only on the node: an oversized input might not fit into a message.
        check_payload("the saga's input", start.input.len())?;
        let id = start.id.clone();
        expect_reply!(
            self.saga_request(&id, RequestKind::Start(start)).await?,
            ReplyKind::Started
        )
    }

    /// Returns the state of a saga, with its input and the outputs of its steps.
    pub async fn saga(&self, id: &str) -> Result<SagaView> {
        self.saga_with(id, true).await
    }

    /// Returns the state of a saga, optionally without payloads.
    pub async fn saga_with(&self, id: &str, with_payloads: bool) -> Result<SagaView> {
        let get = RequestKind::Get(v1::SagaGet {
            id: id.to_owned(),
            with_payloads,
        });
        expect_reply!(self.saga_request(id, get).await?, ReplyKind::View)
    }

    /// Waits until a saga has ended or the client's deadline has passed. Returns the saga's state at that
    /// time. If the cluster doesn't reply in time, returns the last known state.
    pub async fn wait_for_saga(&self, id: &str) -> Result<SagaView> {
        let until = self.deadline.until()?;
        let client = self.with_deadline_at(until.into_std());
        let poll_deadline = PollDeadline::new(Instant::now(), until);

        // Request the current state first, so that there is a state to return if the later requests fail.
        let mut saga = client.saga(id).await?;
        while saga.closed_unix_ms == 0
            && let Some(wait) = poll_deadline.next_wait(Instant::now(), MAX_SAGA_WAIT)
        {
            let request = v1::SagaWait {
                id: id.to_owned(),
                wait_ms: wait.as_millis() as u64,
            };
            saga = match client.saga_request(id, RequestKind::Wait(request)).await {
                Ok(reply) => expect_reply!(reply, ReplyKind::View)?,
                // Each request is retried until the deadline, so there is no time left for another request.
                Err(error) if error.kind == ErrorKind::Unavailable => break,
                Err(error) => return Err(error),
            };
        }
        Ok(saga)
    }

    /// Returns a page of a saga's history, starting with entry `from`. The second value in the result is the
    /// `from` of the next page, or `None` after the last page.
    pub async fn saga_history(
        &self,
        id: &str,
        from: u64,
    ) -> Result<(Vec<SagaHistoryEntry>, Option<u64>)> {
        let request = RequestKind::History(v1::SagaHistoryPage {
            id: id.to_owned(),
            from,
        });
        let page = expect_reply!(self.saga_request(id, request).await?, ReplyKind::History)?;
        Ok((page.entries, page.next))
    }

    /// Sends a signal. A signal without an id gets a new id, so that retries don't send the signal twice.
    pub async fn send_signal(&self, mut signal: v1::SagaSignal) -> Result<SagaUpdateReply> {
        check_payload("the signal", signal.payload.len())?;
        ensure_id(&mut signal.signal_id);
        let id = signal.id.clone();
        expect_reply!(
            self.saga_request(&id, RequestKind::Signal(signal)).await?,
            ReplyKind::Update
        )
    }

    /// Creates or replaces a schedule, and returns it. Each run is a saga whose id consists of the schedule's
    /// name and the time.
    pub async fn put_saga_schedule(&self, schedule: SagaSchedule) -> Result<SagaSchedule> {
        let input_bytes = schedule.start.as_ref().map_or(0, |start| start.input.len());
        check_payload("the schedule's input", input_bytes)?;
        let name = schedule.name.clone();
        let put = schedules(
            self.saga_request(&name, RequestKind::PutSchedule(schedule))
                .await?,
        )?;
        put.schedules
            .into_iter()
            .next()
            .ok_or_else(unexpected_reply)
    }

    /// Returns all schedules, sorted by name.
    pub async fn saga_schedules(&self) -> Result<Vec<SagaSchedule>> {
        let mut all = Vec::new();
        let mut next = Some(keyspace::partitioned_range().start);
        while let Some(key) = next.take() {
            let page = schedules(
                self.saga_request_at(&key, RequestKind::Schedules(true))
                    .await?,
            )?;
            kvorum_memory::charge(2 * prost::Message::encoded_len(&page))?;
            all.extend(page.schedules);
            next = Some(page.next).filter(|next| !next.is_empty());
        }
        all.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(all)
    }

    /// Deletes a schedule. Running sagas are not affected. Returns whether the schedule existed.
    pub async fn drop_saga_schedule(&self, name: &str) -> Result<bool> {
        let request = RequestKind::DropSchedule(name.to_owned());
        let reply = self.saga_request(name, request).await?;
        Ok(schedules(reply)?.existed)
    }

    /// Starts a run of a schedule. A request without an id gets a new id, so that retries don't start two
    /// runs.
    pub async fn trigger_schedule(&self, mut trigger: v1::SagaTrigger) -> Result<()> {
        ensure_id(&mut trigger.request_id);
        let name = trigger.name.clone();
        let request = RequestKind::TriggerSchedule(trigger);
        let reply = self.saga_request(&name, request).await?;
        schedules(reply).map(drop)
    }

    /// Controls a saga. A request without an id gets a new id, so that retries don't repeat the action.
    pub async fn send_control(&self, mut control: SagaControl) -> Result<SagaUpdateReply> {
        ensure_id(&mut control.request_id);
        let id = control.id.clone();
        expect_reply!(
            self.saga_request(&id, RequestKind::Control(control))
                .await?,
            ReplyKind::Update
        )
    }

    /// Sends a request about a saga to the leader of its shard.
    pub async fn saga_request(&self, id: &str, what: RequestKind) -> Result<ReplyKind> {
        self.saga_request_at(&saga_row(id, SAGA_OPEN, &[]), what)
            .await
    }

    /// Like [`saga_request`](Self::saga_request), but sends the request to the leader of the shard that
    /// contains the internal key `key`.
    pub async fn saga_request_at(&self, key: &Bytes, what: RequestKind) -> Result<ReplyKind> {
        let build = |header, _: &RequestTarget| {
            let request = v1::SagaRequest {
                header,
                place: key.clone(),
                what: Some(what.clone()),
            };
            Ok(Request::Saga(Box::new(request)))
        };
        let mode = send_mode(&what);
        let reply = self
            .send_with(mode, Destination::Internal(key), &build)
            .await?;
        expect_reply!(reply, Reply::Saga)?
            .what
            .ok_or_else(unexpected_reply)
    }

    /// Sends a request about definitions or queues to the leader of the system shard.
    pub async fn saga_catalogue_request(
        &self,
        what: CatalogueRequest,
    ) -> Result<v1::SagaCatalogueReply> {
        let mode = match what {
            CatalogueRequest::Define(_) => SendMode::Idempotent,
            CatalogueRequest::SetQueue(_) => SendMode::Unrepeatable,
            CatalogueRequest::Find(_) | CatalogueRequest::Queues(_) => SendMode::LeaderRead,
        };
        let request = Request::SagaCatalogue(v1::SagaCatalogueRequest {
            header: None,
            what: Some(what),
        });
        expect_reply!(
            self.send(mode, Destination::System, &request).await?,
            Reply::SagaCatalogue
        )
    }

    /// For each shard that can contain sagas, returns the lowest possible key of a saga. The shards come from
    /// the cached shard map.
    pub async fn saga_shard_starts(&self) -> Result<Vec<Bytes>> {
        let range = keyspace::partitioned_range();
        let known = self.shared.map.router().shard_starts(&range);
        if !known.is_empty() {
            return Ok(known);
        }
        self.map().await?;
        Ok(self.shared.map.router().shard_starts(&range))
    }
}

/// Returns how a request may be retried.
/// Polls count as reads, although they dispatch tasks: if the reply is lost, the tasks are dispatched again.
fn send_mode(what: &RequestKind) -> SendMode<'static> {
    match what {
        RequestKind::Start(_) => SendMode::IdempotentFor(START_RETRY_WINDOW),
        RequestKind::PutSchedule(_) | RequestKind::DropSchedule(_) => SendMode::Unrepeatable,
        RequestKind::Signal(_)
        | RequestKind::Control(_)
        | RequestKind::Report(_)
        | RequestKind::ChildClosed(_)
        | RequestKind::StartChild(_)
        | RequestKind::StartRun(_)
        | RequestKind::TriggerSchedule(_) => SendMode::Idempotent,
        RequestKind::Get(_)
        | RequestKind::Wait(_)
        | RequestKind::History(_)
        | RequestKind::Poll(_)
        | RequestKind::List(_)
        | RequestKind::CheckLease(_)
        | RequestKind::CheckId(_)
        | RequestKind::Schedules(_) => SendMode::LeaderRead,
    }
}

/// Assigns a random id to a request that has none.
fn ensure_id(id: &mut Bytes) {
    if id.is_empty() {
        *id = Bytes::copy_from_slice(&kvorum_platform::random::<[u8; 16]>());
    }
}

fn schedules(reply: ReplyKind) -> Result<v1::SagaSchedules> {
    expect_reply!(reply, ReplyKind::Schedules)
}
