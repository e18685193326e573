//! The output of `kvorum --version`.

use itertools::Itertools;

use kvorum_server::FEATURES;

/// The facts about a build that only the program's own crate knows.
#[derive(Clone, Copy, Debug)]
pub struct BuildInfo {
    /// The abbreviated Git commit, or `unknown`.
    pub commit: &'static str,
    /// Whether jemalloc is the global allocator.
    pub has_jemalloc: bool,
}

impl BuildInfo {
    /// Returns the version, the commit and the features, on one line each.
    pub(crate) fn describe(self) -> String {
        let features = [
            ("etcd", cfg!(feature = "etcd")),
            (
                "temporal",
                kvorum_server::port_of(FEATURES, "temporal").is_some(),
            ),
            ("console", cfg!(feature = "console")),
            ("jemalloc", self.has_jemalloc),
            ("failpoints", kvorum_platform::HAS_FAILPOINTS),
            ("injected-bugs", kvorum_types::bugs::ARE_INCLUDED),
        ];
        let names = features
            .iter()
            .filter_map(|(name, is_included)| is_included.then_some(name))
            .join(", ");
        let names = if names.is_empty() { "none" } else { &names };
        format!(
            "{}\ncommit: {}\nfeatures: {names}",
            env!("CARGO_PKG_VERSION"),
            self.commit
        )
    }
}
