//! The foreign keys through which a change of one row could reach another row of a sink.
//!
//! The source knows nothing about these keys. If an action such as `ON DELETE CASCADE` changed a copied row, the target
//! would differ from the source. Actions that only affect the user's own tables are allowed.

use std::collections::BTreeMap;

use kvorum_types::{Error, Result};

use super::connection::{Connection, get};

/// Lists the foreign keys that reference the table `$1`, and that lead to a table of a sink, directly or through further
/// keys with actions. The columns are the fields of [`ForeignKey`], without `parent`.
///
/// - `reached` has each such key (`root`), with all tables that a change can reach through it (`id`).
/// - The actions `c`, `n` and `d` are CASCADE, SET NULL and SET DEFAULT, and `a` is NO ACTION.
/// - The comparisons in `condition` have the collation of the referencing column, so that they can use its index.
const KEYS_THAT_REACH_SINKS: &str = "
    WITH RECURSIVE reached (root, id) AS (
        SELECT oid, conrelid FROM pg_constraint WHERE confrelid = to_regclass($1)
        UNION SELECT root, conrelid FROM pg_constraint, reached
         WHERE confrelid = id AND (confdeltype IN ('c', 'n', 'd') OR confupdtype IN ('c', 'n', 'd'))
    ) SELECT conname::text, conrelid::regclass::text, condition, referenced,
             NOT (condeferrable AND confdeltype = 'a'), confupdtype IN ('c', 'n', 'd')
        FROM pg_constraint, LATERAL (
          SELECT string_agg(format('child.%I %s = parent.%I', child.attname,
                   'COLLATE ' || nullif(child.attcollation, 0)::regcollation, parent.attname), ' AND '),
                 string_agg(format('parent.%I', parent.attname), ', ')
            FROM unnest(conkey, confkey) AS pair (child_number, parent_number)
            JOIN pg_attribute AS child ON child.attrelid = conrelid AND child.attnum = child_number
            JOIN pg_attribute AS parent ON parent.attrelid = confrelid AND parent.attnum = parent_number
        ) AS columns (condition, referenced)
       WHERE oid IN (SELECT root FROM reached, kvorum_sinks, unnest(tables) AS owned
                      WHERE id = to_regclass(quote_ident(owned)))";

/// The referenced columns of rows as text, by the keys of these rows.
pub type ReferencedValues = BTreeMap<String, String>;

pub struct ForeignKey {
    name: String,
    /// The quoted name of the referenced table.
    parent: String,
    /// The quoted name of the referencing table.
    child: String,
    /// The SQL that joins the rows `child` and `parent`.
    condition: String,
    /// The SQL that lists the referenced columns.
    referenced: String,
    /// Whether deleting a referenced row fails at once, or changes the referencing rows.
    pub reacts_to_deletions: bool,
    /// Whether updating the referenced columns changes the referencing rows.
    pub reacts_to_updates: bool,
}

impl ForeignKey {
    /// Returns the keys that reference `table`, and lead to a table of any sink.
    pub async fn referencing(connection: &Connection, table: &str) -> Result<Vec<Self>> {
        let mut keys = Vec::new();
        for row in connection.query(KEYS_THAT_REACH_SINKS, &[&table]).await? {
            keys.push(Self {
                name: get(&row, 0)?,
                parent: table.to_owned(),
                child: get(&row, 1)?,
                condition: get(&row, 2)?,
                referenced: get(&row, 3)?,
                reacts_to_deletions: get(&row, 4)?,
                reacts_to_updates: get(&row, 5)?,
            });
        }
        Ok(keys)
    }

    /// Of the rows with these `keys`, returns those that other rows reference. Other transactions can't add references
    /// until the commit.
    pub async fn referenced_rows(
        &self,
        connection: &Connection,
        keys: &[String],
    ) -> Result<ReferencedValues> {
        let Self {
            parent,
            child,
            condition,
            ..
        } = self;
        connection
            .query(
                &format!("SELECT FROM {parent} WHERE key = ANY($1) FOR UPDATE"),
                &[&keys],
            )
            .await?;
        let is_referenced = format!(
            "EXISTS (SELECT FROM {child} AS child
                      WHERE {condition} AND (child.tableoid, child.ctid) <> (parent.tableoid, parent.ctid))"
        );
        self.values(connection, keys, &is_referenced).await
    }

    /// Fails if an update has changed the result of [`referenced_rows`](Self::referenced_rows).
    pub async fn check_unchanged(
        &self,
        connection: &Connection,
        before: &ReferencedValues,
    ) -> Result<()> {
        let keys: Vec<String> = before.keys().cloned().collect();
        let after = self.values(connection, &keys, "true").await?;
        match keys.iter().find(|key| before.get(*key) != after.get(*key)) {
            Some(key) => Err(self.error("updated", key)),
            None => Ok(()),
        }
    }

    /// Returns the referenced columns of the rows that have one of the `keys`, and match the SQL condition `filter`.
    async fn values(
        &self,
        connection: &Connection,
        keys: &[String],
        filter: &str,
    ) -> Result<ReferencedValues> {
        let Self {
            parent, referenced, ..
        } = self;
        let query = format!(
            "SELECT key, ROW({referenced})::text FROM {parent} AS parent WHERE key = ANY($1) AND {filter}"
        );
        let rows = connection.query(&query, &[&keys]).await?;
        rows.iter()
            .map(|row| Ok((get(row, 0)?, get(row, 1)?)))
            .collect()
    }

    /// Explains why a referenced row can't be changed. `change` is "updated" or "deleted".
    pub fn error(&self, change: &str, key: &str) -> Error {
        let Self {
            name,
            parent,
            child,
            ..
        } = self;
        Error::invalid(format!(
            "the source has {change} the key {key:?} of the table {parent}, but the foreign key {name} of the table \
             {child} still references its row, and a sink's rows may only change with their source. Nothing was \
             skipped: drop this foreign key, or make it DEFERRABLE and remove its actions. Then run the sink again"
        ))
    }
}
