//! A whole history, with each invocation paired with its completion.

use std::collections::HashMap;

use super::{Function, Op, OpType, OpValue};

/// The reason why a sequence of operations is not a valid history.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HistoryError {
    #[error("index {index} follows index {before}: indexes must increase from line to line")]
    IndexNotRising { before: u64, index: u64 },
    /// A process may have only one operation in progress.
    #[error(
        "index {index}: process {process} invokes an operation while the one at index {open} is in progress"
    )]
    StillOpen {
        index: u64,
        process: u64,
        /// The index of the operation in progress.
        open: u64,
    },
    #[error("index {index}: process {process} completes an operation but has none in progress")]
    NothingOpen { index: u64, process: u64 },
    /// The completion has a different function or key than the invocation.
    #[error(
        "index {index}: process {process} completes a different function or key than it invoked at index \
         {open}"
    )]
    OtherFunction {
        index: u64,
        process: u64,
        /// The index of the invocation.
        open: u64,
    },
    /// A process must not be used again after an operation with an unknown outcome.
    #[error(
        "index {index}: process {process} is used again after its operation ended as :info at index {ended}; \
         the client must continue under a new process number"
    )]
    ProcessEnded {
        index: u64,
        process: u64,
        /// The index of the entry that records the unknown outcome.
        ended: u64,
    },
}

/// The positions of an invocation and its completion in [`History::ops`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpPair {
    pub invoke: usize,
    /// `None` if the history ends before the operation does.
    pub complete: Option<usize>,
}

/// Operations in real-time order, with each invocation paired with its completion.
#[derive(Clone, Debug, Default)]
pub struct History {
    ops: Vec<Op>,
    pairs: Vec<OpPair>,
}

/// One operation, from its invocation to its completion.
#[derive(Clone, Copy, Debug)]
pub struct ClientCall<'a> {
    pub invoke: &'a Op,
    /// `None` if the history ends before the operation does.
    pub complete: Option<&'a Op>,
    /// The position of the invocation. Operation `a` finished before `b` started if `a.end < b.start`.
    pub start: usize,
    /// The position of the completion; `usize::MAX` if the outcome is unknown.
    pub end: usize,
}

impl<'a> ClientCall<'a> {
    /// Returns the outcome. An operation without a completion counts as [`OpType::Info`].
    pub fn outcome(&self) -> OpType {
        self.complete.map_or(OpType::Info, |op| op.kind)
    }

    pub fn f(&self) -> Function {
        self.invoke.f
    }

    /// Returns the key, or an empty string if there is none.
    pub fn key(&self) -> &'a str {
        self.invoke.key.as_deref().unwrap_or_default()
    }

    pub fn argument(&self) -> &'a OpValue {
        &self.invoke.value
    }

    /// Returns the response of a successful operation.
    pub fn response(&self) -> Option<&'a OpValue> {
        self.complete
            .filter(|op| op.kind == OpType::Ok)
            .map(|op| &op.value)
    }

    /// Returns the commit or snapshot timestamp that the store returned.
    pub fn timestamp(&self) -> Option<u64> {
        self.complete.and_then(|op| op.timestamp)
    }

    pub fn is_ok(&self) -> bool {
        self.outcome() == OpType::Ok
    }

    /// Returns the indexes of the invocation and the completion, for reports.
    pub fn indexes(&self) -> Vec<u64> {
        std::iter::once(self.invoke.index)
            .chain(self.complete.map(|op| op.index))
            .collect()
    }
}

impl History {
    /// Creates a history from operations in real-time order.
    pub fn new(ops: Vec<Op>) -> Result<Self, HistoryError> {
        let mut builder = HistoryBuilder::default();
        for op in ops {
            builder.push(op)?;
        }
        Ok(builder.finish())
    }

    /// Returns an equivalent history in which no read is stale, for checkers that do not support staleness.
    ///
    /// A stale read may return data that was already outdated at its invocation. Its invocation is therefore
    /// moved to an earlier time, by the maximum staleness of the read. The read also gets its own process
    /// number, because the original process may have had another operation in progress at that time. Entries
    /// keep their indexes, so that reports refer to the entries in the file.
    pub fn relaxed(&self) -> History {
        if self.ops.iter().all(|op| op.staleness_ms.is_none()) {
            return self.clone();
        }
        let mut next_process = self.ops.iter().map(|op| op.process).max().unwrap_or(0);
        let mut entries: Vec<(u64, usize, Op)> = self
            .ops
            .iter()
            .enumerate()
            .map(|(position, op)| (op.time_ns, position, op.clone()))
            .collect();
        for pair in &self.pairs {
            let Some(staleness_ms) = self.ops[pair.invoke].staleness_ms else {
                continue;
            };
            next_process += 1;
            let (time_ns, _, invoke) = &mut entries[pair.invoke];
            *time_ns = time_ns.saturating_sub(staleness_ms.saturating_mul(1_000_000));
            invoke.process = next_process;
            if let Some(complete) = pair.complete {
                entries[complete].2.process = next_process;
            }
        }
        // Sort by time. At equal times, the invocations of stale reads come first, and all other entries keep
        // their order.
        let is_moved = |op: &Op| op.staleness_ms.is_some() && op.kind == OpType::Invoke;
        entries.sort_by_key(|(time_ns, position, op)| (*time_ns, !is_moved(op), *position));
        let mut positions = vec![0; entries.len()];
        for (new, (_, old, _)) in entries.iter().enumerate() {
            positions[*old] = new;
        }
        let moved = |pair: &OpPair| OpPair {
            invoke: positions[pair.invoke],
            complete: pair.complete.map(|complete| positions[complete]),
        };
        let mut pairs: Vec<OpPair> = self.pairs.iter().map(moved).collect();
        pairs.sort_by_key(|pair| pair.invoke);
        History {
            ops: entries.into_iter().map(|(_, _, op)| op).collect(),
            pairs,
        }
    }

    pub fn ops(&self) -> &[Op] {
        &self.ops
    }

    pub fn pairs(&self) -> &[OpPair] {
        &self.pairs
    }

    /// Returns all operations in the order of their invocations.
    pub fn calls(&self) -> impl ExactSizeIterator<Item = ClientCall<'_>> {
        self.pairs.iter().map(|pair| self.call(*pair))
    }

    fn call(&self, pair: OpPair) -> ClientCall<'_> {
        let complete = pair.complete.map(|position| &self.ops[position]);
        let known = pair
            .complete
            .filter(|position| self.ops[*position].kind != OpType::Info);
        ClientCall {
            invoke: &self.ops[pair.invoke],
            complete,
            start: pair.invoke,
            end: known.unwrap_or(usize::MAX),
        }
    }

    /// Returns the entry with this index.
    pub fn at(&self, index: u64) -> Option<&Op> {
        let found = self
            .ops
            .binary_search_by_key(&index, |op| op.index)
            .ok()
            .map(|position| &self.ops[position]);
        // If `relaxed` created this history, its entries are not sorted by index, so search all of them.
        found.or_else(|| self.ops.iter().find(|op| op.index == index))
    }

    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }
}

/// Builds a history entry by entry and rejects invalid entries.
#[derive(Debug, Default)]
pub struct HistoryBuilder {
    history: History,
    processes: HashMap<u64, ProcessStatus>,
}

#[derive(Debug)]
enum ProcessStatus {
    Idle,
    Open { pair: usize },
    Ended { index: u64 },
}

impl HistoryBuilder {
    pub fn push(&mut self, op: Op) -> Result<(), HistoryError> {
        let Op { index, process, .. } = op;
        let history = &mut self.history;
        if let Some(before) = history
            .ops
            .last()
            .map(|last| last.index)
            .filter(|before| *before >= index)
        {
            return Err(HistoryError::IndexNotRising { before, index });
        }
        let state = self.processes.entry(process).or_insert(ProcessStatus::Idle);
        match (&*state, op.kind) {
            (ProcessStatus::Ended { index: ended }, _) => {
                return Err(HistoryError::ProcessEnded {
                    index,
                    process,
                    ended: *ended,
                });
            }
            (ProcessStatus::Open { pair }, OpType::Invoke) => {
                let open = history.ops[history.pairs[*pair].invoke].index;
                return Err(HistoryError::StillOpen {
                    index,
                    process,
                    open,
                });
            }
            (ProcessStatus::Idle, OpType::Invoke) => {
                *state = ProcessStatus::Open {
                    pair: history.pairs.len(),
                };
                history.pairs.push(OpPair {
                    invoke: history.ops.len(),
                    complete: None,
                });
            }
            (ProcessStatus::Idle, _) => return Err(HistoryError::NothingOpen { index, process }),
            (ProcessStatus::Open { pair }, kind) => {
                let pair = &mut history.pairs[*pair];
                let invoke = &history.ops[pair.invoke];
                if (invoke.f, &invoke.key) != (op.f, &op.key) {
                    return Err(HistoryError::OtherFunction {
                        index,
                        process,
                        open: invoke.index,
                    });
                }
                pair.complete = Some(history.ops.len());
                *state = if kind == OpType::Info {
                    ProcessStatus::Ended { index }
                } else {
                    ProcessStatus::Idle
                };
            }
        }
        history.ops.push(op);
        Ok(())
    }

    /// Returns the index of the next entry, for files without indexes.
    pub fn next_index(&self) -> u64 {
        self.history.ops.last().map_or(0, |op| op.index + 1)
    }

    /// Returns the history. Operations still in progress have no completion.
    pub fn finish(self) -> History {
        self.history
    }
}
