//! The order of events, with which a target recognises those that it has already delivered.

use kvorum_client::sink::{SinkEvent, SinkInfo};

/// The position of an event among all events of a sink, including those of its rebuilds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Position {
    /// The timestamp of the transaction or the snapshot.
    ts: u64,
    /// A snapshot follows the transaction that has the same timestamp.
    snapshot: bool,
    /// The number of the event within its transaction or snapshot.
    index: u64,
}

impl Position {
    pub fn of(event: &SinkEvent) -> Self {
        Self {
            ts: event.ts.0,
            snapshot: event.snapshot,
            index: event.index,
        }
    }

    pub fn encode(self, sink: &SinkInfo) -> String {
        format!(
            "{} {} {} {} {}",
            sink.cluster, sink.name, self.ts, self.snapshot, self.index
        )
    }

    /// Returns the text for a truncation event, which has a source but no position.
    pub fn encode_truncation(sink: &SinkInfo) -> String {
        format!("{} {}", sink.cluster, sink.name)
    }

    /// Returns the source cluster in an encoded position or truncation.
    pub fn cluster_of(text: &str) -> Option<&str> {
        text.split_once(' ').map(|(cluster, _)| cluster)
    }

    /// Returns `None` unless the text is a position of this sink and cluster.
    pub fn decode(text: &str, sink: &SinkInfo) -> Option<Self> {
        let mut words = text
            .strip_prefix(&format!("{} {} ", sink.cluster, sink.name))?
            .split(' ');
        let ts = words.next()?;
        let snapshot = words.next()?;
        let index = words.next()?;
        Some(Self {
            ts: ts.parse().ok()?,
            snapshot: snapshot.parse().ok()?,
            index: index.parse().ok()?,
        })
    }
}
