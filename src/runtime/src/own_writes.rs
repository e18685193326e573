//! Tells the writes of an engine apart from writes by others.
//!
//! The engine is notified of every change of an object's state row, even if it made the change itself. So it
//! counts its own writes: `begin` adds a write before it is sent, and `arrived` removes it when the
//! notification arrives. If there is no write to remove, the change was made by others.
//!
//! `failed` removes a write that has failed, or whose outcome is unknown. If such a write is applied later,
//! the engine treats it like a write by others, and reads the object again.
//!
//! ```text
//! begin("a")      count of a: 1
//! arrived("a")    count of a: 0   -> true, an own write
//! arrived("a")                    -> false, a foreign write
//! ```

use std::collections::HashMap;

use parking_lot::Mutex;

/// For each object, the number of this engine's writes for which no notification has arrived yet.
#[derive(Default)]
pub struct OwnWrites(Mutex<HashMap<String, u32>>);

impl OwnWrites {
    /// Notes that a write is about to be sent.
    pub fn begin(&self, id: &str) {
        *self.0.lock().entry(id.to_owned()).or_default() += 1;
    }

    /// Notes that a write failed, or that its outcome is unknown.
    pub fn failed(&self, id: &str) {
        self.arrived(id);
    }

    /// Notes that a change of an object's state row was applied. Returns whether this engine made the change.
    pub fn arrived(&self, id: &str) -> bool {
        let mut writes = self.0.lock();
        let Some(count) = writes.get_mut(id) else { return false };
        *count -= 1;
        if *count == 0 {
            writes.remove(id);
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
        assert!(!writes.arrived("a"), "nothing was sent");
        writes.begin("a");
        writes.begin("a");
        assert!(!writes.arrived("b") && writes.arrived("a"));
        writes.failed("a");
        assert!(!writes.arrived("a"), "the second write failed, so another writer made this change");
        assert!(writes.0.lock().is_empty());
    }
}
