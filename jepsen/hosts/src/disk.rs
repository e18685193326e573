//! The data directory of a node, and the faults of its disk.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::statvfs;

use super::cleanup::remove_mounts;
use super::manifest::{CleanupManifest, MOUNTS};
use super::power::PowerDisk;
use super::tools::{HarnessError, IoContext, Result, run};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskKind {
    Directory,
    /// A separate file system on a loop device, which can be filled and frozen.
    Small {
        mebibytes: u32,
    },
    /// A disk that loses unsynced data when its power is cut. It can also be filled and frozen.
    Power {
        mebibytes: u32,
    },
}

/// The data directory of one node. If it is a separate file system, dropping the value unmounts the file
/// system and deletes its data.
pub struct Disk {
    data: PathBuf,
    mount: Option<PathBuf>,
    image: Option<PathBuf>,
    power: Option<PowerDisk>,
}

/// The name prefix of the files that fill a disk. A number follows the prefix.
const FILLER: &str = "filler";
const MAX_FILLERS: usize = 8;
const BLOCK_BYTES: u64 = 4096;

impl Disk {
    /// Prepares the disk of a node, but doesn't create the data directory. For [`DiskKind::Directory`], the
    /// data directory is a subdirectory of `directory`. For the other kinds, this function creates and mounts
    /// a file system that will contain the data directory.
    ///
    /// The file system of [`DiskKind::Small`] is stored in an image file in `directory`, which must exist.
    /// The image is listed in `manifest`, so that the next run can delete it if this harness is killed.
    ///
    /// # Errors
    ///
    /// Returns an error if a file system cannot be created or mounted.
    pub fn make(
        kind: DiskKind,
        directory: &Path,
        number: usize,
        manifest: &CleanupManifest,
    ) -> Result<Self> {
        let data = directory.join(number.to_string());
        match kind {
            DiskKind::Directory => Ok(Self {
                data,
                mount: None,
                image: None,
                power: None,
            }),
            DiskKind::Small { mebibytes } => Self::mounted(mebibytes, directory, number, manifest),
            DiskKind::Power { mebibytes } => Self::powered(mebibytes, number),
        }
    }

    fn powered(mebibytes: u32, number: usize) -> Result<Self> {
        let mount = create_mount_point(number)?;
        let power = PowerDisk::mount(&mount, u64::from(mebibytes) << 20);
        let power = power.context(|| format!("mount a disk at {}", mount.display()))?;
        Ok(Self {
            data: mount.join("data"),
            mount: Some(mount),
            image: None,
            power: Some(power),
        })
    }

    fn mounted(
        mebibytes: u32,
        directory: &Path,
        number: usize,
        manifest: &CleanupManifest,
    ) -> Result<Self> {
        let image = directory.join(format!("{number}.img"));
        manifest.file(&image);
        let mount = create_mount_point(number)?;
        let file = fs::File::create(&image).context(|| format!("create {}", image.display()))?;
        file.set_len(u64::from(mebibytes) << 20)
            .context(|| format!("resize {}", image.display()))?;
        // Reserve no blocks for root, because the node may run as root and its disk must become full too.
        run(
            "mkfs.ext4",
            &["-q", "-F", "-m", "0", &image.to_string_lossy()],
        )?;
        run(
            "mount",
            &[
                "-o",
                "loop",
                &image.to_string_lossy(),
                &mount.to_string_lossy(),
            ],
        )?;
        Ok(Self {
            data: mount.join("data"),
            mount: Some(mount),
            image: Some(image),
            power: None,
        })
    }

    pub fn data(&self) -> &Path {
        &self.data
    }

    /// Fills the disk completely. First frees the space that the store has reserved beyond the end of its
    /// files, because the store could otherwise continue to write there. There must be no concurrent writes.
    ///
    /// # Errors
    ///
    /// Returns an error for a plain directory, if the disk cannot be filled, or if its free space is unknown.
    pub fn fill(&self) -> Result<()> {
        if let Some(power) = &self.power {
            power.fill();
            return Ok(());
        }
        let mount = self.small("filled")?;
        release_reserved(&self.data)
            .context(|| format!("release reserved space in {}", self.data.display()))?;
        // Create several files, because more space may become free while the disk is being filled.
        for file in fillers(mount) {
            let bytes = free_bytes(mount)?;
            if bytes == 0 {
                break;
            }
            // `fallocate` fails if less space is free than `free_bytes` returned. The next file then fills
            // the remaining space.
            let _ = run(
                "fallocate",
                &["-l", &bytes.to_string(), &file.to_string_lossy()],
            );
        }
        match free_bytes(mount)? {
            0 => Ok(()),
            bytes => Err(HarnessError::Other(format!(
                "{} is not full: {bytes} bytes are left",
                mount.display()
            ))),
        }
    }

    /// Frees the space that [`fill`](Self::fill) used.
    ///
    /// # Errors
    ///
    /// Returns an error for a plain directory, or if a file cannot be removed.
    pub fn free(&self) -> Result<()> {
        if let Some(power) = &self.power {
            power.free();
            return Ok(());
        }
        let mount = self.small("freed")?;
        for file in fillers(mount) {
            if file.exists() {
                fs::remove_file(&file).context(|| format!("remove {}", file.display()))?;
            }
        }
        Ok(())
    }

    /// Blocks all writes and syncs until [`thaw`](Self::thaw).
    ///
    /// # Errors
    ///
    /// Returns an error for a plain directory.
    pub fn freeze(&self) -> Result<()> {
        if let Some(power) = &self.power {
            power.freeze();
            return Ok(());
        }
        run(
            "fsfreeze",
            &["-f", &self.small("frozen")?.to_string_lossy()],
        )
        .map(drop)
    }

    /// Allows writes again. Does nothing if the disk is not frozen.
    pub fn thaw(&self) {
        if let Some(power) = &self.power {
            power.thaw();
        } else if let Some(mount) = &self.mount {
            // An error means that the file system is not frozen.
            let _ = run("fsfreeze", &["-u", &mount.to_string_lossy()]);
        }
    }

    /// Cuts the disk's power. All operations on it fail until [`restore_power`](Self::restore_power).
    ///
    /// # Errors
    ///
    /// Returns an error if the power of this kind of disk cannot be cut.
    pub fn cut_power(&self) -> Result<()> {
        self.powered_disk().map(PowerDisk::cut_power)
    }

    /// Restores the power. Unsynced data is lost or, depending on the seed, partially kept.
    ///
    /// # Errors
    ///
    /// Returns an error if the power of this kind of disk cannot be cut, or if the disk cannot be mounted
    /// again.
    pub fn restore_power(&self, seed: u64) -> Result<()> {
        let disk = self.powered_disk()?;
        disk.restore(seed)
            .context(|| format!("mount {} again", disk.path().display()))
    }

    /// Deletes everything in the data directory, but keeps the directory itself. Syncs the deletion, so that
    /// the data does not return after a power cut.
    ///
    /// # Errors
    ///
    /// Returns an error if a file cannot be deleted.
    pub fn wipe(&self) -> Result<()> {
        delete_contents(&self.data)
            .context(|| format!("delete the data in {}", self.data.display()))
    }

    fn powered_disk(&self) -> Result<&PowerDisk> {
        let none =
            || HarnessError::Other(format!("cannot cut the power of {}", self.data.display()));
        self.power.as_ref().ok_or_else(none)
    }

    fn small(&self, done: &str) -> Result<&Path> {
        self.mount.as_deref().ok_or_else(|| {
            HarnessError::Other(format!(
                "{} is not a separate file system and cannot be {done}",
                self.data.display()
            ))
        })
    }

    /// Copies the data to `target`, so that it can be examined later. Does nothing for a plain directory,
    /// which is kept anyway.
    ///
    /// # Errors
    ///
    /// Returns an error if the data cannot be copied.
    pub fn keep(&self, target: &Path) -> Result<()> {
        if self.mount.is_some() && self.data.exists() {
            run(
                "cp",
                &[
                    "-a",
                    &self.data.to_string_lossy(),
                    &target.to_string_lossy(),
                ],
            )?;
        }
        Ok(())
    }
}

fn fillers(mount: &Path) -> impl Iterator<Item = PathBuf> {
    (0..MAX_FILLERS).map(|round| mount.join(format!("{FILLER}{round}")))
}

fn free_bytes(mount: &Path) -> Result<u64> {
    let space = statvfs(mount)
        .map_err(std::io::Error::from)
        .context(|| format!("{}", mount.display()))?;
    Ok(space.f_bavail * space.f_frsize)
}

/// Frees the blocks that are reserved beyond the end of files. The contents of the files do not change.
fn release_reserved(directory: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let found = entry.metadata()?;
        if found.is_dir() {
            release_reserved(&entry.path())?;
        } else if found.blocks() * 512 > found.len().next_multiple_of(BLOCK_BYTES) {
            fs::OpenOptions::new()
                .write(true)
                .open(entry.path())?
                .set_len(found.len())?;
        }
    }
    Ok(())
}

/// Deletes everything in a directory, and syncs the directory.
fn delete_contents(directory: &Path) -> std::io::Result<()> {
    // Read the whole list first. A file system may skip entries if others are deleted at the same time.
    let entries: Vec<fs::DirEntry> = fs::read_dir(directory)?.collect::<std::io::Result<_>>()?;
    for entry in entries {
        if entry.file_type()?.is_dir() {
            delete_contents(&entry.path())?;
            fs::remove_dir(entry.path())?;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    fs::File::open(directory)?.sync_all()
}

fn create_mount_point(number: usize) -> Result<PathBuf> {
    let mount = PathBuf::from(format!("{MOUNTS}/{}/{number}", std::process::id()));
    fs::create_dir_all(&mount).context(|| format!("make {}", mount.display()))?;
    Ok(mount)
}

impl Drop for Disk {
    fn drop(&mut self) {
        if let Some(mount) = self.mount.take() {
            self.thaw();
            drop(self.power.take());
            remove_mounts(&mount);
            if let Some(parent) = mount.parent() {
                // This directory contains the mount points of all nodes. Removing it fails until the last
                // mount point has been removed.
                let _ = fs::remove_dir(parent);
            }
        }
        if let Some(image) = &self.image {
            let _ = fs::remove_file(image);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_space_is_released_without_changing_the_file() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("log");
        fs::write(&path, b"what was written").unwrap();
        let reserve = ["-n", "-l", "1048576", &path.to_string_lossy()];
        run("fallocate", &reserve).unwrap();
        assert!(fs::metadata(&path).unwrap().blocks() * 512 >= 1 << 20);
        release_reserved(home.path()).unwrap();
        assert!(fs::metadata(&path).unwrap().blocks() * 512 <= BLOCK_BYTES);
        assert_eq!(fs::read(&path).unwrap(), b"what was written");
    }

    #[test]
    #[ignore = "needs root: run scripts/test --all"]
    fn as_root_a_small_disk_can_be_filled_completely_and_freed() {
        crate::Capabilities::detect().disks.unwrap();
        let home = tempfile::tempdir().unwrap();
        let disk = Disk::make(
            DiskKind::Small { mebibytes: 16 },
            home.path(),
            90,
            &CleanupManifest::none(),
        )
        .unwrap();
        fs::create_dir(disk.data()).unwrap();
        let file = disk.data().join("log");
        disk.fill().unwrap();
        assert!(fs::write(&file, [1; 8192]).is_err());
        disk.free().unwrap();
        fs::write(&file, [1; 8192]).unwrap();
    }

    #[test]
    fn plain_directories_cannot_be_filled_or_frozen() {
        let home = tempfile::tempdir().unwrap();
        let disk = Disk::make(
            DiskKind::Directory,
            home.path(),
            1,
            &CleanupManifest::none(),
        )
        .unwrap();
        assert_eq!(disk.data(), home.path().join("1"));
        assert!(disk.fill().is_err() && disk.freeze().is_err() && disk.free().is_err());
    }
}
