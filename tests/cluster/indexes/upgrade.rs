//! Tests indexes that an earlier version of kvorum has stored.

use std::fs;
use std::path::Path;

use kvorum::{Client, Embedded};
use serde_json::json;

use super::check_equal;
use crate::support::{eventually, share_machine};

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("readable") {
        let entry = entry.expect("readable");
        let target = to.join(entry.file_name());
        match entry.path().is_dir() {
            true => copy_dir(&entry.path(), &target),
            false => drop(fs::copy(entry.path(), target).expect("copied")),
        }
    }
}

/// Returns the groups of an index with their counts and sums. If `duplicates` is true, returns only the
/// values that occur in several rows.
async fn groups(client: &Client, index: &str, duplicates: bool) -> Vec<serde_json::Value> {
    let query = client.query(index).at_least(client.timestamp().await.expect("a timestamp"));
    let query = if duplicates { query.duplicates() } else { query };
    let page = query.page().await.expect("queried");
    page.items.into_iter().map(|item| item.json.into()).collect()
}

/// The store in `data/rounded_numbers` was written by the last version of kvorum that rounded numbers in
/// indexes. It contains four rows such as `c/1 {"id":89490200001234567890,"who":"ada","amount":12.5}`.
///
/// The unique index `cards` wrongly contained two different ids as duplicates. The index `spent`, which
/// contains sums, had halted at the amount 0.30000000000000004.
#[tokio::test(flavor = "multi_thread")]
async fn an_index_with_rounded_numbers_is_rebuilt_automatically() {
    let _machine = share_machine().await;
    let dir = tempfile::tempdir().expect("a directory");
    copy_dir(Path::new("tests/cluster/indexes/data/rounded_numbers"), dir.path());
    let store = Embedded::open(dir.path()).await.expect("opened");
    let client = store.client();
    for name in ["cards", "spent"] {
        let record = eventually("the second version is active", async || {
            let status = client.index(name).await.map_err(|error| error.to_string())?;
            let record = status.and_then(|status| status.record).ok_or("there is none")?;
            match record.active.as_ref().is_some_and(|active| active.number == 2) {
                true => Ok(record),
                false => Err(format!("{record:?}")),
            }
        })
        .await;
        assert!(record.restart_reason.contains("rounded numbers"), "{record:?}");
    }
    assert_eq!(
        groups(&client, "cards", true).await,
        Vec::<serde_json::Value>::new(),
        "expected no duplicates"
    );
    assert_eq!(
        groups(&client, "spent", false).await,
        [
            json!({"fields": {"who": "ada"}, "count": 2, "sum": 13.5}),
            json!({"fields": {"who": "bob"}, "count": 2, "sum": "2.30000000000000004"}),
        ]
    );
    client.delete("c/4").await.expect("deleted");
    assert_eq!(groups(&client, "spent", false).await[1]["sum"], 2);
    for name in ["cards", "spent"] {
        check_equal(&client, name).await;
    }
    store.close().await.expect("closed");
}
