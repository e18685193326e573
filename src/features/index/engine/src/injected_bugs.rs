//! Bugs that can be switched on to verify that the tests detect them.

use kvorum_types::bugs::Bug;

/// An index reports a watermark that it has not reached yet.
pub const WATERMARK_AHEAD: Bug = Bug::OfFeature("IndexWatermarkAhead");
/// An index is updated without checking whether another projector has changed the checkpoint.
pub const IGNORES_CHECKPOINT: Bug = Bug::OfFeature("IndexIgnoresCheckpoint");
/// A transaction takes a value of a unique index without checking whether a concurrent one has taken it.
pub const UNIQUE_OWNER_NOT_VALIDATED: Bug = Bug::OfFeature("UniqueOwnerNotValidated");

pub const ALL: &[Bug] = &[
    WATERMARK_AHEAD,
    IGNORES_CHECKPOINT,
    UNIQUE_OWNER_NOT_VALIDATED,
];
