//! The budget of a command, and the meter that enforces it.
//!
//! The size of a request doesn't show how much work it causes. So a command begins with a budget that suffices for
//! most commands of its size. If it needs more, its evaluation is undone, and the driver submits it again with a
//! larger budget. The driver can reserve memory in between, and lets commands with small budgets go first:
//!
//! ```text
//! small          128 rows read, 256 KiB read or written, 4 KiB returned
//! larger         from 1 MiB, eight times as much after each attempt
//! largest        the limits of `BudgetKind`; a command that needs more is refused
//! ```
//!
//! The *driver* is the code that submits commands to the shard. Only compare-and-swaps, batches, prepares and commits
//! can be refused for their work. With the largest budget, all other commands may read and write any amount.

use std::cell::{Cell, RefCell};

use bytes::Bytes;

use crate::tuning::{MAX_SMALL_KEYS, MIN_LARGER_BUDGET_BYTES};
use kvorum_rows::engine::{Family, RowIter, View, is_not_cached};
use kvorum_types::{
    BudgetExceeded, BudgetKind, Direction, Error, KeyRange, Operation, Result, Timestamp, limits,
};

/// The most that writing a key adds to the size of the request: the replaced version, and the headers of all rows.
const WRITTEN_BYTES_PER_KEY: usize = limits::MAX_INLINE_VALUE_BYTES + 512;

/// The work that one attempt to evaluate a command may do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CommandBudget {
    /// The number of rows that it may read.
    pub read_rows: usize,
    /// The size of the rows that it may read.
    pub read_bytes: usize,
    /// The size of the rows that it may write.
    pub written_bytes: usize,
    /// The size of the stored values that it may return.
    pub returned_bytes: usize,
    /// If the ranges that a transaction has read have more rows, they need a [`RangeValidation`](super::RangeValidation).
    pub range_rows: usize,
    /// When a command has written this much for a committed transaction, it leaves the other locks to the next one.
    pub release_bytes: usize,
}

impl CommandBudget {
    /// The budget of most commands.
    pub const SMALL: Self = Self {
        read_rows: 128,
        read_bytes: 256 * 1024,
        written_bytes: 256 * 1024,
        returned_bytes: 4 * 1024,
        ..Self::LARGEST
    };

    /// The budget after which there is no other attempt.
    pub const LARGEST: Self = Self {
        read_rows: BudgetKind::ReadRows.limit(),
        read_bytes: BudgetKind::ReadBytes.limit(),
        written_bytes: BudgetKind::WrittenBytes.limit(),
        returned_bytes: BudgetKind::ReturnedBytes.limit(),
        range_rows: 1024,
        release_bytes: BudgetKind::WrittenBytes.limit() / 2,
    };

    /// Returns the budget for the first attempt.
    pub fn initial(operation: &Operation) -> Self {
        // A cleanup is a list of commands. Each of them is metered separately, with the budget of the list.
        if matches!(operation, Operation::Cleanup(_)) {
            return Self::SMALL;
        }
        let keys = operation.key_count();
        let size_bytes = operation.size_bytes();
        let expected_bytes = size_bytes + size_bytes / 8 + keys * WRITTEN_BYTES_PER_KEY;
        if keys <= MAX_SMALL_KEYS && expected_bytes <= Self::SMALL.written_bytes {
            return Self::SMALL;
        }
        Self::for_bytes(expected_bytes.max(MIN_LARGER_BUDGET_BYTES))
    }

    /// Returns the budget for the next attempt.
    pub fn larger(self) -> Self {
        Self::for_bytes(if self.is_small() {
            MIN_LARGER_BUDGET_BYTES
        } else {
            self.written_bytes * 8
        })
    }

    fn for_bytes(written_bytes: usize) -> Self {
        if written_bytes >= Self::LARGEST.written_bytes {
            return Self::LARGEST;
        }
        Self {
            read_rows: written_bytes / 256,
            read_bytes: written_bytes * 4,
            written_bytes,
            returned_bytes: written_bytes.min(Self::LARGEST.returned_bytes),
            ..Self::LARGEST
        }
    }

    pub fn is_small(self) -> bool {
        self.written_bytes <= Self::SMALL.written_bytes
    }

    pub fn is_largest(self) -> bool {
        self.written_bytes >= Self::LARGEST.written_bytes
    }

    /// Returns this budget without its limits on reading and writing, for work that must not be interrupted.
    pub(super) fn unlimited(self) -> Self {
        Self {
            read_rows: usize::MAX,
            read_bytes: usize::MAX,
            written_bytes: usize::MAX,
            ..self
        }
    }

    fn of(self, kind: BudgetKind) -> usize {
        match kind {
            BudgetKind::ReadRows => self.read_rows,
            BudgetKind::ReadBytes => self.read_bytes,
            BudgetKind::WrittenBytes => self.written_bytes,
            BudgetKind::ReturnedBytes => self.returned_bytes,
        }
    }
}

/// Why the evaluation of a command was stopped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Interruption {
    OverBudget(BudgetExceeded),
    NeedsRangeValidation,
}

/// Counts the work of the current command. All reads of stored rows go through it.
pub(super) struct CommandMeter<'v> {
    view: &'v dyn View,
    budget: Cell<CommandBudget>,
    /// The amount of each `BudgetKind`.
    used: [Cell<usize>; 4],
    interruption: Cell<Option<Interruption>>,
    /// The first error of the storage engine, from which a leader learns that its files are damaged. A cache miss
    /// doesn't count.
    pub engine_error: RefCell<Option<Error>>,
}

impl<'v> CommandMeter<'v> {
    pub fn new(view: &'v dyn View) -> Self {
        Self {
            view,
            budget: Cell::new(CommandBudget::LARGEST),
            used: Default::default(),
            interruption: Cell::new(None),
            engine_error: RefCell::new(None),
        }
    }

    /// Begins to count the work of another command.
    pub fn start(&self, budget: CommandBudget) {
        self.budget.set(budget);
        self.interruption.set(None);
        for used in &self.used {
            used.set(0);
        }
    }

    pub fn budget(&self) -> CommandBudget {
        self.budget.get()
    }

    pub fn used(&self, kind: BudgetKind) -> usize {
        self.used[kind as usize].get()
    }

    pub fn interruption(&self) -> Option<Interruption> {
        self.interruption.get()
    }

    /// Counts work. If the command exceeds its budget, returns an error that the caller must pass on.
    pub fn count(&self, kind: BudgetKind, amount: usize) -> Result<()> {
        let used = self.used(kind).saturating_add(amount);
        self.used[kind as usize].set(used);
        if used <= self.budget().of(kind) {
            return Ok(());
        }
        Err(self.interrupt(Interruption::OverBudget(BudgetExceeded {
            kind,
            amount: used as u64,
        })))
    }

    /// Returns an error that stops the evaluation. The evaluator replaces it, so no client receives it.
    pub fn interrupt(&self, reason: Interruption) -> Error {
        self.interruption.set(Some(reason));
        Error::unavailable("the evaluation of the command was interrupted")
    }

    fn count_row(&self, size_bytes: usize) -> Result<()> {
        self.count(BudgetKind::ReadRows, 1)?;
        self.count(BudgetKind::ReadBytes, size_bytes)
    }

    fn count_scan<'s>(&'s self, begin: impl FnOnce() -> RowIter<'s>) -> RowIter<'s> {
        // Beginning a scan costs as much as reading a row.
        if let Err(error) = self.count_row(0) {
            return RowIter::failed(error);
        }
        begin().checked(|row| match row {
            Ok(Some((key, value))) => self.count_row(key.len() + value.len()),
            Ok(None) => Ok(()),
            Err(error) => {
                self.note_error(error);
                Ok(())
            }
        })
    }

    fn note_error(&self, error: &Error) {
        if !is_not_cached(error) {
            self.engine_error
                .borrow_mut()
                .get_or_insert_with(|| error.clone());
        }
    }
}

impl View for CommandMeter<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        let value = self
            .view
            .get(family, key)
            .inspect_err(|error| self.note_error(error))?;
        self.count_row(value.as_ref().map_or(0, Bytes::len))?;
        Ok(value)
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        self.count_scan(|| self.view.scan(family, range, direction))
    }

    fn scan_current(&self, range: &KeyRange, direction: Direction, at: Timestamp) -> RowIter<'_> {
        self.count_scan(|| self.view.scan_current(range, direction, at))
    }
}
