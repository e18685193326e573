//! Scenarios with real nodes and clients on simulated machines. Their times are simulated, and therefore repeat exactly.

mod cancellation;
mod commit_costs;
mod deadlines;
mod growth;
mod narrow_links;
mod paused_leader;
mod read_costs;
mod readiness;
mod support;
