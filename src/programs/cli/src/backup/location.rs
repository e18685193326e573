//! The options that several backup commands share.

use std::path::PathBuf;

use clap::builder::RangedU64ValueParser;

use crate::input;
use kvorum_backup_tool::{BackupLocation, DEFAULT_PARALLELISM, EncryptionKey};
use kvorum_command::settings;
use kvorum_types::Result;

#[derive(clap::Args, Clone, Copy, Debug)]
pub struct ParallelArgs {
    /// The maximum number of key ranges that are copied at the same time.
    #[arg(long, value_name = "N", default_value_t = DEFAULT_PARALLELISM, value_parser = RangedU64ValueParser::<usize>::new().range(1..=64))]
    pub parallel: usize,
}

#[derive(clap::Args, Debug)]
pub struct LocationArgs {
    /// A directory, or a URL that begins with s3://, gs:// or az://.
    #[arg(env = "KVORUM_BACKUP_LOCATION", value_parser = location)]
    pub location: String,
    /// Encrypt and decrypt with the key in this file.
    #[arg(long, env = "KVORUM_BACKUP_KEY_FILE", value_name = "FILE")]
    pub key_file: Option<PathBuf>,
}

fn location(text: &str) -> Result<String, String> {
    Ok(settings::expand_path(text.into())?.display().to_string())
}

impl LocationArgs {
    pub fn open(&self, create: bool) -> Result<BackupLocation> {
        let mut key = None;
        if let Some(path) = &self.key_file {
            key = Some(EncryptionKey::parse(&input::read_secret(path)?)?);
        }
        BackupLocation::open(&self.location, key, create)
    }
}
