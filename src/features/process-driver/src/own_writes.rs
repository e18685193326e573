//! Tells the writes of a driver apart from writes by others.
//!
//! The driver is notified of every change of a head, even if it made the change itself. So it
//! counts its own writes: `begin` adds a write before it is sent, and `arrived` removes it when the
//! notification arrives. If there is no write to remove, the change was made by others.
//!
//! `failed` removes a write that has failed, or whose outcome is unknown. If such a write is applied later,
//! the driver treats it like a write by others, and reads the process again.
//!
//! ```text
//! begin("a")      count of a: 1
//! arrived("a")    count of a: 0   -> true, an own write
//! arrived("a")                    -> false, a foreign write
//! ```

use std::collections::HashMap;

use bytes::Bytes;
use parking_lot::Mutex;

/// For each process, the number of this driver's writes for which no notification has arrived yet.
#[derive(Default)]
pub struct OwnWrites(Mutex<HashMap<Bytes, u32>>);

impl OwnWrites {
    /// Records that a write is about to be sent.
    pub fn begin(&self, key: &Bytes) {
        *self.0.lock().entry(key.clone()).or_default() += 1;
    }

    /// Records that a write failed, or that its outcome is unknown.
    pub fn failed(&self, key: &Bytes) {
        self.arrived(key);
    }

    /// Records that a change of a head was applied. Returns whether this driver made the change.
    pub fn arrived(&self, key: &Bytes) -> bool {
        let mut writes = self.0.lock();
        let Some(count) = writes.get_mut(key) else {
            return false;
        };
        *count -= 1;
        if *count == 0 {
            writes.remove(key);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_writes_are_distinguished_from_foreign_ones() {
        let writes = OwnWrites::default();
        assert!(!writes.arrived(&"a".into()), "nothing was sent");
        writes.begin(&"a".into());
        writes.begin(&"a".into());
        assert!(!writes.arrived(&"b".into()) && writes.arrived(&"a".into()));
        writes.failed(&"a".into());
        assert!(
            !writes.arrived(&"a".into()),
            "the second write failed, so another writer made this change"
        );
        assert!(writes.0.lock().is_empty());
    }
}
