//! A simulated shard: the real state machine on two replicas, their log, and a model of the leader's
//! sequencer.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use kvorum_core::shard::{self as machine, AppliedEntry, PageRequest, ShardCommand, ShardEntry, ShardState};
use kvorum_storage::engine::{BatchEntry, Family, Overlay, RowIter, View};
use kvorum_storage::mvcc::{ShardRows, VersionRow};
use kvorum_types::bugs::{self, Bug};
use kvorum_types::codec;
use kvorum_types::{
    Direction, Epoch, KeyRange, NodeId, Operation, Outcome, Refusal, RequestId, Result, ShardDescriptor,
    ShardId, Timestamp, TxnId,
};

use crate::message::{QueryKind, QueryReply, ReadPath, ReplyTo, ShardQuery};

/// The rows of a replica, in one map for each family.
#[derive(Default)]
struct ReplicaRows([BTreeMap<Bytes, Bytes>; Family::ALL.len()]);

impl View for ReplicaRows {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.0[family as usize].get(key).cloned())
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        let (table, range) = (&self.0[family as usize], range.clone());
        if table.is_empty() || range.is_empty() {
            return Box::new(std::iter::empty());
        }
        let start = std::ops::Bound::Included(range.start);
        let end = range.end.map_or(std::ops::Bound::Unbounded, std::ops::Bound::Excluded);
        let rows = table.range((start, end)).map(|(key, value)| Ok((key.clone(), value.clone())));
        match direction {
            Direction::Forward => Box::new(rows),
            Direction::Reverse => Box::new(rows.rev()),
        }
    }
}

/// A version that a log entry wrote.
pub struct WrittenVersion {
    pub key: Bytes,
    pub row: VersionRow,
}

pub struct SimReplica {
    pub state: ShardState,
    rows: ReplicaRows,
    /// The number of applied log entries.
    pub applied: usize,
    /// Whether the replica exists. The replica of a new shard exists only after the old shard's replica on
    /// the same node has applied the split. After a merge, the replica of the absorbed shard no longer exists.
    pub exists: bool,
}

/// A replica that an applied log entry has split off.
pub struct NewReplica {
    pub replica: usize,
    pub state: ShardState,
    /// The closed timestamp of the old shard's replica before it applied the entry.
    pub closed_before: Timestamp,
    rows: ReplicaRows,
}

impl SimReplica {
    fn new(descriptor: ShardDescriptor) -> Self {
        Self { state: ShardState::new(descriptor), rows: ReplicaRows::default(), applied: 0, exists: true }
    }

    /// Lends the rows of this replica to the replica of the left neighbour, which is about to absorb them.
    pub fn lend_rows(&mut self, to: &mut Self) {
        for (from, to) in self.rows.0.iter_mut().zip(&mut to.rows.0) {
            to.append(from);
        }
    }

    /// Takes the rows back after the left neighbour has refused to absorb them.
    pub fn take_back_rows(&mut self, from: &mut Self) {
        self.rows = from.take_rows(self.state.stored_range());
    }

    /// Removes the rows of a range, and returns them.
    fn take_rows(&mut self, range: &KeyRange) -> ReplicaRows {
        let mut taken = ReplicaRows::default();
        for family in Family::SHARD_DATA {
            let moved = ShardRows::new(family, range);
            let rows = std::mem::take(&mut self.rows.0[family as usize]).into_iter();
            let (moved, kept) = rows.partition(|(key, _)| moved.contains(key));
            (taken.0[family as usize], self.rows.0[family as usize]) = (moved, kept);
        }
        taken
    }

    pub fn view(&self) -> &dyn View {
        &self.rows
    }

    /// Applies a log entry. Returns the outcomes, the versions that were written, and the states of new
    /// shards.
    fn apply(&mut self, entry: &ShardEntry) -> Result<(AppliedEntry, Vec<WrittenVersion>)> {
        let mut overlay = Overlay::new(&self.rows);
        let applied = machine::apply(&mut self.state, &mut overlay, entry)?;
        let batch = overlay.into_batch();
        let mut written = Vec::new();
        for entry in batch {
            match entry {
                BatchEntry::Put(family, key, value) => {
                    if family == Family::Current {
                        written.push(WrittenVersion {
                            key: key.clone(),
                            row: VersionRow::decode(value.clone())?,
                        });
                    }
                    self.rows.0[family as usize].insert(key, value);
                }
                BatchEntry::Delete(family, key) => {
                    self.rows.0[family as usize].remove(&key);
                }
                BatchEntry::DeleteRange(family, range) => {
                    self.rows.0[family as usize].retain(|key, _| !range.contains(key));
                }
            }
        }
        self.applied += 1;
        Ok((applied, written))
    }

    /// Removes the rows that a compaction may remove.
    pub fn compact(&mut self) {
        let safe_point = self.state.safe_point;
        for family in Family::SHARD_DATA {
            self.rows.0[family as usize]
                .retain(|key, value| !machine::may_drop(family, key, value, safe_point));
        }
    }

    fn reply(&self, query: &ShardQuery) -> Result<QueryReply> {
        if query.at != Timestamp::MAX && machine::check_readable(&self.state, query.at).is_err() {
            return Ok(QueryReply::TooOld);
        }
        let (view, counts) = (self.view(), self.state.counts);
        let range = &self.state.descriptor.range;
        let is_here = match &query.kind {
            QueryKind::Page(page) => range.covers(page),
            kind => range.contains(kind.key()),
        };
        if !is_here {
            return Ok(QueryReply::Failed);
        }
        Ok(match &query.kind {
            QueryKind::Key(key) => {
                QueryReply::Key(machine::read_key(view, counts, key, query.at, &query.resolved)?)
            }
            QueryKind::Page(range) => {
                let request = PageRequest {
                    range: range.clone(),
                    direction: Direction::Forward,
                    keys_only: false,
                    at: query.at,
                    max_rows: usize::MAX,
                    max_bytes: usize::MAX,
                };
                QueryReply::Page(machine::scan_page(view, counts, &request, &query.resolved)?)
            }
            QueryKind::Status { primary, txn } => {
                QueryReply::Status(machine::txn_status(view, &self.state, primary, *txn)?)
            }
            QueryKind::LockOf { key, txn } => QueryReply::LockOf(machine::locked_at(view, key, *txn)?),
        })
    }

    /// Removes the garbage of both replicas, and returns whether they are equal.
    pub fn same(&mut self, other: &mut Self) -> bool {
        self.compact();
        other.compact();
        self.state == other.state && self.rows.0 == other.rows.0
    }
}

/// A command that has not been added to the log yet.
pub struct QueuedCommand {
    pub id: RequestId,
    pub operation: Operation,
    pub from: ReplyTo,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum BatchStage {
    /// The timestamps have been requested.
    Requested,
    /// The oracle has allocated the timestamps, but its reply is in transit.
    Assigned(Timestamp),
    /// The leader has received the timestamps.
    Received(Timestamp),
}

struct SequencerBatch {
    number: u64,
    /// The leader term in which the timestamps were requested.
    term: u64,
    commands: Vec<QueuedCommand>,
    /// The keys that the commands use. Reads of the latest values of these keys wait for the batch.
    keys: BTreeSet<Bytes>,
    /// The ranges that the commands move to another shard. Reads of the latest values in these ranges wait
    /// for the batch.
    moved: Vec<KeyRange>,
    stage: BatchStage,
}

/// A log entry with the destinations of its outcomes.
struct LoggedEntry {
    entry: ShardEntry,
    term: u64,
    from: Vec<ReplyTo>,
}

struct WaitingRead {
    query: ReadPurpose,
    at: Timestamp,
    /// The batches that the read waits for.
    batches: Vec<u64>,
    /// The number of log entries that must be applied before the read is served. `None` until the log
    /// contains all batches that the read waits for.
    entries: Option<usize>,
}

enum ReadPurpose {
    Query(ShardQuery),
    /// The leader closes a timestamp. It first waits for all batches that may write at or below this
    /// timestamp.
    Publish,
}

pub enum ShardOutput {
    Outcome {
        to: ReplyTo,
        outcome: Outcome,
    },
    Rejected {
        to: ReplyTo,
    },
    Reply {
        to: ReplyTo,
        reply: QueryReply,
    },
    Closed {
        ts: Timestamp,
        entries: usize,
    },
    Written(WrittenVersion),
    Split(NewReplica),
    /// The replica has absorbed the replica of another shard on the same node.
    Absorbed {
        replica: usize,
        shard: ShardId,
    },
    /// A command was applied. The simulation prints its outcome in the trace.
    Applied {
        command: ShardCommand,
        outcome: Outcome,
    },
}

pub struct SimShard {
    /// Whether another shard has absorbed this one.
    pub is_absorbed: bool,
    pub replicas: [SimReplica; 2],
    pub leader: usize,
    term: u64,
    waiting: Vec<QueuedCommand>,
    /// The commands that wait until a transaction has released its locks, with the id of this transaction
    /// (rule R9 in docs/ARCHITECTURE.md).
    blocked: Vec<(TxnId, QueuedCommand)>,
    batches: VecDeque<SequencerBatch>,
    /// The batches of former leaders. These leaders don't know yet that they were replaced.
    orphans: Vec<SequencerBatch>,
    last_batch: u64,
    log: Vec<LoggedEntry>,
    /// The number of log entries that at least one replica has applied. [`apply`](Self::apply) returns the
    /// written versions and the outcomes of an entry only once, when the first replica applies it.
    reported: usize,
    reads: Vec<WaitingRead>,
    follower_reads: Vec<ShardQuery>,
    /// The closed timestamps that the follower has received, each with a number of log entries. The follower
    /// can use a timestamp after it has applied this number of entries.
    closed: Vec<(Timestamp, usize)>,
}

impl SimShard {
    pub fn new(number: usize, range: KeyRange) -> Self {
        let descriptor = ShardDescriptor {
            id: ShardId(number as u64 + 1),
            range,
            epoch: Epoch(1),
            replicas: vec![NodeId(1), NodeId(2)],
        };
        Self {
            is_absorbed: false,
            replicas: [SimReplica::new(descriptor.clone()), SimReplica::new(descriptor)],
            leader: 0,
            term: 1,
            waiting: Vec::new(),
            blocked: Vec::new(),
            batches: VecDeque::new(),
            orphans: Vec::new(),
            last_batch: 0,
            log: Vec::new(),
            reported: 0,
            reads: Vec::new(),
            follower_reads: Vec::new(),
            closed: Vec::new(),
        }
    }

    /// Creates a shard that was split off. Its first replica leads it.
    pub fn split_off(new: NewReplica) -> Self {
        let mut shard = Self::new(0, KeyRange::all());
        shard.replicas.iter_mut().for_each(|replica| replica.exists = false);
        shard.leader = new.replica;
        shard.add_replica(new);
        shard
    }

    pub fn add_replica(&mut self, new: NewReplica) {
        let NewReplica { replica, state, rows, .. } = new;
        self.replicas[replica] = SimReplica { state, rows, applied: 0, exists: true };
    }

    pub fn id(&self) -> ShardId {
        self.leader_replica().state.descriptor.id
    }

    pub fn range(&self) -> &KeyRange {
        &self.leader_replica().state.descriptor.range
    }

    pub fn leader_replica(&self) -> &SimReplica {
        &self.replicas[self.leader]
    }

    pub fn is_frozen(&self) -> bool {
        self.leader_replica().state.frozen.is_some()
    }

    /// Returns the shards that the next log entry of a replica absorbs, unless it refuses to.
    pub fn next_absorbed(&self, replica: usize) -> BTreeSet<ShardId> {
        let Some(LoggedEntry { entry: ShardEntry::Commands(commands), .. }) =
            self.log.get(self.replicas[replica].applied)
        else {
            return BTreeSet::new();
        };
        let states = commands.iter().filter_map(|command| match &command.operation {
            Operation::Absorb { state } => {
                Some(codec::decode::<ShardState>(state, "a state").expect("valid"))
            }
            _ => None,
        });
        states.map(|state| state.descriptor.id).collect()
    }

    /// Returns whether the leader has applied all commands that can have timestamps at or below `ts`.
    pub fn has_applied_all(&self, ts: Timestamp) -> bool {
        let is_later =
            |batch: &SequencerBatch| matches!(batch.stage, BatchStage::Received(first) if first > ts);
        self.leader_replica().applied == self.log.len() && self.batches.iter().all(is_later)
    }

    /// Stops the shard after another one has absorbed it. All commands and reads in progress fail.
    pub fn stop(&mut self, output: &mut Vec<ShardOutput>) {
        self.is_absorbed = true;
        let mut rejected: Vec<ReplyTo> = self.waiting.drain(..).map(|command| command.from).collect();
        rejected.extend(self.blocked.drain(..).map(|(_, command)| command.from));
        let batches = self.batches.drain(..).chain(self.orphans.drain(..));
        rejected.extend(batches.flat_map(|batch| batch.commands).map(|command| command.from));
        let applied = self.leader_replica().applied;
        rejected.extend(self.log.drain(applied..).flat_map(|entry| entry.from));
        output.extend(rejected.into_iter().map(|to| ShardOutput::Rejected { to }));
        let reads = self.reads.drain(..).filter_map(|read| match read.query {
            ReadPurpose::Query(query) => Some(query),
            ReadPurpose::Publish => None,
        });
        let failed = reads.chain(self.follower_reads.drain(..));
        output.extend(failed.map(|query| ShardOutput::Reply { to: query.from, reply: QueryReply::Failed }));
    }

    pub fn busy(&self) -> bool {
        let is_behind = |replica: &SimReplica| replica.applied < self.log.len();
        !self.waiting.is_empty()
            || !self.batches.is_empty()
            || !self.orphans.is_empty()
            || (!self.is_absorbed && self.replicas.iter().any(is_behind))
    }

    /// Returns whether a read at the follower is waiting for a closed timestamp.
    pub fn needs_closed(&self) -> bool {
        self.follower_reads.iter().any(|query| query.path == ReadPath::Closed)
    }

    // ---- the sequencer ----

    pub fn submit(&mut self, pending: QueuedCommand) {
        self.waiting.push(pending);
    }

    /// Creates a batch from the waiting commands and requests its timestamps. Does nothing while another
    /// batch waits for its timestamps.
    pub fn request_timestamps(&mut self) {
        let awaited = self.batches.iter().any(|batch| !matches!(batch.stage, BatchStage::Received(_)));
        if self.waiting.is_empty() || awaited {
            return;
        }
        self.last_batch += 1;
        let commands = std::mem::take(&mut self.waiting);
        let keys = commands.iter().flat_map(|pending| pending.operation.keys()).cloned().collect();
        let splits = commands.iter().filter(|pending| matches!(pending.operation, Operation::Split { .. }));
        let moved = splits.flat_map(|pending| pending.operation.spans()).collect();
        let (number, term) = (self.last_batch, self.term);
        let stage = BatchStage::Requested;
        self.batches.push_back(SequencerBatch { number, term, commands, keys, moved, stage });
    }

    fn all_batches(&mut self) -> impl Iterator<Item = &mut SequencerBatch> {
        self.batches.iter_mut().chain(&mut self.orphans)
    }

    /// Allocates the timestamps of a batch that has requested them.
    pub fn assign_timestamps(&mut self, mut allocate: impl FnMut(usize) -> Timestamp) {
        if let Some(batch) = self.all_batches().find(|batch| batch.stage == BatchStage::Requested) {
            batch.stage = BatchStage::Assigned(allocate(batch.commands.len()));
        }
    }

    /// Delivers allocated timestamps to their batch.
    pub fn receive_timestamps(&mut self) {
        if let Some(batch) = self.all_batches().find(|batch| matches!(batch.stage, BatchStage::Assigned(_)))
            && let BatchStage::Assigned(first) = batch.stage
        {
            batch.stage = BatchStage::Received(first);
        }
    }

    /// Adds the oldest batch to the log if it has its timestamps.
    pub fn propose(&mut self) {
        let ready = |batch: &SequencerBatch| matches!(batch.stage, BatchStage::Received(_));
        if self.batches.front().is_some_and(ready)
            && let Some(batch) = self.batches.pop_front()
        {
            self.append(batch);
        }
    }

    /// Lets a former leader propose one of its batches. The batch is rejected, because the term of this
    /// leader is over.
    pub fn propose_orphan(&mut self, output: &mut Vec<ShardOutput>) {
        let ready = |batch: &SequencerBatch| matches!(batch.stage, BatchStage::Received(_));
        let Some(at) = self.orphans.iter().position(ready) else { return };
        let batch = self.orphans.remove(at);
        if batch.term == self.term || bugs::on(Bug::StaleLeaderTerm) {
            return self.append(batch);
        }
        output.extend(batch.commands.iter().map(|pending| ShardOutput::Rejected { to: pending.from }));
    }

    fn append(&mut self, batch: SequencerBatch) {
        let BatchStage::Received(first) = batch.stage else { return };
        let from = batch.commands.iter().map(|pending| pending.from).collect();
        let stamped = batch.commands.into_iter().zip(0..).map(|(pending, offset)| ShardCommand {
            id: pending.id,
            timestamp: first.plus(offset),
            operation: pending.operation,
        });
        let entry = ShardEntry::Commands(stamped.collect());
        self.log.push(LoggedEntry { entry, term: self.term, from });
    }

    /// Starts a new leader term. Commands that are not in a batch yet are lost, commands that wait for locks
    /// are rejected, and reads that wait at the leader fail.
    pub fn elect(&mut self, leader: usize, output: &mut Vec<ShardOutput>) {
        if !self.replicas[leader].exists {
            return;
        }
        self.leader = leader;
        self.term += 1;
        self.waiting.clear();
        output.extend(self.blocked.drain(..).map(|(_, blocked)| ShardOutput::Rejected { to: blocked.from }));
        self.orphans.extend(self.batches.drain(..));
        for waiting in self.reads.drain(..) {
            if let ReadPurpose::Query(query) = waiting.query {
                output.push(ShardOutput::Reply { to: query.from, reply: QueryReply::Failed });
            }
        }
    }

    /// Applies the next log entry on a replica, if there is one.
    pub fn apply(&mut self, replica: usize, output: &mut Vec<ShardOutput>) -> Result<()> {
        let at = self.replicas[replica].applied;
        let Some(logged) = self.log.get(at).filter(|_| self.replicas[replica].exists) else { return Ok(()) };
        let closed_before = self.replicas[replica].state.closed;
        let (AppliedEntry { outcomes, new_shards, absorbed }, written) =
            self.replicas[replica].apply(&logged.entry)?;
        let has_moved = |outcome: &Outcome| matches!(outcome, Outcome::Split { .. } | Outcome::Frozen { .. });
        let is_split = outcomes.iter().any(has_moved);
        if at >= self.reported {
            self.reported = at + 1;
            output.extend(written.into_iter().map(ShardOutput::Written));
            if let ShardEntry::Commands(commands) = &logged.entry {
                output.extend(commands.iter().zip(&outcomes).map(|(command, outcome)| {
                    ShardOutput::Applied { command: command.clone(), outcome: outcome.clone() }
                }));
            }
        }
        output.extend(absorbed.into_iter().map(|shard| ShardOutput::Absorbed { replica, shard }));
        for state in new_shards {
            let rows = self.replicas[replica].take_rows(&state.descriptor.range);
            output.push(ShardOutput::Split(NewReplica { replica, state, closed_before, rows }));
        }
        if let (ShardEntry::Commands(commands), true) = (&logged.entry, replica == self.leader) {
            if logged.term == self.term {
                for ((command, to), outcome) in commands.iter().zip(&logged.from).zip(outcomes) {
                    if let Outcome::Refused(Refusal::Locked(lock)) = outcome {
                        let (id, operation) = (command.id, command.operation.clone());
                        self.blocked.push((lock.txn, QueuedCommand { id, operation, from: *to }));
                    } else {
                        output.push(ShardOutput::Outcome { to: *to, outcome });
                    }
                }
            }
            let ended = commands.iter().filter(|command| command.operation.ends_txn());
            let ended: BTreeSet<TxnId> = ended.map(|command| command.id).collect();
            self.waiting.extend(
                // After a split or freeze, the locks may be in another shard, so retry all blocked commands.
                self.blocked.extract_if(.., |(txn, _)| is_split || ended.contains(txn)).map(|(_, next)| next),
            );
        }
        Ok(())
    }

    // ---- reads ----

    pub fn query(&mut self, query: ShardQuery) {
        match query.path {
            ReadPath::Leader | ReadPath::Index => {
                let (at, key) = (query.at, query.kind.key().clone());
                let batches = self.barrier(at, Some(&key));
                self.reads.push(WaitingRead { query: ReadPurpose::Query(query), at, batches, entries: None });
            }
            ReadPath::Follower { .. } | ReadPath::Closed => self.follower_reads.push(query),
        }
    }

    /// Starts to close the newly allocated timestamp `ts`.
    pub fn publish(&mut self, ts: Timestamp) {
        let batches = self.barrier(ts, None);
        self.reads.push(WaitingRead { query: ReadPurpose::Publish, at: ts, batches, entries: None });
    }

    /// Returns the batches for which a new read has to wait (rule R1).
    fn barrier(&self, at: Timestamp, key: Option<&Bytes>) -> Vec<u64> {
        let waits = |batch: &&SequencerBatch| match (at, batch.stage) {
            (Timestamp::MAX, _) => {
                let touches = |key: &Bytes| {
                    batch.keys.contains(key) || batch.moved.iter().any(|range| range.contains(key))
                };
                key.is_none_or(touches) && !bugs::on(Bug::LatestReadDoesNotWait)
            }
            (at, BatchStage::Received(first)) => first <= at,
            (_, BatchStage::Requested | BatchStage::Assigned(_)) => {
                !bugs::on(Bug::BarrierIgnoresPendingTimestamps)
            }
        };
        self.batches.iter().filter(waits).map(|batch| batch.number).collect()
    }

    /// Serves all reads that no longer have to wait.
    pub fn serve(&mut self, output: &mut Vec<ShardOutput>) -> Result<()> {
        let entries = self.log.len();
        for mut waiting in std::mem::take(&mut self.reads) {
            let in_progress = |number: &u64| {
                self.batches.iter().any(|batch| {
                    let above = matches!(batch.stage, BatchStage::Received(first) if first > waiting.at);
                    batch.number == *number && !above
                })
            };
            waiting.batches.retain(in_progress);
            if waiting.batches.is_empty() {
                waiting.entries.get_or_insert(entries);
            }
            if !self.serve_leader_read(&mut waiting, output)? {
                self.reads.push(waiting);
            }
        }
        for query in std::mem::take(&mut self.follower_reads) {
            let follower = &self.replicas[1 - self.leader];
            let published = self.closed.iter().filter(|(_, entries)| *entries <= follower.applied);
            let closed = published.map(|(ts, _)| *ts).max().max(Some(follower.state.closed));
            let ready = follower.exists
                && match query.path {
                    ReadPath::Follower { entries } => follower.applied >= entries,
                    _ => closed >= Some(query.at),
                };
            if ready {
                output.push(ShardOutput::Reply { to: query.from, reply: follower.reply(&query)? });
            } else {
                self.follower_reads.push(query);
            }
        }
        Ok(())
    }

    fn serve_leader_read(&self, waiting: &mut WaitingRead, output: &mut Vec<ShardOutput>) -> Result<bool> {
        let Some(entries) = waiting.entries else { return Ok(false) };
        match &waiting.query {
            ReadPurpose::Publish => output.push(ShardOutput::Closed { ts: waiting.at, entries }),
            ReadPurpose::Query(query) if query.path == ReadPath::Index => {
                let reply = QueryReply::Index { query: query.clone(), entries };
                output.push(ShardOutput::Reply { to: query.from, reply });
            }
            ReadPurpose::Query(query) => {
                if self.leader_replica().applied < entries {
                    return Ok(false);
                }
                output
                    .push(ShardOutput::Reply { to: query.from, reply: self.leader_replica().reply(query)? });
            }
        }
        Ok(true)
    }

    pub fn receive_closed(&mut self, ts: Timestamp, entries: usize) {
        self.closed.push((ts, entries));
    }
}
