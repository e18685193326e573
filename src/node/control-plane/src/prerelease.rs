//! Recognises the data directories of commit ea700281, which claim to have version 1, but have other formats.

use std::path::Path;

use crate::identity;
use crate::offline::store_options;
use kvorum_multiraft::AppliedRecord;
use kvorum_rocksdb::RocksEngine;
use kvorum_types::{Error, Result};

/// Fails with `Denied` if the store in `data_dir` has the formats of that commit. Changes nothing.
///
/// A store that is missing or can't be read passes. Opening it for its purpose reports the cause.
pub(crate) fn refuse_directory(data_dir: &Path) -> Result<()> {
    let has_prerelease_formats = || {
        let engine = RocksEngine::open_read_only(&identity::store_dir(data_dir), &store_options())?;
        AppliedRecord::any_lacks_lineage(&engine)
    };
    if has_prerelease_formats() != Ok(true) {
        return Ok(());
    }
    Err(Error::denied(format!(
        "the data directory {} was written by a build from before the first release, such as commit ea700281, whose \
         formats differ from version 1. Nothing was changed: start the cluster with that build, and run its `kvorum \
         backup create`. Then run `kvorum backup restore` of this release on a new cluster",
        data_dir.display()
    )))
}
