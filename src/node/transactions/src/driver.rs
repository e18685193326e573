//! The loop that runs all coordinators and recoveries of a node.
//!
//! A transaction has no task, timer or call of its own. In each round, the driver passes all events to the state
//! machines, and sends their commands in one list for each shard:
//!
//! ```text
//! new commits ──┐                                ┌─ outbox of shard 1 ── list ──▶ leader
//! replies ──────┼─▶ table of state machines ─────┼─ outbox of shard 2 ── list ──▶ leader
//! the timer ────┘                                └─ a single call, if a command must wait or is large
//! ```
//!
//! A *job* is one coordinator or recovery. A *list* is one call with the commands of many jobs. The *cleanup* of a job
//! is the commands that carry out its decision. It can be deferred to share a later list, unless the job is *expedited*
//! because a request waits for its locks.
//!
//! TigerBeetle and FoundationDB's commit proxies work on batches in the same way. The loop itself never waits for a
//! shard, so a slow shard or a blocked transaction delays no others.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::pin::pin;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument;

use super::outbox::{Outbox, Urgency};
use super::router::{ShardLeader, TxnRouter};
use super::running_txn::{RunningTxn, TxnJob};
use super::single_call;
use super::wire::TxnList;
use crate::tuning::{MAX_ITEM_BYTES, MAX_MESSAGES_PER_ROUND};
use kvorum_context::NodeContext;
use kvorum_platform::task;
use kvorum_protocol::trace;
use kvorum_replica::command_list::{ItemReply, ListReply};
use kvorum_replica::failpoint;
use kvorum_replica::lock_waits::BlockingLock;
use kvorum_replica::sequencer::BatchPacing;
use kvorum_replica::wait_times::WaitCause;
use kvorum_two_phase_commit::{CallId, TxnAction, TxnEvent};
use kvorum_types::{Error, Lock, Outcome, Result, ShardId, TxnCommand, TxnId, TxnListItem};

/// A list to another node waits for the network three times: for its call, for timestamps, and for replication.
const ROUND_TRIPS_PER_LIST: u32 = 3;

/// Identifies a job. A transaction can have several on one node, for example after its client has retried.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct JobId {
    txn: TxnId,
    number: u64,
}

enum DriverMessage {
    Start {
        job: Box<TxnJob>,
        actions: Vec<TxnAction>,
    },
    Expedite(TxnId),
}

/// The channel to a node's driver. It is unbounded, because each job has reserved its memory, and the callers of
/// `expedite` have limits of their own.
pub struct TxnDriverHandle {
    sender: mpsc::UnboundedSender<DriverMessage>,
    /// Taken when the driver starts.
    receiver: Mutex<Option<mpsc::UnboundedReceiver<DriverMessage>>>,
}

impl Default for TxnDriverHandle {
    fn default() -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        Self {
            sender,
            receiver: Mutex::new(Some(receiver)),
        }
    }
}

impl TxnDriverHandle {
    /// Runs a state machine, beginning with `actions`. If the node is stopping, the job is dropped without a result.
    pub(super) fn start(&self, job: TxnJob, actions: Vec<TxnAction>) {
        let _ = self.sender.send(DriverMessage::Start {
            job: Box::new(job),
            actions,
        });
    }

    /// Lets a transaction release its locks without delay, if this node coordinates it.
    pub(super) fn expedite(&self, txn: TxnId) {
        // A stopping node sends no more commands anyway.
        let _ = self.sender.send(DriverMessage::Expedite(txn));
    }

    fn take_receiver(&self) -> mpsc::UnboundedReceiver<DriverMessage> {
        self.receiver.lock().take().expect("a node has one driver")
    }
}

/// A command in an outbox.
struct OutgoingCommand {
    job: JobId,
    call: CallId,
    /// A key of the shard.
    to: Bytes,
    command: TxnCommand,
}

/// A list that is about to be sent.
struct OutgoingList {
    /// A key of the shard.
    to: Bytes,
    list: TxnList,
    /// The sender of each item of `list`.
    items: Vec<SentItem>,
}

/// An item of a list in flight.
struct SentItem {
    job: JobId,
    call: CallId,
}

enum EndedCall {
    List(EndedList),
    Single { job: JobId, event: TxnEvent },
}

struct EndedList {
    shard: ShardId,
    items: Vec<SentItem>,
    sent: Instant,
    wait_cause: WaitCause,
    /// Has one reply for each item.
    reply: Result<ListReply>,
}

struct TxnDriver {
    router: TxnRouter,
    table: BTreeMap<JobId, RunningTxn>,
    /// The `number` of the newest job.
    started_jobs: u64,
    /// One entry for each job in the table: when it must next resend, give up or stop.
    timers: BTreeSet<(Instant, JobId)>,
    outboxes: BTreeMap<ShardId, Outbox<OutgoingCommand>>,
    /// The lists and single calls in flight.
    calls: FuturesUnordered<BoxFuture<'static, EndedCall>>,
    /// The beginning of the current round.
    now: Instant,
}

/// Runs the driver of a node. The unfinished transactions are left to recovery when this future is dropped.
pub async fn run(router: TxnRouter) {
    let Ok(host) = router.host() else { return };
    let mut messages = host.driver.take_receiver();
    // The driver must not keep the node alive while it waits.
    drop(host);

    let mut driver = TxnDriver::new(router);
    let mut timer = pin!(sleep_until(driver.now));
    let mut is_timer_set = false;
    let mut received = Vec::new();
    loop {
        // Wait for a reply, a message or the timer.
        let mut ended = None;
        tokio::select! {
            biased;
            Some(call) = driver.calls.next() => ended = Some(call),
            count = messages.recv_many(&mut received, MAX_MESSAGES_PER_ROUND) => {
                if count == 0 {
                    return;
                }
            }
            () = &mut timer, if is_timer_set => is_timer_set = false,
        }

        // Take the other messages too, so that their commands share lists.
        while received.len() < MAX_MESSAGES_PER_ROUND
            && let Ok(message) = messages.try_recv()
        {
            received.push(message);
        }

        let Ok(host) = driver.router.host() else {
            return;
        };
        let wake_at = driver.run_round(&host.context, ended, &mut received);

        // A timer that is too early only causes an empty round, which is cheaper than moving it each time.
        if let Some(wake_at) = wake_at
            && (!is_timer_set || wake_at < timer.deadline())
        {
            timer.as_mut().reset(wake_at);
            is_timer_set = true;
        }
    }
}

impl TxnDriver {
    fn new(router: TxnRouter) -> Self {
        Self {
            router,
            table: BTreeMap::new(),
            started_jobs: 0,
            timers: BTreeSet::new(),
            outboxes: BTreeMap::new(),
            calls: FuturesUnordered::new(),
            now: Instant::now(),
        }
    }

    /// Handles everything that is ready, and sends the lists that are due. Returns the time of the next timer.
    fn run_round(
        &mut self,
        context: &NodeContext,
        ended: Option<EndedCall>,
        received: &mut Vec<DriverMessage>,
    ) -> Option<Instant> {
        self.now = Instant::now();

        // Replies.
        if let Some(call) = ended {
            self.on_ended_call(context, call);
        }
        while let Some(Some(call)) = self.calls.next().now_or_never() {
            self.on_ended_call(context, call);
        }

        // New jobs, and requests to expedite running ones.
        for message in received.drain(..) {
            match message {
                DriverMessage::Start { job, actions } => self.start(context, job, actions),
                DriverMessage::Expedite(txn) => {
                    self.expedite(txn);
                }
            }
        }

        // Timers. A job whose time is over is left to recovery.
        while let Some(&(due, job)) = self.timers.first()
            && due <= self.now
        {
            match self.table[&job].timer_event() {
                Some(event) => self.handle(context, job, event),
                None => self.remove(job),
            }
        }

        let next_list = self.send_lists();
        let next_timer = self.timers.first().map(|(due, _)| *due);
        earliest(next_list, next_timer)
    }

    fn on_ended_call(&mut self, context: &NodeContext, call: EndedCall) {
        match call {
            EndedCall::List(list) => self.on_list(context, list),
            EndedCall::Single { job, event } => self.handle(context, job, event),
        }
    }

    fn start(&mut self, context: &NodeContext, job: Box<TxnJob>, actions: Vec<TxnAction>) {
        self.started_jobs += 1;
        let id = JobId {
            txn: job.txn,
            number: self.started_jobs,
        };
        let running = RunningTxn::new(job);
        self.timers.insert((running.scheduled, id));
        self.table.insert(id, running);
        self.execute(context, id, actions);
    }

    fn remove(&mut self, job: JobId) {
        if let Some(running) = self.table.remove(&job) {
            self.timers.remove(&(running.scheduled, job));
        }
    }

    /// Passes an event to a state machine, unless that has ended.
    fn handle(&mut self, context: &NodeContext, job: JobId, event: TxnEvent) {
        let Some(running) = self.table.get_mut(&job) else {
            return;
        };
        let mut actions = Vec::new();
        running.handle(event, self.now, &mut actions);

        // The event may have changed when the job needs its timer.
        if running.wake_at() != running.scheduled {
            self.timers.remove(&(running.scheduled, job));
            running.scheduled = running.wake_at();
            self.timers.insert((running.scheduled, job));
        }

        self.execute(context, job, actions);
    }

    /// Carries out the actions of a job. A command goes to its shard's outbox if possible, and otherwise is sent alone.
    fn execute(&mut self, context: &NodeContext, job: JobId, actions: Vec<TxnAction>) {
        for action in actions {
            failpoint::before(&action);
            let Some(running) = self.table.get_mut(&job) else {
                return;
            };

            let route = list_route(&self.router, context, &action);
            match (action, route) {
                (TxnAction::Acknowledge(result), _) => running.acknowledge(result),
                (TxnAction::Done, _) => self.remove(job),
                (TxnAction::Send { call, to, command }, Some(route)) => {
                    let urgency = urgency_of(&command, running);
                    let outgoing = OutgoingCommand {
                        job,
                        call,
                        to,
                        command,
                    };
                    self.enqueue(context, route, outgoing, urgency);
                }
                (request, _) => self.send_alone(job, request, None),
            }
        }
    }

    fn enqueue(
        &mut self,
        context: &NodeContext,
        route: ShardLeader,
        outgoing: OutgoingCommand,
        urgency: Urgency,
    ) {
        let outbox = self
            .outboxes
            .entry(route.shard)
            .or_insert_with(|| Outbox::new(self.now));
        if outbox.is_empty() {
            outbox.pacing = pacing_for(context, route);
        }
        let size_bytes = outgoing.command.size_bytes();
        outbox.push(outgoing, size_bytes, urgency, self.now);
    }

    /// Sends a request in a call of its own. `blocked_by` is the lock that has refused it in a list.
    fn send_alone(&mut self, job: JobId, action: TxnAction, blocked_by: Option<Box<BlockingLock>>) {
        let Some(running) = self.table.get_mut(&job) else {
            return;
        };
        let Some(call) = action.call() else { return };

        let request = single_request(self.router.clone(), running, job.txn, action, blocked_by);

        // The request is aborted when its job ends.
        let (request, abort) = futures::future::abortable(request);
        running.add_single_call(call, abort);
        let ended = request.map(move |result| {
            let event = match result {
                Ok(Some(event)) => event,
                // The request has ended without an event, or was aborted.
                Ok(None) | Err(_) => TxnEvent::Failed { call },
            };
            EndedCall::Single { job, event }
        });
        self.calls.push(Box::pin(ended));
    }

    /// Ends the delay of a transaction's cleanup. Returns whether the transaction is in the table.
    fn expedite(&mut self, txn: TxnId) -> bool {
        let first = JobId { txn, number: 0 };
        let last = JobId {
            txn,
            number: u64::MAX,
        };
        let mut is_here = false;
        let mut has_deferred = false;
        for (_, running) in self.table.range_mut(first..=last) {
            is_here = true;
            has_deferred |= running.can_defer();
            running.job.defers_cleanup = false;
        }

        // Commands that are already in an outbox must leave it too.
        if has_deferred {
            for outbox in self.outboxes.values_mut() {
                outbox.expedite(|outgoing| outgoing.job.txn == txn);
            }
        }
        is_here
    }

    /// Sends the lists that are due, and returns the time at which the next one will be.
    fn send_lists(&mut self) -> Option<Instant> {
        let now = self.now;
        self.outboxes.retain(|_, outbox| !outbox.is_unused(now));

        let mut next_list = None;
        for (&shard, outbox) in &mut self.outboxes {
            while outbox.next_list_at(now).is_some_and(|due| due <= now) {
                let is_remote = outbox.pacing.is_some();
                let wait_cause = if is_remote {
                    WaitCause::OtherNode
                } else {
                    WaitCause::Replication
                };
                let list = build_list(&self.table, outbox.take_list(now));
                let call = send_list(self.router.clone(), shard, list, now, wait_cause);
                self.calls.push(call);
            }
            next_list = earliest(next_list, outbox.next_list_at(now));
        }
        next_list
    }

    /// Passes the result of each item of a list to its job.
    fn on_list(&mut self, context: &NodeContext, list: EndedList) {
        // The duration paces the next list, and explains slow commits in the log.
        let duration = self.now - list.sent;
        let outbox = self
            .outboxes
            .get_mut(&list.shard)
            .expect("an outbox is kept while its lists are in flight");
        match &list.reply {
            Ok(_) => outbox.list_ended(Some(duration)),
            Err(_) => outbox.list_ended(None),
        }
        for item in &list.items {
            if let Some(running) = self.table.get(&item.job) {
                running.job.wait_times.add(list.wait_cause, duration);
            }
        }

        let reply = match list.reply {
            Ok(reply) => reply,
            Err(error) => {
                tracing::debug!(shard = %list.shard, count = list.items.len(), %error, "a list of transactions failed; retrying");
                for SentItem { job, call } in list.items {
                    self.handle(context, job, TxnEvent::Failed { call });
                }
                return;
            }
        };

        for (SentItem { job, call }, item) in list.items.into_iter().zip(reply.items) {
            // Requests that wait for unreplicated locks never ask to expedite a transaction, so do it for them.
            if reply.has_waiters {
                self.expedite(job.txn);
            }
            match item {
                ItemReply::Outcome(outcome) => {
                    let outcome = Outcome::Txn(outcome);
                    self.handle(context, job, TxnEvent::Outcome { call, outcome });
                }
                ItemReply::SendAlone { blocked_by } => self.resend_alone(job, call, blocked_by),
            }
        }
    }

    /// Repeats a command that a shard has returned from a list, unless its job no longer needs it.
    fn resend_alone(&mut self, job: JobId, call: CallId, blocked_by: Option<Box<Lock>>) {
        kvorum_platform::reached("list_item_returned");
        let Some(running) = self.table.get(&job) else {
            return;
        };
        let Some(action) = running.job.machine.pending_call(call).cloned() else {
            return;
        };

        // If this node also coordinates the holder of the lock, expediting it needs no message.
        let blocked_by = blocked_by.map(|lock| {
            let is_expedited = self.expedite(lock.txn);
            Box::new(BlockingLock {
                lock: *lock,
                is_expedited,
            })
        });
        self.send_alone(job, action, blocked_by);
    }
}

fn earliest(a: Option<Instant>, b: Option<Instant>) -> Option<Instant> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        _ => a.or(b),
    }
}

fn urgency_of(command: &TxnCommand, running: &RunningTxn) -> Urgency {
    if !command.is_cleanup() {
        Urgency::Commit
    } else if running.can_defer() {
        Urgency::Deferrable
    } else {
        Urgency::Cleanup
    }
}

fn is_large(action: &TxnAction) -> bool {
    matches!(action, TxnAction::Send { command, .. } if command.size_bytes() > MAX_ITEM_BYTES)
}

/// Returns the shard in whose list an action can be sent, or `None` if it needs a call of its own.
fn list_route(
    router: &TxnRouter,
    context: &NodeContext,
    action: &TxnAction,
) -> Option<ShardLeader> {
    let TxnAction::Send { to, .. } = action else {
        return None;
    };
    if is_large(action) || failpoint::may_delay(action) {
        return None;
    }
    router.known_route(context, to)
}

/// Returns the pacing of the lists to a shard, or `None` if this node leads it.
fn pacing_for(context: &NodeContext, route: ShardLeader) -> Option<BatchPacing> {
    if route.leader == Some(context.record.id) {
        return None;
    }
    let round_trip = route
        .leader
        .and_then(|leader| context.clocks.round_trips().of_peer(leader));
    Some(BatchPacing::with_round_trips(
        round_trip,
        ROUND_TRIPS_PER_LIST,
    ))
}

/// Returns the future that sends an action in a call of its own, within the trace of its job. The result is the event for
/// the job, or `None` if the action is not a request, or if sending it has panicked.
fn single_request(
    router: TxnRouter,
    running: &RunningTxn,
    txn: TxnId,
    action: TxnAction,
    blocked_by: Option<Box<BlockingLock>>,
) -> BoxFuture<'static, Option<TxnEvent>> {
    let is_large = is_large(&action);
    let request = async move {
        if let Some(delay) = failpoint::delay(&action) {
            tokio::time::sleep(delay).await;
        }
        let event = single_call::execute(&router, txn, action, blocked_by)?;
        Some(event.await)
    };
    let wait_times = running.job.wait_times.clone();
    let request = wait_times
        .scope(request)
        .instrument(running.job.span.clone());

    // In both branches, `unwrap_or_default` turns a panic into `None`.
    if is_large {
        // Use a task of its own: copying and encoding the command in the driver would delay the other transactions.
        let task = AbortOnDropHandle::new(task::spawn(request));
        task.map(Result::unwrap_or_default).boxed()
    } else {
        let caught = AssertUnwindSafe(request).catch_unwind();
        caught.map(Result::unwrap_or_default).boxed()
    }
}

/// Returns the call that sends a list, and waits for its reply. A panic only makes the list fail.
fn send_list(
    router: TxnRouter,
    shard: ShardId,
    outgoing: OutgoingList,
    now: Instant,
    wait_cause: WaitCause,
) -> BoxFuture<'static, EndedCall> {
    let OutgoingList { to, list, items } = outgoing;
    Box::pin(async move {
        let call = AssertUnwindSafe(router.send_list(&to, list)).catch_unwind();
        let reply = match call.await {
            Ok(reply) => reply,
            Err(_) => Err(Error::corrupt("sending the list has panicked")),
        };
        EndedCall::List(EndedList {
            shard,
            items,
            sent: now,
            wait_cause,
            reply,
        })
    })
}

/// Combines commands for one shard. `commands` must not be empty.
fn build_list(table: &BTreeMap<JobId, RunningTxn>, commands: Vec<OutgoingCommand>) -> OutgoingList {
    let to = commands[0].to.clone();
    let mut list = TxnList {
        items: Vec::with_capacity(commands.len()),
        trace_parents: Vec::new(),
    };
    let mut items = Vec::with_capacity(commands.len());

    for (outgoing, position) in commands.into_iter().zip(0..) {
        let OutgoingCommand {
            job, call, command, ..
        } = outgoing;

        // The shard continues the trace of each traced job.
        if trace::is_enabled()
            && let Some(running) = table.get(&job)
            && !running.job.span.is_none()
            && let Some(parent) = running.job.span.in_scope(trace::current)
        {
            list.trace_parents.push((position, parent));
        }
        list.items.push(TxnListItem {
            txn: job.txn,
            command,
        });
        items.push(SentItem { job, call });
    }
    OutgoingList { to, list, items }
}
