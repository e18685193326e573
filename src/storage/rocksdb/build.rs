//! If `ROCKSDB_LIB_DIR` is set, the `rocksdb` crate links the RocksDB in this directory, for example
//! Debian's. This script allows that RocksDB to be older than the crate expects.
//!
//! The bindings of the crate refer to a few functions that older libraries lack. `shim.cc` defines those that
//! are missing in the installed header. Without `ROCKSDB_LIB_DIR`, the bundled RocksDB is used. It has all
//! functions, and this script does nothing. The same holds for the library of `scripts/release`, which has the
//! bundled version and no assertions, and is announced by `KVORUM_RELEASE_ROCKSDB`.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // A build script may use the operating system.

use std::env;
use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

const HEADER: &str = "rocksdb/c.h";

/// Functions that the bindings require but older libraries lack.
const NEWER: [&str; 3] = [
    "rocksdb_flush_cfs",
    "rocksdb_write_buffer_manager_destroy",
    "rocksdb_writebatch_create_with_params",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=shim.cc");
    println!("cargo::rustc-check-cfg=cfg(system_rocksdb)");
    for name in [
        "ROCKSDB_LIB_DIR",
        "ROCKSDB_COMPILE",
        "ROCKSDB_SYSTEM_INCLUDE_DIR",
        "KVORUM_RELEASE_ROCKSDB",
    ] {
        println!("cargo::rerun-if-env-changed={name}");
    }
    if env::var_os("KVORUM_RELEASE_ROCKSDB").is_some() {
        return Ok(());
    }
    // This condition must be the same as in the build script of librocksdb-sys.
    let compiles = env::var("ROCKSDB_COMPILE")
        .is_ok_and(|value| value == "1" || value.to_lowercase() == "true");
    if compiles {
        return Ok(());
    }
    let Some(library_dir) = env::var_os("ROCKSDB_LIB_DIR") else {
        return Ok(());
    };

    println!("cargo::rustc-cfg=system_rocksdb");
    if env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        println!(
            "cargo::warning=this release build links the system's RocksDB, which may be slow (Debian's has \
             its assertions on); set ROCKSDB_COMPILE=1 to compile the bundled version"
        );
    }
    let include = include_dir(Path::new(&library_dir))?;
    println!(
        "cargo::rustc-env=KVORUM_SYSTEM_ROCKSDB_MAJOR={}",
        major_version(&include)?
    );

    // Compile the functions that this library lacks.
    let declared = fs::read_to_string(include.join(HEADER))?;
    let mut shim = cc::Build::new();
    shim.cpp(true)
        .std("c++17")
        .file("shim.cc")
        .include(&include);
    let missing = NEWER
        .iter()
        .filter(|name| !declared.contains(&format!("{name}(")));
    for name in missing {
        shim.define(&format!("NEEDS_{}", name.to_uppercase()), None);
    }
    // Link the whole shim, so that its functions are found regardless of the order of the libraries.
    shim.link_lib_modifier("+whole-archive");
    shim.try_compile("kvorum_rocksdb_shim")?;
    Ok(())
}

fn major_version(include: &Path) -> Result<u32, Box<dyn Error>> {
    let header = include.join("rocksdb/version.h");
    println!("cargo::rerun-if-changed={}", header.display());
    let text = fs::read_to_string(header)?;
    let major = text
        .lines()
        .find_map(|line| line.strip_prefix("#define ROCKSDB_MAJOR"));
    let major = major.ok_or("rocksdb/version.h doesn't define ROCKSDB_MAJOR")?;
    Ok(major.trim().parse()?)
}

/// Finds the headers that belong to the library in `library_dir`, such as `PREFIX/lib` or `PREFIX/lib/TARGET`. The shim
/// calls C++ methods, so with the headers of another version it would call the wrong ones.
fn include_dir(library_dir: &Path) -> Result<PathBuf, String> {
    // Don't use ROCKSDB_INCLUDE_DIR. If it is set, librocksdb-sys generates its bindings from the headers
    // there. The headers of an older RocksDB lack functions that the `rocksdb` crate calls, so the crate
    // would not compile.
    let candidates: Vec<PathBuf> = match env::var_os("ROCKSDB_SYSTEM_INCLUDE_DIR") {
        Some(dir) => vec![dir.into()],
        None => ["../include", "../../include"]
            .map(|relative| library_dir.join(relative))
            .into(),
    };
    match candidates.iter().find(|dir| dir.join(HEADER).exists()) {
        Some(dir) => Ok(dir.clone()),
        None => Err(format!(
            "{HEADER} is in none of the directories {candidates:?}. Install the headers of the RocksDB in \
             ROCKSDB_LIB_DIR (Debian: librocksdb-dev), set ROCKSDB_SYSTEM_INCLUDE_DIR to their directory, or set \
             ROCKSDB_COMPILE=1 to compile the bundled version"
        )),
    }
}
