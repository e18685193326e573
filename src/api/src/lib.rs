//! kvorum's own gRPC API, and the authentication and admission of calls on all ports.

// An internal crate: only items that need an explanation have one, and it may refer to private items.
#![allow(missing_docs, rustdoc::private_intra_doc_links)]

// In order of dependency: a module may only import modules above it. `tests/layers` checks this.

pub mod socket;

pub mod authentication;
pub mod connections;

pub mod admission;
pub mod services;

pub mod grpc;
