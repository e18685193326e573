//! Tests bounded additions and range deletions, in `kvorum add` and in scripts.

use super::{Outcome, outcome};
use crate::security::SecureCluster;

fn run_script(cluster: &SecureCluster, script: &str) -> Outcome {
    let path = cluster.dir.path().join("script");
    std::fs::write(&path, script).expect("written");
    outcome(cluster, &format!("txn {} --label cleanup", path.display()))
}

#[track_caller]
fn assert_out_of_bounds(outcome: Outcome) {
    assert!(
        outcome.code == 2 && outcome.stderr.contains("beyond its bound"),
        "{outcome:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_addition_stops_at_its_bounds() {
    let cluster = SecureCluster::start(1, 1).await;
    assert_out_of_bounds(outcome(&cluster, "add stock -1 --min 0"));
    assert_eq!(outcome(&cluster, "get stock").code, 1);

    assert_eq!(cluster.run("add stock 5 --max 5"), "5");
    assert_out_of_bounds(outcome(&cluster, "add stock --max 5"));
    assert_eq!(cluster.run("add stock -7 --min -2 --max 0"), "-2");
    assert_eq!(outcome(&cluster, "add stock --min 1 --max 0").code, 2);
    assert_eq!(cluster.run("get stock"), "-2");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_script_deletes_ranges_only_if_its_bounds_hold() {
    let cluster = SecureCluster::start(1, 2).await;
    for key in [r#"("f",1)"#, r#"("f",2)"#, r#"("fg",1)"#, "a", "m", "z"] {
        cluster.run(&format!("put {key} 1"));
    }
    let keys = || cluster.run("scan --keys-only").replace('\n', " ");
    let before = keys();
    let deletions = "delete-prefix '(\"f\")'\ndelete-range a z\n";

    assert_out_of_bounds(run_script(
        &cluster,
        &format!("{deletions}add-within z 2 - 2"),
    ));
    assert_out_of_bounds(run_script(
        &cluster,
        &format!("add-within m -5 0 -\n{deletions}"),
    ));
    assert_eq!(keys(), before);

    let committed = run_script(&cluster, &format!("{deletions}add-within z -1 0 -"));
    assert_eq!(committed.code, 0, "{committed:?}");
    assert_eq!(keys(), r#"("fg", 1) z"#);
    assert_eq!(cluster.run("get z"), "0");
}
