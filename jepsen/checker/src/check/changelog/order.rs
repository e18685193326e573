//! Checks of a single subscriber: timestamps increase, and nothing is delivered twice.

use std::collections::BTreeMap;

use super::collect::SubscriberLog;
use super::{DUPLICATE, Findings, OUT_OF_ORDER, TORN, WRONG_ROWS};
use crate::check::show;
use crate::history::{ClientCall, RecordedChange, RecordedEvent};

#[derive(Clone, Copy)]
pub(super) struct DeliveredTxn<'a> {
    pub call: ClientCall<'a>,
    pub at: u64,
    pub changes: &'a [RecordedChange],
}

impl DeliveredTxn<'_> {
    /// Describes the delivery on one line. `name` is the name of the subscriber.
    pub fn text(&self, name: &str) -> String {
        format!(
            "[{}] Subscriber {name:?} received {}",
            self.call.invoke.index,
            show::changes(self.at, self.changes)
        )
    }
}

/// The events of a subscriber, with the transactions sorted by timestamp.
pub(super) struct SubscriberStream<'a> {
    pub subscriber: &'a SubscriberLog<'a>,
    pub transactions: BTreeMap<u64, DeliveredTxn<'a>>,
    /// The rows of the initial scan.
    pub rows: BTreeMap<&'a str, i64>,
    /// The timestamp of the initial scan; 0 without a scan, and `None` if the scan is incomplete.
    pub base: Option<u64>,
    /// Indexes of the history entries that recorded the initial scan.
    pub scan_entries: Vec<u64>,
    /// The timestamp up to which the subscriber has received all transactions.
    pub progress: u64,
}

/// Sorts the events of a subscriber. Reports events that were delivered twice or in the wrong order.
pub(super) fn check<'a>(
    subscriber: &'a SubscriberLog<'a>,
    findings: &mut Findings,
) -> SubscriberStream<'a> {
    let base = (!subscriber.args.initial_scan).then_some(0);
    let transactions = BTreeMap::new();
    let rows = BTreeMap::new();
    let mut stream = SubscriberStream {
        subscriber,
        transactions,
        rows,
        base,
        scan_entries: Vec::new(),
        progress: 0,
    };
    for (call, event) in &subscriber.events {
        match event {
            RecordedEvent::Row { key, value } => stream.row(call, key, *value, findings),
            RecordedEvent::Changes { at, changes } => {
                stream.transaction(
                    DeliveredTxn {
                        call: *call,
                        at: *at,
                        changes,
                    },
                    findings,
                );
            }
            RecordedEvent::Progress { at } => stream.progress(call, *at, findings),
        }
    }
    stream
}

impl<'a> SubscriberStream<'a> {
    fn row(&mut self, call: &ClientCall<'a>, key: &'a str, value: i64, findings: &mut Findings) {
        self.scan_entries.extend(call.indexes());
        let why = if self.base.is_some() {
            "was delivered outside the initial scan"
        } else if self.rows.insert(key, value).is_some() {
            "was delivered twice"
        } else {
            return;
        };
        let name = self.subscriber.name;
        findings.anomaly(WRONG_ROWS, || {
            (
                call.indexes(),
                format!("Subscriber {name:?}: row {key:?} = {value} {why}."),
            )
        });
    }

    fn transaction(&mut self, delivered: DeliveredTxn<'a>, findings: &mut Findings) {
        let name = self.subscriber.name;
        if self.base.is_none() {
            findings.anomaly(WRONG_ROWS, || {
                let text = format!(
                    "{}\nThe initial scan was not complete yet.",
                    delivered.text(name)
                );
                (delivered.call.indexes(), text)
            });
        }
        if let Some(first) = self.transactions.get(&delivered.at) {
            let (anomaly, why) = if first.changes == delivered.changes {
                (DUPLICATE, "The transaction was delivered twice.")
            } else {
                (TORN, "The transaction was delivered in parts.")
            };
            findings.anomaly(anomaly, || {
                let text = format!("{}\n{}\n{why}", first.text(name), delivered.text(name));
                (
                    [first.call.indexes(), delivered.call.indexes()].concat(),
                    text,
                )
            });
            return;
        }
        if delivered.at <= self.progress {
            let progress = self.progress;
            findings.anomaly(OUT_OF_ORDER, || {
                let text = format!(
                    "{}\nThe subscriber had already reached timestamp {progress}.",
                    delivered.text(name)
                );
                (delivered.call.indexes(), text)
            });
        }
        self.progress = self.progress.max(delivered.at);
        self.transactions.insert(delivered.at, delivered);
    }

    fn progress(&mut self, call: &ClientCall<'a>, at: u64, findings: &mut Findings) {
        if self.base.is_none() {
            self.base = Some(at);
            self.scan_entries.extend(call.indexes());
        }
        if at < self.progress {
            let name = self.subscriber.name;
            let progress = self.progress;
            findings.anomaly(OUT_OF_ORDER, || {
                let text = format!(
                    "The progress of subscriber {name:?} decreased from {progress} to {at}."
                );
                (call.indexes(), text)
            });
        }
        self.progress = self.progress.max(at);
    }
}
