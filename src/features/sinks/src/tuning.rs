//! The tuning constants of this crate.

use std::time::Duration;

// --- NATS ---
pub(crate) const NATS_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const NATS_BATCH_EVENTS: usize = 512;

// --- PostgreSQL ---
pub(crate) const POSTGRES_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const POSTGRES_REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout of statements that change or sort a whole table.
pub(crate) const POSTGRES_TABLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Large batches spread the cost of a commit.
pub(crate) const POSTGRES_BATCH_EVENTS: usize = 16_384;

// --- Webhooks ---
pub(crate) const WEBHOOK_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const MAX_RETRY_AFTER: Duration = Duration::from_secs(300);
/// A connection is closed instead of reused if a response is longer.
pub(crate) const MAX_WEBHOOK_RESPONSE_BYTES: usize = 64 * 1024;
/// After a crash, the whole batch is sent again.
pub(crate) const WEBHOOK_BATCH_EVENTS: usize = 64;
