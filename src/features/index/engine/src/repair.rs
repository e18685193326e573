//! Rebuilds the indexes that may contain deleted rows.
//!
//! Nodes of cluster versions 3 and 4 can omit a range deletion from a subscription. So a version of an index is *sound*
//! only if it was begun after the cluster had reached version 5. A marker, which is written with the first checkpoint,
//! records this. Any other version is replaced, and serves queries until then.

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::projector::ProjectorStatus;
use crate::store::IndexStore;
use crate::tuning::{FIRST_RAISE_POLL_INTERVAL, FIRST_RAISE_WAIT, REPAIR_INTERVAL, WRITE_TIMEOUT};
use crate::wire::version_ref;
use kvorum_client::Client;
use kvorum_definitions::index::keys::{INDEX_SOUND, index_prefix};
use kvorum_index_core::{IndexDefinition, IndexVersionId};
use kvorum_protocol::v1;
use kvorum_protocol::v1::index_catalogue_request::What;
use kvorum_types::{ClusterVersion, ReadAt, Result, Timestamp, TxnWrite};

const REASON: &str = "the version from before cluster version 5 may have missed range deletions, so a new one replaces it";

fn marker_key((id, version): IndexVersionId) -> Bytes {
    index_prefix(id, version, INDEX_SOUND).freeze()
}

fn reports_all_deletions(store: &IndexStore) -> bool {
    store.multiraft().version().get() >= ClusterVersion::COMPLETE_DELETIONS
}

/// Returns the marker for a version that is about to begin, or `None` if it will not be sound.
pub(crate) async fn marker(store: &IndexStore, id: IndexVersionId) -> Option<TxnWrite> {
    // A new cluster leaves the oldest version within seconds. Waiting for that saves its first indexes a rebuild.
    let version = store.multiraft().version();
    let will_rise = store.max_cluster_version() >= ClusterVersion::COMPLETE_DELETIONS;
    let until = Instant::now() + FIRST_RAISE_WAIT;
    while will_rise && version.get() == ClusterVersion::OLDEST && Instant::now() < until {
        sleep(FIRST_RAISE_POLL_INTERVAL).await;
    }
    reports_all_deletions(store).then(|| TxnWrite::put(marker_key(id), Bytes::new()))
}

/// Requests the replacement of a version, unless it is sound. The request is repeated until the task is aborted, because it
/// has no effect while another version is being built or held.
pub(crate) async fn run(
    store: IndexStore,
    client: Client,
    definition: IndexDefinition,
    mut status: watch::Receiver<ProjectorStatus>,
) {
    // The replacement of a halted version would halt at the same row.
    let is_running =
        |now: &ProjectorStatus| now.checkpoint_ts > Timestamp::ZERO && now.halted.is_none();
    let mut is_logged = false;
    while status.wait_for(is_running).await.is_ok() {
        if reports_all_deletions(&store) {
            match replace_unless_sound(&store, &client, &definition).await {
                Ok(Soundness::Sound) => break,
                Ok(Soundness::Doubtful) if is_logged => {}
                Ok(Soundness::Doubtful) => {
                    is_logged = true;
                    let (index, version) = (definition.name(), definition.version());
                    tracing::info!(index, version, reason = REASON, "an index is rebuilt");
                }
                Err(error) => {
                    tracing::warn!(index = definition.name(), %error, "can't check now whether an index needs a rebuild; retrying");
                }
            }
        }
        sleep(REPAIR_INTERVAL).await;
    }
    // The end of one of its tasks would restart the projector.
    std::future::pending().await
}

enum Soundness {
    Sound,
    Doubtful,
}

async fn replace_unless_sound(
    store: &IndexStore,
    client: &Client,
    definition: &IndexDefinition,
) -> Result<Soundness> {
    let id = definition.version_id();
    let deadline = Instant::now() + WRITE_TIMEOUT;
    let (_, marker) = store.get(marker_key(id), ReadAt::Latest, deadline).await?;
    if marker.is_some() {
        return Ok(Soundness::Sound);
    }
    let restart = What::Restart(v1::IndexVersionRef {
        reason: REASON.to_owned(),
        ..version_ref(definition.name(), id)
    });
    client.connection().index_catalogue_request(restart).await?;
    Ok(Soundness::Doubtful)
}
