//! Swarm testing: the seed chooses a heavy load, its keys, and a small subset of the faults.
//!
//! With all kinds of faults in one run, each kind is rare, and the cluster is often down. With few kinds, the same fault
//! hits a busy cluster again and again. See [Swarm Testing] (Groce et al., ISSTA 2012).
//!
//! [Swarm Testing]: https://doi.org/10.1145/2338965.2336763

use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::TestRun;
use crate::nemesis::Nemesis;
use crate::report::Parameters;
use crate::workload::{KeySpread, WorkloadKind};

const MAX_FAULT_KINDS: usize = 3;
/// The highest rate on a real cluster.
const MAX_RATE: u32 = 4000;
/// A history is checked in memory, so a long run gets a lower rate.
const MAX_REQUESTS: u64 = 400_000;

/// Returns the generator for the choices of this module. It is independent of the other generators of the seed.
pub fn generator(seed: u64) -> SmallRng {
    SmallRng::seed_from_u64(seed ^ 0x7377_6172_6d00_0000)
}

/// Returns the workload of a seed. Consecutive seeds use all workloads in turn.
pub fn workload(seed: u64) -> WorkloadKind {
    WorkloadKind::ALL[(seed % WorkloadKind::ALL.len() as u64) as usize]
}

/// Chooses the cluster, the load and a subset of the faults for a run on real nodes.
pub fn vary(run: &mut TestRun) {
    let rng = &mut generator(run.parameters.seed);
    run.parameters.nodes = pick(rng, &[3, 3, 4, 5]);
    choose_heavy_load(&mut run.parameters, MAX_RATE, rng);

    // If no requested fault is available, they all stay, and the run reports this.
    let available = run.kinds();
    if !available.is_empty() {
        let chosen = choose_faults(available, rng);
        run.parameters.named.retain(|kind| chosen.contains(kind));
        run.parameters.nemeses = chosen;
    }
}

/// Replaces the keys that the seed has chosen. A workload for which it chooses none keeps its usual keys.
pub fn use_sparse_keys(parameters: &mut Parameters) {
    if parameters.key_spread != KeySpread::Usual {
        parameters.key_spread = KeySpread::Sparse;
    }
}

/// Chooses the keys, the shards, the number of clients, and a rate of at most `max_rate` requests per second.
pub fn choose_heavy_load(parameters: &mut Parameters, max_rate: u32, rng: &mut SmallRng) {
    let load = HeavyLoad::random(parameters.workload, rng);
    let bounded_rate = (MAX_REQUESTS / parameters.seconds.max(1)) as u32;
    parameters.key_spread = load.key_spread;
    // With one shard, there would be no merge and no two-phase commit.
    parameters.shards = pick(rng, &[2, 2, 3, 4]);
    parameters.clients = load.clients;
    parameters.shares_connections = true;
    parameters.rate = load.rate.min(max_rate).min(bounded_rate);
}

/// Returns one to three of the candidates.
pub fn choose_faults(mut candidates: Vec<Nemesis>, rng: &mut SmallRng) -> Vec<Nemesis> {
    candidates.shuffle(rng);
    candidates.truncate(rng.random_range(1..=MAX_FAULT_KINDS));
    candidates
}

struct HeavyLoad {
    key_spread: KeySpread,
    clients: usize,
    rate: u32,
}

impl HeavyLoad {
    fn random(workload: WorkloadKind, rng: &mut SmallRng) -> Self {
        let with_usual_keys = |clients, rate| Self {
            key_spread: KeySpread::Usual,
            clients,
            rate,
        };
        match workload {
            // Each request causes many commits, which continue after its reply.
            WorkloadKind::Saga | WorkloadKind::Temporal => with_usual_keys(8, 15),
            // These workloads always have hot keys.
            WorkloadKind::Bank | WorkloadKind::Unique | WorkloadKind::Python => {
                with_usual_keys(16, MAX_RATE)
            }
            // Subscribers must receive all changes, and the history contains each delivery.
            WorkloadKind::Changelog | WorkloadKind::Index | WorkloadKind::Etcd => {
                with_usual_keys(16, 200)
            }
            // Each row is indexed, and the history contains it once for each of its readers.
            WorkloadKind::Tenants => with_usual_keys(16, 400),
            // Each read returns a whole set.
            WorkloadKind::Set => with_usual_keys(32, 1000),
            WorkloadKind::Register
            | WorkloadKind::Counter
            | WorkloadKind::Append
            | WorkloadKind::Locking
            | WorkloadKind::LongFork
            | WorkloadKind::WriteSkew
            | WorkloadKind::Monotonic => Self::with_random_keys(rng),
        }
    }

    /// Hot keys get fewer clients, because the search for a linearization grows with the concurrency on one key.
    fn with_random_keys(rng: &mut SmallRng) -> Self {
        let (key_spread, clients) = if rng.random_ratio(1, 4) {
            (KeySpread::Hot, pick(rng, &[8, 12]))
        } else {
            (KeySpread::Wide, pick(rng, &[64, 128]))
        };
        Self {
            key_spread,
            clients,
            rate: MAX_RATE,
        }
    }
}

/// Returns a random element. `values` must not be empty.
pub fn pick<T: Copy>(rng: &mut SmallRng, values: &[T]) -> T {
    values[rng.random_range(0..values.len())]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::hosts::Capabilities;
    use crate::report::sample;
    use crate::run::RECOVERY_TIMEOUT;

    fn varied(seed: u64, seconds: u64) -> TestRun {
        let mut run = TestRun {
            parameters: Parameters {
                workload: workload(seed),
                nemeses: Nemesis::ALL.to_vec(),
                seed,
                seconds,
                ..sample().parameters
            },
            directory: "unused".into(),
            capabilities: Capabilities {
                namespaces: Ok(()),
                disks: Ok(()),
                power: Ok(()),
                clocks: Ok("unused".into()),
            },
            keep_data: false,
            recovery_timeout: RECOVERY_TIMEOUT,
        };
        vary(&mut run);
        run
    }

    #[test]
    fn each_seed_has_few_available_faults_and_the_seeds_cover_all() {
        let mut covered = BTreeSet::new();
        for seed in 0..300 {
            let run = varied(seed, 60);
            assert!((1..=MAX_FAULT_KINDS).contains(&run.parameters.nemeses.len()));
            assert_eq!(run.missing(), []);
            covered.extend(run.parameters.nemeses);
        }
        assert_eq!(covered, Nemesis::ALL.into());
    }

    #[test]
    fn sparse_keys_replace_only_those_that_the_seed_has_chosen() {
        use WorkloadKind::{Append, Counter, Locking, LongFork, Monotonic, Register, WriteSkew};

        for seed in 0..100 {
            let mut parameters = varied(seed, 60).parameters;
            use_sparse_keys(&mut parameters);
            let expected = match parameters.workload {
                Register | Counter | Append | Locking | LongFork | WriteSkew | Monotonic => {
                    KeySpread::Sparse
                }
                _ => KeySpread::Usual,
            };
            assert_eq!(parameters.key_spread, expected, "seed {seed}");
        }
    }

    #[test]
    fn the_history_of_a_long_run_is_bounded() {
        for seconds in [1, 600, 86_400] {
            for seed in 0..32 {
                let requests = u64::from(varied(seed, seconds).parameters.rate) * seconds;
                assert!((1..=MAX_REQUESTS).contains(&requests), "{requests}");
            }
        }
    }
}
