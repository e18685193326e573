//! Creates missing tables and columns, and checks the existing ones.
//!
//! The table `kvorum_sinks` has a row for each sink, with its checkpoint and its *layout*: the names of its tables and
//! their key ranges. If the layout has changed, or a table is missing, the sink needs a *rebuild*, which copies all rows
//! again. Each step of such a rebuild commits separately:
//!
//! ```text
//! step                                                             stored layout afterwards
//! 1. `prepare` tests that the tables can be cleared                null
//! 2. the sink stores a checkpoint that marks the rebuild           null
//! 3. `clear` deletes all rows, and adds the missing columns        the new one, which its caller stores
//! 4. the sink copies the rows                                      the new one
//! ```
//!
//! A null layout matches no tables. So after a crash before step 3, the sink refuses to start without another rebuild.

use kvorum_client::sink::{SinkInfo, TargetState};
use kvorum_types::{Error, Result};

use super::connection::{Connection, LOCK_CLASS, get};
use super::layout::{FIXED_COLUMNS, Layout, Table};
use super::{authorship, columns};
use crate::errors;

/// `layout` and `watermark` are null if the tables don't match the checkpoint, until a rebuild has cleared them.
const SINK_COLUMNS: &str = "name text PRIMARY KEY, watermark bigint, tables text[] NOT NULL, layout text, checkpoint bytea";
const ROW_COLUMNS: &str = r#"key text COLLATE "C" PRIMARY KEY, value jsonb NOT NULL, commit_ts bigint NOT NULL, key_bytes bytea, value_bytes bytea, kvorum_hash bigint"#;

/// Prepares the database in the current transaction, and returns its state.
pub async fn prepare(
    connection: &Connection,
    layout: &Layout,
    sink: &SinkInfo,
) -> Result<TargetState> {
    // Different sinks must not create or claim the same table concurrently.
    connection
        .run(&format!("SELECT pg_advisory_xact_lock({LOCK_CLASS}, 0)"))
        .await?;
    create_table(connection, "kvorum_sinks", SINK_COLUMNS).await?;

    // Find out whether the stored checkpoint still applies to the tables. `damage` is the reason if it doesn't.
    let stored = read_sink(connection, sink).await?;
    let mut damage = stored.as_ref().and_then(|stored| stored.mismatch(layout));
    let mut has_rows = false;
    for table in &layout.tables {
        let name = table.quoted();
        let was_missing = create_table(connection, &name, ROW_COLUMNS).await?;
        if was_missing && stored.is_some() {
            damage.get_or_insert(format!("the table {name} no longer exists"));
        }
        check_table(connection, table, sink).await?;
        authorship::add_column(connection, &name).await?;
        has_rows |= connection
            .value::<bool>(&format!("SELECT EXISTS (SELECT FROM {name})"), &[])
            .await?;
    }

    // Only a rebuild can repair damage. It begins by storing a null layout.
    let description = match damage {
        Some(reason) if !sink.rebuild => return Err(errors::needs_rebuild(reason)),
        Some(_) => None,
        None => Some(layout.describe()),
    };

    if sink.rebuild {
        rehearse_clear(connection, layout).await?;
    } else {
        add_columns(connection, layout).await?;
    }

    claim_tables(connection, layout, sink, description).await?;
    Ok(match stored {
        Some(stored) => TargetState::Checkpoint(stored.checkpoint.into()),
        None if has_rows => TargetState::Occupied,
        None => TargetState::Empty,
    })
}

/// Clears the tables as a test, and undoes it. A rebuild that can't clear them must fail before it replaces the checkpoint.
async fn rehearse_clear(connection: &Connection, layout: &Layout) -> Result<()> {
    connection.run("SAVEPOINT rehearsal").await?;
    clear(connection, layout).await?;
    connection
        .run("ROLLBACK TO SAVEPOINT rehearsal; RELEASE SAVEPOINT rehearsal")
        .await?;
    Ok(())
}

/// Records that the tables belong to this sink. `description` is the layout to store, or `None` if the tables don't
/// match the checkpoint. In that case, the watermark is removed too.
async fn claim_tables(
    connection: &Connection,
    layout: &Layout,
    sink: &SinkInfo,
    description: Option<String>,
) -> Result<()> {
    let names: Vec<&str> = layout
        .tables
        .iter()
        .map(|table| table.name.as_str())
        .collect();
    let claim = "INSERT INTO kvorum_sinks (name, tables, layout) VALUES ($1, $2, $3)
                 ON CONFLICT (name) DO UPDATE SET tables = $2, layout = $3,
                   watermark = CASE WHEN excluded.layout IS NOT NULL THEN kvorum_sinks.watermark END";
    connection
        .query(claim, &[&sink.name, &names, &description])
        .await?;
    Ok(())
}

/// Deletes all rows, and only then adds the missing columns, because the old rows might not suit their types.
pub async fn clear(connection: &Connection, layout: &Layout) -> Result<()> {
    const FOREIGN_KEYS: &str = "
        WITH own AS (SELECT to_regclass(name)::oid AS id FROM unnest($1::text[]) AS listed (name))
        SELECT format('%s of the table %s', conname, conrelid::regclass) FROM pg_constraint
         WHERE conparentid = 0 AND confrelid IN (SELECT id FROM own) AND conrelid NOT IN (SELECT id FROM own)";
    let tables: Vec<String> = layout.tables.iter().map(Table::quoted).collect();
    let keys = connection.query(FOREIGN_KEYS, &[&tables]).await?;
    if let Some(key) = keys.first() {
        return Err(Error::invalid(format!(
            "the foreign key {} prevents a rebuild, so no rows were deleted: drop it, and add it again afterwards",
            get::<String>(key, 0)?
        )));
    }

    // Use DELETE, because after TRUNCATE, readers with an older snapshot would find the tables empty. The deletions
    // can leave deferred checks of constraints, and PostgreSQL can't add columns to a table with such checks. So run
    // them now, and then defer the constraints again.
    let deletions = tables
        .iter()
        .map(|table| format!("DELETE FROM {table};"))
        .collect::<String>();
    let statements = deletions + "SET CONSTRAINTS ALL IMMEDIATE; SET CONSTRAINTS ALL DEFERRED";
    connection.change_table(&statements).await?;
    add_columns(connection, layout).await
}

async fn add_columns(connection: &Connection, layout: &Layout) -> Result<()> {
    for table in &layout.tables {
        for column in layout.columns_of(table) {
            columns::add(connection, &table.quoted(), column).await?;
        }
    }
    Ok(())
}

/// A row of `kvorum_sinks` with a checkpoint.
pub struct StoredSink {
    pub checkpoint: Vec<u8>,
    layout: Option<String>,
}

impl StoredSink {
    /// Returns the reason if the checkpoint doesn't apply to these tables.
    pub fn mismatch(&self, layout: &Layout) -> Option<String> {
        let wanted = layout.describe();
        match &self.layout {
            Some(stored) if *stored == wanted => None,
            Some(stored) => Some(format!(
                "the sink's tables are {stored}, but --table selects {wanted}"
            )),
            None => Some("a rebuild has not cleared the tables yet".to_owned()),
        }
    }
}

pub async fn read_sink(connection: &Connection, sink: &SinkInfo) -> Result<Option<StoredSink>> {
    if !connection.has_table("kvorum_sinks").await? {
        return Ok(None);
    }
    let query =
        "SELECT checkpoint, layout FROM kvorum_sinks WHERE name = $1 AND checkpoint IS NOT NULL";
    let rows = connection.query(query, &[&sink.name]).await?;
    rows.first()
        .map(|row| {
            Ok(StoredSink {
                checkpoint: get(row, 0)?,
                layout: get(row, 1)?,
            })
        })
        .transpose()
}

/// Creates a table unless it exists. Returns whether it was missing. `IF NOT EXISTS` would need the privilege `CREATE`
/// even for an existing table.
async fn create_table(connection: &Connection, table: &str, columns: &str) -> Result<bool> {
    let is_missing = !connection.has_table(table).await?;
    if is_missing {
        connection
            .run(&format!("CREATE TABLE {table} ({columns})"))
            .await?;
    }
    Ok(is_missing)
}

/// Returns the number of rows in those tables that exist.
pub async fn count_rows(connection: &Connection, layout: &Layout) -> Result<u64> {
    let mut count = 0;
    for table in &layout.tables {
        let name = table.quoted();
        if connection.has_table(&name).await? {
            let query = format!("SELECT count(*) FROM {name}");
            count += connection.aggregate::<i64>(&query).await?.cast_unsigned();
        }
    }
    Ok(count)
}

/// Rejects tables that belong to someone else, or that could lose rows unnoticed.
async fn check_table(connection: &Connection, table: &Table, sink: &SinkInfo) -> Result<()> {
    const PROBLEMS: &str = "
        SELECT format('belongs to the sink %s: delete its row in kvorum_sinks if it is obsolete', name)
          FROM kvorum_sinks WHERE $2 = ANY(tables) AND name <> $3
        UNION ALL SELECT 'is unlogged, so a crash would empty it: make it logged'
          FROM pg_class WHERE oid = to_regclass($1) AND relpersistence <> 'p'
        UNION ALL SELECT format('has no column %s of the type %s: add it', name, kind)
          FROM unnest($4::text[], $5::text[]) AS wanted (name, kind) WHERE NOT EXISTS (
            SELECT FROM pg_attribute WHERE attrelid = to_regclass($1) AND attname = name AND atttypid = to_regtype(kind))";
    let name = table.quoted();
    let (columns, kinds): (Vec<&str>, Vec<&str>) = FIXED_COLUMNS.into_iter().unzip();
    let problems = connection
        .query(
            PROBLEMS,
            &[&name, &table.name, &sink.name, &columns, &kinds],
        )
        .await?;
    let Some(problem) = problems.first() else {
        return Ok(());
    };
    Err(Error::invalid(format!(
        "the table {name} {}, or use another --table",
        get::<String>(problem, 0)?
    )))
}
