//! Random values that differ between the copies of a process.
//!
//! A fork or a machine's snapshot copies the state of every generator in memory, so the copies would draw the same
//! request ids, and the cluster would take one's writes for retries of the other's. These functions keep no state.

use std::time::SystemTime;

use rand::distr::{Distribution, StandardUniform};
use rand::rngs::{StdRng, SysRng};
use rand::{RngExt, SeedableRng, TryRng};

/// Returns a random value that is suitable for ids and secrets. It costs a system call.
pub fn random<T>() -> T
where
    StandardUniform: Distribution<T>,
{
    rng().random()
}

/// Returns a new generator with a seed from the operating system. Don't store it.
///
/// # Panics
///
/// If the operating system provides no random numbers.
pub fn rng() -> StdRng {
    let mut entropy = [0; 32];
    SysRng
        .try_fill_bytes(&mut entropy)
        .expect("the operating system provides random numbers");
    // Simulated runs must be repeatable.
    let now = match crate::simulator() {
        Some(_) => SystemTime::UNIX_EPOCH,
        None => SystemTime::now(),
    };
    seeded(entropy, now)
}

/// A snapshot also copies the kernel's generator, and not every hypervisor tells the kernel to reseed it. The nanoseconds
/// of the clock then separate the copies.
fn seeded(mut entropy: [u8; 32], now: SystemTime) -> StdRng {
    let since_1970 = now.duration_since(SystemTime::UNIX_EPOCH);
    let time = since_1970.unwrap_or_else(|before| before.duration());
    for (byte, time_byte) in entropy.iter_mut().zip(time.as_nanos().to_le_bytes()) {
        *byte ^= time_byte;
    }
    StdRng::from_seed(entropy)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn copies_differ_unless_they_share_both_the_entropy_and_the_nanosecond() {
        let draw = |entropy, nanos| {
            let now = SystemTime::UNIX_EPOCH + Duration::new(1_800_000_000, nanos);
            seeded([entropy; 32], now).random::<u128>()
        };
        assert_eq!(draw(1, 1), draw(1, 1));
        assert_ne!(draw(1, 1), draw(2, 1));
        assert_ne!(draw(1, 1), draw(1, 2));
    }
}
