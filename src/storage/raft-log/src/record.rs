//! The format of segments.
//!
//! ```text
//! segment   magic and version (8 bytes) | salt (8) | inverted salt (8) | records
//! record    header | body
//! header    mark (4) | length of the body (4) | synced length of the segment (8) | checksum of the body (8)
//!           | checksum of the header, its position and the salt (8)
//! body      changes: kind (1) | group (8) | length (4) | content
//! ```
//!
//! Numbers are big-endian. The *mark* is a constant with which each record begins, and the *salt* is a random number
//! for each segment.
//!
//! A record is valid only at the position where it was written. A recycled file still contains old values of users, but
//! these can't imitate a record, because the salt is random.
//!
//! The synced length distinguishes incomplete writes from damaged data. A crash can damage only records that
//! were not synced. So if a later record shows that a damaged record had been synced, the disk has lost data.

use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::entry::{self, LogEntry, LogId, StoredEntry, Vote};
use kvorum_types::codec;
use kvorum_types::{Error, Result, ShardId};

/// The start of every segment. The last byte is the version of the format.
const MAGIC: &[u8; 8] = b"kvorlog\x02";
pub(super) const HEADER_BYTES: usize = 24;
const MARK: u32 = 0x6b76_726c;
const RECORD_HEAD_BYTES: usize = 32;
const CHANGE_HEAD_BYTES: usize = 13;

#[derive(Clone, PartialEq, Debug)]
pub enum LogChange {
    /// Replaces the stored vote of the group.
    Vote { group: ShardId, vote: Vote },
    /// Adds an entry. `end_position` is the position at which the entry ends in the group's log (see
    /// `StoredEntry`).
    Append {
        group: ShardId,
        entry: LogEntry,
        end_position: u64,
    },
    /// Removes the entry at index `from` and all later ones.
    Truncate { group: ShardId, from: u64 },
    /// Removes all entries up to and including `upto`.
    Purge { group: ShardId, upto: LogId },
    /// Removes everything about the group: its entries, vote and purge position.
    Forget { group: ShardId },
    /// Notes that the entries up to and including `upto` are committed. Later ones may be committed, too.
    Commit { group: ShardId, upto: LogId },
    /// Notes that the earlier segments have the entries up to this index, so that their loss is noticed.
    Reached { group: ShardId, index: u64 },
}

#[derive(Serialize, Deserialize)]
struct StoredVote(Vote);

#[derive(Serialize, Deserialize)]
struct StoredLogId(LogId);

kvorum_types::stored!(StoredVote, StoredLogId);

/// The kinds of changes. These numbers are stored on disk: never change or reuse one.
const VOTE: u8 = 1;
const APPEND: u8 = 2;
const TRUNCATE: u8 = 3;
const PURGE: u8 = 4;
const FORGET: u8 = 5;
const COMMIT: u8 = 6;
const REACHED: u8 = 7;

impl LogChange {
    const fn kind(&self) -> u8 {
        match self {
            Self::Vote { .. } => VOTE,
            Self::Append { .. } => APPEND,
            Self::Truncate { .. } => TRUNCATE,
            Self::Purge { .. } => PURGE,
            Self::Forget { .. } => FORGET,
            Self::Commit { .. } => COMMIT,
            Self::Reached { .. } => REACHED,
        }
    }

    const fn group(&self) -> ShardId {
        match self {
            Self::Vote { group, .. }
            | Self::Append { group, .. }
            | Self::Truncate { group, .. }
            | Self::Purge { group, .. }
            | Self::Forget { group }
            | Self::Commit { group, .. }
            | Self::Reached { group, .. } => *group,
        }
    }

    /// Appends the content, which follows the header of the change.
    fn encode_content(&self, out: &mut Vec<u8>) {
        match self {
            Self::Vote { vote, .. } => codec::encode_into(&StoredVote(*vote), out),
            Self::Append {
                entry,
                end_position,
                ..
            } => entry::encode_into(entry, *end_position, out),
            Self::Truncate { from: index, .. } | Self::Reached { index, .. } => out.put_u64(*index),
            Self::Purge { upto, .. } | Self::Commit { upto, .. } => {
                codec::encode_into(&StoredLogId(*upto), out)
            }
            Self::Forget { .. } => {}
        }
    }
}

#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, derive_more::Display, Serialize, Deserialize,
)]
#[display("byte {offset} of segment {segment}")]
pub struct RecordPosition {
    pub segment: u64,
    pub offset: u64,
}

/// Where the content of a change is stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ChangeLocation {
    pub segment: u64,
    pub offset: u64,
    pub length: u32,
    pub checksum: u64,
}

/// Returns the beginning of a segment.
pub(super) fn header(salt: u64) -> Vec<u8> {
    [*MAGIC, salt.to_be_bytes(), (!salt).to_be_bytes()].concat()
}

/// Returns the salt of a segment, or `None` if it doesn't begin with a valid [`header`].
pub(super) fn salt_of(contents: &[u8]) -> Option<u64> {
    let salt = contents.get(MAGIC.len()..)?.try_get_u64().ok()?;
    if !contents.starts_with(&header(salt)) {
        return None;
    }
    Some(salt)
}

/// Returns the salt of a segment whose header is damaged: the copy with which the first record is valid.
pub(super) fn guess_salt(segment: u64, contents: &Bytes) -> Option<u64> {
    // The header has the salt twice: as it is, and inverted.
    let mut copies = contents.get(MAGIC.len()..HEADER_BYTES)?;
    let plain = copies.get_u64();
    let inverted = copies.get_u64();
    [plain, !inverted]
        .into_iter()
        .find(|salt| LogRecord::read(segment, *salt, contents, HEADER_BYTES).is_some())
}

/// Appends an encoded record to `out`. Returns the location of each change, for the log's index in
/// memory. `synced` is the number of bytes of the segment that are already on disk.
pub(super) fn encode(
    changes: &[LogChange],
    position: RecordPosition,
    salt: u64,
    synced: u64,
    out: &mut Vec<u8>,
) -> Result<Vec<ChangeLocation>> {
    // Leave room for the header, which depends on the body.
    let start = out.len();
    out.put_bytes(0, RECORD_HEAD_BYTES);

    let mut locations = Vec::with_capacity(changes.len());
    for change in changes {
        out.put_u8(change.kind());
        out.put_u64(change.group().0);
        let length_at = out.len();
        out.put_u32(0);
        let content_at = out.len();
        change.encode_content(out);

        // The length is known only now.
        let length = length_of(out.len() - content_at)?;
        out[length_at..content_at].copy_from_slice(&length.to_be_bytes());
        locations.push(ChangeLocation {
            segment: position.segment,
            offset: position.offset + (content_at - start) as u64,
            length,
            checksum: xxh3_64(&out[content_at..]),
        });
    }

    // Fill in the header.
    let body_at = start + RECORD_HEAD_BYTES;
    let length = length_of(out.len() - body_at)?;
    let mut head = Vec::with_capacity(RECORD_HEAD_BYTES);
    head.put_u32(MARK);
    head.put_u32(length);
    head.put_u64(synced);
    head.put_u64(xxh3_64(&out[body_at..]));
    head.put_u64(head_checksum(&head, position, salt));
    out[start..body_at].copy_from_slice(&head);
    Ok(locations)
}

fn length_of(bytes: usize) -> Result<u32> {
    u32::try_from(bytes).map_err(|_| {
        Error::invalid(format!(
            "{bytes} bytes are too much for a record of the Raft log"
        ))
    })
}

fn head_checksum(head: &[u8], position: RecordPosition, salt: u64) -> u64 {
    let mut hasher = Xxh3::new();
    hasher.update(&salt.to_be_bytes());
    hasher.update(head);
    hasher.update(&position.segment.to_be_bytes());
    hasher.update(&position.offset.to_be_bytes());
    hasher.digest()
}

pub(super) struct LogRecord {
    body: Bytes,
    position: RecordPosition,
    /// The number of bytes of the segment that were on disk when the record was written.
    pub synced: u64,
}

impl LogRecord {
    /// Reads the record at an offset of a segment. Returns `None` if there is no valid record.
    pub fn read(segment: u64, salt: u64, contents: &Bytes, offset: usize) -> Option<Self> {
        let mut head = contents.get(offset..offset.checked_add(RECORD_HEAD_BYTES)?)?;
        let position = RecordPosition {
            segment,
            offset: offset as u64,
        };

        // If a record is damaged, recovery calls this function at every later offset to search for valid
        // records. So check the header, which is small, before reading the body.
        let (checked_part, mut stored_checksum) = head.split_at(RECORD_HEAD_BYTES - 8);
        if head.get_u32() != MARK
            || head_checksum(checked_part, position, salt) != stored_checksum.get_u64()
        {
            return None;
        }
        let length = usize::try_from(head.get_u32()).ok()?;
        let synced = head.get_u64();
        let body_checksum = head.get_u64();

        let start = offset + RECORD_HEAD_BYTES;
        let end = start.checked_add(length)?;
        if xxh3_64(contents.get(start..end)?) != body_checksum {
            return None;
        }
        let body = contents.slice(start..end);
        Some(Self {
            body,
            position,
            synced,
        })
    }

    /// The size of the record in bytes, including its header.
    pub fn length(&self) -> usize {
        RECORD_HEAD_BYTES + self.body.len()
    }

    /// Decodes the changes.
    ///
    /// # Errors
    ///
    /// `Corrupt` if a change has an unknown kind or can't be decoded, for example because a newer version has
    /// written it.
    pub fn changes(&self) -> Result<Vec<(LogChange, ChangeLocation)>> {
        let mut changes = Vec::new();
        let mut rest = &self.body[..];
        while rest.has_remaining() {
            if rest.len() < CHANGE_HEAD_BYTES {
                return Err(self.unreadable("a change is incomplete"));
            }
            let kind = rest.get_u8();
            let group = ShardId(rest.get_u64());
            let length = rest.get_u32();

            let offset = self.position.offset + (self.length() - rest.len()) as u64;
            let Some(content) = rest.get(..length as usize) else {
                return Err(self.unreadable("the content of a change is incomplete"));
            };
            rest.advance(content.len());

            let change = self.decode_change(kind, group, content)?;
            let location = ChangeLocation {
                segment: self.position.segment,
                offset,
                length,
                checksum: xxh3_64(content),
            };
            changes.push((change, location));
        }
        Ok(changes)
    }

    /// Decodes one change. `content` must be a part of the body.
    fn decode_change(&self, kind: u8, group: ShardId, mut content: &[u8]) -> Result<LogChange> {
        let change = match kind {
            VOTE => {
                let StoredVote(vote) = codec::decode(content, "a vote in the log")?;
                LogChange::Vote { group, vote }
            }
            APPEND => {
                let StoredEntry {
                    entry,
                    end_position,
                } = entry::decode(&self.body.slice_ref(content))?;
                LogChange::Append {
                    group,
                    entry,
                    end_position,
                }
            }
            PURGE => {
                let StoredLogId(upto) = codec::decode(content, "a purge in the log")?;
                LogChange::Purge { group, upto }
            }
            COMMIT => {
                let StoredLogId(upto) = codec::decode(content, "a commit in the log")?;
                LogChange::Commit { group, upto }
            }
            TRUNCATE if content.len() == 8 => LogChange::Truncate {
                group,
                from: content.get_u64(),
            },
            REACHED if content.len() == 8 => LogChange::Reached {
                group,
                index: content.get_u64(),
            },
            FORGET if content.is_empty() => LogChange::Forget { group },
            _ => return Err(self.unreadable(&format!("a change has the unknown kind {kind}"))),
        };
        Ok(change)
    }

    fn unreadable(&self, why: &str) -> Error {
        Error::corrupt(format!(
            "can't read the record at {} of log segment {}: {why}. Was it written by a newer version of kvorum?",
            self.position.offset, self.position.segment
        ))
    }
}
