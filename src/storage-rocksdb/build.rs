//! If `ROCKSDB_LIB_DIR` is set, the `rocksdb` crate links the RocksDB in this directory, for example
//! Debian's. This script allows that RocksDB to be older than the crate expects.
//!
//! The bindings of the crate refer to a few functions that older libraries lack. `shim.cc` defines those that
//! are missing in the installed header. Without `ROCKSDB_LIB_DIR`, the bundled RocksDB is used. It has all
//! functions, and this script does nothing.

use std::env;
use std::error::Error;
use std::fs;
use std::path::Path;

/// Functions that the bindings require but older libraries lack.
const NEWER: [&str; 3] =
    ["rocksdb_flush_cfs", "rocksdb_write_buffer_manager_destroy", "rocksdb_writebatch_create_with_params"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=shim.cc");
    println!("cargo::rustc-check-cfg=cfg(system_rocksdb)");
    for name in ["ROCKSDB_LIB_DIR", "ROCKSDB_COMPILE", "ROCKSDB_SYSTEM_INCLUDE_DIR"] {
        println!("cargo::rerun-if-env-changed={name}");
    }
    // This condition must be the same as in the build script of librocksdb-sys.
    let compiles =
        env::var("ROCKSDB_COMPILE").is_ok_and(|value| value == "1" || value.to_lowercase() == "true");
    if compiles || env::var_os("ROCKSDB_LIB_DIR").is_none() {
        return Ok(());
    }
    println!("cargo::rustc-cfg=system_rocksdb");
    if env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        println!(
            "cargo::warning=this release build links the system's RocksDB, which may be slow (Debian's has \
             its assertions on); set ROCKSDB_COMPILE=1 to compile the bundled version"
        );
    }
    // Don't use ROCKSDB_INCLUDE_DIR. If it is set, librocksdb-sys generates its bindings from the headers
    // there. The headers of an older RocksDB lack functions that the `rocksdb` crate calls, so the crate
    // would not compile.
    let include = env::var("ROCKSDB_SYSTEM_INCLUDE_DIR").unwrap_or_else(|_| "/usr/include".to_owned());
    let header = Path::new(&include).join("rocksdb/c.h");
    let declared = fs::read_to_string(&header).map_err(|error| {
        format!(
            "can't read {}: {error}. Install the headers of the RocksDB in ROCKSDB_LIB_DIR (Debian: \
             librocksdb-dev), set ROCKSDB_SYSTEM_INCLUDE_DIR, or set ROCKSDB_COMPILE=1 to compile the \
             bundled version",
            header.display()
        )
    })?;
    let mut shim = cc::Build::new();
    shim.cpp(true).std("c++17").file("shim.cc").include(&include);
    let missing = NEWER.iter().filter(|name| !declared.contains(&format!("{name}(")));
    for name in missing {
        shim.define(&format!("NEEDS_{}", name.to_uppercase()), None);
    }
    // Link the whole shim, so that its functions are found regardless of the order of the libraries.
    shim.link_lib_modifier("+whole-archive");
    shim.try_compile("kvorum_rocksdb_shim")?;
    Ok(())
}
