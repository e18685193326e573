//! Reads saga definitions from YAML or JSON files.

use std::io::Read;
use std::path::Path;

use crate::exit::{CliError, file_error};
use kvorum_definitions::saga::Definition;
use kvorum_types::limits;

/// Reads and validates a definition. The file `-` is standard input.
///
/// # Errors
///
/// `Invalid` if the file can't be read or does not contain a valid definition.
pub fn read(file: &Path) -> Result<Definition, CliError> {
    let limit = limits::MAX_SAGA_DEFINITION_BYTES as u64;
    let mut text = String::new();
    let read = if file.as_os_str() == "-" {
        std::io::stdin().take(limit + 1).read_to_string(&mut text)
    } else {
        std::fs::File::open(file).and_then(|opened| opened.take(limit + 1).read_to_string(&mut text))
    };
    read.map_err(|error| file_error(file, "read", &error))?;
    Ok(kvorum_formats::yaml::parse(&text)?)
}
