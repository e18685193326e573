//! The linearizability search: Wing and Gong's algorithm with Lowe's memoization.
//!
//! Both are described in [Testing for Linearizability] (Lowe, 2017). We add the pruning rules below, which
//! are specific to registers, and identify a set of operations by a 128-bit hash.
//!
//! The search builds an order of the operations, one operation at a time. The invocations and completions of
//! the remaining operations form a linked list, sorted by time. Every operation invoked before the first
//! completion in the list can come next:
//!
//! ```text
//! write 1   [--------]             can come next
//! read  2        [------------]    can come next
//! write 2                 [---]    cannot: was invoked after write 1 completed
//! ```
//!
//! After each choice, the search stores the set of ordered operations and the value of the register, so that
//! it doesn't explore the same state twice. The following rules reduce the number of states:
//!
//! - If a read can come next and matches the register's value, it is added to the order immediately, because
//!   it changes nothing.
//! - A write is *silent* if no remaining operation needs its value. The search does not try silent writes one
//!   by one. It adds all of them to the order together, because their order does not matter.
//! - An operation with an unknown outcome is tried only if another operation needs its value. If several such
//!   operations make the same change, only the first one is tried. Operations with an unknown outcome are not
//!   part of the linked list. The search finds them by the value that they write.
//! - If a write replaces a value that a remaining operation needs, and no remaining operation writes this
//!   value again, the search goes back to an earlier state. If no valid order exists, the checker searches
//!   again without this rule, to find a longer order for the explanation.
//!
//! [Testing for Linearizability]: https://doi.org/10.1002/cpe.3928

use std::collections::HashSet;

use super::model::{NIL, RegisterAction, RegisterModel, RegisterOp, ValueId};

/// An explanation shows at most this many operations from the end of the longest valid order.
const MAX_LAST_STEPS: usize = 6;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SearchOutcome {
    Linearizable,
    Impossible,
    /// The search has explored the maximum number of states.
    LimitReached,
}

/// The longest order that the search found for some of the operations, and the reason why it cannot be
/// extended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DeadEnd {
    /// The number of operations in the longest order, not counting those with an unknown outcome.
    pub certain: usize,
    /// The last steps of the longest order.
    pub last: Vec<usize>,
    /// The value of the register at the end of the longest order.
    pub state: ValueId,
    /// The step that prevents a longer order: the remaining step that completed first.
    pub blocked: Option<usize>,
    /// All steps with a known outcome that could come next according to real time, including the step in
    /// `blocked`.
    pub open: Vec<usize>,
}

#[derive(Clone, Debug)]
pub(super) struct SearchResult {
    pub outcome: SearchOutcome,
    pub stuck: DeadEnd,
    pub states: usize,
}

/// Searches for a valid order, exploring at most `max_states` states. If `look_ahead` is true, the search
/// leaves a branch as soon as the branch cannot succeed. This is faster, but the explanation of a failure is
/// worse.
pub(super) fn search(
    register: &RegisterModel,
    max_states: usize,
    look_ahead: bool,
) -> SearchResult {
    let mut search = Search::new(register);
    search.look_ahead = look_ahead;
    let mut seen: HashSet<(u128, ValueId)> = HashSet::new();
    let mut frames: Vec<SearchFrame> = Vec::new();
    let mut stuck = DeadEnd::default();
    let outcome = loop {
        search.take_reads();
        if search.certain_left == 0 {
            break SearchOutcome::Linearizable;
        }
        if seen.len() >= max_states {
            break SearchOutcome::LimitReached;
        }
        if seen.insert(search.fingerprint()) {
            if seen.len() == 1 || stuck.certain < search.certain_taken() {
                stuck = search.stuck();
            }
            let taken = search.order.len();
            let state = search.state;
            let choices = search.choices();
            frames.push(SearchFrame {
                taken,
                state,
                choices,
                next: 0,
            });
        }
        if !search.try_next(&mut frames) {
            break SearchOutcome::Impossible;
        }
    };
    SearchResult {
        outcome,
        stuck,
        states: seen.len(),
    }
}

/// A state to which the search can return, and the choices in this state.
struct SearchFrame {
    taken: usize,
    state: ValueId,
    choices: Vec<SearchChoice>,
    next: usize,
}

#[derive(Clone, Copy, Debug)]
enum SearchChoice {
    /// Adds this step to the order. If it is a write, all silent writes that can come next are added first.
    Step(usize),
    /// Extends the order with all silent writes that can come next. No remaining step needs their values.
    Silent,
}

/// The sentinel at the start of the linked list of events.
const HEAD: usize = 0;

/// The state of the search. The steps are the operations that it puts in order. In the linked list of events,
/// `2i+1` is the invocation of step `i`, and `2i+2` is its completion.
struct Search<'a> {
    steps: &'a [RegisterOp],
    next: Vec<usize>,
    previous: Vec<usize>,
    order: Vec<usize>,
    /// For each step, whether it has been ordered.
    taken: Vec<bool>,
    /// For each value, the steps with an unknown outcome that write it, in the order of their invocations.
    unknown: Vec<Vec<usize>>,
    /// Identifies the set of steps that have been ordered. Each step has a pseudo-random number, and this is
    /// the XOR of the numbers of these steps. Two different sets have the same value with a probability of
    /// only 2^-128.
    set: u128,
    state: ValueId,
    certain: usize,
    certain_left: usize,
    observers: Vec<u32>,
    producers: Vec<u32>,
    maybe_observed: &'a [bool],
    /// Whether to abandon a branch as soon as it cannot succeed.
    look_ahead: bool,
}

impl<'a> Search<'a> {
    fn new(register: &'a RegisterModel) -> Self {
        let steps = register.steps.as_slice();
        let mut events: Vec<(usize, usize)> = Vec::with_capacity(steps.len() * 2);
        let mut unknown = vec![Vec::new(); register.values.len()];
        for (position, step) in steps.iter().enumerate() {
            match step.action {
                _ if step.is_certain() => {
                    events.extend([(step.start, 2 * position + 1), (step.end, 2 * position + 2)]);
                }
                RegisterAction::Write(new) | RegisterAction::Cas(_, new) => {
                    unknown[new as usize].push(position)
                }
                RegisterAction::Read(_) => {}
            }
        }
        events.sort_unstable();
        let mut next = vec![HEAD; 2 * steps.len() + 1];
        let mut previous = next.clone();
        let mut last = HEAD;
        for (_, event) in events {
            next[last] = event;
            previous[event] = last;
            last = event;
        }
        next[last] = HEAD;
        previous[HEAD] = last;
        let certain = steps.iter().filter(|step| step.is_certain()).count();
        Search {
            steps,
            next,
            previous,
            order: Vec::with_capacity(steps.len()),
            taken: vec![false; steps.len()],
            unknown,
            set: 0,
            state: NIL,
            certain,
            certain_left: certain,
            observers: register.observers.clone(),
            producers: register.producers.clone(),
            maybe_observed: &register.maybe_observed,
            look_ahead: true,
        }
    }

    fn certain_taken(&self) -> usize {
        self.certain - self.certain_left
    }

    /// Returns whether no remaining step needs this value.
    fn is_silent(&self, value: ValueId) -> bool {
        self.observers[value as usize] == 0 && !self.maybe_observed[value as usize]
    }

    /// Returns a key that identifies this state in the set of explored states. The key contains the
    /// register's value only if a remaining step needs this value.
    fn fingerprint(&self) -> (u128, ValueId) {
        (
            self.set,
            if self.is_silent(self.state) {
                ValueId::MAX
            } else {
                self.state
            },
        )
    }

    /// Returns the steps with a known outcome that can come next according to real time.
    fn open(&self) -> impl Iterator<Item = usize> {
        let mut event = self.next[HEAD];
        std::iter::from_fn(move || {
            let found = (event % 2 == 1).then_some(event / 2)?;
            event = self.next[event];
            Some(found)
        })
    }

    /// Returns the remaining step that completed first. Steps that were invoked after its completion cannot
    /// come next.
    fn blocked(&self) -> Option<usize> {
        let mut event = self.next[HEAD];
        while event % 2 == 1 {
            event = self.next[event];
        }
        (event != HEAD).then(|| event / 2 - 1)
    }

    fn stuck(&self) -> DeadEnd {
        DeadEnd {
            certain: self.certain_taken(),
            last: self.order[self.order.len().saturating_sub(MAX_LAST_STEPS)..].to_vec(),
            state: self.state,
            blocked: self.blocked(),
            open: self.open().collect(),
        }
    }

    /// Makes the next untried choice, returning to earlier states as needed. Returns false if no choice is
    /// left.
    fn try_next(&mut self, frames: &mut Vec<SearchFrame>) -> bool {
        while let Some(frame) = frames.last_mut() {
            self.undo(frame.taken, frame.state);
            let Some(choice) = frame.choices.get(frame.next) else {
                frames.pop();
                continue;
            };
            frame.next += 1;
            if self.choose(*choice) {
                return true;
            }
        }
        false
    }

    /// Extends the order with all reads that can come next and match the register's value.
    fn take_reads(&mut self) {
        let mut before = HEAD;
        loop {
            let event = self.next[before];
            if event.is_multiple_of(2) {
                return;
            }
            if self.steps[event / 2].action == RegisterAction::Read(self.state) {
                self.take(event / 2);
            } else {
                before = event;
            }
        }
    }

    /// Returns the choices in this state. Steps that completed first are tried first.
    fn choices(&self) -> Vec<SearchChoice> {
        let mut silent = false;
        let mut steps = Vec::new();
        let mut needed = Vec::new();
        for position in self.open() {
            match self.steps[position].action {
                RegisterAction::Read(value) => needed.push(value),
                RegisterAction::Write(value) if self.is_silent(value) => silent = true,
                RegisterAction::Write(_) => steps.push(position),
                RegisterAction::Cas(old, _) if old == self.state => steps.push(position),
                RegisterAction::Cas(old, _) => needed.push(old),
            }
        }
        steps.sort_by_key(|position| self.steps[*position].end);
        steps.extend(self.unknown_choices(needed));
        steps
            .into_iter()
            .map(SearchChoice::Step)
            .chain(silent.then_some(SearchChoice::Silent))
            .collect()
    }

    /// Returns the steps with an unknown outcome that can come next and lead to a needed value. Some of them
    /// write this value directly. Others write the value that a compare-and-swap expects, so that the
    /// compare-and-swap can then write the needed value.
    fn unknown_choices(&self, mut needed: Vec<ValueId>) -> Vec<usize> {
        let Some(limit) = self.blocked().map(|position| self.steps[position].end) else {
            return Vec::new();
        };
        let mut steps = Vec::new();
        let mut next = 0;
        while let Some(value) = needed.get(next) {
            next += 1;
            if needed[..next - 1].contains(value) {
                continue;
            }
            let mut actions: Vec<RegisterAction> = Vec::new();
            for position in &self.unknown[*value as usize] {
                let RegisterOp { action, start, .. } = self.steps[*position];
                if start > limit {
                    break;
                }
                if self.taken[*position] || actions.contains(&action) {
                    continue;
                }
                actions.push(action);
                if !matches!(action, RegisterAction::Cas(old, _) if old != self.state) {
                    steps.push(*position);
                }
            }
            // A compare-and-swap succeeds only if the register has the expected value. Another step with an
            // unknown outcome may have to write this value first.
            needed.extend(actions.into_iter().filter_map(|action| match action {
                RegisterAction::Cas(old, _) if old != self.state => Some(old),
                _ => None,
            }));
        }
        steps
    }

    /// Makes a choice. Returns false if the branch cannot succeed. In this case, the caller must call
    /// [`Search::undo`].
    fn choose(&mut self, choice: SearchChoice) -> bool {
        let before = self.state;
        match choice {
            SearchChoice::Silent => self.take_silent(),
            SearchChoice::Step(position) => {
                if matches!(self.steps[position].action, RegisterAction::Write(_)) {
                    self.take_silent();
                }
                self.take(position);
            }
        }
        let old = before as usize;
        !self.look_ahead
            || before == self.state
            || self.observers[old] == 0
            || self.producers[old] > 0
    }

    /// Extends the order with all silent writes that can come next. A write is silent if no remaining
    /// operation needs its value.
    fn take_silent(&mut self) {
        let silent: Vec<usize> = self
            .open()
            .filter(|position| match self.steps[*position].action {
                RegisterAction::Write(value) => self.is_silent(value),
                _ => false,
            })
            .collect();
        for position in silent {
            self.take(position);
        }
    }

    fn take(&mut self, position: usize) {
        let step = self.steps[position];
        self.taken[position] = true;
        if step.is_certain() {
            self.unlink(2 * position + 1);
            self.unlink(2 * position + 2);
            self.certain_left -= 1;
        }
        self.count(&step, u32::wrapping_sub);
        match step.action {
            RegisterAction::Read(_) => {}
            RegisterAction::Write(new) | RegisterAction::Cas(_, new) => self.state = new,
        }
        self.set ^= hash_of(position);
        self.order.push(position);
    }

    /// Returns to an earlier state: removes all steps from the order except the first `taken`, and sets the
    /// register to `state`.
    fn undo(&mut self, taken: usize, state: ValueId) {
        while self.order.len() > taken {
            let Some(position) = self.order.pop() else {
                return;
            };
            let step = self.steps[position];
            self.taken[position] = false;
            if step.is_certain() {
                self.link(2 * position + 2);
                self.link(2 * position + 1);
                self.certain_left += 1;
            }
            self.count(&step, u32::wrapping_add);
            self.set ^= hash_of(position);
        }
        self.state = state;
    }

    /// Updates `observers` and `producers`, which count only the remaining steps. `change` is a subtraction
    /// if `step` was added to the order, and an addition if it was removed.
    fn count(&mut self, step: &RegisterOp, change: fn(u32, u32) -> u32) {
        match step.action {
            RegisterAction::Read(value) => {
                self.observers[value as usize] = change(self.observers[value as usize], 1)
            }
            RegisterAction::Write(value) => {
                self.producers[value as usize] = change(self.producers[value as usize], 1)
            }
            RegisterAction::Cas(old, new) => {
                let observers = &mut self.observers[old as usize];
                *observers = change(*observers, u32::from(step.is_certain()));
                self.producers[new as usize] = change(self.producers[new as usize], 1);
            }
        }
    }

    fn unlink(&mut self, event: usize) {
        let before = self.previous[event];
        let after = self.next[event];
        self.next[before] = after;
        self.previous[after] = before;
    }

    fn link(&mut self, event: usize) {
        let before = self.previous[event];
        let after = self.next[event];
        self.next[before] = event;
        self.previous[after] = event;
    }
}

/// Returns a pseudo-random number for a step. The number is the same in every run.
fn hash_of(position: usize) -> u128 {
    let half = |seed: u64| {
        let mut mixed = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    };
    let position = position as u64;
    (u128::from(half(2 * position + 1)) << 64) | u128::from(half(2 * position + 2))
}
