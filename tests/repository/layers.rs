//! Checks the names, the dependencies and the vocabulary of the crates in `src` against the rules in `src/README.md`.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // Tests may use the operating system.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

/// From the lowest layer to the highest.
const GROUPS: [&str; 8] = [
    "base", "storage", "kv", "client", "node", "features", "compat", "programs",
];

/// Libraries with I/O, clocks, randomness or global state.
const IMPURE_LIBRARIES: [&str; 6] = [
    "metrics",
    "rand",
    "tokio",
    "tokio-stream",
    "tokio-util",
    "tonic",
];

/// The groups that make up the key-value store.
const STORE_GROUPS: [&str; 4] = ["base", "storage", "kv", "node"];

/// Text that names a feature, in lower case. "Index" and "lease" alone have other meanings, too.
const FEATURE_NAMES: &[&str] = &[
    "saga",
    "workflow",
    "temporal",
    "nexus",
    "etcd",
    "query index",
    "secondary index",
    "unique index",
    "index entr",
    "projector",
    "definitions::index",
    "indexcatalogue",
    "indexversion",
    "lessor",
    "lease_keys",
    "lease_request",
    "request::lease",
];

/// The ends of the paths that may name features, and the names that each may contain.
const EXCEPTIONS: [(&str, &[&str]); 4] = [
    // The scopes of grants are stored with their names, and every build must be able to decode them.
    (
        "access/src/grant.rs",
        &["saga", "workflow", "temporal", "etcd", "query index"],
    ),
    // The public API has one type for all errors, and one of its causes is a duplicate value.
    ("types/src/error.rs", &["unique index"]),
    // An error message tells users why their transaction has grown.
    ("transactions/src/constraints.rs", &["unique index"]),
    // The leases and etcd's API share this check, and etcd's crate must not depend on the node.
    ("gateway/src/leases.rs", &["lessor", "lease_request"]),
];

/// Packages outside of the groups, such as the root package, belong to the highest layer.
fn layer(src: &Path, package: &Path) -> usize {
    GROUPS
        .iter()
        .position(|group| package.starts_with(src.join(group)))
        .unwrap_or(GROUPS.len() - 1)
}

/// A crate is pure if Clippy checks it with `src/kv/clippy.toml`.
fn is_pure(src: &Path, package: &Path) -> bool {
    let config = |directory: &Path| directory.join("clippy.toml").canonicalize().ok();
    package.ancestors().find_map(config) == config(&src.join("kv"))
}

/// Returns cargo's description of the packages in the workspace.
fn workspace_metadata() -> Value {
    let output = Command::new("cargo")
        .args(["metadata", "--no-deps", "--format-version=1"])
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).expect("cargo prints JSON")
}

#[test]
fn packages_are_named_like_their_folders() {
    let metadata = workspace_metadata();
    let src = Path::new(metadata["workspace_root"].as_str().unwrap()).join("src");

    for package in metadata["packages"].as_array().unwrap() {
        let manifest = Path::new(package["manifest_path"].as_str().unwrap());
        let Ok(directory) = manifest.parent().unwrap().strip_prefix(&src) else {
            continue;
        };

        // The first folder is the group, which is not part of the name.
        let mut expected = String::from("kvorum");
        for folder in directory.iter().skip(1) {
            expected.push('-');
            expected.push_str(folder.to_str().unwrap());
        }
        assert_eq!(package["name"], expected, "in {}", manifest.display());
    }
}

#[test]
fn crates_depend_only_on_permitted_layers() {
    let metadata = workspace_metadata();
    let src = Path::new(metadata["workspace_root"].as_str().unwrap()).join("src");

    let mut violations = Vec::new();
    for package in metadata["packages"].as_array().unwrap() {
        let directory = Path::new(package["manifest_path"].as_str().unwrap())
            .parent()
            .unwrap();
        for dependency in package["dependencies"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|entry| entry["kind"] != "dev")
        {
            let name = dependency["name"].as_str().unwrap();
            let path = dependency["path"].as_str().map(Path::new);
            if path.is_some_and(|path| layer(&src, path) > layer(&src, directory)) {
                violations.push(format!(
                    "{} depends on {name}, which is in a higher layer",
                    package["name"]
                ));
            }
            let is_impure =
                IMPURE_LIBRARIES.contains(&name) || path.is_some_and(|path| !is_pure(&src, path));
            if is_impure && is_pure(&src, directory) {
                violations.push(format!(
                    "{} is pure, but its dependency {name} is not",
                    package["name"]
                ));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

/// Returns the files below a directory, except for the frozen descriptions of stored formats.
fn files_below(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if !path.is_dir() {
            files.push(path);
        } else if !path.ends_with("stored-formats") {
            files.extend(files_below(&path));
        }
    }
    files
}

#[test]
fn the_store_names_no_feature() {
    let src = Path::new("../../src");

    let mut violations = Vec::new();
    for path in STORE_GROUPS
        .iter()
        .flat_map(|group| files_below(&src.join(group)))
    {
        // Binary files are test data.
        let Ok(text) = fs::read_to_string(&path) else {
            continue;
        };
        let file = path.strip_prefix(src).unwrap().display();
        let text = format!("{file}\n{text}").to_lowercase();
        let exception = EXCEPTIONS.iter().find(|(end, _)| path.ends_with(end));

        for name in FEATURE_NAMES {
            let is_excepted = exception.is_some_and(|(_, names)| names.contains(name));
            match (text.contains(name), is_excepted) {
                (true, false) => violations.push(format!("src/{file} names a feature: {name:?}")),
                (false, true) => {
                    violations.push(format!("src/{file} needs no exception for {name:?}"))
                }
                _ => {}
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}
