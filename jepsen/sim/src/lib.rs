//! Deterministic simulation of a cluster.
