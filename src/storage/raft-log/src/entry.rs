//! Encoding of log entries on disk: a versioned header, followed by the unchanged payload.

use bytes::Bytes;
use openraft::Membership;
use openraft::impls::leader_id_adv;
use openraft::impls::{EmptyNode, EntryPayload};
use serde::{Deserialize, Deserializer, Serialize};

use kvorum_types::codec;
use kvorum_types::{Error, NodeId, Result};

/// The term and node of a leader.
pub type LeaderId = leader_id_adv::LeaderId<u64, NodeId>;
pub type LogEntry = openraft::Entry<LeaderId, EntryPayload<Payload, Membership<NodeId, EmptyNode>>>;
/// The index of an entry, with the term and node of the leader that created it.
pub type LogId = openraft::LogId<LeaderId>;
pub type Vote = openraft::Vote<LeaderId>;

/// The payload of a Raft entry: an encoded `ShardEntry`. The leader encodes it once. openraft reads each
/// entry several times, so the bytes are reference-counted instead of copied.
#[derive(Clone, PartialEq, Eq, derive_more::Debug, derive_more::Display, Serialize)]
#[debug("Payload({self})")]
#[display("{} bytes", _0.len())]
pub struct Payload(pub Bytes);

impl<'de> Deserialize<'de> for Payload {
    /// Deserialising `Bytes` would fill their memory with zeros before it copies the payload.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <&[u8]>::deserialize(deserializer).map(|bytes| Self(Bytes::copy_from_slice(bytes)))
    }
}

#[derive(Serialize, Deserialize)]
struct EntryHeader {
    log_id: LogId,
    /// The position in the log at which this entry ends, in bytes as counted by [`counted_bytes`]. The
    /// difference of two positions is the size of the entries between them. Positions start again at 0 when
    /// an empty log is opened.
    end_position: u64,
    body: EntryBody,
}

kvorum_types::stored!(EntryHeader);

#[derive(Serialize, Deserialize)]
enum EntryBody {
    Blank,
    /// The length of the payload in bytes. The payload follows the header.
    Normal(u64),
    Membership(Membership<NodeId, EmptyNode>),
}

pub struct StoredEntry {
    pub entry: LogEntry,
    /// The position in the log at which this entry ends, in bytes as counted by [`counted_bytes`]. The
    /// difference of two positions is the size of the entries between them.
    pub end_position: u64,
}

/// The result of [`counted_bytes`] for an entry without a [`Payload`].
pub const HEAD_BYTES: u64 = 32;

/// Returns the approximate size of an entry on disk, from which [`StoredEntry::end_position`] is computed.
/// The header is counted with a fixed size, so that the result is known before the entry is encoded.
pub fn counted_bytes(entry: &LogEntry) -> u64 {
    match &entry.payload {
        EntryPayload::Normal(payload) => HEAD_BYTES + payload.0.len() as u64,
        EntryPayload::Blank | EntryPayload::Membership(_) => HEAD_BYTES,
    }
}

/// Appends an entry to `buffer`.
pub fn encode_into(entry: &LogEntry, end_position: u64, buffer: &mut Vec<u8>) {
    let body = match &entry.payload {
        EntryPayload::Blank => EntryBody::Blank,
        EntryPayload::Normal(payload) => EntryBody::Normal(payload.0.len() as u64),
        EntryPayload::Membership(membership) => EntryBody::Membership(membership.clone()),
    };
    let header = EntryHeader {
        log_id: entry.log_id,
        end_position,
        body,
    };
    codec::encode_into(&header, buffer);

    if let EntryPayload::Normal(payload) = &entry.payload {
        buffer.extend_from_slice(&payload.0);
    }
}

/// Decodes an entry written by [`encode_into`]. The payload shares the memory of `bytes`.
///
/// # Errors
///
/// `Corrupt` if the bytes are not a log entry, or the payload is truncated.
pub fn decode(bytes: &Bytes) -> Result<StoredEntry> {
    let (head, used): (EntryHeader, usize) = codec::decode_prefix(bytes, "a log entry")?;
    let rest = bytes.slice(used..);
    let expected = match head.body {
        EntryBody::Normal(payload_bytes) => payload_bytes,
        EntryBody::Blank | EntryBody::Membership(_) => 0,
    };
    if rest.len() as u64 != expected {
        return Err(Error::corrupt(format!(
            "log entry {} has {} bytes of payload, but its header says {expected}",
            head.log_id,
            rest.len()
        )));
    }

    let payload = match head.body {
        EntryBody::Blank => EntryPayload::Blank,
        EntryBody::Normal(_) => EntryPayload::Normal(Payload(rest)),
        EntryBody::Membership(membership) => EntryPayload::Membership(membership),
    };
    let entry = LogEntry {
        log_id: head.log_id,
        payload,
    };
    Ok(StoredEntry {
        entry,
        end_position: head.end_position,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn entry(payload: EntryPayload<Payload, Membership<NodeId, EmptyNode>>) -> LogEntry {
        let leader = LeaderId {
            term: 3,
            node_id: NodeId(2),
        };
        LogEntry {
            log_id: LogId::new(leader, 17),
            payload,
        }
    }

    #[test]
    fn entries_round_trip_and_truncated_ones_are_rejected() {
        let voters = BTreeSet::from([NodeId(1), NodeId(2)]);
        let payloads = [
            EntryPayload::Blank,
            EntryPayload::Normal(Payload(Bytes::from_static(b"some bytes"))),
            EntryPayload::Normal(Payload(Bytes::new())),
            EntryPayload::Membership(Membership::new_with_defaults(vec![voters], [NodeId(3)])),
        ];
        for payload in payloads {
            let entry = entry(payload);
            let mut buffer = Vec::new();
            encode_into(&entry, 99, &mut buffer);
            let bytes = Bytes::from(buffer);
            let back = decode(&bytes).expect("decodes");
            assert_eq!(back.entry, entry);
            assert_eq!(back.end_position, 99);
            for length in 0..bytes.len() {
                assert!(
                    decode(&bytes.slice(..length)).is_err(),
                    "truncated to {length} bytes"
                );
            }
            assert!(decode(&[&bytes[..], b"x"].concat().into()).is_err());
        }
    }
}
