//! The boundaries of shards, as text. A boundary is an internal key, whose first byte is its keyspace.
//!
//! In a table, FROM belongs to the shard's first keyspace, and TO to its last one:
//!
//! ```text
//! FROM         TO             KEYSPACE
//! start        ("m")          system,user-keys
//! ("m")        end            user-keys
//! start        index:7/v1     indexes
//! index:7/v1   partition:128  indexes,sagas
//! ```

use kvorum_client::ShardInfo;
use kvorum_command::output::{key, line_bytes};
use kvorum_types::KeyRange;
use kvorum_types::codec::keyspace::{DERIVED, PARTITIONED, SYSTEM, USER};

/// Formats the start or end key of a shard. `hex` applies to user keys.
pub fn shard_bound(bound: &[u8], hex: bool) -> String {
    match bound {
        [] => "start".to_owned(),
        [SYSTEM] => "system".to_owned(),
        [SYSTEM, rest @ ..] => format!("system {}", line_bytes(rest, false)),
        [USER] => "first key".to_owned(),
        [USER, rest @ ..] => key(rest, hex),
        [DERIVED] => "indexes".to_owned(),
        [DERIVED, rest @ ..] => {
            index_bound(rest).unwrap_or_else(|| format!("index:0x{}", hex::encode(rest)))
        }
        [PARTITIONED] => "sagas".to_owned(),
        [PARTITIONED, partition] => format!("partition:{partition}"),
        other => format!("internal:0x{}", hex::encode(other)),
    }
}

/// Formats the id and the version of an index, and the position among its rows. Returns `None` if `bound` is too short.
fn index_bound(bound: &[u8]) -> Option<String> {
    let (id, rest) = bound.split_first_chunk()?;
    let (version, row) = rest.split_first_chunk()?;
    let mut text = format!(
        "index:{}/v{}",
        u64::from_be_bytes(*id),
        u32::from_be_bytes(*version)
    );
    if !row.is_empty() {
        text += &format!("/{}", line_bytes(row, false));
    }
    Some(text)
}

/// Returns the columns FROM, TO, KEYSPACE and LEADER of a table of shards.
pub fn shard_cells(range: &KeyRange, leader: u64, hex: bool) -> [String; 4] {
    let is_inside_keyspace = |bound: &[u8]| bound.len() > 1;
    let from = if is_inside_keyspace(&range.start) {
        shard_bound(&range.start, hex)
    } else {
        "start".to_owned()
    };
    let to = match &range.end {
        Some(end) if is_inside_keyspace(end) => shard_bound(end, hex),
        _ => "end".to_owned(),
    };
    let leader = if leader == 0 {
        "none".to_owned()
    } else {
        leader.to_string()
    };
    [from, to, ShardInfo::keyspace_of(range), leader]
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_definitions::index::keys::index_version_range;
    use kvorum_types::codec::keyspace::{derived_range, user_key};

    fn row(start: &[u8], end: Option<&[u8]>) -> String {
        let range = KeyRange::new(start.to_vec(), end.map(|end| end.to_vec().into()));
        shard_cells(&range, 1, false)[..3].join(" ")
    }

    #[test]
    fn internal_boundaries_never_look_like_user_keys() {
        let tuple = user_key(b"\x02m\0");
        let index = index_version_range(7, 1).start;
        let entry = [&index[..], b"\x01ada"].concat();

        assert_eq!(row(b"", None), "start end all");
        assert_eq!(row(b"", Some(&tuple)), r#"start ("m") system,user-keys"#);
        assert_eq!(row(&tuple, Some(&[DERIVED])), r#"("m") end user-keys"#);
        assert_eq!(row(&[DERIVED], Some(&index)), "start index:7/v1 indexes");
        assert_eq!(
            row(&index, Some(&[PARTITIONED, 128])),
            "index:7/v1 partition:128 indexes,sagas"
        );
        let inside = shard_bound(&entry, false);
        assert!(inside.starts_with("index:7/v1/") && inside.ends_with("ada"));
        assert_eq!(shard_bound(&derived_range().start, false), "indexes");
        assert_eq!(shard_bound(&tuple, true), "026d00");
    }
}
