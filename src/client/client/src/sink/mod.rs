//! Sinks: copies of a part of the keys in another system, which are kept up to date from the changelog.
//!
//! ```no_run
//! # use kvorum::client::sink::Target;
//! # async fn example(client: kvorum::Client, target: Box<dyn Target>, same: Box<dyn Target>) -> kvorum::Result<()> {
//! // Further options are `.rebuild()` and `.dead_letters("refused/")`.
//! let sink = client.sink("orders", target).prefix("order/").start()?;
//! let written = client.put("order/7", "{}").await?;
//! sink.wait_for(written.commit_ts, std::time::Duration::from_secs(5)).await?;
//! assert_eq!(client.sink("orders", same).prefix("order/").verify().await?.differences, 0);
//! Err(sink.ended().await)
//! # }
//! ```

mod batch;
mod target;
mod verify;

pub use async_trait::async_trait;
pub use batch::{SinkBatch, SinkEvent};
pub use target::{SinkInfo, Target, TargetOptions, TargetState};
pub use verify::{Comparison, Difference, Verification};
