//! Tables in PostgreSQL. Each batch is one transaction:
//!
//! ```sql
//! BEGIN;
//! SELECT pg_advisory_xact_lock(…);          -- one writer for each sink
//! SELECT checkpoint FROM kvorum_sinks …;    -- must be the one before this batch
//! DELETE FROM orders WHERE key = ANY(…);    -- the keys that the source has deleted
//! UPDATE orders …; INSERT INTO orders …;    -- the last values of the other keys
//! UPDATE kvorum_sinks SET checkpoint = …;
//! COMMIT;
//! ```
//!
//! No statement truncates or rewrites a table, because a reader's older snapshot would then find it empty. After any
//! error, the connection is closed, which rolls the transaction back.

mod authorship;
mod columns;
mod connection;
mod encoding;
mod failure;
mod foreign_keys;
mod layout;
mod rows;
mod schema;
mod server;
mod verify;

use kvorum_client::sink::{
    Comparison, ForeignRows, SinkBatch, SinkInfo, Target, TargetOptions, TargetState, async_trait,
};
use kvorum_types::{Result, limits};

use crate::tuning::POSTGRES_BATCH_EVENTS;
use crate::{Options, errors};
use connection::{Connection, get};
use layout::Layout;
pub use layout::{Column, Table};
pub use server::has_keywords;
use server::{Purpose, Server};

pub struct Postgres {
    server: Server,
    options: Options,
    /// `None` during a transaction, so that a failed or dropped call closes the connection.
    session: Option<(Connection, Layout)>,
}

impl Postgres {
    pub fn new(url: &str, options: Options) -> Result<Self> {
        Ok(Self {
            server: Server::new(url, &options)?,
            options,
            session: None,
        })
    }

    /// Begins a transaction, unless another process has changed the checkpoint.
    async fn begin(&mut self, batch: &SinkBatch<'_>) -> Result<(Connection, Layout)> {
        let (connection, layout) = self.session.take().ok_or_else(errors::not_open)?;
        connection.begin().await?;
        batch.check(read_checkpoint(&connection, batch.sink()).await?.as_deref())?;
        Ok((connection, layout))
    }

    async fn commit(&mut self, connection: Connection, layout: Layout) -> Result<()> {
        connection.run("COMMIT").await?;
        self.session = Some((connection, layout));
        Ok(())
    }
}

async fn read_checkpoint(connection: &Connection, sink: &SinkInfo) -> Result<Option<Vec<u8>>> {
    let rows = connection
        .query(
            "SELECT checkpoint FROM kvorum_sinks WHERE name = $1 FOR UPDATE",
            &[&sink.name],
        )
        .await?;
    let missing =
        || errors::needs_rebuild("the sink's row in the table kvorum_sinks was deleted".to_owned());
    get(rows.first().ok_or_else(missing)?, 0)
}

#[async_trait]
impl Target for Postgres {
    fn describe(&self) -> String {
        self.server.describe()
    }

    fn options(&self) -> TargetOptions {
        TargetOptions {
            batch_events: POSTGRES_BATCH_EVENTS,
            ..TargetOptions::default()
        }
    }

    async fn open(&mut self, sink: &SinkInfo) -> Result<TargetState> {
        self.session = None;
        let layout = Layout::new(&self.options, &sink.name, &sink.ranges)?;
        let connection = self.server.connect(sink, Purpose::Write).await?;
        connection.terminate_other_writers().await?;
        connection.begin().await?;
        let state = schema::prepare(&connection, &layout, sink).await?;
        if state != TargetState::Occupied || sink.rebuild {
            self.commit(connection, layout).await?;
        }
        Ok(state)
    }

    async fn write(&mut self, batch: &mut SinkBatch<'_>) -> Result<()> {
        let (connection, layout) = self.begin(batch).await?;
        // One part of a transaction may take a unique value that a later part frees. So the parts are written together,
        // unless deleted ranges make them too many.
        let mut events = Vec::new();
        while let Some(part) = batch.next_json_events().await? {
            events.extend(part);
            if events.len() > limits::MAX_INTERNAL_TXN_KEYS {
                rows::write(&connection, &layout, batch, &events).await?;
                events.clear();
            }
        }
        rows::write(&connection, &layout, batch, &events).await?;
        // This must be the last statement. It fails in an aborted transaction, whereas COMMIT would report success.
        let update = "UPDATE kvorum_sinks SET checkpoint = $2, watermark = $3 WHERE name = $1";
        let checkpoint = batch.checkpoint().to_vec();
        let watermark = batch.watermark().map(|ts| ts.0 as i64);
        connection
            .query(update, &[&batch.sink().name, &checkpoint, &watermark])
            .await?;
        self.commit(connection, layout).await
    }

    async fn clear(&mut self, batch: &SinkBatch<'_>) -> Result<()> {
        let (connection, layout) = self.begin(batch).await?;
        // Others may read the tables, but can't write between the check and the deletion.
        for table in &layout.tables {
            let lock = format!("LOCK TABLE {} IN EXCLUSIVE MODE", table.quoted());
            connection.run(&lock).await?;
        }
        let mut foreign = batch.foreign_rows();
        authorship::find_foreign_rows(&connection, &layout, &mut foreign).await?;
        foreign.finish()?;

        schema::clear(&connection, &layout).await?;
        let update = "UPDATE kvorum_sinks SET layout = $2, watermark = NULL WHERE name = $1";
        connection
            .query(update, &[&batch.sink().name, &layout.describe()])
            .await?;
        self.commit(connection, layout).await
    }

    async fn find_foreign_rows(&mut self, sink: &SinkInfo, rows: &mut ForeignRows) -> Result<()> {
        let layout = Layout::new(&self.options, &sink.name, &sink.ranges)?;
        let connection = self.server.connect(sink, Purpose::Write).await?;
        connection.begin_reading().await?;
        authorship::find_foreign_rows(&connection, &layout, rows).await
    }

    async fn count_rows(&mut self, sink: &SinkInfo) -> Result<Option<u64>> {
        let layout = Layout::new(&self.options, &sink.name, &sink.ranges)?;
        let connection = self.server.connect(sink, Purpose::Write).await?;
        connection.begin_reading().await?;
        schema::count_rows(&connection, &layout).await.map(Some)
    }

    async fn verify(&mut self, sink: &SinkInfo, comparison: &mut Comparison) -> Result<()> {
        let layout = Layout::new(&self.options, &sink.name, &sink.ranges)?;
        let connection = self.server.connect(sink, Purpose::Read).await?;
        connection.begin_reading().await?;
        verify::compare(&connection, &layout, sink, comparison).await
    }
}
