//! Tells the sink's rows from *foreign* ones, which others have inserted or changed.
//!
//! With each row, the sink writes a hash of its own name, the key and the value. Other writers leave this column null or
//! outdated. The rows that existed when the column was added have a 0: they may be updated, but a rebuild doesn't trust them.

use kvorum_client::sink::ForeignRows;
use kvorum_types::{Error, Result};

use super::columns::{ROW_HASH, TableColumns, storable};
use super::connection::{Connection, get};
use super::layout::Layout;
use super::verify::is_same_json;

/// Returns the SQL that computes the hash of the row `row`.
pub fn hash(layout: &Layout, row: &str) -> String {
    let seed = layout.hash_seed;
    format!(r#"hashtextextended(({row}.key || ' ' || {row}.value::text) COLLATE "C", {seed})"#)
}

/// Returns the SQL condition that the sink may update or delete the row `stored`. It is never null.
pub fn may_change(layout: &Layout) -> String {
    let hash = hash(layout, "stored");
    format!("coalesce(stored.{ROW_HASH} IN (0, {hash}), false)")
}

/// Adds the column for the hashes, unless it exists. This doesn't rewrite the table.
pub async fn add_column(connection: &Connection, table: &str) -> Result<()> {
    if TableColumns::read(connection, table, &[])
        .await?
        .has_row_hash
    {
        return Ok(());
    }
    let statements = format!(
        "ALTER TABLE {table} ADD {ROW_HASH} bigint DEFAULT 0; ALTER TABLE {table} ALTER {ROW_HASH} DROP DEFAULT"
    );
    connection.run(&statements).await.map_err(|error| {
        let message = format!(
            "the sink needs a column to recognise its rows, but can't add it ({}). The table's owner can run: {statements}",
            error.message
        );
        Error::new(error.kind, message)
    })
}

/// Passes the rows that the sink may not have written to `foreign`. Fails if a user's own column has values.
pub async fn find_foreign_rows(
    connection: &Connection,
    layout: &Layout,
    foreign: &mut ForeignRows,
) -> Result<()> {
    let mut queries = Vec::new();
    for table in &layout.tables {
        let name = table.quoted();
        if !connection.has_table(&name).await? || !has_row(connection, &name, "true").await? {
            continue;
        }
        let columns = TableColumns::read(connection, &name, &layout.columns_of(table)).await?;
        for column in &columns.others {
            if has_row(connection, &name, &format!("num_nonnulls({column}) > 0")).await? {
                return Err(Error::invalid(format!(
                    "the column {column} of the table {name} has values that the sink didn't write, so no rows were \
                     deleted: use another --table, or move these values elsewhere and repeat the command"
                )));
            }
        }

        let mut query = format!(
            "SELECT coalesce(key_bytes, convert_to(key, 'UTF8')), value::text FROM {name} AS stored"
        );
        if columns.has_row_hash {
            query += &format!(
                " WHERE {ROW_HASH} IS DISTINCT FROM {}",
                hash(layout, "stored")
            );
        }
        queries.push(query);
    }
    if queries.is_empty() {
        return Ok(());
    }

    let query = queries.join(" UNION ALL ") + " ORDER BY 1";
    let mut rows = connection.scan(&query).await?;
    while let Some(row) = rows.next_row().await? {
        let key: Vec<u8> = get(&row, 0)?;
        let value = get::<Option<String>>(&row, 1)?.unwrap_or_default();
        let matches =
            |source: &[u8]| is_same_json(storable(source).as_deref().unwrap_or(source), &value);
        foreign.row(&key, matches).await?;
    }
    Ok(())
}

async fn has_row(connection: &Connection, table: &str, condition: &str) -> Result<bool> {
    let query = format!("SELECT EXISTS (SELECT FROM {table} WHERE {condition})");
    connection.aggregate(&query).await
}
