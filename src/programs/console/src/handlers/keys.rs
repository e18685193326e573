//! Lists, reads and changes keys.

use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::tuning::SCAN_BYTES;
use kvorum_access::{AccessLevel, GrantScope};
use kvorum_client::{CasResult, ScanOptions};
use kvorum_registration::console::ApiRequest;
use kvorum_registration::console::text::{PREVIEW_BYTES, key_text, parse_key, payload_json};
use kvorum_types::{
    Error, ErrorKind, Expect, KeyRange, Record, Result, Timestamp, key_after, tuple,
};

const MAX_VERSIONS: usize = 20;

fn record_json(record: &Record, max_bytes: usize) -> Value {
    json!({
        "version": record.version,
        "commit_ts": record.commit_ts.0,
        "create_ts": record.create_ts.0,
        "has_lease": record.lease != 0,
        "expires_unix_ms": record.expiry.unix_ms(),
        "value": payload_json(&record.value, max_bytes),
    })
}

/// Returns the keys in the folder of `key`. The folder's name ends with the first delimiter after the prefix or, in a
/// tuple, with the first element after the prefix.
fn folder_of(key: &Bytes, prefix_bytes: usize, delimiter: &[u8]) -> Option<KeyRange> {
    if delimiter.is_empty() {
        return None;
    }
    if tuple::display(key).is_some() {
        return tuple_folder_of(key, prefix_bytes);
    }

    let position = key
        .get(prefix_bytes..)?
        .windows(delimiter.len())
        .position(|part| part == delimiter)?;
    let name_bytes = prefix_bytes + position + delimiter.len();
    Some(KeyRange::prefix(key.slice(..name_bytes)))
}

fn tuple_folder_of(key: &Bytes, prefix_bytes: usize) -> Option<KeyRange> {
    let elements = tuple::decode(key).ok()?;
    // The last element is the name of the key itself, and not that of a folder.
    let (_, parents) = elements.split_last()?;

    let mut name_bytes = 0;
    for element in parents.chunks(1) {
        name_bytes += tuple::encode(element).len();
        if name_bytes > prefix_bytes {
            return Some(tuple::range(&key[..name_bytes]));
        }
    }
    None
}

pub async fn list(request: &ApiRequest) -> Result<Value> {
    let prefix = request.prefix("prefix")?;
    let delimiter = request.key("delimiter")?;
    let limit = request.number("limit", 1..=200, 50)? as usize;
    let client = request.caller.client().await?;
    let at_ts = request.timestamp("at_ts", &client).await?;
    let range = prefix.range();

    // The first key that has not been listed, or `None` at the end.
    let mut next = Some(request.key("from")?.max(prefix.bytes.clone()));
    let mut entries = Vec::new();
    while entries.len() < limit
        && let Some(start) = next.clone()
    {
        let options = ScanOptions::within(KeyRange::new(start, range.end.clone()))
            .at(at_ts)
            .limit_rows((limit - entries.len()) as u64)
            .limit_bytes(SCAN_BYTES);
        let mut scan = client.scan(options);
        while let Some(row) = scan.next().await.transpose()? {
            // Skip the other keys of a folder that has been listed.
            if next.as_ref().is_none_or(|next| row.key < next) {
                continue;
            }
            if let Some(folder) = folder_of(&row.key, prefix.bytes.len(), &delimiter) {
                entries.push(json!({ "key": key_text(&folder.start), "record": null }));
                next = folder.end;
            } else {
                let record = record_json(&row.record, PREVIEW_BYTES);
                entries.push(json!({ "key": key_text(&row.key), "record": record }));
                next = Some(key_after(&row.key));
            }
        }

        let is_in_range = next.as_ref().is_some_and(|next| range.contains(next));
        if !scan.more() || !is_in_range {
            next = None;
        }
    }
    Ok(json!({ "at_ts": at_ts.0, "entries": entries, "next": next.as_deref().map(key_text) }))
}

/// Returns a key with its earlier versions, back to its creation or to the oldest version that is still stored.
pub async fn get(request: &ApiRequest) -> Result<Value> {
    let key = request.key("key")?;
    let client = request.caller.client().await?;
    let at_ts = request.timestamp("at_ts", &client).await?;
    let record = client.get_at(&key, at_ts).await?;
    // With escapes, the value can be six times as long in JSON.
    kvorum_memory::charge(7 * record.as_ref().map_or(0, |record| record.value.len()))?;

    // Each version leads to the previous one, which was current just before its commit.
    let mut versions = Vec::new();
    let mut next = record.clone();
    while let Some(version) = next.take() {
        versions.push(record_json(&version, PREVIEW_BYTES));
        if version.version > 1 && versions.len() < MAX_VERSIONS {
            next = match client.get_at(&key, version.commit_ts.prev()).await {
                Err(error) if error.kind == ErrorKind::TooOld => None,
                earlier => earlier?,
            };
        }
    }
    Ok(json!({
        "key": key_text(&key),
        "at_ts": at_ts.0,
        "record": record.map(|record| record_json(&record, usize::MAX)),
        "versions": versions,
        "can_write": request.caller.user.permissions.allows_key(AccessLevel::Write, &key),
    }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyWriteBody {
    key: String,
    /// `null` deletes the key. With `deserialize_with`, the field is required, so omitting it can't delete anything.
    #[serde(deserialize_with = "Option::deserialize")]
    value: Option<String>,
    /// The commit timestamp of the version to replace, or 0 if the key must not exist.
    expected_commit_ts: u64,
}

pub async fn write(request: &ApiRequest) -> Result<Value> {
    let body: KeyWriteBody = request.json()?;
    let key = parse_key(&body.key)?;
    let client = request.caller.client().await?;
    let action = if body.value.is_some() {
        "console.put"
    } else {
        "console.delete"
    };
    let expect = match body.expected_commit_ts {
        0 => Expect::Absent,
        ts => Expect::CommitTs(Timestamp(ts)),
    };

    let write = async {
        match client
            .compare_and_swap(&key, expect, body.value.map(Bytes::from))
            .await?
        {
            CasResult::Written(written) => Ok(json!({ "commit_ts": written.commit_ts.0 })),
            CasResult::Deleted { commit_ts } => Ok(json!({ "commit_ts": commit_ts.0 })),
            CasResult::Mismatch { .. } => Err(Error::new(
                ErrorKind::Conflict,
                format!(
                    "the key {:?} has changed since it was read. Nothing was done: read it again",
                    body.key
                ),
            )),
        }
    };
    request
        .audited(GrantScope::Keys, (action, &key_text(&key)), Box::pin(write))
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_ends_with_the_first_delimiter_after_the_prefix() {
        let key = Bytes::from("shop/order/1/line");
        assert_eq!(folder_of(&key, 5, b"/").unwrap().start, "shop/order/");
        assert_eq!(folder_of(&key, 4, b"/").unwrap().start, "shop/");
        assert_eq!(
            (folder_of(&key, 13, b"/"), folder_of(&key, 0, b"")),
            (None, None)
        );
    }

    #[test]
    fn the_folders_of_a_tuple_are_its_first_elements() {
        let key = tuple::pack(("orders", "a/b", 47));
        let table = folder_of(&key, 0, b"/").unwrap();
        assert!(table.contains(&key) && !table.contains(&tuple::pack("orders\0")));
        let customer = folder_of(&key, table.start.len(), b"/").unwrap().start;
        assert_eq!(key_text(&customer), r#"("orders", "a/b")"#);
        assert_eq!(folder_of(&key, customer.len(), b"/"), None);
    }

    #[test]
    fn a_deletion_must_be_explicit() {
        let parse = |json| {
            serde_json::from_str::<KeyWriteBody>(json)
                .map(|body| body.value)
                .ok()
        };
        assert_eq!(
            parse(r#"{"key":"a","expected_commit_ts":1,"value":null}"#),
            Some(None)
        );
        assert_eq!(parse(r#"{"key":"a","expected_commit_ts":1}"#), None);
    }
}
