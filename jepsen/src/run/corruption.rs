//! Corrupt data that clients encountered: values that no client wrote, and responses in which the store
//! itself reported corrupt data.

use parking_lot::Mutex;

use super::finding;
use crate::check::Anomaly;
use crate::workload::{RequestOutcome, WorkloadRequest};

/// The maximum number of cases that are reported individually. Any further cases are only counted.
const MAX_REPORTED: usize = 20;

#[derive(Default)]
pub(super) struct Corruption {
    log: Mutex<CorruptionLog>,
}

#[derive(Default)]
struct CorruptionLog {
    anomalies: Vec<Anomaly>,
    more: usize,
}

impl Corruption {
    /// Records the outcome of a request if it reveals corrupt data. `ops` are the indexes of the request's
    /// history entries.
    pub(super) fn note(&self, request: &WorkloadRequest, outcome: &RequestOutcome, ops: [u64; 2]) {
        let RequestOutcome::Corrupt { why, .. } = outcome else {
            return;
        };
        let mut log = self.log.lock();
        if log.anomalies.len() >= MAX_REPORTED {
            log.more += 1;
            return;
        }
        let key = request
            .key
            .as_ref()
            .map(|key| format!(" of {key}"))
            .unwrap_or_default();
        let text = format!("{}{key} {:?} returned: {why}", request.f, request.value);
        log.anomalies.push(Anomaly {
            ops: ops.to_vec(),
            ..finding("corrupt-data", text)
        });
    }

    pub(super) fn findings(&self) -> Vec<Anomaly> {
        let log = self.log.lock();
        let more =
            (log.more > 0).then(|| finding("corrupt-data", format!("and {} more times", log.more)));
        log.anomalies.iter().cloned().chain(more).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Function, OpValue};

    #[test]
    fn only_corrupt_responses_are_reported() {
        let corruption = Corruption::default();
        let read = WorkloadRequest::with_key("r7", Function::Read, OpValue::Nil);
        corruption.note(
            &read,
            &RequestOutcome::Fail("unavailable: no reply".into()),
            [0, 1],
        );
        corruption.note(&read, &RequestOutcome::Info("lost".into()), [2, 3]);
        assert_eq!(corruption.findings(), []);
        let corrupt = RequestOutcome::Corrupt {
            why: "corrupt: a key holds \"x\"".into(),
            may_have_effect: false,
        };
        for index in 0..MAX_REPORTED as u64 + 3 {
            corruption.note(&read, &corrupt, [2 * index, 2 * index + 1]);
        }
        let findings = corruption.findings();
        assert_eq!(findings.len(), MAX_REPORTED + 1);
        assert_eq!(
            (findings[1].name.as_str(), &findings[1].ops),
            ("corrupt-data", &vec![2, 3])
        );
        for words in ["r7", "read", "a key holds \"x\""] {
            assert!(
                findings[1].explanation.contains(words),
                "{}",
                findings[1].explanation
            );
        }
        assert_eq!(findings[MAX_REPORTED].explanation, "and 3 more times");
    }
}
