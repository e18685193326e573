//! Checks the names and the dependencies of the crates in `src` against the rules in `src/README.md`.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // Tests may use the operating system.

use std::path::Path;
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
