//! Updates `src/rpc/generated` from the `.proto` files. With `--check`, only verifies that the directory is
//! up to date. Run this program in the root of the repository.
//!
//! The build script of this package generates the code. The code is stored in the repository, so that other
//! builds don't have to compile the generator.

use std::fs;
use std::path::Path;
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

/// Returns the files that are missing from the repository, or differ from the generated output.
fn outdated() -> impl Iterator<Item = (&'static str, &'static [u8])> {
    FILES.into_iter().filter(|(name, contents)| {
        !fs::read(Path::new(DIRECTORY).join(name)).is_ok_and(|stored| stored == *contents)
    })
}

/// Writes only the outdated files, because a new modification time makes cargo compile `kvorum-rpc` again.
fn update() -> Result<(), String> {
    for (name, contents) in outdated() {
        fs::write(Path::new(DIRECTORY).join(name), contents)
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
