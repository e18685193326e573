//! Checks the permissions for an import before its first write.

use std::collections::BTreeSet;
use std::path::Path;

use super::{Args, BadLinePolicy, read_on_thread};
use crate::input;
use crate::records::RecordReader;
use kvorum_client::Client;
use kvorum_command::exit::file_error;
use kvorum_types::{ErrorKind, Result};

/// Fails with `Denied` if the user may not write all records of the file.
///
/// The file is read for this only if the user may not write all keys with the prefix. A pipe can't be read twice, so its
/// records are checked when they are written.
pub(super) async fn check(client: &Client, args: &Args, hex: bool) -> Result<()> {
    let path = &args.source.file;
    if path == Path::new("-") || !path.is_file() {
        return Ok(());
    }
    let client = client.with_deadline(args.retry_timeout);
    let prefix = input::prefix_range(&args.source.prefix, hex)?;
    match client.connection().check_writable(&prefix).await {
        Err(error) if error.kind == ErrorKind::Denied => {}
        result => return result,
    }

    // If the file can't be read to its end, the import stops at the same record, and reports the error.
    let file = input::open(path).map_err(|error| file_error(path, "open", &error))?;
    let (mut chunks, _reader) = read_on_thread(RecordReader::new(file, &args.source, hex)?);
    let mut has_stopped = false;
    while !has_stopped && let Some(chunk) = chunks.recv().await {
        let mut keys = BTreeSet::new();
        for record in chunk {
            match record {
                Ok(record) => _ = keys.insert(record.key),
                Err(_) if args.on_error == BadLinePolicy::Skip => {}
                Err(_) => {
                    has_stopped = true;
                    break;
                }
            }
        }
        client.connection().check_keys_writable(keys).await?;
    }
    Ok(())
}
