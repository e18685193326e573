//! Reads the changelog for the watches of a node, and keeps its recent events.

pub mod revision;

pub mod watch_cache;

pub mod feed;

pub mod hub;
