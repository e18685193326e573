//! Deletes the rows of removed replicas in the background.

use std::sync::Arc;

use super::bootstrap;
use crate::core::Env;
use kvorum_platform::task;
use kvorum_types::Result;

/// Deletes the rows of removed replicas until the node shuts down. Also completes the deletions that were
/// interrupted when the node last stopped.
pub(crate) async fn delete_removed_replicas(env: Arc<Env>) {
    loop {
        let thread_env = Arc::clone(&env);
        let delete = move || delete_rows(&thread_env);
        match task::spawn_blocking(delete).await {
            // More replicas may have been removed in the meantime.
            Ok(Ok(deleted)) if deleted > 0 => continue,
            Ok(Ok(_)) => {}
            Ok(Err(error)) => env.writer.fail(&error),
            Err(error) => {
                tracing::debug!(%error, "the deletion of removed replicas was interrupted")
            }
        }

        tokio::select! {
            () = env.replica_removed.notified() => {}
            () = env.closing.cancelled() => return,
        }
    }
}

/// Returns the number of replicas that were deleted. Blocks.
fn delete_rows(env: &Env) -> Result<usize> {
    let has_log = |shard| env.rows.absorbed.is_waiting(shard);
    let is_cancelled = || env.closing.is_cancelled();
    bootstrap::delete_removed(
        env.engine.as_ref(),
        &env.rows.write_lock,
        &has_log,
        &is_cancelled,
    )
}
