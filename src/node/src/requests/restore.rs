//! Keeps sagas from running while a backup is being restored. Their rows arrive in many transactions, so a saga might
//! otherwise miss its parent, or repeat a step that is already committed.

use std::time::Duration;

use kvorum_client::Client;
use kvorum_types::ErrorKind;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Waits for any restore to finish, and returns the result of `subscribe`. Subscribes before each check, so that
/// the changes during the last check arrive, but those of a restore don't pile up.
pub async fn subscribe_when_finished<T>(client: &Client, subscribe: impl Fn() -> T) -> T {
    let mut subscription = subscribe();
    loop {
        match client.restore_progress().await {
            Ok(None) => return subscription,
            // During a rolling upgrade, an older node may reject the request. Such nodes can't restore backups.
            Err(error) if error.kind == ErrorKind::Invalid => return subscription,
            Ok(Some(_)) => subscription = subscribe(),
            Err(error) => tracing::debug!(%error, "can't check whether a backup is being restored"),
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
