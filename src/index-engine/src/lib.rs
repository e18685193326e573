//! Query indexes: projectors that keep them up to date, deletion of old versions, and queries.
//!
//! ```text
//! changelog of the indexed rows --> projector --> rows of the index --> query
//! ```
//!
//! All rows of an index are in one shard. The projector runs on the leader of this shard, and any replica of
//! the shard can serve queries.
//!
//! | Module | Responsible for |
//! | --- | --- |
//! | `catalogue` | the list of indexes and their versions, in the system shard |
//! | `projectors` | starting and stopping the projectors of the shards that this node leads |
//! | `feed` | subscriptions to changes, each shared by several projectors |
//! | `collect` | combining changes into one step of a projector |
//! | `projector` | keeping one version of an index up to date |
//! | `clear` | deleting the rows of a version |
//! | `query` | queries and dumps |
//! | `store` | access to the rows, and a cache of definitions |
//! | `wire` | conversions to protobuf |

// An internal crate: only items that need an explanation have one, and it may refer to private items.
#![allow(missing_docs, rustdoc::private_intra_doc_links)]

mod catalogue;
mod clear;
mod collect;
mod feature;
mod feed;
mod permissions;
mod projector;
mod projectors;
mod query;
mod service;
mod store;
mod wire;

pub use catalogue::IndexCatalogue;
pub use feature::IndexFeature;
pub use projectors::{Projectors, run};
pub use query::{dump, query};
pub use store::IndexStore;

use tokio::time::Instant;

use kvorum_index_core::{IndexCheckpoint, checkpoint_key};
use kvorum_rpc::v1;
use kvorum_rpc::v1::index_version_request::What;
use kvorum_types::{Error, ReadAt, Result, Timestamp};

/// The maximum number of dead letters in one page.
const LETTERS_IN_PAGE: usize = 500;

/// Serves a request about one version of an index, except for queries and dumps.
///
/// # Errors
///
/// `Moved` if this node doesn't lead the shard with the version's rows. `Unavailable` if the projector isn't
/// running yet, or doesn't reach the requested timestamp before the deadline. `Invalid` if the index has
/// halted before that timestamp.
pub async fn serve_version(
    store: &IndexStore,
    projectors: &Projectors,
    (id, version): (u64, u32),
    what: What,
    deadline: Instant,
) -> Result<v1::index_version_reply::What> {
    use v1::index_version_reply::What as Reply;
    store.check_leads(&checkpoint_key(id, version))?;
    Ok(match what {
        What::Query(_) | What::Dump(_) => {
            return Err(Error::corrupt("queries and dumps are not served by the projector"));
        }
        What::ReachTs(ts) => {
            let ts = Timestamp(ts);
            if projectors.status((id, version)).is_none() {
                // Report a deleted version at once, since its projector never starts again.
                query::check_exists(store, (id, version), deadline).await?;
            }
            // A projector can advance only to the current time, but `ts` may be in the future. So `reach`
            // asks the projector to advance to `now`, and then waits until the projector's regular updates
            // have reached `ts`.
            let now = store.at_most_now(ts).await?;
            let status = projectors.reach((id, version), (ts, now), deadline).await?;
            Reply::Reached(v1::IndexReached {
                read_ts: status.checkpoint_ts.0,
                watermark: status.watermark.0,
            })
        }
        What::Progress(_) => Reply::Progress(progress(store, projectors, (id, version), deadline).await?),
        What::Resume(resume) => {
            projectors.command((id, version), projector::ProjectorCommand::Resume(resume), deadline).await?;
            Reply::Progress(progress(store, projectors, (id, version), deadline).await?)
        }
        What::Replay(_) => {
            projectors.command((id, version), projector::ProjectorCommand::Replay, deadline).await?;
            Reply::Progress(progress(store, projectors, (id, version), deadline).await?)
        }
        What::DeadLettersFrom(from) => Reply::DeadLetters(
            query::dead_letter_page(store, (id, version), (&from, LETTERS_IN_PAGE), ReadAt::Latest, deadline)
                .await?,
        ),
    })
}

async fn progress(
    store: &IndexStore,
    projectors: &Projectors,
    (id, version): (u64, u32),
    deadline: Instant,
) -> Result<v1::IndexProgress> {
    let key = checkpoint_key(id, version);
    let (_, found) = store.read(std::slice::from_ref(&key), ReadAt::Latest, deadline).await?;
    let Some(record) = found.into_iter().next().flatten() else {
        return Ok(v1::IndexProgress { version, ..Default::default() });
    };
    let mut progress = wire::progress_to_proto(version, &IndexCheckpoint::decode(&record.value)?);
    // The projector's watermark may be newer than the checkpoint: while no row changes, the projector
    // advances its watermark without writing a checkpoint.
    if let Some(status) = projectors.status((id, version)) {
        progress.watermark = progress.watermark.max(status.watermark.0);
        progress.failing = status.failing.unwrap_or_default();
    }
    if progress.dead_letters > 0 {
        let first = query::dead_letter_page(store, (id, version), (b"", 1), ReadAt::Latest, deadline).await?;
        progress.first_dead_letter = first.letters.into_iter().next();
    }
    Ok(progress)
}
