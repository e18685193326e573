//! Corrects what the nodes report about unfinished restores. They check their replicas only once a second, so their
//! reports are wrong directly after a restore has begun or ended.

use crate::tuning::RESTORE_CHECK_TIMEOUT;
use kvorum_command::context::CliContext;
use kvorum_health::{ProblemKind, restore_unfinished};
use kvorum_protocol::convert::problem_to_proto;
use kvorum_protocol::v1::{GetStatusReply, NodeProblem};
use kvorum_types::Result;

pub fn is_reported(statuses: &[Result<GetStatusReply>]) -> bool {
    let mut replies = statuses.iter().flatten();
    replies.any(|status| status.problems.iter().any(is_about_restore))
}

fn is_about_restore(problem: &NodeProblem) -> bool {
    problem.kind == ProblemKind::RestoreUnfinished.name()
}

/// Reads the records of restores, and makes `statuses` agree with them. If the user may not read them, or the cluster
/// doesn't reply, the nodes' reports remain.
pub async fn confirm(context: &CliContext, statuses: &mut [Result<GetStatusReply>]) {
    let read = async {
        let builder = context.builder()?;
        let timeout = context.deadline.min(RESTORE_CHECK_TIMEOUT);
        let client = builder.deadline(timeout).connect().await?;
        kvorum_backup_tool::has_unfinished_restore(&client).await
    };
    match read.await {
        Ok(is_unfinished) => correct(statuses, is_unfinished),
        Err(error) => tracing::debug!(%error, "can't read the records of restores"),
    }
}

fn correct(statuses: &mut [Result<GetStatusReply>], is_unfinished: bool) {
    if is_reported(statuses) == is_unfinished {
        return;
    }
    for status in statuses.iter_mut().flatten() {
        if is_unfinished {
            status.problems.push(problem_to_proto(restore_unfinished()));
        } else {
            status.problems.retain(|problem| !is_about_restore(problem));
        }
    }
}
