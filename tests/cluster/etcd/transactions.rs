//! Tests which transactions over several shards need a new start timestamp.

use etcd_client::{Compare, CompareOp, Txn, TxnOp};

use super::{connect, revision, start};
use crate::incidents::metric;

fn put_in_both_shards(txn: Txn, value: &str) -> Txn {
    txn.and_then([TxnOp::put("a", value, None), TxnOp::put("z", value, None)])
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_puts_request_no_start_timestamp() {
    const TRANSACTIONS: u32 = 100;
    let cluster = start(1, &[]).await;
    let node = &cluster.nodes[0];
    let mut etcd = connect(&node.etcd).await;
    let requested = || {
        metric(
            node,
            r#"kvorum_requests_total{kind="timestamp",outcome="ok"}"#,
        )
    };
    let before = requested().await.expect("a counter");
    for _ in 0..TRANSACTIONS {
        etcd.txn(put_in_both_shards(Txn::new(), "value"))
            .await
            .expect("committed");
    }
    // The gateway still requests a timestamp after each pause of a second.
    let count = requested().await.expect("a counter") - before;
    assert!(count < f64::from(TRANSACTIONS / 2), "{count} timestamps");
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_are_ordered_after_the_writes_and_compactions_of_another_gateway() {
    let cluster = start(3, &[]).await;
    let mut first = connect(&cluster.nodes[0].etcd).await;
    let mut second = connect(&cluster.nodes[1].etcd).await;
    for _ in 0..10 {
        let earlier = revision(
            first
                .put("z", "first", None)
                .await
                .expect("written")
                .header(),
        );
        first.compact(earlier, None).await.expect("compacted");
        let later = second
            .txn(put_in_both_shards(Txn::new(), "second"))
            .await
            .expect("committed");
        assert!(revision(later.header()) > earlier);
        let checked = Txn::new().when([Compare::value("z", CompareOp::Equal, "second")]);
        assert!(
            first
                .txn(put_in_both_shards(checked, "checked"))
                .await
                .expect("committed")
                .succeeded()
        );
    }
}
