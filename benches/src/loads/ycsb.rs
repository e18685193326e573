//! The core workloads of the Yahoo! Cloud Serving Benchmark (YCSB), with one value for each record.

use std::collections::BTreeSet;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use rand::RngExt;
use rand::rngs::SmallRng;

use crate::data::{key, value};
use crate::system::{Consistency, System};
use crate::{KEYS, Result};

const ZIPFIAN_CONSTANT: f64 = 0.99;
const MAX_SCAN_ROWS: u64 = 100;

/// For each rank, the sum of the weights of this rank and all more popular ones.
static WEIGHT_SUMS: LazyLock<Vec<f64>> = LazyLock::new(|| {
    let add = |sum: &mut f64, rank: u64| {
        *sum += (rank as f64).powf(-ZIPFIAN_CONSTANT);
        Some(*sum)
    };
    (1..=KEYS).scan(0.0, add).collect()
});

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum YcsbWorkload {
    /// 50 % reads, 50 % updates.
    A,
    /// 95 % reads, 5 % updates.
    B,
    /// Only reads.
    C,
    /// 95 % reads, which prefer the newest records, and 5 % inserts.
    D,
    /// 95 % scans of 1 to 100 records, 5 % inserts.
    E,
    /// 50 % reads, 50 % read-modify-write transactions.
    F,
}

impl YcsbWorkload {
    pub const ALL: [Self; 6] = [Self::A, Self::B, Self::C, Self::D, Self::E, Self::F];

    pub fn name(self) -> &'static str {
        ["YCSB A", "YCSB B", "YCSB C", "YCSB D", "YCSB E", "YCSB F"][self as usize]
    }

    /// Executes one operation, and returns the number of attempts.
    pub async fn execute(
        self,
        system: &System,
        client: usize,
        inserts: &YcsbInserts,
        random: &mut SmallRng,
    ) -> Result<u32> {
        let rank = zipfian_rank(random.random());
        let number = scatter(rank);
        match (self, random.random_range(0..100_u32)) {
            (Self::A, 0..50) | (Self::B, 0..5) => {
                system.put(client, key(number), value(random)).await?
            }
            (Self::F, 0..50) => {
                return system
                    .read_modify_write(client, key(number), value(random))
                    .await;
            }
            (Self::D | Self::E, 0..5) => {
                let number = inserts.begin();
                system
                    .put(client, inserts.key(number), value(random))
                    .await?;
                inserts.acknowledge(number);
            }
            (Self::E, _) => {
                let rows = random.random_range(1..=MAX_SCAN_ROWS);
                system
                    .scan(client, key(number)..key(number + rows), rows)
                    .await?;
            }
            (Self::D, _) => {
                system
                    .get(
                        client,
                        inserts.key(inserts.newest() - rank),
                        Consistency::Linearizable,
                    )
                    .await?;
            }
            _ => {
                system
                    .get(client, key(number), Consistency::Linearizable)
                    .await?;
            }
        }
        Ok(1)
    }
}

/// Maps a uniform number in `0.0..1.0` to a rank below [`KEYS`]. Rank 0 is the most frequent one.
fn zipfian_rank(uniform: f64) -> u64 {
    let total = WEIGHT_SUMS[WEIGHT_SUMS.len() - 1];
    WEIGHT_SUMS.partition_point(|sum| *sum < uniform * total) as u64
}

/// Maps each rank to a different key number, so that popular keys are not adjacent.
fn scatter(rank: u64) -> u64 {
    rank * 6173 % KEYS
}

/// The records that one measurement inserts. Their numbers begin at [`KEYS`].
pub struct YcsbInserts {
    /// Makes the keys differ from those of earlier measurements.
    suffix: u32,
    /// The next number, and the numbers of the unacknowledged inserts.
    numbers: Mutex<(u64, BTreeSet<u64>)>,
}

impl YcsbInserts {
    pub fn new(suffix: u32) -> Self {
        Self {
            suffix,
            numbers: Mutex::new((KEYS, BTreeSet::new())),
        }
    }

    fn numbers(&self) -> MutexGuard<'_, (u64, BTreeSet<u64>)> {
        self.numbers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn key(&self, number: u64) -> String {
        if number < KEYS {
            key(number)
        } else {
            format!("{}/{:x}", key(number), self.suffix)
        }
    }

    fn begin(&self) -> u64 {
        let (next, pending) = &mut *self.numbers();
        pending.insert(*next);
        *next += 1;
        *next - 1
    }

    fn acknowledge(&self, number: u64) {
        self.numbers().1.remove(&number);
    }

    /// Returns the highest number up to which all records exist.
    fn newest(&self) -> u64 {
        let (next, pending) = &*self.numbers();
        pending.first().unwrap_or(next) - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_have_a_zipfian_distribution() {
        // The first two of 10,000 ranks have the probabilities 9.78 % and 4.92 %.
        assert_eq!(
            [0.0, 0.097, 0.099, 0.146, 0.148, 1.0].map(zipfian_rank),
            [0, 0, 1, 1, 2, KEYS - 1]
        );
        assert_eq!(
            (0..KEYS).map(scatter).collect::<BTreeSet<_>>().len() as u64,
            KEYS
        );
    }

    #[test]
    fn unacknowledged_inserts_are_not_read() {
        let inserts = YcsbInserts::new(0);
        let first = inserts.begin();
        let second = inserts.begin();
        inserts.acknowledge(second);
        assert_eq!(inserts.newest(), KEYS - 1);
        inserts.acknowledge(first);
        assert_eq!(inserts.newest(), second);
    }
}
