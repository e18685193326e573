//! Commits in the fake cluster. All keys are in one store, so each commit is a single command.

use super::*;
use kvorum_two_phase_commit::TxnCommit;
use kvorum_types::{Conflict, ConflictReason, TxnCommand, TxnPart};

#[derive(Clone, Debug)]
pub(crate) struct ReceivedCommit {
    pub(crate) id: RequestId,
    pub(crate) part: TxnPart,
}

/// Returns the error for a commit that is blocked by a lock. This is not the final outcome of the commit, so
/// a retry can succeed.
pub(super) fn locked() -> Error {
    let conflict = Conflict {
        reason: ConflictReason::Locked,
        key: Some("held".into()),
        ts: Some(Timestamp(1)),
        is_final: false,
    };
    Error::conflict("injected lock", conflict)
}

impl FakeState {
    pub(super) fn commit(&mut self, id: RequestId, part: &TxnPart) -> Result<Reply> {
        self.commits.push(ReceivedCommit {
            id,
            part: part.clone(),
        });
        let commit = TxnCommit {
            id,
            part: part.clone(),
        }
        .normalise()?;
        let primary = commit.primary().expect("a commit has writes").clone();
        let command = TxnCommand::Commit {
            primary,
            part: commit.part,
        };
        convert::commit_reply(self.execute(id, Operation::Txn(command))?).map(Reply::Commit)
    }
}
