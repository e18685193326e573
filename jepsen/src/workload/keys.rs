//! The distribution of keys over shards, and the regular replacement of keys.

use rand::RngExt;
use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};

/// The number of buckets over which keys are distributed.
const BUCKETS: u32 = 256;

/// Returns the stored form of a key. It begins with a bucket number, which is a hash of the key. This
/// distributes consecutive keys over all shards.
pub fn bucket_key(key: &str) -> String {
    KeySpace::default().key(key)
}

/// Over how many keys a workload spreads its requests.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum KeySpread {
    /// A quarter of the usual keys, so that most requests conflict.
    Hot,
    #[default]
    Usual,
    /// 16 times the usual keys, so that many clients can work at the same time.
    Wide,
    /// 1,024 times the usual keys. Few transactions conflict, so the cluster commits as many as it can.
    Sparse,
}

/// Where a run stores its keys, and how many it uses at a time. The default is the whole key space, for a cluster that belongs to the run.
///
/// ```text
/// kvorum-jepsen/   4f   /   9c01e2a7/   r17
/// prefix           bucket   tag         name
/// ```
///
/// The bucket follows the prefix, so that the same shard boundaries divide the keys of all runs. The tag keeps a
/// delayed write of an earlier run away from the keys of this one.
#[derive(Clone, Default, Debug)]
pub struct KeySpace {
    prefix: String,
    tag: String,
    spread: KeySpread,
}

impl KeySpace {
    /// Returns a key space with a random tag.
    pub fn under(prefix: &str) -> Self {
        Self {
            prefix: prefix.to_owned(),
            tag: format!("{:08x}/", rand::random::<u32>()),
            spread: KeySpread::Usual,
        }
    }

    /// Returns the whole key space, with this spread.
    pub fn with_spread(spread: KeySpread) -> Self {
        Self {
            spread,
            ..Self::default()
        }
    }

    /// Returns how many keys are in use at a time, for a workload that usually has `usual` of them.
    pub fn active(&self, usual: usize) -> usize {
        match self.spread {
            KeySpread::Hot => usual.div_ceil(4),
            KeySpread::Usual => usual,
            KeySpread::Wide => usual * 16,
            KeySpread::Sparse => usual * 1024,
        }
    }

    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns the stored key for a name.
    pub fn key(&self, name: &str) -> String {
        self.key_in(&bucket(name), name)
    }

    /// Returns the stored key for a name, in a bucket of the caller's choice.
    pub fn key_in(&self, bucket: &str, name: &str) -> String {
        format!("{}{bucket}/{}{name}", self.prefix, self.tag)
    }

    /// Returns the name in a stored key, or `None` if the key doesn't belong to this run.
    pub fn name<'a>(&self, key: &'a str) -> Option<&'a str> {
        let (_bucket, rest) = key.strip_prefix(&self.prefix)?.split_once('/')?;
        rest.strip_prefix(&self.tag)
    }
}

fn bucket(name: &str) -> String {
    format!("{:02x}", hash(name) % BUCKETS)
}

/// Returns the split keys that distribute the buckets evenly over `shards` shards.
pub fn split_keys(shards: u32) -> Vec<String> {
    let shards = shards.clamp(1, BUCKETS);
    (1..shards)
        .map(|at| format!("{:02x}", at * BUCKETS / shards))
        .collect()
}

/// The keys that are in use. After a certain number of uses, each key is replaced by a new one. This keeps
/// the history of each key short enough to check.
pub struct Rotation {
    width: usize,
    uses: u32,
    /// For each key in use, its number and how often it has been used.
    active: Vec<(u32, u32)>,
    next: u32,
}

impl Rotation {
    /// Creates a rotation in which `width` keys are in use at the same time. Each key is replaced after
    /// `uses` uses.
    pub fn new(width: usize, uses: u32) -> Self {
        Self {
            width,
            uses,
            active: Vec::new(),
            next: 0,
        }
    }

    /// Returns the position of a random key in use. The position is valid until the next call of
    /// [`count_use`](Self::count_use).
    pub fn pick(&mut self, rng: &mut SmallRng) -> usize {
        while self.active.len() < self.width {
            self.active.push((self.next, 0));
            self.next += 1;
        }
        rng.random_range(0..self.width)
    }

    /// Returns the number of the key at a position.
    pub fn number(&self, index: usize) -> u32 {
        self.active[index].0
    }

    /// Counts a use of the key at a position. Returns the key's number and its number of uses, including this
    /// one.
    pub fn count_use(&mut self, index: usize) -> (u32, u32) {
        let (number, used) = &mut self.active[index];
        *used += 1;
        let usage = (*number, *used);
        if usage.1 >= self.uses {
            self.active.remove(index);
        }
        usage
    }

    /// Returns the number of keys that have been in use so far. The keys are numbered from 0.
    pub fn count(&self) -> u32 {
        self.next
    }

    /// Returns the number of the oldest key in use, or 0 if there is none.
    pub fn hot(&self) -> u32 {
        self.active.first().map_or(0, |(number, _)| *number)
    }
}

/// Returns the FNV-1a hash with additional mixing. FNV-1a alone returns similar hashes for short keys that
/// differ in only one digit.
fn hash(key: &str) -> u32 {
    let hash = key.bytes().fold(0x811c_9dc5_u32, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    });
    (hash ^ (hash >> 15)).wrapping_mul(0x2c1b_3c6d) >> 16
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn a_key_is_replaced_after_its_last_use() {
        let mut rotation = Rotation::new(2, 3);
        let mut rng = SmallRng::seed_from_u64(1);
        let mut used = std::collections::BTreeMap::<u32, u32>::new();
        for _ in 0..60 {
            let index = rotation.pick(&mut rng);
            let number = rotation.number(index);
            let (usage, times) = rotation.count_use(index);
            let count = used.entry(number).or_default();
            *count += 1;
            assert_eq!((usage, times), (number, *count));
        }
        assert!(
            used.values().all(|times| *times <= 3) && used.len() >= 20,
            "{used:?}"
        );
        assert!(
            used.keys().all(|number| *number < rotation.count())
                && rotation.hot() + 2 >= rotation.count() - 1
        );
    }

    #[test]
    fn a_key_space_recognises_only_its_own_keys() {
        let own = KeySpace::under("tests/");
        let key = own.key("r1");
        assert!(key.starts_with("tests/"));
        assert_eq!(own.name(&key), Some("r1"));

        let earlier_run = KeySpace {
            tag: "earlier/".into(),
            ..own.clone()
        };
        assert_eq!(own.name(&earlier_run.key("r1")), None);
        assert_eq!(own.name(&bucket_key("r1")), None);
    }

    #[test]
    fn keys_are_distributed_evenly_over_shards() {
        let boundaries = split_keys(4);
        assert_eq!(boundaries, ["40", "80", "c0"]);
        let mut counts = [0; 4];
        for key in 0..1000 {
            let key = bucket_key(&format!("r{key}"));
            counts[boundaries
                .iter()
                .filter(|boundary| **boundary <= key)
                .count()] += 1;
        }
        assert!(
            counts.iter().all(|count| (150..350).contains(count)),
            "{counts:?}"
        );
        assert!(split_keys(1).is_empty());
    }
}
