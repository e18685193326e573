//! No command of a sink deletes or overwrites rows that others have written to its target.

use kvorum::Result;

use super::{NAME, Replica, put_all};
use crate::incidents::command;
use crate::support::Cluster;

impl Replica {
    /// Writes rows as an application would. In PostgreSQL, it leaves the other columns of existing rows as they are.
    async fn write(&self, keys: &[String], value: &'static str) {
        let server = match self {
            Self::Cluster(_, client) => return put_all(client, keys.iter(), value).await,
            Self::Postgres(server) => server,
        };
        let statement = format!(
            "INSERT INTO bank (key, value, commit_ts) SELECT unnest('{{{}}}'::text[]), '{value}', 1
             ON CONFLICT (key) DO UPDATE SET value = excluded.value",
            keys.join(",")
        );
        server.sql(&statement).await.expect("written");
    }

    async fn delete_prefix(&self, prefix: &str) {
        match self {
            Self::Cluster(_, client) => drop(client.delete_prefix(prefix).await.expect("deleted")),
            Self::Postgres(server) => {
                let statement = format!("DELETE FROM bank WHERE starts_with(key, '{prefix}')");
                server.sql(&statement).await.expect("deleted");
            }
        }
    }

    async fn detach(&self) {
        match self {
            Self::Cluster(..) => self.delete_prefix("kvorum-sink/").await,
            Self::Postgres(server) => {
                server
                    .sql("DELETE FROM kvorum_sinks")
                    .await
                    .expect("deleted");
            }
        }
    }

    /// Checks that a command fails, changes no row, says `text`, and doesn't advise a rebuild.
    async fn assert_refuses(&self, source: &Cluster, words: &str, code: i32, text: &str) {
        let before = self.rows().await;
        let output = self.sink(source, words, code).await;
        assert!(
            output.contains(text) && !output.contains("--rebuild"),
            "{words}: {output}"
        );
        assert_eq!(self.rows().await, before, "{words}");
    }
}

fn keys(prefix: &str, count: usize) -> Vec<String> {
    (0..count)
        .map(|number| format!("{prefix}{number:03}"))
        .collect()
}

async fn foreign_rows_survive(source: &Cluster, replica: &Replica) -> Result<()> {
    const REBUILD: &str = "run --once --rebuild";
    let client = source.client().await;
    put_all(&client, keys("copied/", 100).iter(), "1").await;
    replica.sink(source, "run --once", 0).await;

    // After a switch-over, the copy has new rows. A checkpoint that is written later doesn't make them the sink's.
    replica.write(&keys("new/", 50), "2").await;
    replica.sink(source, "run --once", 0).await;
    let new_rows = "(50, such as \"new/000\"";
    replica
        .assert_refuses(source, "verify", 1, "extra\tnew/000")
        .await;
    replica.assert_refuses(source, REBUILD, 2, new_rows).await;
    let forced = format!("{REBUILD} --allow-empty-source");
    replica.assert_refuses(source, &forced, 2, new_rows).await;

    // The source writes one of these keys too.
    client.put("new/000", "3").await?;
    replica
        .assert_refuses(source, "run --once", 2, "\"new/000\"")
        .await;
    replica.delete_prefix("new/").await;
    replica.sink(source, "run --once", 0).await;
    replica.assert_equal(source).await;

    // The source deletes a row that was changed in the copy.
    replica.write(&keys("copied/", 1), "-1").await;
    client.delete("copied/000").await?;
    for words in ["run --once", REBUILD] {
        let changed_row = "(1, such as \"copied/000\")";
        replica.assert_refuses(source, words, 2, changed_row).await;
    }
    replica.delete_prefix("copied/000").await;

    // The sink's own rows are replaced, even if the source no longer has them.
    client.put("copied/001", "4").await?;
    client.delete("new/000").await?;
    replica.sink(source, REBUILD, 0).await;
    replica.assert_equal(source).await;

    // A forgotten sink finds the copy detached.
    replica.detach().await;
    replica.write(&keys("new/", 50), "2").await;
    replica
        .assert_refuses(source, "run --once", 6, new_rows)
        .await;
    replica.assert_refuses(source, REBUILD, 2, new_rows).await;
    let (_, list) = command(&source.nodes[0], &["consumer", "list"]).await;
    assert!(
        list.contains(new_rows) && !list.contains("--rebuild"),
        "{list}"
    );
    let before = replica.rows().await;
    assert_eq!(
        command(&source.nodes[0], &["consumer", "drop", NAME])
            .await
            .0,
        0
    );
    assert_eq!(replica.rows().await, before);

    // Rows that equal those of the source are no loss.
    replica.delete_prefix("new/").await;
    replica.sink(source, REBUILD, 0).await;
    replica.assert_equal(source).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_rows_survive_in_another_cluster() -> Result<()> {
    let source = Cluster::start_single().await;
    let replica = Replica::cluster().await;
    foreign_rows_survive(&source, &replica).await?;

    // The rows under an added prefix are older than the checkpoint.
    let narrow = "run --once --rebuild --prefix copied/";
    replica.sink(&source, narrow, 0).await;
    replica.write(&keys("new/", 1), "2").await;
    source.client().await.put("copied/001", "5").await?;
    replica
        .sink(&source, "run --once --prefix copied/", 0)
        .await;
    let wide = format!("{narrow} --prefix new/");
    replica
        .assert_refuses(&source, &wide, 2, "\"new/000\"")
        .await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL: run scripts/test"]
async fn foreign_rows_and_columns_survive_in_postgres() -> Result<()> {
    const REBUILD: &str = "run --once --rebuild";
    let source = Cluster::start_single().await;
    let client = source.client().await;
    let replica = Replica::postgres().await;
    let Replica::Postgres(server) = &replica else {
        unreachable!()
    };
    let sql = async |statements| server.sql(statements).await.expect("executed");
    foreign_rows_survive(&source, &replica).await?;

    sql("ALTER TABLE bank ADD note text; UPDATE bank SET note = 'mine' WHERE key = 'copied/002'")
        .await;
    replica
        .assert_refuses(&source, REBUILD, 2, "column \"note\"")
        .await;
    let typed = "run --once --column note:text";
    replica
        .assert_refuses(&source, typed, 2, "another name")
        .await;
    assert_eq!(sql("SELECT max(note) FROM bank").await, "mine");

    // A table of version 1 has no hashes. Its rows are updated, but a rebuild doesn't trust them.
    sql("ALTER TABLE bank DROP note, DROP kvorum_hash").await;
    replica.write(&keys("new/", 1), "2").await;
    replica
        .assert_refuses(&source, REBUILD, 2, "\"new/000\"")
        .await;
    client.put("copied/002", "7").await?;
    replica.sink(&source, "run --once", 0).await;
    assert_eq!(replica.rows().await["copied/002"], 7);
    replica
        .assert_refuses(&source, REBUILD, 2, "\"new/000\"")
        .await;

    // A foreign row is not replaced by a dead letter either.
    let listing = "run --once --prefix copied/ --dead-letters refused/";
    replica.delete_prefix("new/").await;
    replica
        .sink(&source, &format!("{listing} --rebuild"), 0)
        .await;
    replica.write(&["copied/003".to_owned()], "2").await;
    client.put("copied/003", "not JSON").await?;
    replica
        .assert_refuses(&source, listing, 2, "\"copied/003\"")
        .await;
    Ok(())
}
