//! Updates the directories named `generated` from the `.proto` files. With `--check`, only verifies that they are up
//! to date. Run this program in the root of the repository. It uses protox, so it doesn't need `protoc`.
//!
//! The generated code is stored in the repository, so that other builds don't have to compile the generator.

mod etcd;
mod native;
mod temporal;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::process::ExitCode;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Update,
    Check,
}

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let mode = match &arguments[..] {
        [] => Mode::Update,
        [option] if option == "--check" => Mode::Check,
        _ => {
            return Err(
                format!("unknown arguments {arguments:?}: the only option is --check").into(),
            );
        }
    };
    synchronize(
        Path::new("src/client/protocol/generated"),
        native::generate,
        mode,
    )?;
    synchronize(Path::new("src/compat/etcd/generated"), etcd::generate, mode)?;
    synchronize(
        Path::new("src/compat/temporal/messages/generated"),
        temporal::generate,
        mode,
    )
}

/// Compares `directory` with the files that `generate` writes, and updates it if the mode allows this.
fn synchronize(directory: &Path, generate: fn(&Path) -> Result<()>, mode: Mode) -> Result<()> {
    let out = tempfile::tempdir()?;
    generate(out.path())?;
    let generated = read_files(out.path())?;
    let stored = read_files(directory)?;

    for name in BTreeSet::from_iter(generated.keys().chain(stored.keys())) {
        // A new modification time would make cargo compile the crate again.
        if generated.get(name) == stored.get(name) {
            continue;
        }
        let path = directory.join(name);
        if mode == Mode::Check {
            return Err(format!(
                "{} doesn't match the .proto files: run scripts/fix",
                path.display()
            )
            .into());
        }
        let result = match generated.get(name) {
            Some(contents) => fs::write(&path, contents),
            None => fs::remove_file(&path),
        };
        result.map_err(|error| format!("can't update {}: {error}", path.display()))?;
        println!("updated {}", path.display());
    }
    Ok(())
}

/// Returns the contents of the files in a directory, by name.
fn read_files(directory: &Path) -> Result<BTreeMap<OsString, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory)
        .map_err(|error| format!("can't read {}: {error}", directory.display()))?
    {
        let entry = entry?;
        files.insert(entry.file_name(), fs::read(entry.path())?);
    }
    Ok(files)
}
