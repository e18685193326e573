//! PostgreSQL as it is deployed: behind PgBouncer, with standbys, with timeouts, and with other encodings.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use kvorum_launcher::{Postgres, Process};
use kvorum_sinks::Options;
use kvorum_types::ErrorKind::{Denied, Invalid};
use tempfile::TempDir;

use super::postgres::{rows, shop, start};
use super::{assert_ends, assert_fails};
use crate::incidents::command;
use crate::support::{TIMEOUT, eventually, reserve_address};

/// Returns `HOST:PORT`.
pub fn address(server: &Postgres) -> String {
    let url = server.url();
    let (_, rest) = url.split_once('@').expect("a user");
    rest.trim_end_matches("/postgres").to_owned()
}

/// PgBouncer, with the databases `transactions` and `statements`, which are named after their pool modes.
struct Pooler {
    address: String,
    _process: Process,
    _dir: TempDir,
}

impl Pooler {
    async fn start(server: &Postgres) -> Self {
        let (listen, _reservation) = reserve_address();
        let backend = address(server).replace(':', " port=");
        let own = listen.replace(':', "\nlisten_port = ");
        // The reset query makes each transaction find a new session, as it may in a busy pool.
        let config = format!(
            "[databases]\n\
             transactions = host={backend} dbname=postgres pool_mode=transaction\n\
             statements = host={backend} dbname=postgres pool_mode=statement\n\
             [pgbouncer]\nlisten_addr = {own}\nunix_socket_dir =\n\
             auth_type = scram-sha-256\nauth_file = users\nserver_reset_query_always = 1\n"
        );
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::set_permissions(&dir, PermissionsExt::from_mode(0o755)).expect("changed");
        for (name, text) in [("ini", &*config), ("users", "\"postgres\" \"correct\"\n")] {
            let path = dir.path().join(name);
            std::fs::write(&path, text).expect("written");
            std::fs::set_permissions(&path, PermissionsExt::from_mode(0o644)).expect("changed");
        }
        let mut pgbouncer = Command::new("pgbouncer");
        if rustix::process::geteuid().is_root() {
            pgbouncer.arg("--user=nobody");
        }
        pgbouncer.arg("ini").current_dir(dir.path());
        let process = Process::spawn(&mut pgbouncer, &dir.path().join("log"));
        let mut process = process.expect("PgBouncer, which scripts/setup --test-all installs");
        let started = process.wait_listening(&listen, TIMEOUT).await;
        started.expect("PgBouncer starts");
        Self {
            address: listen,
            _process: process,
            _dir: dir,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PgBouncer: run scripts/test --all"]
async fn pgbouncers_transaction_mode_works_and_its_refusals_end_the_sink() {
    let (source, server) = start().await;
    let pooler = Pooler::start(&server).await;
    let sink = |database: &str, password: &str| {
        let url = format!(
            "postgres://postgres@{}/{database}?sslmode=disable",
            pooler.address
        );
        let options = Options {
            secret: Some(password.to_owned()),
            columns: vec!["n:integer=$".parse().unwrap()],
            ..Options::default()
        };
        source.sink("shop", &url, &options).dead_letters("refused/")
    };
    let valid = || sink("transactions", "correct");
    source.put(&[("k/a", "1"), ("k/b", "2")]).await;
    let running = source.run(valid()).await;
    source.put(&[("k/b", "3"), ("k/c", "pear")]).await;
    source.client.delete("k/a").await.unwrap();
    source.catch_up(&running).await;
    running.stop().await;
    assert_eq!(rows(&server).await, "k/b=3");
    source.run(valid().rebuild()).await.stop().await;
    assert_eq!(valid().verify().await.unwrap().equal, 1);

    assert_fails(sink("transactions", "wrong"), Denied, "authentication").await;
    assert_fails(sink("missing", "correct"), Invalid, "no such database").await;
    assert_fails(sink("statements", "correct"), Invalid, "statement pooling").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL: run scripts/test --all"]
async fn a_list_of_hosts_leads_to_the_primary_also_after_a_failover() {
    let (source, mut primary) = start().await;
    let standby = primary.start_standby().await.unwrap();
    let (closed, _reservation) = reserve_address();
    // The kernel accepts connections for this socket, but nothing answers them.
    let hung = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let hung_address = hung.local_addr().unwrap().to_string();
    let sink = |hosts: &[&str]| {
        let hosts = hosts.join(",");
        let url = format!("postgres://postgres@{hosts}/postgres?connect_timeout=1");
        source.sink("shop", &url, &Options::default())
    };
    let [first, second] = [&standby, &primary].map(address);

    source.put(&[("k/a", "1")]).await;
    let running = source
        .run(sink(&[&closed, &hung_address, &first, &second]))
        .await;
    assert_eq!(rows(&primary).await, "k/a=1");
    eventually("a standby can be verified", async || {
        match sink(&[&first]).verify().await {
            Ok(verified) if verified.equal == 1 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;

    primary.kill();
    standby.sql("SELECT pg_promote()").await.unwrap();
    source.put(&[("k/b", "2")]).await;
    source.catch_up(&running).await;
    assert_eq!(rows(&standby).await, "k/a=1 k/b=2");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL: run scripts/test --all"]
async fn a_roles_timeout_does_not_apply_and_a_cancelled_change_of_a_table_is_not_repeated() {
    let (source, server) = start().await;
    let sink = |column: &str| {
        let options = Options {
            columns: vec![column.parse().unwrap()],
            ..Options::default()
        };
        source.sink("shop", &server.url().replace("postgres@", "ada@"), &options)
    };
    server.sql("CREATE USER ada SUPERUSER").await.unwrap();
    source.put(&[("k/a", "1")]).await;
    source.run(sink("a:integer=$")).await.stop().await;
    let slow_down = async |seconds: f64| {
        let function = format!(
            "CREATE OR REPLACE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql
                 AS 'BEGIN PERFORM pg_sleep({seconds}); RETURN NULL; END'"
        );
        server.sql(&function).await.unwrap();
    };
    slow_down(0.6).await;
    let settings = "CREATE TRIGGER slow AFTER UPDATE ON shop FOR EACH ROW EXECUTE FUNCTION slow();
                    ALTER ROLE ada SET statement_timeout = '500ms'";
    server.sql(settings).await.unwrap();
    source.put(&[("k/a", "2")]).await;
    source.run(sink("b:integer=$")).await.stop().await;
    assert_eq!(server.sql("SELECT a, b FROM shop").await.unwrap(), "2|2");

    slow_down(600.0).await;
    let running = sink("c:integer=$").start().unwrap();
    eventually("the statement is cancelled", async || {
        let cancel =
            "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        let done = server.sql(cancel).await.unwrap();
        if done == "t" { Ok(()) } else { Err(done) }
    })
    .await;
    assert_ends(&running, Invalid, "The table is unchanged").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL: run scripts/test --all"]
async fn characters_that_an_encoding_lacks_only_refuse_their_rows() {
    let (source, server) = start().await;
    for (encoding, refused) in [
        ("latin1", ["k/東京", "k/yen"]),
        ("sql_ascii", ["k/e", "k/yen"]),
    ] {
        let create = format!("CREATE DATABASE {encoding} ENCODING '{encoding}' TEMPLATE template0");
        server.sql(&create).await.unwrap();
        let url = format!("{}?dbname={encoding}", server.url());
        let sink = || source.sink(encoding, &url, &Options::default());
        source.put(&[("k/e", "1"), ("k/yen", "1")]).await;
        source.run(sink()).await.stop().await;
        source
            .put(&[
                ("k/é", r#""é""#),
                ("k/東京", "1"),
                ("k/e", r#""\u00e9""#),
                ("k/yen", r#""\u5186""#),
            ])
            .await;
        assert_fails(sink(), Invalid, "encoding").await;

        let letters = format!("{encoding}/");
        let running = source.run(sink().dead_letters(letters.clone())).await;
        assert_eq!(running.status().dead_letters, 2, "{encoding}");
        let verified = sink().verify().await.unwrap();
        assert_eq!((verified.equal, verified.differences), (2, 2), "{encoding}");
        for key in refused {
            assert!(verified.examples.iter().any(|(missing, _)| missing == key));
        }
        let (_, text) = command(&source.cluster.nodes[0], &["scan", "--prefix", &letters]).await;
        assert_eq!(text.matches("lacks a character").count(), 2, "{text}");

        source.client.delete("k/東京").await.unwrap();
        source.catch_up(&running).await;
        running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL: run scripts/test --all"]
async fn a_time_is_stored_as_it_is_meant_or_is_refused() {
    const ACCEPTED: [(&str, &str); 13] = [
        ("2026-03-01", "03-01 00:00"),
        ("2026/3/1", "03-01 00:00"),
        ("20260301", "03-01 00:00"),
        ("2026-03-01T10:00", "03-01 10:00"),
        ("2026-03-01t10:00:00.123456789z", "03-01 10:00"),
        ("2026-03-01 10:00:00 +0130", "03-01 08:30"),
        ("2026-03-01T23:30:00-05:00", "03-02 04:30"),
        ("2026-03-01 10:00:00+01", "03-01 09:00"),
        ("2026-03-01 10:00:00 Europe/Berlin", "03-01 09:00"),
        ("20260301T100000Z", "03-01 10:00"),
        ("Sun, 01 Mar 2026 10:00:00 GMT", "03-01 10:00"),
        ("March 1, 2026 10:00 pm", "03-01 22:00"),
        ("1-Mar-2026", "03-01 00:00"),
    ];
    const REFUSED: [&str; 12] = [
        "2026-03-01 10:00 pm-05",
        "now",
        "tomorrow",
        "01/02/03",
        "3.4.26",
        "01 Mar 26",
        "170101",
        "1772359200",
        "2026-03-01T10:30.5",
        "2026-03-01 10:00 IST",
        "2026-03-01 10:00 UTC+3",
        "Sun Mar 01 2026 10:00:00 GMT+0100",
    ];
    let (source, server) = start().await;
    let sink = || shop(&source, &server, &["at:timestamptz", "day:date"]).dead_letters("refused/");
    for (index, (text, _)) in ACCEPTED.iter().enumerate() {
        let value = format!(r#"{{"at": "{text}", "day": "{text}"}}"#);
        source.put(&[(&format!("k/{index:02}"), &value)]).await;
    }
    for text in REFUSED {
        for field in ["at", "day"] {
            let value = format!(r#"{{"{field}": "{text}"}}"#);
            source.put(&[(&format!("k/{field} {text}"), &value)]).await;
        }
    }
    source.run(sink()).await.stop().await;
    let query =
        "SELECT day, to_char(at AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI') FROM shop ORDER BY key";
    let expected = ACCEPTED.map(|(_, time)| format!("2026-03-01|2026-{time}"));
    assert_eq!(server.sql(query).await.unwrap(), expected.join("\n"));

    // A stored row with such a field is a difference, not an error.
    let ambiguous = r#"{"day": "3.4.26"}"#;
    let before = sink().verify().await.unwrap().differences;
    let change = format!("UPDATE shop SET value = '{ambiguous}' WHERE key = 'k/00'");
    server.sql(&change).await.unwrap();
    assert_eq!(sink().verify().await.unwrap().differences, before + 1);
}
