//! Assembles a kvorum node from the store, its features and its APIs.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

#[cfg(feature = "etcd")]
mod etcd;
mod etcd_settings;
pub mod http;

#[cfg(feature = "console")]
mod console;
mod features;
mod server;

mod embedded;
pub mod testing;
mod tuning;

pub use embedded::Embedded;
pub use etcd_settings::EtcdSettings;
pub use features::{FEATURES, injected_bug, port_of};
pub use kvorum_context::config::{ChangelogRetention, NodeConfig};
pub use kvorum_context::memory_budget::{check_memory_mib, default_memory_mib};
pub use kvorum_context::security::{check_exposure, node_names};
pub use kvorum_control_plane::membership::rebuild::needs_restart;
#[cfg(feature = "rocksdb")]
pub use kvorum_control_plane::offline::{
    DirectoryReport, RangeSource, SurvivingData, check_directory, disable_tls,
};
pub use server::Node;
