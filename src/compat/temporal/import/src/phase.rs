//! How far the import of a namespace has come, and what this lets a later command do.

use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_types::{Error, Result};

/// In the data of a namespace, this prefix and the id of the original form the key for the phase of the import.
pub const PHASE_PREFIX: &str = "kvorum.import.";

/// The namespace stores its phase, so that a later command can continue the import.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    Copying,
    /// From this phase on, workflows may have continued in kvorum.
    Releasing,
    Finished,
    /// Follows `Releasing` or `Finished`, and precedes another release.
    CopyingAgain,
}

impl Phase {
    pub fn name(self) -> &'static str {
        match self {
            Self::Copying => "copying",
            Self::Releasing => "releasing",
            Self::Finished => "finished",
            Self::CopyingAgain => "copying again",
        }
    }
}

/// What a command does with a namespace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ImportMode {
    /// Nothing has been released yet, so everything is copied.
    First,
    /// Copies no workflow, schedule or deployment. Whatever kvorum lacks is an obstacle, because it may have finished in
    /// kvorum, and been deleted.
    Verify,
    /// Copies what kvorum lacks. The user has confirmed this with `--again`.
    Again,
}

impl ImportMode {
    /// `phase_key` is the key for the source of this command, and `again` is its option.
    pub fn select(settings: &Namespace, phase_key: &str, again: bool) -> Result<Self> {
        let name = &settings.name;
        for (key, phase) in &settings.data {
            if key.starts_with(PHASE_PREFIX) && key != phase_key && phase != Phase::Finished.name()
            {
                return Err(Error::invalid(format!(
                    "the namespace {name:?} has an unfinished import from another server ({key}): finish that import first"
                )));
            }
        }
        match settings.data.get(phase_key) {
            None => Ok(Self::First),
            Some(phase) if phase == Phase::Copying.name() => Ok(Self::First),
            Some(_) if again => Ok(Self::Again),
            Some(phase) if phase == Phase::CopyingAgain.name() => Err(Error::invalid(format!(
                "the namespace {name:?} has an unfinished import with --again: add this option to finish it"
            ))),
            Some(_) => Ok(Self::Verify),
        }
    }

    /// Whether an earlier command may have let copies run.
    pub fn follows_release(self) -> bool {
        self != Self::First
    }

    pub fn copies(self) -> bool {
        self != Self::Verify
    }
}

/// The obstacle for something that [`ImportMode::Verify`] doesn't find in kvorum.
pub const MISSING: &str =
    "it is new in Temporal, or has been deleted in kvorum: to copy it, use --again";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_release_only_the_option_allows_copying() {
        use ImportMode::{Again, First, Verify};
        let key = format!("{PHASE_PREFIX}id");
        for (phase, expected) in [
            (None, [Some(First), Some(First)]),
            (Some(Phase::Copying), [Some(First), Some(First)]),
            (Some(Phase::Releasing), [Some(Verify), Some(Again)]),
            (Some(Phase::Finished), [Some(Verify), Some(Again)]),
            (Some(Phase::CopyingAgain), [None, Some(Again)]),
        ] {
            let mut settings = Namespace::default_namespace();
            settings
                .data
                .extend(phase.map(|phase| (key.clone(), phase.name().to_owned())));
            let modes = [false, true].map(|again| ImportMode::select(&settings, &key, again).ok());
            assert_eq!(modes, expected, "{phase:?}");
        }
    }
}
