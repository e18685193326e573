//! Runs `scripts/setup` in a temporary directory, with the headers of several RocksDB versions.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // Tests may use the operating system.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

const WRAPPER: &str = "scripts/lib/rustc-wrapper";

/// Returns the script's output, and the configuration that it has written for cargo.
fn set_up(dir: &Path, major: u32, minor: u32) -> (String, String) {
    let write = |name: &str, text: &str| {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().expect("a directory")).expect("created");
        fs::write(&path, text).expect("written");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("executable");
    };
    for name in [
        "scripts/setup",
        "scripts/lib/common.sh",
        WRAPPER,
        "Cargo.toml",
    ] {
        write(
            name,
            &fs::read_to_string(Path::new("../..").join(name)).expect("a file of the project"),
        );
    }
    write(
        "rocksdb/version.h",
        &format!("#define ROCKSDB_MAJOR {major}\n#define ROCKSDB_MINOR {minor}\n"),
    );
    write("librocksdb.so", "");
    // The script must not install any packages.
    write("dpkg-query", "#!/bin/sh\necho install ok installed\n");

    let path = format!(
        "{}:{}",
        dir.display(),
        std::env::var("PATH").expect("a search path")
    );
    let mut setup = Command::new("bash");
    setup
        .arg(dir.join("scripts/setup"))
        .env("PATH", path)
        .env("CPATH", dir)
        .env("LIBRARY_PATH", dir);
    let output = setup.output().expect("bash runs");
    assert!(output.status.success(), "{output:?}");
    let config = fs::read_to_string(dir.join(".cargo/machine.toml")).expect("a configuration");
    (String::from_utf8(output.stdout).expect("text"), config)
}

#[test]
fn the_bundled_rocksdb_replaces_one_that_is_too_old() {
    let dir = tempfile::tempdir().expect("a directory");
    for (major, minor, is_too_old) in [
        (7, 8, false),
        (6, 11, true),
        (7, 10, false),
        (7, 7, true),
        (11, 0, false),
    ] {
        let (output, config) = set_up(dir.path(), major, minor);
        assert_eq!(
            output.contains(&format!("RocksDB {major}.{minor} is too old")),
            is_too_old,
            "{output}"
        );
        assert_eq!(
            output.contains("compile the bundled RocksDB"),
            is_too_old,
            "{output}"
        );
        assert_eq!(config.contains("ROCKSDB_LIB_DIR"), !is_too_old, "{config}");
    }
}

#[test]
fn the_compiler_runs_only_after_the_setup_or_an_explicit_choice_of_rocksdb() {
    let dir = tempfile::tempdir().expect("a directory");
    let compile = |variables: &[(&str, &str)]| {
        let mut wrapper = Command::new("bash");
        wrapper
            .arg(dir.path().join(WRAPPER))
            .arg("true")
            .env("CARGO_CRATE_NAME", "libc");
        wrapper
            .env_remove("ROCKSDB_LIB_DIR")
            .env_remove("ROCKSDB_COMPILE")
            .envs(variables.iter().copied());
        wrapper.output().expect("bash runs")
    };
    set_up(dir.path(), 7, 8);
    assert!(compile(&[]).status.success());

    fs::remove_file(dir.path().join(".cargo/machine.toml")).expect("removed");
    let refused = compile(&[]);
    assert!(!refused.status.success());
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("run scripts/setup"),
        "{refused:?}"
    );
    assert!(compile(&[("ROCKSDB_COMPILE", "1")]).status.success());
    assert!(compile(&[("ROCKSDB_LIB_DIR", "lib")]).status.success());
}
