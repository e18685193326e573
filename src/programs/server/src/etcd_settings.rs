//! The settings of etcd's API. A build without this API still parses them.

use std::time::Duration;

use bytes::Bytes;

/// The settings for the port `etcd`, in [`NodeConfig::feature_settings`](crate::NodeConfig::feature_settings).
#[derive(Clone, Debug)]
pub struct EtcdSettings {
    /// The prefix with which the keys of etcd's clients are stored. It must be the same on all nodes.
    pub prefix: Bytes,
    /// The origins of the web pages that may use the API. `*` stands for all.
    pub cors: Vec<String>,
    /// The size of the store above which the API raises the alarm `NOSPACE`, or `None` for no limit.
    pub quota_bytes: Option<u64>,
    /// The interval of progress notifications for idle watchers.
    pub progress_interval: Duration,
}

impl Default for EtcdSettings {
    fn default() -> Self {
        Self {
            prefix: Bytes::new(),
            cors: Vec::new(),
            quota_bytes: None,
            progress_interval: Duration::from_secs(600),
        }
    }
}
