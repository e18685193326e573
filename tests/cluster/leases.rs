//! Leases through kvorum's own client and commands.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use kvorum::client::{ChangeEvent, Changes, LeaseId, ScanOptions, SubscribeOptions, Timestamp};
use kvorum::{Client, ErrorKind};
use kvorum_protocol::v1;
use kvorum_protocol::v1::lease_request::What;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_routing::{Dialer, GrpcDialer, Link, LinkError};
use rustix::process::Signal;

use crate::backups::{Backups, on, test_each_storage};
use crate::security::success;
use crate::shards::placement::command;
use crate::support::{Cluster, TIMEOUT, eventually};

const LONG: Duration = Duration::from_secs(600);

async fn keys(client: &Client) -> Vec<String> {
    let rows = client
        .scan(ScanOptions::all().keys_only())
        .collect_rows()
        .await
        .expect("scanned");
    rows.iter()
        .map(|row| String::from_utf8_lossy(&row.key).into_owned())
        .collect()
}

pub async fn wait_for_keys(client: &Client, expected: &[&str]) {
    eventually("the other keys have expired", async || {
        match keys(client).await {
            keys if keys == expected => Ok(()),
            keys => Err(format!("{} keys are left", keys.len())),
        }
    })
    .await;
}

pub async fn next_transaction(client: &Client, after: Timestamp) -> Changes {
    let mut changes = client
        .subscribe(SubscribeOptions::all().since(kvorum::client::Since::Timestamp(after)))
        .expect("subscribed");
    loop {
        if let ChangeEvent::Changes(changes) = changes.recv().await.expect("an event").event {
            return changes;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_keys_of_a_lease_expire_in_one_transaction_after_the_lessor_has_crashed() {
    let mut cluster = Cluster::start(3, 4).await;
    let client = cluster.client().await;
    let lease = client
        .leases()
        .grant(Duration::from_secs(5))
        .await
        .expect("granted")
        .id;
    let attached = ["\u{1}", "detached", "replaced", "\u{10ffff}"];
    let write = client.transact(|txn| async move {
        attached
            .iter()
            .try_for_each(|key| txn.put_with_lease(key, "1", lease))
    });
    let written_at = write.await.expect("written").commit_ts;
    assert!(
        next_transaction(&client, written_at.prev())
            .await
            .changes
            .iter()
            .all(|change| change.lease_id() == Some(lease))
    );
    client.put("detached", "2").await.expect("written");
    let other = client.leases().grant(LONG).await.expect("granted").id;
    let last_write = client
        .put_with_lease("replaced", "", other)
        .await
        .expect("written");
    cluster.kill(cluster.system_leader().await);

    let expiry = next_transaction(&client, last_write).await.changes;
    assert_eq!(
        expiry
            .iter()
            .map(|change| (&change.key[..], change.value.is_none()))
            .collect::<Vec<_>>(),
        [attached[0], attached[3]].map(|key| (key.as_bytes(), true))
    );
    assert_eq!(keys(&client).await, ["detached", "replaced"]);
    assert_eq!(client.leases().keep_alive(lease).await, Ok(None));
    let error = client
        .put_with_lease("late", "", lease)
        .await
        .expect_err("the lease has expired");
    assert!(
        error.kind == ErrorKind::Invalid && error.message.contains("does not exist"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ended_lease_fails_a_commit_unless_the_reads_are_outdated() -> kvorum::Result<()> {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    crate::upgrades::wait_for_newest_version(&client).await;
    let old = client.leases().grant(LONG).await?.id;
    let new = client.leases().grant(LONG).await?.id;
    client.put_with_lease("session", "", old).await?;
    let joined = client.transact(async |txn| {
        let session = txn.get("session").await?.expect("a session");
        let lease = session.lease_id().expect("a lease");
        if lease == old {
            client.put_with_lease("session", "", new).await?;
            client.leases().revoke(old).await?;
        }
        txn.put_with_lease("member", "", lease)
    });
    assert_eq!(joined.await?.attempts, 2);

    // A later write drops neither the check of a lease, nor attaches its key.
    let replace = async |lease: LeaseId| {
        let body = |txn: kvorum::client::Txn| async move {
            txn.get("session").await?;
            txn.put_with_lease("replaced", "", lease)?;
            txn.put("replaced", "")
        };
        client.transact(body).await
    };
    let error = replace(old).await.expect_err("the lease has ended");
    assert!(
        error.kind == ErrorKind::Invalid && error.message.contains("does not exist"),
        "{error}"
    );
    replace(new).await?;
    client.leases().revoke(new).await?;
    assert_eq!(keys(&client).await, ["replaced"]);
    Ok(())
}

/// The timers of a paused lessor run out, although clients renew their leases at the next lessor.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_former_lessor_does_not_end_leases_that_its_successor_renews() {
    let cluster = Cluster::start(3, 2).await;
    let former = cluster.system_leader().await;
    let mut others = cluster.endpoints();
    others.remove(former);
    let client = crate::support::connect_client(others).await;
    let ttl = Duration::from_secs(15);
    let mut leases = Vec::new();
    for key in ["held", "timer"] {
        leases.push(client.leases().grant(ttl).await.expect("granted").id);
        client
            .put_with_lease(key, "", leases[leases.len() - 1])
            .await
            .expect("written");
    }
    cluster.nodes[former].signal(Signal::STOP);
    let client = client.with_deadline(Duration::from_secs(1));
    let renew = async {
        loop {
            // Renewals fail until there is a new lessor.
            assert_ne!(client.leases().keep_alive(leases[0]).await, Ok(None));
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    let observe = async {
        let client = client.with_deadline(crate::support::TIMEOUT);
        wait_for_keys(&client, &["held"]).await;
        cluster.nodes[former].signal(Signal::CONT);
        let short = client
            .leases()
            .grant(Duration::from_secs(3))
            .await
            .expect("granted")
            .id;
        client
            .put_with_lease("timer", "", short)
            .await
            .expect("written");
        wait_for_keys(&client, &["held"]).await;
    };
    tokio::select! {
        () = renew => {}
        () = observe => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_lease_with_more_keys_than_a_transaction_can_have_is_revoked_while_keys_are_attached() {
    let cluster = Cluster::start(1, 2).await;
    let client = cluster.client().await;
    let lease = client.leases().grant(LONG).await.expect("granted").id;
    for part in 0..3 {
        let write = |txn: kvorum::client::Txn| async move {
            (0..4000)
                .try_for_each(|number| txn.put_with_lease(format!("{part}/{number}"), "", lease))
        };
        client.transact(write).await.expect("written");
    }
    assert_eq!(
        client
            .leases()
            .get(lease)
            .await
            .expect("read")
            .expect("a lease")
            .keys
            .len(),
        12_000
    );
    let attach = async {
        for number in 0.. {
            if let Err(error) = client
                .put_with_lease(format!("late/{number}"), "", lease)
                .await
            {
                return assert!(error.message.contains("does not exist"), "{error}");
            }
        }
    };
    let (revoked, ()) = tokio::join!(client.leases().revoke(lease), attach);
    assert!(revoked.expect("revoked").is_some());
    assert_eq!(
        (keys(&client).await, client.leases().list().all().await),
        (Vec::new(), Ok(Vec::new()))
    );
}

test_each_storage!(
    #[ignore = "slow: run scripts/test --all"]
    restored_keys_keep_their_leases_and_missing_leases_must_be_allowed,
);

async fn restored_keys_keep_their_leases_and_missing_leases_must_be_allowed(backups: Backups) {
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    let lease = client.leases().grant(LONG).await.expect("granted").id;
    client.put("a/plain", "").await.expect("written");
    client
        .put_with_lease("a/full", "", lease)
        .await
        .expect("written");
    let ended = client.leases().grant(LONG).await.expect("granted").id;
    client
        .put_with_lease("a/ended", "", ended)
        .await
        .expect("written");
    backups.run(on(&cluster), "create");
    client
        .put_with_lease("a/incremental", "", lease)
        .await
        .expect("written");
    let brief = client.leases().grant(LONG).await.expect("granted").id;
    client
        .put_with_lease("brief", "", brief)
        .await
        .expect("written");
    let before_revoke = client.timestamp().await.expect("a timestamp");
    for lease in [ended, brief] {
        client.leases().revoke(lease).await.expect("revoked");
    }
    backups.run(on(&cluster), "create --incremental");
    drop(cluster);

    let cluster = Cluster::start(1, 2).await;
    let client = cluster.client().await;
    backups.run(on(&cluster), "restore");

    // A prefix can be restored if the cluster has the lease.
    client.delete("a/full").await.expect("deleted");
    backups.run(on(&cluster), "restore --prefix a/full");
    assert_eq!(
        client
            .leases()
            .get(lease)
            .await
            .expect("read")
            .expect("a lease")
            .keys,
        ["a/full", "a/incremental"]
    );
    client.leases().revoke(lease).await.expect("revoked");
    assert_eq!(keys(&client).await, ["a/plain"]);
    client.delete("a/plain").await.expect("deleted");

    // `a/ended` doesn't count, because the incremental backup deletes it.
    let refusal = backups.fail(on(&cluster), "restore --prefix a/", 2);
    assert!(refusal.contains("would delete 2 of"), "{refusal}");
    assert!(refusal.contains("--allow-missing-leases"), "{refusal}");
    assert!(keys(&client).await.is_empty());

    // An overlapping restore shows that the refused one has left no progress record. Keys outside its prefix don't count.
    backups.run(on(&cluster), "restore --prefix a/plain");
    client.delete("a/plain").await.expect("deleted");
    backups.run(on(&cluster), "restore --prefix a/ --allow-missing-leases");
    wait_for_keys(&client, &["a/plain"]).await;
    drop(cluster);

    // At this timestamp, `brief` exists. But in version 1, neither backup has its lease.
    backups.pose_as_version_1();
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    let restore = format!("restore --at {before_revoke}");
    let refusal = backups.fail(on(&cluster), &restore, 2);
    assert!(refusal.contains("would delete 1 of"), "{refusal}");
    assert!(keys(&client).await.is_empty());
    backups.run(on(&cluster), &format!("{restore} --allow-missing-leases"));
    wait_for_keys(&client, &["a/ended", "a/full", "a/incremental", "a/plain"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn the_commands_grant_renew_show_and_revoke_leases() {
    let cluster = Cluster::start_single().await;
    let attempt =
        |arguments: &str| command(&cluster.nodes[0], &arguments.split(' ').collect::<Vec<_>>());
    let run = |arguments: &str| success(Ok(attempt(arguments)));
    let id = run("lease grant 10m");
    run(&format!("put worker address --lease {id}"));
    run("put session ada --ttl 3s");
    assert_eq!(
        run(&format!("lease keep-alive {id} --once")),
        format!("lease {id} expires in 10m")
    );
    assert!(
        run(&format!("lease show {id}")).ends_with("keys:\n  worker")
            && run("lease list").contains(&id)
    );
    assert!(run("--output json get worker").contains(&format!(r#""lease":{id}"#)));
    wait_for_keys(&cluster.client().await, &["worker"]).await;
    run(&format!("lease revoke {id}"));
    for (arguments, code) in [
        ("get worker", 1),
        ("lease show 7", 1),
        ("lease keep-alive 7", 1),
        ("lease grant 5ms", 2),
        ("put a b --lease 7", 2),
    ] {
        assert_eq!(attempt(arguments).status.code(), Some(code), "{arguments}");
    }
}

/// Connects to a single node. Loses the first reply about a lease, and grants the lease 7 before the client retries.
#[derive(Clone)]
struct RegrantingLink {
    dialer: Arc<dyn Dialer>,
    link: Arc<dyn Link>,
    other: Client,
    has_lost: Arc<AtomicBool>,
}

impl Dialer for RegrantingLink {
    fn link(&self, _: &kvorum_routing::NodeAddress) -> Arc<dyn Link> {
        Arc::new(self.clone())
    }

    fn map(&self, addr: &str) -> BoxFuture<'static, kvorum::Result<v1::GetMapReply>> {
        self.dialer.map(addr)
    }

    fn status(&self, addr: &str) -> BoxFuture<'static, kvorum::Result<v1::GetStatusReply>> {
        self.dialer.status(addr)
    }
}

impl Link for RegrantingLink {
    fn call(
        &self,
        request: Request,
        limit: kvorum_routing::AttemptDeadline,
    ) -> BoxFuture<'static, Result<Reply, LinkError>> {
        let Self {
            link,
            other,
            has_lost,
            ..
        } = self.clone();
        Box::pin(async move {
            let reply = link.call(request, limit).await?;
            if !matches!(reply, Reply::Lease(_)) || has_lost.swap(true, Ordering::Relaxed) {
                return Ok(reply);
            }
            assert_eq!(
                other
                    .connection()
                    .lease_request(7, What::GrantTtlMs(600_000))
                    .await
                    .expect("granted")
                    .leases
                    .len(),
                1
            );
            Err(LinkError::Unknown("the reply was lost".into()))
        })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retried_revoke_does_not_end_a_new_lease_with_the_same_id() {
    let cluster = Cluster::start(1, 1).await;
    let other = cluster.client().await;
    let dialer = Arc::new(GrpcDialer::new(None, None).expect("a dialer"));
    other
        .connection()
        .lease_request(7, What::GrantTtlMs(900_000))
        .await
        .expect("granted");
    let map = other.connection().map().await.expect("a map");
    let link = RegrantingLink {
        link: dialer.link(&kvorum_routing::NodeAddress::in_map(&map, &map.nodes[0])),
        dialer,
        other: other.clone(),
        has_lost: Arc::default(),
    };
    let client = Client::builder()
        .endpoints(cluster.endpoints())
        .deadline(TIMEOUT)
        .dialer(Arc::new(link));
    assert!(
        client
            .connect()
            .await
            .expect("connected")
            .leases()
            .revoke(LeaseId(7))
            .await
            .expect("revoked")
            .is_some()
    );
    assert_eq!(
        other
            .leases()
            .get(LeaseId(7))
            .await
            .expect("read")
            .expect("the new lease")
            .ttl,
        Duration::from_secs(600)
    );
}
