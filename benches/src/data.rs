//! The keys and values that the loads use.

use bytes::Bytes;
use rand::Rng;
use rand::rngs::SmallRng;

use crate::VALUE_BYTES;

pub fn key(number: u64) -> String {
    format!("bench/{number:012}")
}

/// Returns a thousand of the keys, each on its own line. The cluster chooses its shard boundaries from them.
pub fn sample_keys(keys: u64) -> String {
    (0..1000).map(|nth| key(nth * keys / 1000) + "\n").collect()
}

pub fn random_bytes(random: &mut SmallRng, length: usize) -> Bytes {
    let mut bytes = vec![0; length];
    random.fill_bytes(&mut bytes);
    bytes.into()
}

pub fn value(random: &mut SmallRng) -> Bytes {
    random_bytes(random, VALUE_BYTES)
}
