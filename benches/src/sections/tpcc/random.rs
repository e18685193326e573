//! The size of the database, and the distributions of its data and of the inputs.

use std::ops::RangeInclusive;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// The number of districts, and of clients, of each warehouse.
pub const DISTRICTS: i64 = 10;
/// NURand's constant C for the initial rows.
pub const C_LOAD: i64 = 100;
/// NURand's constant C for transactions. Clause 2.1.6.1 restricts its distance from [`C_LOAD`].
pub const C_RUN: i64 = 180;

#[derive(Clone, Copy)]
pub struct Scale {
    pub warehouses: i64,
    pub items: i64,
    /// The number of customers of each district.
    pub customers: i64,
    pub last_names: i64,
}

impl Scale {
    /// Returns the specification's sizes, divided by `divisor`.
    pub fn new(warehouses: i64, divisor: i64) -> Self {
        Self {
            warehouses,
            items: 100_000 / divisor,
            customers: 3000 / divisor,
            last_names: 1000 / divisor,
        }
    }
}

pub struct Generator {
    pub scale: Scale,
    random: SmallRng,
}

impl Generator {
    pub fn new(scale: Scale, seed: u64) -> Self {
        Self {
            scale,
            random: SmallRng::seed_from_u64(seed),
        }
    }

    pub fn uniform(&mut self, range: RangeInclusive<i64>) -> i64 {
        self.random.random_range(range)
    }

    /// Returns true with a probability of `percent` in 100.
    pub fn percent(&mut self, percent: i64) -> bool {
        self.uniform(1..=100) <= percent
    }

    pub fn text(&mut self, length: RangeInclusive<i64>) -> String {
        (0..self.uniform(length))
            .map(|_| char::from(self.random.random_range(b'a'..=b'z')))
            .collect()
    }

    /// The non-uniform distribution NURand(A, x, y) of clause 2.1.6.
    fn nurand(&mut self, a: i64, x: i64, y: i64, c: i64) -> i64 {
        ((self.uniform(0..=a) | self.uniform(x..=y)) + c) % (y - x + 1) + x
    }

    pub fn item(&mut self) -> i64 {
        self.nurand(8191, 1, self.scale.items, C_RUN)
    }

    pub fn customer(&mut self) -> i64 {
        self.nurand(1023, 1, self.scale.customers, C_RUN)
    }

    pub fn last_name(&mut self, c: i64) -> String {
        last_name(self.nurand(255, 0, self.scale.last_names - 1, c))
    }

    /// Returns `home`, or in `remote_percent` of all calls another warehouse, if there is one.
    pub fn warehouse(&mut self, home: i64, remote_percent: i64) -> i64 {
        let all = self.scale.warehouses;
        if all > 1 && self.percent(remote_percent) {
            (home + self.uniform(0..=all - 2)) % all + 1
        } else {
            home
        }
    }
}

/// Returns the name for a number from 0 to 999 (clause 4.3.2.3).
pub fn last_name(number: i64) -> String {
    const SYLLABLES: [&str; 10] = [
        "BAR", "OUGHT", "ABLE", "PRI", "PRES", "ESE", "ANTI", "CALLY", "ATION", "EING",
    ];
    [number / 100, number / 10 % 10, number % 10]
        .map(|digit| SYLLABLES[digit as usize])
        .concat()
}
