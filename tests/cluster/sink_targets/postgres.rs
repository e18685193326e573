//! PostgreSQL as a target.

use kvorum::client::Batch;
use kvorum::client::sink::{Difference, SinkBuilder};
use kvorum_launcher::Postgres;
use kvorum_sinks::{Options, Table};
use kvorum_test_support::seeded;
use kvorum_types::ErrorKind::{Denied, Invalid, TooOld};
use kvorum_types::{KeyRange, tuple};

use super::{Source, assert_ends, assert_fails, certificates, credentials, wait_for_retry};
use crate::documents;
use crate::incidents::command;
use crate::support::{eventually, share_machine};

pub async fn start() -> (Source, Postgres) {
    (
        Source::start().await,
        Postgres::start().await.expect("PostgreSQL starts"),
    )
}

/// Returns a sink for the table `shop`.
pub fn shop(source: &Source, server: &Postgres, columns: &[&str]) -> SinkBuilder {
    let columns = columns
        .iter()
        .map(|column| column.parse().expect("a column"))
        .collect();
    source.sink(
        "shop",
        &server.url(),
        &Options {
            columns,
            ..Options::default()
        },
    )
}

pub async fn rows(server: &Postgres) -> String {
    server
        .sql("SELECT string_agg(key || '=' || value::text, ' ' ORDER BY key) FROM shop")
        .await
        .expect("rows")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL: run scripts/test"]
async fn the_commands_in_the_tutorial_print_what_it_shows() {
    let _machine = share_machine().await;
    let server = Postgres::start().await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mut bash = documents::shell(dir.path(), &server.programs().to_string_lossy());
    bash.env("DATABASE_URL", server.url())
        .env("PSQLRC", "/dev/null");
    let check = move || documents::run(bash, include_str!("../../../docs/tutorials/sql.md"));
    tokio::task::spawn_blocking(check)
        .await
        .expect("the documented output");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL: run scripts/test"]
async fn the_log_has_no_refused_value() {
    let (source, server) = start().await;
    let run = async |option: &str| {
        let line = format!(
            "sink run shop --prefix k/ --column n:integer --once --to {} {option}",
            server.url()
        );
        let mut sink = crate::backups::on(&source.cluster);
        sink.env("KVORUM_LOG", "debug")
            .args(line.split_whitespace());
        let output = sink.output().expect("it runs");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    run("").await;
    let statements = "
        ALTER TABLE shop ADD CHECK (n > 0);
        CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            RAISE WARNING '%', NEW.value;
            RAISE '%', NEW.value USING ERRCODE = 'check_violation';
        END $$;
        CREATE TRIGGER refuse BEFORE INSERT ON shop FOR EACH ROW WHEN (NEW.key = 'k/trigger') EXECUTE FUNCTION refuse()";
    server.sql(statements).await.unwrap();
    let rows = [
        ("k/check", r#"{"n":0,"text":"confidential"}"#),
        ("k/text", "confidential"),
        ("k/trigger", r#""confidential""#),
        ("k/type", r#"{"n":"confidential"}"#),
    ];
    source.put(&rows).await;
    let log = run("").await + &run("--dead-letters refused/").await;
    for (key, _) in rows {
        assert!(log.contains(key), "{key}: {log}");
    }
    let leak = log.lines().find(|line| line.contains("confidential"));
    assert_eq!(leak, None);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_refused_row_stops_the_sink_or_becomes_a_dead_letter() {
    let (source, server) = start().await;
    let sink = || shop(&source, &server, &["n:integer"]);
    source.run(sink()).await.stop().await;
    server
        .sql("ALTER TABLE shop ADD CHECK (n > 0)")
        .await
        .unwrap();
    // PostgreSQL would compress a repetitive key until it fits into the index.
    let long_key: String = "k/long"
        .chars()
        .chain((0..4000).map(|_| seeded::random_range('a'..='z')))
        .collect();
    let cases = [
        (long_key.as_str(), "{}", "54000"),
        ("k/half", r#"{"n":3.5}"#, "22P02"),
        ("k/text", "pear", "22P02"),
        ("k/empty", "", "22P02"),
        ("k/type", r#"{"n":"many"}"#, "22P02"),
        ("k/check", r#"{"n":0}"#, "23514"),
    ];
    for (round, (key, value, code)) in (1_u64..).zip(cases) {
        let before = rows(&server).await;
        source
            .put(&[
                ("k/a", &round.to_string()),
                (key, value),
                ("k/zz", &round.to_string()),
            ])
            .await;
        // The second run fails only if the first one has not advanced the checkpoint.
        assert_fails(sink(), Invalid, &key[..6]).await;
        assert_fails(sink(), Invalid, code).await;
        assert_eq!(rows(&server).await, before);

        let running = source.run(sink().dead_letters("refused/")).await;
        assert_eq!(running.status().dead_letters, round);
        assert_eq!(rows(&server).await, format!("k/a={round} k/zz={round}"));
        running.stop().await;
    }
    let running = source.run(sink().dead_letters("refused/").rebuild()).await;
    source.put(&[("k/a", "not JSON")]).await;
    source.catch_up(&running).await;
    assert_eq!(rows(&server).await, "k/zz=6");
    assert_eq!(sink().verify().await.unwrap().differences, 7);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_batch_can_repeat_keys_and_exchange_unique_values() {
    let (source, server) = start().await;
    let sink = || shop(&source, &server, &["n:integer=$"]);
    source.put(&[("k/a", "1"), ("k/b", "2")]).await;
    source.run(sink()).await.stop().await;
    server.sql("CREATE UNIQUE INDEX ON shop (n)").await.unwrap();
    source.put(&[("k/a", "2"), ("k/b", "1")]).await;
    for number in 10..30 {
        source
            .put(&[("k/c", &number.to_string()), ("k/d", "3")])
            .await;
        source.client.delete("k/d").await.unwrap();
    }
    let running = source.run(sink()).await;
    assert!(
        running.status().commits < 20,
        "the transactions share batches"
    );
    assert_eq!(rows(&server).await, "k/a=2 k/b=1 k/c=29");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_batch_that_fails_before_its_commit_is_invisible_and_is_repeated() {
    let (source, server) = start().await;
    let running = source.run(shop(&source, &server, &[])).await;
    let fail =
        "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END'";
    server.sql(fail).await.unwrap();
    for (value, table) in [("1", "shop"), ("2", "kvorum_sinks")] {
        let before = rows(&server).await;
        let trigger = format!(
            "CREATE TRIGGER fail AFTER INSERT OR UPDATE ON {table} EXECUTE FUNCTION fail()"
        );
        server.sql(&trigger).await.unwrap();
        source.put(&[("k/a", value)]).await;
        wait_for_retry(&running).await;
        assert_eq!(rows(&server).await, before);
        server
            .sql(&format!("DROP TRIGGER fail ON {table}"))
            .await
            .unwrap();
        source.catch_up(&running).await;
        assert_eq!(rows(&server).await, format!("k/a={value}"));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn an_abandoned_transaction_does_not_block_the_next_process() {
    let (source, server) = start().await;
    let running = source.run(shop(&source, &server, &[])).await;
    let stall_once = "CREATE SEQUENCE calls; ALTER TABLE shop ADD CHECK (nextval('calls') > 1 OR pg_sleep(600)::text = '')";
    server.sql(stall_once).await.unwrap();
    source.put(&[("k/a", "1")]).await;
    eventually("the transaction stalls", async || {
        let count = server
            .sql("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'")
            .await
            .unwrap();
        if count == "1" { Ok(()) } else { Err(count) }
    })
    .await;
    running.stop().await;
    source.run(shop(&source, &server, &[])).await;
    assert_eq!(rows(&server).await, "k/a=1");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn columns_of_every_type_can_be_added_to_existing_rows() {
    let (source, server) = start().await;
    let value = r#"{"it's": ["x\\"], "b": true, "i": 7, "n": 0.10000000000000000001, "at": "2026-03-01T10:00:00+01:00",
                    "u": "00000000-0000-0000-0000-000000000001"}"#;
    source
        .put(&[("k/a", value), ("k/b", r#"{"i": null}"#)])
        .await;
    source.run(shop(&source, &server, &[])).await.stop().await;
    let columns = [
        r#"t:text=$."it's"[0]"#,
        "b:boolean",
        "i:integer",
        "big:bigint=$.i",
        "n:numeric",
        "f:float8=$.n",
        "u:uuid",
        "day:date=$.at",
        "at:timestamptz",
        r#"j:jsonb=$."it\u0027s""#,
    ];
    source
        .run(shop(&source, &server, &columns))
        .await
        .stop()
        .await;
    let found = server
        .sql("SELECT t, b, i, big, n, f, u, day, at AT TIME ZONE 'UTC', j FROM shop ORDER BY key")
        .await;
    let first = r#"x\|t|7|7|0.10000000000000000001|0.1|00000000-0000-0000-0000-000000000001|2026-03-01|2026-03-01 09:00:00|["x\\"]"#;
    assert_eq!(found.unwrap(), format!("{first}\n|||||||||"));
    assert_fails(shop(&source, &server, &["i:text"]), Invalid, "DROP COLUMN").await;
    assert_fails(shop(&source, &server, &["x:text=$.["]), Invalid, "column x").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn verify_accepts_all_kinds_of_keys_and_finds_each_kind_of_difference() {
    let (source, server) = start().await;
    let packed = tuple::parse(r#"("k", 1)"#).unwrap().unwrap();
    let keys: [&[u8]; 9] = [
        b"a",
        b"b",
        b"B",
        b"\0",
        b"\xff",
        br"\xff",
        "é".as_bytes(),
        br#"("k", 1)"#,
        &packed,
    ];
    for key in keys {
        source
            .client
            .put(key, r#"{"b": 1e2, "a": "\u00e9"}"#)
            .await
            .unwrap();
    }
    let sink = || shop(&source, &server, &[]).prefix("");
    let running = source.run(sink()).await;
    source.client.delete(keys[4]).await.unwrap();
    source.catch_up(&running).await;
    let verified = sink().verify().await.unwrap();
    assert_eq!((verified.equal, verified.differences), (8, 0));

    server
        .sql("UPDATE shop SET value = value - 'b' WHERE key = 'a'; UPDATE shop SET key = 'c' WHERE key = 'b'")
        .await
        .unwrap();
    let expected = [
        ("a", Difference::Changed),
        ("b", Difference::Missing),
        ("c", Difference::Extra),
    ];
    assert_eq!(
        sink().verify().await.unwrap().examples,
        expected.map(|(key, how)| (bytes::Bytes::from(key), how))
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn tables_that_would_be_incomplete_are_never_used() {
    let (source, server) = start().await;
    let sink = || shop(&source, &server, &[]);
    source.put(&[("k/a", "1")]).await;
    source.run(sink()).await.stop().await;
    for damage in [
        "DROP TABLE shop",
        "DELETE FROM kvorum_sinks",
        "DROP TABLE kvorum_sinks",
    ] {
        server.sql(damage).await.unwrap();
        assert_fails(sink(), TooOld, "--rebuild").await;
        assert_fails(sink(), TooOld, "--rebuild").await;
        source.run(sink().rebuild()).await.stop().await;
        assert_eq!(rows(&server).await, "k/a=1");
    }
    let with_table = |sink, name: &str| {
        let tables = vec![Table {
            name: name.to_owned(),
            keys: KeyRange::all(),
        }];
        source.sink(
            sink,
            &server.url(),
            &Options {
                tables,
                ..Options::default()
            },
        )
    };
    assert_fails(with_table("shop", "other"), TooOld, "--rebuild").await;
    let tables = "CREATE TABLE users (key text); CREATE UNLOGGED TABLE fast (LIKE shop)";
    server.sql(tables).await.unwrap();
    for (table, problem) in [
        ("shop", "belongs to"),
        ("users", "no column"),
        ("fast", "unlogged"),
    ] {
        assert_fails(with_table("second", table).rebuild(), Invalid, problem).await;
    }
    let running = source.run(sink()).await;
    server.sql("DROP TABLE shop").await.unwrap();
    source.put(&[("k/a", "2")]).await;
    assert_ends(&running, TooOld, "--rebuild").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn tls_and_passwords_work_and_wrong_ones_end_the_sink() {
    let (source, mut server) = start().await;
    let trusted = certificates();
    let foreign = certificates();
    let url = server.url().replace("postgres@", "ada@");
    let sink = |options: &Options| source.sink("shop", &url, options);
    let valid = credentials(trusted.path(), "correct");
    assert_fails(sink(&valid), Denied, "doesn't offer TLS").await;

    server
        .sql("CREATE USER ada PASSWORD 'correct'; REVOKE CREATE ON SCHEMA public FROM PUBLIC")
        .await
        .unwrap();
    for name in ["ca.crt", "server.crt", "server.key"] {
        server
            .write_file(name, &std::fs::read(trusted.path().join(name)).unwrap())
            .unwrap();
    }
    server
        .write_file(
            "postgresql.auto.conf",
            b"ssl = on\nssl_ca_file = 'ca.crt'\n",
        )
        .unwrap();
    let rules =
        b"host all postgres all trust\nhostssl all ada all scram-sha-256 clientcert=verify-full\n";
    server.write_file("pg_hba.conf", rules).unwrap();
    server.restart().await.unwrap();
    assert_fails(
        sink(&credentials(foreign.path(), "correct")),
        Denied,
        "certificate",
    )
    .await;
    assert_fails(
        sink(&credentials(trusted.path(), "wrong")),
        Denied,
        "password",
    )
    .await;
    assert_fails(
        sink(&Options {
            secret: None,
            ..valid.clone()
        }),
        Denied,
        "password",
    )
    .await;
    assert_fails(sink(&valid), Denied, "permission denied").await;

    server
        .sql("GRANT CREATE ON SCHEMA public TO ada")
        .await
        .unwrap();
    source.put(&[("k/a", "1")]).await;
    source.run(sink(&valid)).await;
    assert_eq!(rows(&server).await, "k/a=1");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_rebuild_ignores_old_rows_and_an_impossible_one_keeps_the_checkpoint() {
    let (source, server) = start().await;
    source.put(&[("k/a", r#""pear""#)]).await;
    source.run(shop(&source, &server, &[])).await.stop().await;
    assert_fails(
        shop(&source, &server, &["x:text=$.["]).rebuild(),
        Invalid,
        "column x",
    )
    .await;
    server
        .sql("CREATE TABLE child (key text REFERENCES shop DEFERRABLE)")
        .await
        .unwrap();
    assert_fails(
        shop(&source, &server, &[]).rebuild(),
        Invalid,
        "child_key_fkey",
    )
    .await;
    source.run(shop(&source, &server, &[])).await.stop().await;
    assert_eq!(rows(&server).await, r#"k/a="pear""#);

    server.sql("DROP TABLE child").await.unwrap();
    source.put(&[("k/a", "1")]).await;
    source
        .run(shop(&source, &server, &["n:integer=$"]).rebuild())
        .await
        .stop()
        .await;
    assert_eq!(server.sql("SELECT n FROM shop").await.unwrap(), "1");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL: run scripts/test"]
async fn an_update_changes_nothing_but_its_row() {
    let (source, server) = start().await;
    let tables = [("customers", "k/c"), ("orders", "k/o")];
    let tables = tables
        .map(|(name, prefix)| Table {
            name: name.to_owned(),
            keys: KeyRange::prefix(prefix),
        })
        .into();
    let columns = ["orders.customer:text", "customers.name:text"]
        .map(|column| column.parse().unwrap())
        .into();
    let options = Options {
        tables,
        columns,
        ..Options::default()
    };
    let sink = || {
        let target = kvorum_sinks::open(&server.url(), options.clone()).unwrap();
        source
            .client
            .sink("shop", target)
            .prefix("k/c")
            .prefix("k/o")
    };
    let state = async || {
        let query = "SELECT (SELECT string_agg(name || note, ' ' ORDER BY key) FROM customers), count(*) FROM orders";
        server.sql(query).await.unwrap()
    };
    source
        .put(&[
            ("k/c1", r#"{"name":"a"}"#),
            ("k/c2", r#"{"name":"b"}"#),
            ("k/o1", r#"{"customer":"k/c1"}"#),
        ])
        .await;
    let running = source.run(sink()).await;
    let additions = "ALTER TABLE orders ADD FOREIGN KEY (customer) REFERENCES customers ON DELETE CASCADE;
                     ALTER TABLE customers ADD note text DEFAULT '', ADD UNIQUE (name); UPDATE customers SET note = '!'";
    server.sql(additions).await.unwrap();

    // The first row takes the name that the second one gives up.
    source
        .put(&[("k/c1", r#"{"name":"b"}"#), ("k/c2", r#"{"name":"c"}"#)])
        .await;
    source.catch_up(&running).await;
    assert_eq!(state().await, "b! c!|1");

    source
        .put(&[("k/c1", r#"{"name":"c"}"#), ("k/c2", r#"{"name":"b"}"#)])
        .await;
    assert_ends(&running, Invalid, "DEFERRABLE").await;
    assert_fails(sink().dead_letters("refused/"), Invalid, "DEFERRABLE").await;
    assert_eq!(state().await, "b! c!|1");
    server
        .sql("ALTER TABLE customers DROP CONSTRAINT customers_name_key, ADD UNIQUE (name) DEFERRABLE")
        .await
        .unwrap();
    let running = source.run(sink()).await;
    assert_eq!(state().await, "c! b!|1");

    // The source still has the order.
    source.client.delete("k/c1").await.unwrap();
    assert_ends(&running, Invalid, "orders_customer_fkey").await;
    assert_eq!(state().await, "c! b!|1");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL: run scripts/test"]
async fn an_open_snapshot_keeps_its_rows_while_a_column_is_added_and_the_table_is_rebuilt() {
    let (source, server) = start().await;
    source.put(&[("k/a", "1")]).await;
    source.run(shop(&source, &server, &[])).await.stop().await;
    let (report, socket) = tokio_postgres::connect(&server.url(), tokio_postgres::NoTls)
        .await
        .unwrap();
    tokio::spawn(socket);
    for sink in [
        shop(&source, &server, &["n:integer=$"]),
        shop(&source, &server, &["m:integer=$"]).rebuild(),
    ] {
        report
            .batch_execute(
                "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT watermark FROM kvorum_sinks",
            )
            .await
            .unwrap();
        source.run(sink).await.stop().await;
        assert_eq!(
            report
                .query("SELECT key FROM shop", &[])
                .await
                .unwrap()
                .len(),
            1
        );
        report.batch_execute("COMMIT").await.unwrap();
    }
    assert_eq!(server.sql("SELECT n, m FROM shop").await.unwrap(), "1|1");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL: run scripts/test"]
async fn valid_json_is_copied_without_omitted_fields_and_doctor_reports_a_failure() {
    let (source, server) = start().await;
    let sink = || shop(&source, &server, &["n:integer"]).omit("hash");
    source
        .put(&[
            ("k/a", r#"{"n":3.0,"hash":"x"}"#),
            ("k/b", r#"{"n":1e2,"t":"\u0000"}"#),
        ])
        .await;
    let running = source.run(sink()).await;
    let query =
        "SELECT n, value ? 'hash', convert_from(value_bytes, 'UTF8') FROM shop ORDER BY key";
    assert_eq!(
        server.sql(query).await.unwrap(),
        "3|f|\n100|f|{\"n\":1e2,\"t\":\"\\u0000\"}"
    );
    assert_eq!(sink().verify().await.unwrap().differences, 0);
    server
        .sql("UPDATE shop SET n = 4 WHERE key = 'k/a'")
        .await
        .unwrap();
    assert_eq!(sink().verify().await.unwrap().differences, 1);

    source.put(&[("k/private", r#"{"n":3.5}"#)]).await;
    assert_ends(&running, Invalid, "k/private").await;
    let (code, text) = command(&source.cluster.nodes[0], &["doctor"]).await;
    assert!(
        code == 1 && text.contains("sink shop has failed") && !text.contains("private"),
        "{text}"
    );
    assert_fails(shop(&source, &server, &[]), Invalid, "--omit").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL: run scripts/test"]
async fn an_empty_source_erases_the_target_only_on_request() {
    let (source, server) = start().await;
    source.put(&[("k/a", "1")]).await;
    source.run(shop(&source, &server, &[])).await.stop().await;
    let empty = Source::start_another().await;
    assert_fails(shop(&empty, &server, &[]), TooOld, "may be the last copy").await;
    assert_fails(
        shop(&empty, &server, &[]).rebuild(),
        Invalid,
        "--allow-empty-source",
    )
    .await;
    assert_eq!(rows(&server).await, "k/a=1");
    empty
        .run(shop(&empty, &server, &[]).rebuild().allow_empty_source())
        .await;
    assert_eq!(rows(&server).await, "");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL: run scripts/test"]
async fn a_nearly_empty_source_neither_starts_nor_continues_a_rebuild() {
    let (source, server) = start().await;
    source
        .put(&[("k/a", "1"), ("k/b", "1"), ("k/c", "1")])
        .await;
    source.run(shop(&source, &server, &[])).await.stop().await;
    let other = Source::start_another().await;
    other.put(&[("k/new", "1")]).await;
    assert_fails(
        shop(&other, &server, &[]).rebuild(),
        Invalid,
        "fewer than half",
    )
    .await;

    // The rehearsal succeeds. The real deletion fails, after the checkpoint has recorded the rebuild.
    let interrupt = "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                       IF (SELECT watermark IS NULL FROM kvorum_sinks) THEN RAISE 'interrupted'; END IF; RETURN NULL;
                     END $$; CREATE TRIGGER fail AFTER DELETE ON shop EXECUTE FUNCTION fail()";
    server.sql(interrupt).await.unwrap();
    assert_fails(shop(&source, &server, &[]).rebuild(), Invalid, "P0001").await;
    server.sql("DROP TRIGGER fail ON shop").await.unwrap();
    assert_fails(shop(&other, &server, &[]), Invalid, "fewer than half").await;
    assert_eq!(rows(&server).await, "k/a=1 k/b=1 k/c=1");

    source.client.delete("k/c").await.unwrap();
    source.run(shop(&source, &server, &[])).await;
    assert_eq!(rows(&server).await, "k/a=1 k/b=1");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL: run scripts/test"]
async fn foreign_keys_accept_consistent_transactions_and_never_change_copied_rows() {
    let (source, server) = start().await;
    // In key order, one referencing table precedes the customers, and the other follows them.
    let tables =
        [("bills", "k/"), ("customers", "k/c"), ("orders", "k/o")].map(|(name, prefix)| Table {
            name: name.to_owned(),
            keys: KeyRange::prefix(prefix),
        });
    let columns = tables
        .iter()
        .map(|table| format!("{}.id:integer", table.name).parse().unwrap())
        .collect();
    let options = Options {
        tables: tables.into(),
        columns,
        ..Options::default()
    };
    let running = source
        .run(source.sink("shop", &server.url(), &options))
        .await;
    server
        .sql("ALTER TABLE customers ADD UNIQUE (id)")
        .await
        .unwrap();
    for table in ["bills", "orders"] {
        let key = "FOREIGN KEY (id) REFERENCES customers (id) ON DELETE CASCADE ON UPDATE CASCADE";
        server
            .sql(&format!("ALTER TABLE {table} ADD {key}"))
            .await
            .unwrap();
    }
    let query = "SELECT string_agg(key || '=' || id, ' ' ORDER BY key)
                   FROM (TABLE bills UNION ALL TABLE customers UNION ALL TABLE orders) AS copied";

    source
        .put(&["k/b1", "k/c1", "k/o1"].map(|key| (key, r#"{"id":1}"#)))
        .await;
    source
        .put(&["k/b2", "k/c2", "k/o2"].map(|key| (key, r#"{"id":2}"#)))
        .await;
    source.catch_up(&running).await;
    let deletion = Batch::new()
        .then_delete("k/b1")
        .then_delete("k/c1")
        .then_delete("k/o1");
    source.client.batch(deletion).await.unwrap();
    source.put(&[("k/c2", r#"{"id":2,"name":"Ada"}"#)]).await;
    source.catch_up(&running).await;
    assert_eq!(server.sql(query).await.unwrap(), "k/b2=2 k/c2=2 k/o2=2");

    // In the source, the bill and the order keep the old id.
    source.put(&[("k/c2", r#"{"id":3}"#)]).await;
    assert_ends(&running, Invalid, "has updated the key \"k/c2\"").await;
    assert_eq!(server.sql(query).await.unwrap(), "k/b2=2 k/c2=2 k/o2=2");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL: run scripts/test"]
async fn an_exchange_of_unique_values_fires_no_trigger_for_insertions() {
    let (source, server) = start().await;
    source.put(&[("k/a", "1"), ("k/b", "2")]).await;
    let running = source.run(shop(&source, &server, &["n:integer=$"])).await;
    let additions = "CREATE UNIQUE INDEX ON shop (n);
                     CREATE FUNCTION welcome() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
                     CREATE TRIGGER welcome AFTER INSERT ON shop FOR EACH ROW EXECUTE FUNCTION welcome()";
    server.sql(additions).await.unwrap();
    source.put(&[("k/a", "2"), ("k/b", "1")]).await;
    assert_ends(&running, Invalid, "the trigger welcome").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL: run scripts/test"]
async fn neither_a_comment_nor_an_unreadable_value_leaves_outdated_data() {
    let (source, server) = start().await;
    source
        .put(&[("k/a", r#"{"n":1}"#), ("k/b", r#"{"n":1}"#)])
        .await;
    let running = source
        .run(
            shop(&source, &server, &["n:integer"])
                .omit("hash")
                .dead_letters("refused/"),
        )
        .await;
    server
        .sql("COMMENT ON COLUMN shop.n IS 'the number of items'")
        .await
        .unwrap();
    source
        .put(&[("k/a", r#"{"n":2}"#), ("k/b", r#"{"hash":"secret""#)])
        .await;
    source.catch_up(&running).await;
    assert_eq!(
        server.sql("SELECT key, n FROM shop").await.unwrap(),
        "k/a|2"
    );
    let (_, letters) = command(&source.cluster.nodes[0], &["scan", "--prefix", "refused/"]).await;
    assert!(
        letters.contains("be omitted") && !letters.contains("secret"),
        "{letters}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL: run scripts/test"]
async fn an_open_report_sees_no_part_of_a_later_transfer() {
    let (source, server) = start().await;
    let sink = |columns: &[&str]| {
        let tables = [("payers", "k/"), ("sellers", "k/s")].map(|(name, prefix)| Table {
            name: name.to_owned(),
            keys: KeyRange::prefix(prefix),
        });
        let columns = columns
            .iter()
            .map(|column| column.parse().unwrap())
            .collect();
        source.sink(
            "shop",
            &server.url(),
            &Options {
                tables: tables.into(),
                columns,
                ..Options::default()
            },
        )
    };
    source.put(&[("k/payer", "100"), ("k/seller", "0")]).await;
    let running = source.run(sink(&[])).await;
    let (report, socket) = tokio_postgres::connect(&server.url(), tokio_postgres::NoTls)
        .await
        .unwrap();
    tokio::spawn(socket);
    report
        .batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT watermark FROM kvorum_sinks")
        .await
        .unwrap();
    source.put(&[("k/payer", "70"), ("k/seller", "30")]).await;
    source.catch_up(&running).await;
    running.stop().await;
    source.run(sink(&["payers.balance:integer=$"])).await;
    let query = "SELECT concat(payers.value, ' ', sellers.value) FROM payers, sellers";
    assert_eq!(
        report
            .query_one(query, &[])
            .await
            .unwrap()
            .get::<_, String>(0),
        "100 0"
    );
}
