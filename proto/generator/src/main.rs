//! Updates `src/rpc/generated` after a change of the `.proto` files. With `--check`, only verifies that the
//! directory is up to date.
//!
//! The build script of this package generates the code. The code is stored in the repository, so that other
//! builds don't have to compile the generator.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// The directory of the generated files, relative to the root of the repository.
const DIRECTORY: &str = "src/rpc/generated";

/// The name and the contents of each generated file.
const FILES: [(&str, &[u8]); 3] = [
    ("kvorum.v1.rs", include_bytes!(concat!(env!("OUT_DIR"), "/kvorum.v1.rs"))),
    ("kvorum.internal.v1.rs", include_bytes!(concat!(env!("OUT_DIR"), "/kvorum.internal.v1.rs"))),
    ("descriptors.bin", include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"))),
];

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let result = match &arguments[..] {
        [] => update(),
        [option] if option == "--check" => check(),
        _ => Err(format!("unknown arguments {arguments:?}: the only option is --check")),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(DIRECTORY).join(name)
}

/// Returns the files that are missing in the repository, or have other contents there.
fn outdated() -> impl Iterator<Item = (&'static str, &'static [u8])> {
    FILES.into_iter().filter(|(name, contents)| !fs::read(path(name)).is_ok_and(|stored| stored == *contents))
}

/// Writes only the outdated files, because a new modification time makes cargo compile `kvorum-rpc` again.
fn update() -> Result<(), String> {
    for (name, contents) in outdated() {
        fs::write(path(name), contents)
            .map_err(|error| format!("can't write {DIRECTORY}/{name}: {error}"))?;
        println!("updated {DIRECTORY}/{name}");
    }
    Ok(())
}

fn check() -> Result<(), String> {
    let names: Vec<&str> = outdated().map(|(name, _)| name).collect();
    if names.is_empty() {
        return Ok(());
    }
    Err(format!("{DIRECTORY} doesn't match the .proto files ({}): run scripts/fix", names.join(", ")))
}
