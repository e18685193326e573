//! Compares the public API of the crate `kvorum` with `snapshot.txt`, so that every change to it is deliberate.
//!
//! The test follows the exports of `src/lib.rs` through the sources of the workspace, and prints their declarations
//! without documentation, bodies and private parts. It doesn't see the code that macros generate, or whether a type is
//! `Send`.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // Tests may use the operating system.

mod declarations;
mod exports;

use std::fs;

/// Cargo runs this test in `tests/repository`.
const ROOT: &str = "../..";

#[test]
fn the_public_api_equals_its_snapshot() {
    let api = exports::public_api();
    let path = "public-api/snapshot.txt";
    if std::env::var_os("UPDATE_GOLDENFILES").is_some_and(|value| value == "1") {
        fs::write(path, &api).unwrap();
    }
    let snapshot = fs::read_to_string(path).unwrap();
    let same = api
        .lines()
        .zip(snapshot.lines())
        .take_while(|(new, old)| new == old)
        .count();
    assert!(
        api == snapshot,
        "the public API differs from line {} of its snapshot: {:?} is now {:?}. If this is intended, run \
         `UPDATE_GOLDENFILES=1 cargo test --package kvorum-repository --test public-api`, review `git diff`, and describe \
         the change in CHANGELOG.md",
        same + 1,
        snapshot.lines().nth(same).unwrap_or_default(),
        api.lines().nth(same).unwrap_or_default(),
    );
}
