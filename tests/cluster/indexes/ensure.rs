//! Tests `Indexes::ensure`, which several programs can call at the same time when they start.

use std::time::Duration;

use futures::future::join_all;
use kvorum::ErrorKind;
use kvorum::client::{Activation, IndexKind, IndexSpec};

use super::check_equal;
use crate::support::Cluster;

const TIMEOUT: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn concurrent_programs_can_ensure_an_index() {
    let cluster = Cluster::start(3, 2).await;
    let client = cluster.client().await;
    for n in 0..100 {
        let row = format!(r#"{{"team": "t{}", "name": "n{}"}}"#, n % 7, n % 3);
        client
            .put(&format!("u/{n:03}"), row)
            .await
            .expect("written");
    }
    let spec = |field: &str| IndexSpec::new("x", IndexKind::Value).prefix("u/").on(field);
    // Start four instances of a program. Then start four instances of its next release, which defines the
    // index differently.
    for (version, field, filter) in [
        (1, "$.team", "team = \"t1\""),
        (2, "$.name", "name = \"n1\""),
    ] {
        let programs = (0..4).map(|_| async {
            let client = cluster.client().await.with_deadline(TIMEOUT);
            let record = client.indexes().ensure(spec(field)).await.expect("built");
            let page = client
                .query("x")
                .filter(filter)
                .page()
                .await
                .expect("queried");
            (
                record.active.map(|active| active.number),
                page.version,
                page.items.is_empty(),
            )
        });
        for program in join_all(programs).await {
            assert_eq!(program, (Some(version), version, false));
        }
        check_equal(&client, "x").await;
    }
    // If the index isn't ready before the deadline, the call fails. A later call waits until the index is
    // ready.
    client
        .indexes()
        .rebuild("x", None, Activation::WhenBuilt)
        .await
        .expect("started");
    let short_client =
        client.with_deadline_at(std::time::Instant::now() + Duration::from_millis(1));
    let error = short_client
        .indexes()
        .ensure(spec("$.team"))
        .await
        .expect_err("not in time");
    assert!(
        error.kind == ErrorKind::Unavailable && error.message.contains("call `ensure` again"),
        "{error}"
    );
    let long_deadline_client = client.with_deadline(TIMEOUT);
    let record = long_deadline_client
        .indexes()
        .ensure(spec("$.team"))
        .await
        .expect("built");
    assert_eq!(
        record.active.map(|active| active.spec.on),
        Some(vec!["team=$.team".to_owned()])
    );
    let error = long_deadline_client
        .indexes()
        .ensure(spec("$.first-name"))
        .await
        .expect_err("an invalid path");
    assert!(
        error.kind == ErrorKind::Invalid && error.message.contains("$['first-name']"),
        "{error}"
    );
}
