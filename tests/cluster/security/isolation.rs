//! Tests that two teams in one cluster can use all features, but can't see each other's data through them.

use kvorum::client::{
    IndexKind, IndexSpec, LeaseId, SagaFilter, SagaStart, SagaStatus, ScanOptions, SubscribeOptions,
};
use kvorum_protocol::{convert, v1};
use kvorum_types::KeyRange;
use tokio_util::sync::CancellationToken;

use super::{SecureCluster, assert_denied};

async fn two_teams() -> (SecureCluster, kvorum::Client, kvorum::Client) {
    let cluster = SecureCluster::start(1, 4).await;
    for team in ["shop", "bank"] {
        let named =
            ["index", "consumer", "saga", "queue"].map(|scope| format!("admin {scope} {team}*"));
        cluster.create_user(team, &format!("write keys {team}/, {}", named.join(", ")));
    }
    let shop = cluster.client("shop").await;
    let bank = cluster.client("bank").await;
    (cluster, shop, bank)
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_changes_and_indexes_do_not_reveal_foreign_keys() {
    let (cluster, shop, bank) = two_teams().await;
    let written = bank
        .put("bank/ada", r#"{"coins":5}"#)
        .await
        .expect("allowed");
    let index = |name: &str, prefix: &'static str| {
        IndexSpec::new(name, IndexKind::Value)
            .prefix(prefix)
            .on("$.coins")
    };
    bank.indexes()
        .ensure(index("bank_coins", "bank/"))
        .await
        .expect("allowed");
    let page = bank
        .query("bank_coins")
        .at_least(written.commit_ts)
        .with_rows()
        .page()
        .await
        .expect("allowed");
    assert_eq!(page.items.len(), 1);
    bank.consumers()
        .open("bank", SubscribeOptions::prefix("bank/"))
        .await
        .expect("allowed");

    assert_denied(
        shop.scan(ScanOptions::all()).collect_rows().await,
        "all keys",
    );
    assert_denied(
        shop.scan(ScanOptions::range("bank/", "shop/z").reverse())
            .collect_rows()
            .await,
        "all keys from",
    );
    assert_denied(shop.get_many(["shop/1", "bank/ada"]).await, "bank/ada");
    let both = shop
        .transact(async |txn| {
            txn.put("shop/1", "1")
                .and_then(|()| txn.put("bank/ada", "0"))
        })
        .await;
    assert_denied(both, "bank/ada");
    let deletion = v1::CommitRequest {
        start_ts: written.commit_ts.0,
        writes: vec![v1::Write {
            write: Some(v1::write::Write::Delete("shop/1".into())),
        }],
        delete_ranges: vec![v1::KeyRange {
            start: "bank/".into(),
            end: Some("bank0".into()),
        }],
        ..Default::default()
    };
    assert_denied(
        shop.connection()
            .forward(v1::session_request::Request::Commit(deletion), None)
            .await,
        "all keys from",
    );
    assert_eq!(
        shop.scan(ScanOptions::prefix("shop/")).collect_rows().await,
        Ok(Vec::new()),
        "nothing was written"
    );
    let mut all = shop
        .subscribe(SubscribeOptions::all().since(kvorum::client::Since::Scan))
        .expect("valid options");
    assert_denied(all.recv().await, "all keys");
    let with_foreign = v1::ChangesPageRequest {
        range: Some(v1::KeyRange {
            start: "shop/".into(),
            end: Some("shop0".into()),
        }),
        further_ranges: vec![v1::KeyRange {
            start: "t".into(),
            end: None,
        }],
        up_to_ts: written.commit_ts.0,
        ..Default::default()
    };
    let page = shop.connection().changes_page(with_foreign).await;
    assert_denied(page, "all keys");
    assert_denied(
        shop.consumers()
            .open("shop", SubscribeOptions::prefix("bank/"))
            .await,
        "bank/",
    );
    assert!(
        shop.consumers()
            .list()
            .all()
            .await
            .expect("allowed")
            .is_empty()
            && shop
                .indexes()
                .list()
                .all()
                .await
                .expect("allowed")
                .is_empty()
    );
    assert_denied(
        shop.indexes().create(index("shop_coins", "bank/")).await,
        "bank/",
    );
    assert_denied(shop.query("bank_coins").page().await, "bank_coins");

    let record = bank.connection().indexes().await.expect("listed").remove(0);
    let by_id = shop.connection().index_progress(record.id, 1).await;
    assert_denied(by_id, "the index with the id");

    // The name of this sink matches the grant of the shop. Its checkpoint would survive a reset.
    let open_sink = |prefix: &'static str| {
        v1::consumer_request::What::Open(v1::OpenConsumer {
            name: "shop_copy".into(),
            ranges: vec![convert::range_to_proto(KeyRange::prefix(prefix))],
            reset: true,
            sink: Some(v1::SinkReport {
                state: "starting".into(),
                ..Default::default()
            }),
            ..Default::default()
        })
    };
    let root = cluster.client("root").await;
    let opened = root.connection().consumer_request(open_sink("bank/"));
    opened.await.expect("opened");
    let reset = shop.connection().consumer_request(open_sink("shop/"));
    assert_denied(reset.await, "all keys of the consumer");

    // The name of this index matches the grant of the shop, but its keys don't.
    root.indexes()
        .ensure(index("shop_all", ""))
        .await
        .expect("allowed");
    assert_denied(shop.query("shop_all").page().await, "all keys");
    assert_denied(shop.connection().dump_index("shop_all").await, "all keys");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn sagas_of_other_teams_can_neither_be_seen_nor_influenced() {
    let (_cluster, shop, bank) = two_teams().await;
    let definition = |name: &str, step: &str| {
        format!(r#"{{"name":"{name}","version":1,"steps":[{{"name":"pay",{step}}}]}}"#)
    };
    bank.sagas()
        .define_json(&definition("bank", r#""txn":"pay""#))
        .await
        .expect("allowed");
    shop.sagas()
        .define_json(&definition("shop", r#""activity":"pay""#))
        .await
        .expect("allowed");
    bank.sagas()
        .start(SagaStart::new("bank", "transfer-1").input("secret"))
        .await
        .expect("allowed");

    assert_denied(shop.sagas().get("transfer-1").await, "transfer-1");
    let taken = shop.sagas().start(SagaStart::new("shop", "transfer-1"));
    let taken = taken.await.expect_err("the id is in use").message;
    assert!(
        taken.contains("in use") && !taken.contains("bank"),
        "{taken}"
    );
    assert_denied(shop.sagas().cancel("transfer-1", "").await, "transfer-1");
    assert_denied(shop.sagas().poll_tasks("bank", "worker", 1).await, "queue");
    assert_denied(
        shop.sagas()
            .complete_task("1.0.action.transfer-1", "")
            .await,
        "transfer-1",
    );
    assert_denied(
        shop.sagas().list(SagaFilter::default()).all().await,
        "filtered by name",
    );
    assert_denied(
        shop.transact(async |txn| txn.start_saga(SagaStart::new("bank", "transfer-2")))
            .await,
        "bank",
    );
    assert_denied(
        shop.sagas()
            .define_json(&definition("shop2", r#""txn":"pay","queue":"bank""#))
            .await,
        "queue",
    );
    assert_denied(
        shop.sagas()
            .define_json(&definition("shop3", r#""child":{"saga":"bank"}"#))
            .await,
        "bank",
    );
    let names: Vec<_> = shop
        .sagas()
        .definitions(None)
        .all()
        .await
        .expect("allowed")
        .into_iter()
        .map(|one| one.name().to_owned())
        .collect();
    assert_eq!(names, ["shop"]);

    let worker = bank.sagas().worker("bank").txn("pay", |_, txn| async move {
        Ok(txn.add("bank/paid", 1).map(|()| "".into())?)
    });
    let stop = CancellationToken::new();
    let running = tokio::spawn(worker.run(stop.clone()));
    assert_eq!(
        bank.sagas()
            .wait("transfer-1")
            .await
            .expect("allowed")
            .status,
        SagaStatus::Completed
    );
    stop.cancel();
    running.await.expect("no panic").expect("stopped");
}

#[tokio::test(flavor = "multi_thread")]
async fn users_see_and_change_only_their_own_leases() {
    let cluster = SecureCluster::start(1, 1).await;
    for name in ["ada", "bob"] {
        cluster.create_user(name, &format!("write keys {name}/"));
    }
    let ada = cluster.client("ada").await;
    let bob = cluster.client("bob").await;
    let root = cluster.client("root").await;
    let lease = ada
        .leases()
        .grant(std::time::Duration::from_secs(600))
        .await
        .expect("granted")
        .id;
    assert_denied(bob.leases().keep_alive(lease).await, "another user");
    assert_denied(bob.leases().revoke(lease).await, "another user");
    assert_denied(bob.leases().get(lease).await, "another user");
    assert_denied(
        bob.put_with_lease("bob/key", "", lease).await,
        "another user",
    );
    assert_denied(
        ada.put_with_lease("bob/key", "", lease).await,
        "no write permission",
    );
    assert_eq!(bob.leases().list().all().await.expect("listed"), []);
    for key in ["ada/key", "secret"] {
        root.put_with_lease(key, "", lease).await.expect("written");
    }
    assert_eq!(
        ada.leases()
            .get(lease)
            .await
            .expect("read")
            .expect("a lease")
            .keys,
        ["ada/key"]
    );
    assert_eq!(
        root.leases().list().all().await.expect("listed")[0]
            .owner
            .as_deref(),
        Some("ada")
    );
    // An export or a sink needs the remaining time of the leases of all keys that it reads, but not of others.
    let bob_sees_time = async || {
        let remaining = bob.connection().remaining_lease_times([lease.0].into());
        remaining.await.expect("read").contains_key(&lease.0)
    };
    assert!(!bob_sees_time().await);
    root.put_with_lease("bob/key", "", lease)
        .await
        .expect("written");
    assert!(bob_sees_time().await);

    // If a key loses its lease after it was read, keeping the lease is a conflict, and is not denied.
    let kept = bob.transact(async |txn| {
        let record = txn.get("bob/key").await?.expect("a record");
        let Some(lease) = record.lease_id() else {
            return txn.put("bob/key", "new");
        };
        root.put("bob/key", "detached").await?;
        txn.put_with_lease("bob/key", "new", lease)
    });
    assert_eq!(kept.await.expect("committed").attempts, 2);
    let attached = bob.transact(async |txn| {
        txn.get("bob/key").await?;
        txn.put_with_lease("bob/key", "", lease)
    });
    assert_denied(attached.await, "another user");
    bob.delete("bob/key").await.expect("deleted");

    assert_denied(ada.leases().revoke(lease).await, "may not delete");
    assert_eq!(
        root.leases()
            .get(lease)
            .await
            .expect("read")
            .expect("a lease")
            .keys,
        ["ada/key", "secret"]
    );
    root.put("secret", "").await.expect("detached");
    assert!(ada.leases().revoke(lease).await.expect("revoked").is_some());

    // Only an administrator can create a lease that all users may use, as an import does.
    let grant = kvorum_protocol::v1::lease_request::What::GrantTtlMs(600_000);
    ada.connection()
        .lease_request_as("*", 1, grant)
        .await
        .expect("granted");
    root.connection()
        .lease_request_as("*", 2, grant)
        .await
        .expect("granted");
    assert_denied(bob.leases().keep_alive(LeaseId(1)).await, "another user");
    assert!(
        bob.leases()
            .keep_alive(LeaseId(2))
            .await
            .expect("renewed")
            .is_some()
    );
    root.put_with_lease("ada/key", "", LeaseId(2))
        .await
        .expect("written");
    assert_eq!(bob.leases().list().all().await.expect("listed"), []);
    assert!(
        bob.leases()
            .get(LeaseId(2))
            .await
            .expect("read")
            .expect("a lease")
            .keys
            .is_empty()
    );
    assert_denied(bob.leases().revoke(LeaseId(2)).await, "may not delete");
    assert_denied(
        bob.put_with_lease("bob/key", "", LeaseId(2)).await,
        "all keys of lease 2",
    );
    ada.put_with_lease("ada/other", "", LeaseId(2))
        .await
        .expect("written");
    assert!(
        ada.leases()
            .revoke(LeaseId(2))
            .await
            .expect("revoked")
            .is_some()
    );
    root.connection()
        .lease_request(3, grant)
        .await
        .expect("granted");
    assert_denied(bob.leases().keep_alive(LeaseId(3)).await, "another user");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_duplicate_names_only_keys_that_the_user_may_read() {
    let (cluster, shop, bank) = two_teams().await;
    let spec = IndexSpec::new("mail", IndexKind::Unique).on("$.mail");
    cluster.create_user("analyst", "read keys bank/, admin index mail");
    assert_denied(
        cluster
            .client("analyst")
            .await
            .indexes()
            .create(spec.clone().prefix("bank/"))
            .await,
        "bank/",
    );
    cluster
        .client("root")
        .await
        .indexes()
        .ensure(spec)
        .await
        .expect("allowed");
    bank.put("bank/secret", r#"{"mail":"ada"}"#)
        .await
        .expect("allowed");
    for (client, key, may_read) in [(&bank, "bank/2", true), (&shop, "shop/2", false)] {
        let error = client
            .put(key, r#"{"mail":"ada"}"#)
            .await
            .expect_err("a duplicate");
        assert!(
            error.is_duplicate() && error.message.contains(r#"mail = "ada""#),
            "{error}"
        );
        assert_eq!(
            format!("{error:#?}").contains("secret"),
            may_read,
            "{error:#?}"
        );
    }
}
