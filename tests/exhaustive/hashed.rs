//! Sharing between states. Most states differ only in how they combine the same shards and tasks.

use std::collections::HashMap;
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Deref;
use std::sync::{Arc, Mutex};

/// An immutable value with a fingerprint of its `Debug` output, which must show all of its fields.
#[derive(Debug)]
pub struct Hashed<T> {
    value: Arc<T>,
    pub fingerprint: u64,
}

impl<T: Debug> Hashed<T> {
    pub fn new(value: T) -> Self {
        let mut hasher = DefaultHasher::new();
        format!("{value:?}").hash(&mut hasher);
        Self {
            value: Arc::new(value),
            fingerprint: hasher.finish(),
        }
    }
}

// Deriving this would require `T: Clone`.
impl<T> Clone for Hashed<T> {
    fn clone(&self) -> Self {
        Self {
            value: Arc::clone(&self.value),
            fingerprint: self.fingerprint,
        }
    }
}

impl<T> Deref for Hashed<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> Hash for Hashed<T> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u64(self.fingerprint);
    }
}

impl<T> PartialEq for Hashed<T> {
    fn eq(&self, other: &Self) -> bool {
        self.fingerprint == other.fingerprint
    }
}

/// The results of a pure function.
pub struct Memo<V>(Mutex<HashMap<u64, Arc<V>>>);

impl<V> Default for Memo<V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<V> Memo<V> {
    /// Returns the result of `compute`, which must depend only on `arguments`.
    pub fn get(&self, arguments: impl Hash, compute: impl FnOnce() -> V) -> Arc<V> {
        let mut hasher = DefaultHasher::new();
        arguments.hash(&mut hasher);
        let key = hasher.finish();

        let results = || self.0.lock().expect("nothing panics with this lock");
        if let Some(known) = results().get(&key) {
            return known.clone();
        }
        let result = Arc::new(compute());
        results().insert(key, result.clone());
        result
    }
}
