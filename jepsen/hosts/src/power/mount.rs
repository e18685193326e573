//! A [`Volume`] as a FUSE file system.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use fuser::{
    BackgroundSession, Config, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation,
    INodeNo, LockOwner, Mode, MountOption, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request,
    SecurityContext, SetAttr, WriteFlags,
};
use parking_lot::{Condvar, Mutex};
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};

use super::volume::{Attributes, Volume, VolumeError};

/// How long the kernel may cache names and attributes. This is safe, because all changes pass through the
/// kernel.
const CACHE_TTL: Duration = Duration::from_secs(1);
/// How long an unmount waits for open files to be closed.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before a failed unmount is tried again.
const UNMOUNT_RETRY_DELAY: Duration = Duration::from_millis(5);
const BLOCK_BYTES: u32 = 4096;
const MAX_NAME_BYTES: u32 = 255;

/// Checks whether FUSE file systems can be mounted on this machine. If not, the error explains why.
pub fn available() -> Result<(), String> {
    if !Path::new("/dev/fuse").exists() {
        return Err(
            "/dev/fuse is missing: the kernel has no FUSE, or the container has no access to it"
                .into(),
        );
    }
    if !rustix::process::geteuid().is_root() {
        return Err("mounting file systems requires root".into());
    }
    Ok(())
}

/// A mounted volume. When dropped, it is unmounted and its data is lost.
pub struct PowerDisk {
    shared: Arc<DiskShared>,
    path: PathBuf,
    capacity_bytes: u64,
    session: Mutex<Option<BackgroundSession>>,
}

struct DiskShared {
    volume: Mutex<Volume>,
    /// Whether writes and syncs are blocked.
    is_frozen: Mutex<bool>,
    thawed: Condvar,
}

impl DiskShared {
    fn wait_thawed(&self) {
        let mut is_frozen = self.is_frozen.lock();
        while *is_frozen {
            self.thawed.wait(&mut is_frozen);
        }
    }
}

impl PowerDisk {
    /// Mounts an empty volume at an existing directory.
    ///
    /// # Errors
    ///
    /// Returns an error if the volume cannot be mounted.
    pub fn mount(path: &Path, capacity_bytes: u64) -> io::Result<Self> {
        let volume = Mutex::new(Volume::new(capacity_bytes));
        let shared = Arc::new(DiskShared {
            volume,
            is_frozen: Mutex::new(false),
            thawed: Condvar::new(),
        });
        let disk = Self {
            shared,
            path: path.to_owned(),
            capacity_bytes,
            session: Mutex::new(None),
        };
        disk.attach()?;
        Ok(disk)
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn syncs(&self) -> u64 {
        self.shared.volume.lock().syncs()
    }

    /// Cuts the power. All file operations fail from now on. Processes with open files must be killed next.
    pub fn cut_power(&self) {
        self.shared.volume.lock().power_off();
    }

    /// Restores the power. All processes that had open files must have exited. Data that was not synced
    /// before the power cut is lost or, depending on the seed, partially kept.
    ///
    /// # Errors
    ///
    /// Returns an error if the volume cannot be unmounted or mounted again.
    pub fn restore(&self, seed: u64) -> io::Result<()> {
        // Unmounting discards the kernel's caches from before the power cut.
        self.detach()?;
        self.shared.volume.lock().power_on(seed);
        self.attach()
    }

    /// Reduces the capacity to the space that is already used.
    pub fn fill(&self) {
        let mut volume = self.shared.volume.lock();
        let used_bytes = volume.usage().used_bytes;
        volume.set_capacity(used_bytes);
    }

    /// Restores the original capacity.
    pub fn free(&self) {
        self.shared.volume.lock().set_capacity(self.capacity_bytes);
    }

    /// Blocks all writes and syncs until [`thaw`](Self::thaw).
    pub fn freeze(&self) {
        *self.shared.is_frozen.lock() = true;
    }

    /// Allows writes again.
    pub fn thaw(&self) {
        *self.shared.is_frozen.lock() = false;
        self.shared.thawed.notify_all();
    }

    fn attach(&self) -> io::Result<()> {
        let mut config = Config::default();
        config.mount_options = vec![
            MountOption::FSName("kvorum-power".into()),
            MountOption::NoSuid,
            MountOption::NoDev,
            MountOption::NoExec,
        ];
        let session =
            fuser::spawn_mount(VolumeFilesystem(self.shared.clone()), &self.path, &config)?;
        *self.session.lock() = Some(session);
        Ok(())
    }

    fn detach(&self) -> io::Result<()> {
        self.thaw();
        let Some(session) = self.session.lock().take() else {
            return Ok(());
        };
        // Retry while the file system is busy. A process that is just being started may still hold copies of
        // its parent's open files.
        let give_up_at = Instant::now() + UNMOUNT_TIMEOUT;
        // `FORCE` ends the session even if another mount namespace has a copy of this mount. Such a copy can outlive the run.
        while let Err(error) = unmount(&self.path, UnmountFlags::FORCE) {
            if error != Errno::BUSY || Instant::now() >= give_up_at {
                // Detaching the file system frees the path immediately. Don't wait for the session's thread,
                // because it only ends when the last file is closed.
                unmount(&self.path, UnmountFlags::DETACH)?;
                drop(session);
                return Ok(());
            }
            std::thread::sleep(UNMOUNT_RETRY_DELAY);
        }
        // The session's thread ends shortly after the unmount.
        session.join()
    }
}

impl Drop for PowerDisk {
    fn drop(&mut self) {
        if let Err(error) = self.detach() {
            eprintln!("{} could not be unmounted: {error}", self.path.display());
        }
    }
}

struct VolumeFilesystem(Arc<DiskShared>);

fn errno(refused: VolumeError) -> fuser::Errno {
    match refused {
        VolumeError::NotFound => fuser::Errno::ENOENT,
        VolumeError::Exists => fuser::Errno::EEXIST,
        VolumeError::NotEmpty => fuser::Errno::ENOTEMPTY,
        VolumeError::NotADirectory => fuser::Errno::ENOTDIR,
        VolumeError::IsADirectory => fuser::Errno::EISDIR,
        VolumeError::Full => fuser::Errno::ENOSPC,
        VolumeError::Off => fuser::Errno::EIO,
    }
}

fn attributes(found: Attributes) -> FileAttr {
    let now = SystemTime::now();
    let (kind, perm) = if found.is_directory {
        (FileType::Directory, 0o755)
    } else {
        (FileType::RegularFile, 0o644)
    };
    FileAttr {
        ino: INodeNo(found.ino),
        size: found.size_bytes,
        blocks: found.size_bytes.div_ceil(512),
        atime: now,
        mtime: now,
        ctime: now,
        crtime: now,
        kind,
        perm,
        nlink: found.links,
        uid: rustix::process::geteuid().as_raw(),
        gid: rustix::process::getegid().as_raw(),
        rdev: 0,
        blksize: BLOCK_BYTES,
        flags: 0,
    }
}

fn entry(result: Result<Attributes, VolumeError>, reply: ReplyEntry) {
    match result {
        Ok(found) => reply.entry(&CACHE_TTL, &attributes(found), Generation(0)),
        Err(refused) => reply.error(errno(refused)),
    }
}

fn attr(result: Result<Attributes, VolumeError>, reply: ReplyAttr) {
    match result {
        Ok(found) => reply.attr(&CACHE_TTL, &attributes(found)),
        Err(refused) => reply.error(errno(refused)),
    }
}

fn empty(result: Result<(), VolumeError>, reply: ReplyEmpty) {
    match result {
        Ok(()) => reply.ok(),
        Err(refused) => reply.error(errno(refused)),
    }
}

impl Filesystem for VolumeFilesystem {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        entry(self.0.volume.lock().lookup(parent.0, name), reply);
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        attr(self.0.volume.lock().attributes(ino.0), reply);
    }

    /// Changes only the size. Owners, modes and times are not stored, because kvorum does not use them.
    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let mut volume = self.0.volume.lock();
        let resized = changes
            .size
            .map_or(Ok(()), |size| volume.truncate(ino.0, size));
        attr(resized.and_then(|()| volume.attributes(ino.0)), reply);
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _mode: Mode,
        _umask: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        entry(self.0.volume.lock().make_directory(parent.0, name), reply);
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        empty(self.0.volume.lock().unlink(parent.0, name), reply);
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        empty(self.0.volume.lock().remove_directory(parent.0, name), reply);
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        if !flags.is_empty() {
            return reply.error(fuser::Errno::EINVAL);
        }
        empty(
            self.0
                .volume
                .lock()
                .rename((parent.0, name), (new_parent.0, new_name)),
            reply,
        );
    }

    fn link(&self, _: &Request, ino: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        entry(self.0.volume.lock().link(ino.0, parent.0, name), reply);
    }

    fn open(
        &self,
        _: &Request,
        ino: INodeNo,
        _: OpenFlags,
        _kill_suid_gid: bool,
        reply: ReplyOpen,
    ) {
        match self.0.volume.lock().open(ino.0) {
            Ok(()) => reply.opened(FileHandle(0), FopenFlags::empty()),
            Err(refused) => reply.error(errno(refused)),
        }
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _mode: Mode,
        _umask: Mode,
        _: OpenFlags,
        _kill_suid_gid: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        match self.0.volume.lock().create(parent.0, name) {
            Ok(created) => {
                let handle = FileHandle(0);
                let flags = FopenFlags::empty();
                reply.created(
                    &CACHE_TTL,
                    &attributes(created),
                    Generation(0),
                    handle,
                    flags,
                );
            }
            Err(refused) => reply.error(errno(refused)),
        }
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.0.volume.lock().read(ino.0, offset, size as usize) {
            Ok(bytes) => reply.data(&bytes),
            Err(refused) => reply.error(errno(refused)),
        }
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        self.0.wait_thawed();
        match self.0.volume.lock().write(ino.0, offset, data) {
            Ok(()) => reply.written(data.len() as u32),
            Err(refused) => reply.error(errno(refused)),
        }
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        // Closing a file does not sync it.
        reply.ok();
    }

    fn release(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.0.volume.lock().close(ino.0);
        reply.ok();
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.0.wait_thawed();
        empty(self.0.volume.lock().sync_file(ino.0), reply);
    }

    fn fsyncdir(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        empty(self.0.volume.lock().sync_directory(ino.0), reply);
    }

    fn readdir(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let names = match self.0.volume.lock().list(ino.0) {
            Ok(names) => names,
            Err(refused) => return reply.error(errno(refused)),
        };
        // The kernel resolves `..` itself, so the wrong inode number of this entry is harmless.
        let dots = [".", ".."].map(|dot| (ino.0, FileType::Directory, dot.into()));
        let kind = |found: &Attributes| {
            if found.is_directory {
                FileType::Directory
            } else {
                FileType::RegularFile
            }
        };
        let all = dots.into_iter().chain(
            names
                .into_iter()
                .map(|(name, found)| (found.ino, kind(&found), name)),
        );
        let from = usize::try_from(offset).unwrap_or(usize::MAX);
        for (position, (ino, kind, name)) in all.enumerate().skip(from) {
            if reply.add(INodeNo(ino), position as u64 + 1, kind, name) {
                break;
            }
        }
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let usage = self.0.volume.lock().usage();
        let blocks = usage.capacity_bytes / u64::from(BLOCK_BYTES);
        let free = blocks.saturating_sub(usage.used_bytes.div_ceil(u64::from(BLOCK_BYTES)));
        reply.statfs(
            blocks,
            free,
            free,
            0,
            0,
            BLOCK_BYTES,
            MAX_NAME_BYTES,
            BLOCK_BYTES,
        );
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{File, OpenOptions};
    use std::io::Write;
    use std::os::unix::fs::FileExt;

    use super::*;

    /// Tests the file system through the kernel. The tests in `volume.rs` do not need FUSE.
    #[test]
    #[ignore = "needs root: run scripts/test --all"]
    fn as_root_only_synced_data_survives_a_power_cut() {
        available().expect("FUSE is available");
        let dir = tempfile::tempdir().expect("a directory");
        let disk = PowerDisk::mount(dir.path(), 64 << 20).expect("a mounted disk");
        let path = dir.path().join("sub/file");
        std::fs::create_dir(dir.path().join("sub")).expect("a directory");
        let mut file = File::create(&path).expect("a new file");
        file.write_all(b"synced").expect("the write succeeds");
        file.sync_all().expect("the sync succeeds");
        for directory in [dir.path().join("sub"), dir.path().to_owned()] {
            File::open(directory)
                .expect("the file opens")
                .sync_all()
                .expect("the sync succeeds");
        }
        std::fs::write(dir.path().join("sub/other"), b"never synced").expect("the write succeeds");
        assert_eq!(
            std::fs::read_dir(dir.path().join("sub"))
                .expect("the directory can be listed")
                .count(),
            2
        );
        disk.cut_power();
        assert!(
            file.write_all(b" not synced").is_err() || file.sync_all().is_err(),
            "the power is off"
        );
        drop(file);
        disk.restore(0).expect("the power is restored");
        assert_eq!(std::fs::read(&path).expect("the file exists"), b"synced");
        assert!(!dir.path().join("sub/other").exists());
        let file = OpenOptions::new()
            .write(true)
            .open(&path)
            .expect("the file opens");
        file.write_all_at(b"SYNC", 0).expect("the write succeeds");
        file.sync_data().expect("the sync succeeds");
        drop(file);
        disk.cut_power();
        disk.restore(1).expect("the power is restored");
        assert_eq!(std::fs::read(&path).expect("the file exists"), b"SYNCed");
        assert!(disk.syncs() >= 4);
    }

    #[test]
    #[ignore = "needs root: run scripts/test --all"]
    fn as_root_a_copy_of_the_mount_in_another_namespace_does_not_block_the_unmount() {
        use std::io::Read;
        use std::process::{Command, Stdio};

        let dir = tempfile::tempdir().expect("a directory");
        let disk = PowerDisk::mount(dir.path(), 1 << 20).expect("a mounted disk");
        let mut other = Command::new("unshare")
            .args(["--mount", "sh", "-c", "echo; exec sleep 120"])
            .stdout(Stdio::piped())
            .spawn()
            .expect("unshare starts");
        let mut output = other.stdout.take().expect("a pipe");
        output.read_exact(&mut [0]).expect("the namespace exists");

        disk.cut_power();
        disk.restore(0).expect("the power is restored");
        std::fs::write(dir.path().join("file"), b"data").expect("the write succeeds");
        drop(disk);

        let status = other.try_wait().expect("the status is known");
        assert_eq!(status, None, "the unmount has waited for the other process");
        other.kill().expect("the process is killed");
        other.wait().expect("the process ends");
    }
}
