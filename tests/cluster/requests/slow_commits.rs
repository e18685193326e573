//! Commits that take longer than their locks live, although their coordinator is running.

use kvorum::client::ScanOptions;
use kvorum::types::limits::LOCK_TTL_MS;

use crate::support::{Cluster, TIMEOUT};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn recovery_leaves_a_slow_commit_alone_only_if_it_has_read_a_range() {
    // The delay stands for the validation of a range with millions of rows.
    let delay = format!("primary:{}:100", 3 * LOCK_TTL_MS);
    let cluster = Cluster::start_with(1, 8, &[("KVORUM_DELAY", &delay)]).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let once = || client.transaction().max_attempts(1);

    let with_range = once().run(async |txn| {
        txn.scan(ScanOptions::prefix("f/")).collect_rows().await?;
        txn.put("1/scanned", "")?;
        txn.put("x/scanned", "")
    });
    let without_range = once().run(async |txn| {
        txn.put("1/blind", "")?;
        txn.put("x/blind", "")
    });
    let (with_range, without_range) = tokio::join!(with_range, without_range);

    with_range.expect("committed");
    let error = without_range.expect_err("rolled back");
    assert!(error.message.contains("was rolled back"), "{error}");
}
