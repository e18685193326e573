//! The simulated timestamp oracle: the real state machine on two nodes with different clocks.

use kvorum_oracle::{CEILING_AHEAD_MS, Oracle, OracleClock, PhysicalMs};
use kvorum_types::Timestamp;

pub struct SimOracle {
    /// The true time since the start of the simulation. The nodes' monotonic clocks show it, but their wall
    /// clocks don't.
    true_ms: u64,
    /// How far each node's wall clock is ahead of the true time.
    ahead_ms: [u64; 2],
    leader: usize,
    clock: OracleClock,
    oracle: Oracle,
    /// The last timestamp ceiling in the log. A new leader continues from it.
    ceiling: Timestamp,
}

impl SimOracle {
    pub fn new() -> Self {
        let mut sim_oracle = Self {
            true_ms: 0,
            ahead_ms: [1_000_000, 1_000_200],
            leader: 0,
            clock: OracleClock::default(),
            oracle: Oracle::new(Timestamp::ZERO),
            ceiling: Timestamp::ZERO,
        };
        sim_oracle.lead(0);
        sim_oracle
    }

    fn wall(&self) -> u64 {
        Timestamp::UNIX_OFFSET_MS + self.ahead_ms[self.leader] + self.true_ms
    }

    pub fn lead(&mut self, node: usize) {
        self.leader = node;
        self.clock = OracleClock::default();
        let shown = PhysicalMs(self.ceiling.ms().saturating_sub(CEILING_AHEAD_MS));
        self.clock.advance_to(shown, self.true_ms);
        self.oracle = Oracle::new(self.ceiling);
    }

    pub fn leader(&self) -> usize {
        self.leader
    }

    pub fn pass(&mut self, ms: u64) {
        self.true_ms += ms;
    }

    pub fn jump(&mut self, ms: u64) {
        self.ahead_ms[self.leader] += ms;
    }

    pub fn jump_back(&mut self, ms: u64) {
        let ahead = &mut self.ahead_ms[self.leader];
        *ahead = ahead.saturating_sub(ms);
    }

    /// Allocates timestamps, and returns the first one. Raises the ceiling if necessary.
    pub fn allocate(&mut self, count: usize) -> Timestamp {
        self.clock
            .advance_to(PhysicalMs::from_unix_ms(self.wall()), self.true_ms);
        let now = self.clock.now(self.true_ms);
        let count = count as u64;
        loop {
            if let Some(to) = self.oracle.next_ceiling(now) {
                self.ceiling = self.ceiling.max(to);
                self.oracle.raise_ceiling(to);
            }
            if let Ok(first) = self.oracle.allocate(now, count) {
                return first;
            }
        }
    }

    /// Returns a timestamp `ms` milliseconds before the last allocated one.
    pub fn before(&self, ms: u64) -> Timestamp {
        Timestamp::from_ms(self.oracle.last().ms().saturating_sub(ms))
    }
}
