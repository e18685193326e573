//! Activities: their attempts, workers' reports, their options, operators' changes, and activities without a workflow.

mod options;

mod standalone;

mod attempts;

mod control;
mod reports;

pub use control::{ActivityAction, ActivityControl, ActivityRestart, ActivitySelector};
pub use options::{OptionsUpdate, scheduled_event};
pub use reports::{ActivityReport, ActivityStatus};
pub use standalone::{add_to_description, listed_activity, no_activity};
