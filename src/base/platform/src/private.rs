//! Files and directories that only their owner can use. They have the modes 0600 and 0700, as in PostgreSQL.
//!
//! The umask is neither relied on nor changed, because an embedded store shares it with its host.

use std::fs::{self, DirBuilder, Metadata, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

const FILE_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;
const GROUP_AND_OTHERS: u32 = 0o077;
/// Marks a directory that all users share, such as `/tmp`.
const STICKY: u32 = 0o1000;
/// The root of a file system can have this entry without being in use.
const LOST_AND_FOUND: &str = "lost+found";

/// Returns options that create a private file.
pub fn file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.mode(FILE_MODE);
    options
}

/// Creates a private directory and its missing parents. An existing directory is not changed.
pub fn create_dir_all(directory: &Path) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(DIRECTORY_MODE)
        .create(directory)
}

/// Like [`create_dir_all`], for a directory in which a library such as RocksDB creates files with a mode of its own.
///
/// The directory gets a default ACL, which takes the place of the umask for these files. Without support for ACLs, the
/// directory's mode alone protects them until [`tighten`] is called.
pub fn create_dir_for_library(directory: &Path) -> io::Result<()> {
    create_dir_all(directory)?;
    #[cfg(target_os = "linux")]
    if let Err(error) = set_default_acl(directory) {
        tracing::debug!(directory = %directory.display(), %error, "can't set a default ACL");
    }
    Ok(())
}

/// Does the same as `setfacl --default --set u::rwx,g::-,o::-`.
#[cfg(target_os = "linux")]
fn set_default_acl(directory: &Path) -> rustix::io::Result<()> {
    const FORMAT: u32 = 2;
    const OWNER: u16 = 0x01;
    const GROUP: u16 = 0x04;
    const OTHERS: u16 = 0x20;
    const NO_ID: u32 = u32::MAX;

    let mut acl = FORMAT.to_le_bytes().to_vec();
    for (who, permissions) in [(OWNER, 0o7_u16), (GROUP, 0), (OTHERS, 0)] {
        acl.extend(who.to_le_bytes());
        acl.extend(permissions.to_le_bytes());
        acl.extend(NO_ID.to_le_bytes());
    }
    let flags = rustix::fs::XattrFlags::empty();
    rustix::fs::setxattr(directory, "system.posix_acl_default", &acl, flags)
}

/// Makes the entries of `directory` private whose names `is_own` selects, with all their contents. Also makes the
/// directory itself private, unless it has other entries or is shared by all users.
///
/// Symbolic links and the files of other users, such as a mount point, are not changed. A failure is only logged, because
/// some file systems have no modes.
pub fn tighten(directory: &Path, is_own: impl Fn(&str) -> bool) {
    if crate::simulator().is_some() {
        return;
    }
    let mut first_error = None;
    let mut note = |result: io::Result<()>| match result {
        // Another process has deleted the file.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => _ = first_error.get_or_insert(error),
        Ok(()) => {}
    };
    let listed = tighten_selected(directory, &is_own, &mut note);
    note(listed);
    if let Some(error) = first_error {
        tracing::warn!(directory = %directory.display(), %error, "can't make all files private; other users may be able to read them");
    }
}

/// Passes the results for single entries to `note`, and continues after their failures.
fn tighten_selected(
    directory: &Path,
    is_own: &dyn Fn(&str) -> bool,
    note: &mut dyn FnMut(io::Result<()>),
) -> io::Result<()> {
    let metadata = fs::metadata(directory)?;
    let mut is_shared = metadata.mode() & STICKY != 0;
    let mut pending = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        match entry.file_name().to_str() {
            Some(name) if is_own(name) => pending.push(entry.path()),
            name => is_shared |= name != Some(LOST_AND_FOUND),
        }
    }
    if !is_shared {
        note(restrict(directory, &metadata));
    }

    while let Some(path) = pending.pop() {
        let mut visit = || {
            let metadata = path.symlink_metadata()?;
            restrict(&path, &metadata)?;
            if metadata.is_dir() && is_ours(&metadata) {
                for entry in fs::read_dir(&path)? {
                    pending.push(entry?.path());
                }
            }
            Ok(())
        };
        note(visit());
    }
    Ok(())
}

fn is_ours(metadata: &Metadata) -> bool {
    metadata.uid() == rustix::process::geteuid().as_raw()
}

fn restrict(path: &Path, metadata: &Metadata) -> io::Result<()> {
    let mode = metadata.mode();
    if metadata.is_symlink() || !is_ours(metadata) || mode & GROUP_AND_OTHERS == 0 {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(mode & !GROUP_AND_OTHERS))
}
