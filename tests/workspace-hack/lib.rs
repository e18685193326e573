//! An empty library. Its manifest makes `cargo build` and the tests share one build of each dependency.
