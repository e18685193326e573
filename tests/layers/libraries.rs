//! Checks which libraries the crates depend on: directly, through other crates of the workspace, and in
//! tests.

use std::collections::{BTreeMap, BTreeSet};

use toml::{Table, Value};

use crate::crates::{PURE, Row, crate_names, table};
use crate::{assert_none, read};

/// Libraries with I/O, clocks, randomness or global state. Pure crates must not depend on them, not even
/// through other crates.
const IMPURE_LIBRARIES: [&str; 8] =
    ["tokio", "tokio-util", "tokio-stream", "rand", "metrics", "tonic", "rocksdb", "openraft"];

/// Libraries that only one crate may depend on, each with the name of this crate. No other crate may use
/// them, not even in tests.
const CONFINED: [(&str, &str); 5] = [
    ("rocksdb", "storage-rocksdb"),
    ("openraft", "raft"),
    ("bincode", "types"),
    ("backon", "pacing"),
    ("governor", "pacing"),
];

/// The manifests of the crates in `src`, by directory.
type Manifests = BTreeMap<String, Table>;

/// Returns the dependencies in a section such as `dev-dependencies`, including dependencies for specific
/// targets.
pub(crate) fn dependencies(manifest: &Table, kind: &str) -> BTreeSet<String> {
    let names = |table: &Table| {
        let dependencies = table.get(kind).and_then(Value::as_table);
        dependencies.into_iter().flat_map(|entries| entries.keys().cloned()).collect::<Vec<_>>()
    };
    let targets = manifest.get("target").and_then(Value::as_table);
    let targets = targets.into_iter().flat_map(|targets| targets.values().filter_map(Value::as_table));
    names(manifest).into_iter().chain(targets.flat_map(names)).collect()
}

/// Returns everything that a crate depends on, directly or through other crates of the workspace.
fn reachable(manifests: &Manifests, name: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut open = vec![name.to_owned()];
    while let Some(next) = open.pop() {
        let Some(manifest) = manifests.get(&next) else { continue };
        for dependency in dependencies(manifest, "dependencies") {
            if found.insert(dependency.clone()) {
                open.extend(dependency.strip_prefix("kvorum-").map(str::to_owned));
            }
        }
    }
    found
}

fn violations(rows: &[Row], manifests: &Manifests) -> Vec<String> {
    let mut found = Vec::new();
    for (name, manifest) in manifests {
        let reachable = reachable(manifests, name);
        let forbidden = rows.iter().filter(|row| row.name == *name).flat_map(|row| &row.forbidden);
        for library in forbidden.filter(|library| reachable.contains(*library)) {
            found.push(format!("{name} depends on {library}, maybe indirectly, but its row forbids this"));
        }
        if PURE.contains(&name.as_str()) {
            let impure = IMPURE_LIBRARIES.iter().filter(|library| reachable.contains(**library));
            found.extend(impure.map(|library| format!("{name} is a pure crate, but depends on {library}")));
        }
        for (library, owner) in CONFINED {
            let kinds = ["dependencies", "dev-dependencies", "build-dependencies"];
            // The log stores the entries and votes of openraft.
            let is_owner = name == owner || (name == "raft-log" && owner == "raft");
            if !is_owner && kinds.iter().any(|kind| dependencies(manifest, kind).contains(library)) {
                found.push(format!("{name} depends on {library}; only {owner} may"));
            }
        }
    }
    found
}

/// Finds dependencies that a manifest renames with `package`. Renaming is forbidden, because the other checks
/// look for libraries by their original names.
fn renamed(value: &Value) -> Vec<String> {
    let mut found = Vec::new();
    for (key, value) in value.as_table().into_iter().flatten() {
        if key.ends_with("dependencies") {
            let entries = value.as_table().into_iter().flatten();
            let entries = entries.filter(|(_, entry)| entry.get("package").is_some());
            found.extend(entries.map(|(name, _)| format!("the dependency {name} is a renamed package")));
        } else {
            found.extend(renamed(value));
        }
    }
    found
}

fn parse(text: &str) -> Table {
    text.parse().expect("a manifest")
}

#[test]
fn crates_reach_only_permitted_libraries() {
    let manifest = |name: String| (name.clone(), parse(&read(&format!("src/{name}/Cargo.toml"))));
    let manifests: Manifests = crate_names().into_iter().map(manifest).collect();
    let mut found = violations(&table(&read("docs/architecture/crates.md"), "Crate"), &manifests);
    found.extend(renamed(&parse(&read("Cargo.toml")).into()));
    found.extend(manifests.into_values().flat_map(|manifest| renamed(&manifest.into())));
    assert_none(&found);
}

#[test]
fn forbidden_libraries_are_found() {
    let rows = table("| Crate | x | x |\n| --- | --- | --- |\n| `client` | x | `openraft` |", "Crate");
    let check = |name: &str, manifest: &str| {
        let mut manifests: Manifests = [
            ("storage-rocksdb", "[dependencies]\nrocksdb = \"1\""),
            ("raft", "[dependencies]\nopenraft = \"1\"\ntokio = \"1\""),
            ("types", "[dependencies]\nbincode = \"1\""),
        ]
        .map(|(name, text)| (name.to_owned(), parse(text)))
        .into();
        manifests.insert(name.to_owned(), parse(manifest));
        violations(&rows, &manifests).join("\n")
    };
    for (name, manifest, expected) in [
        ("core", "[dependencies]\nrand = \"1\"", "core is a pure crate, but depends on rand"),
        ("core", "[dependencies]\nkvorum-storage-rocksdb = \"1\"", "pure crate, but depends on rocksdb"),
        ("core", "[target.'cfg(unix)'.dependencies]\ntokio = \"1\"", "pure crate, but depends on tokio"),
        ("client", "[dependencies]\nkvorum-raft = \"1\"", "client depends on openraft, maybe indirectly"),
        ("core", "[dev-dependencies]\nrocksdb = \"1\"", "only storage-rocksdb may"),
        ("server", "[build-dependencies]\nopenraft = \"1\"", "only raft may"),
        ("server", "[dependencies]\nbincode = \"1\"", "only types may"),
    ] {
        assert!(check(name, manifest).contains(expected), "{name}: {manifest}");
    }
    assert_eq!(check("core", "[dependencies]\nkvorum-types = \"1\"\n[dev-dependencies]\ntokio = \"1\""), "");
    let manifest = parse("[target.x.dependencies]\nharmless = { package = \"tokio\" }\nbytes = \"1\"");
    assert_eq!(renamed(&manifest.into()).len(), 1);
}
