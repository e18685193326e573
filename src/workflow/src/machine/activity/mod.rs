//! The options of activities, operators' changes, and activities without a workflow.

// In order of dependency: a module may only import modules above it. `tests/layers` checks this.

mod options;

mod standalone;

mod control;

pub use control::{ActivityAction, ActivityControl, ActivityRestart, ActivitySelector};
pub use options::{OptionsUpdate, scheduled_event};
pub use standalone::{add_to_description, listed_activity, no_activity};
