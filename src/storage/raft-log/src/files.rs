//! The files of the log's segments, on disk or in memory.
//!
//! A new segment is written under a temporary name, synced, and then renamed. So a crash never leaves half of one.
//!
//! A sync is cheapest if the file neither grows nor gets new blocks. So the log *recycles* the file of an unused
//! segment for the next one, or *pads* a new file with zeros. Appends then overwrite bytes that are already there.
//!
//! A *sync mark* beside the directory records how far the log was synced. With it, recovery can tell a lost end from a
//! write that a crash has interrupted.

use std::collections::BTreeMap;
use std::io::ErrorKind::{QuotaExceeded, StorageFull};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::record::RecordPosition;
use kvorum_platform::fs::{FileHandle, OpenMode, file_system};
use kvorum_platform::reached;
use kvorum_platform::sync_mark::SyncMark;
use kvorum_types::{Error, Result};

const EXTENSION: &str = "log";
/// The extension of a segment file until it is complete. Incomplete files are deleted when the node starts.
const UNFINISHED: &str = "new";

/// A directory of numbered segment files.
pub trait SegmentDirectory: Send + Sync + 'static {
    /// Returns the numbers of all segments in ascending order.
    fn list(&self) -> Result<Vec<u64>>;

    fn open(&self, number: u64) -> Result<Arc<dyn SegmentFile>>;

    /// Creates or replaces a segment atomically. The contents are on disk when this returns.
    fn create(&self, number: u64, contents: &[u8]) -> Result<Arc<dyn SegmentFile>>;

    /// Truncates a segment to `contents`, with which it already begins, and writes them to the disk again.
    ///
    /// The log does this to its last segment when it is opened. After a failed sync, the bytes that recovery has read
    /// may exist only in the page cache.
    fn rewrite(&self, number: u64, contents: &[u8]) -> Result<Arc<dyn SegmentFile>> {
        self.create(number, contents)
    }

    /// Deletes the segment `old`, and [creates](Self::create) one in its file. The old bytes after `contents` may remain
    /// until they are overwritten or [trimmed](SegmentFile::trim). Readers of `old` may see the new bytes.
    fn recycle(&self, old: u64, number: u64, contents: &[u8]) -> Result<Arc<dyn SegmentFile>> {
        self.remove(old)?;
        self.create(number, contents)
    }

    /// Deletes a segment. Open files remain readable.
    fn remove(&self, number: u64) -> Result<()>;

    /// Returns a position up to which the log is known to have been synced.
    fn synced_end(&self) -> Result<Option<RecordPosition>> {
        Ok(None)
    }

    /// Notes that the log is synced up to `end`. `None` durably resets the note.
    fn set_synced_end(&self, _end: Option<RecordPosition>) -> Result<()> {
        Ok(())
    }
}

/// An append-only segment file.
pub trait SegmentFile: Send + Sync {
    fn length(&self) -> Result<u64>;

    fn append(&self, bytes: &[u8]) -> Result<()>;

    /// Writes `size_bytes` zeros after the appended bytes, if there is space. Later appends overwrite them.
    fn pad(&self, _size_bytes: u64) -> Result<()> {
        Ok(())
    }

    /// Removes the padding, or the old bytes at the end of a [recycled](SegmentDirectory::recycle) file.
    fn trim(&self) -> Result<()> {
        Ok(())
    }

    /// Syncs the file: everything appended so far is on disk when this returns.
    fn sync(&self) -> Result<()>;

    /// Reads exactly `length` bytes.
    fn read(&self, offset: u64, length: usize) -> Result<Bytes>;
}

fn io_error(action: &str, path: &Path) -> impl FnOnce(std::io::Error) -> Error {
    move |error| Error::unavailable(format!("can't {action} {}: {error}", path.display()))
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|found| found == extension)
}

/// Returns the number of a finished segment, or `None` for any other file.
fn segment_number(path: &Path) -> Option<u64> {
    if !has_extension(path, EXTENSION) {
        return None;
    }
    path.file_stem()?.to_str()?.parse().ok()
}

/// Segments in a directory on disk.
pub struct DiskSegments {
    path: PathBuf,
    /// The file of the [`SyncMark`]. `None` if the directory is read-only.
    mark: Option<FileHandle>,
}

impl DiskSegments {
    /// Creates the directory if it doesn't exist, and deletes unfinished files.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the directory can't be created or read.
    pub fn open(path: &Path) -> Result<Self> {
        file_system()
            .create_dir_all(path)
            .map_err(io_error("create", path))?;
        let mark = SyncMark::open(path).map_err(io_error("open", &SyncMark::path(path)))?;
        if let Some(parent) = path.parent() {
            sync_directory(parent)?;
        }
        let directory = Self {
            path: path.to_owned(),
            mark: Some(mark),
        };

        for file in directory.files()? {
            if has_extension(&file, UNFINISHED) {
                file_system()
                    .remove_file(&file)
                    .map_err(io_error("delete", &file))?;
            }
        }
        Ok(directory)
    }

    /// Returns a directory in which a log can be opened and read without changing it.
    pub fn read_only(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            mark: None,
        }
    }

    fn is_read_only(&self) -> bool {
        self.mark.is_none()
    }

    fn files(&self) -> Result<Vec<PathBuf>> {
        match file_system().list(&self.path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
            files => files.map_err(io_error("list", &self.path)),
        }
    }

    fn file(&self, number: u64, extension: &str) -> PathBuf {
        self.path.join(format!("{number:016}.{extension}"))
    }

    /// Writes `contents` to the beginning of a segment's unfinished file, and gives the file its final name.
    fn finish(&self, number: u64, mode: OpenMode, contents: &[u8]) -> Result<Arc<dyn SegmentFile>> {
        let unfinished = self.file(number, UNFINISHED);
        let path = self.file(number, EXTENSION);
        let write = || {
            let file = file_system().open(&unfinished, mode)?;
            file.write_all_at(contents, 0)?;
            file.sync_all()?;
            Ok(file)
        };
        let file = write().map_err(io_error("write", &unfinished))?;
        reached("segment_written");

        file_system()
            .rename(&unfinished, &path)
            .map_err(io_error("create", &path))?;
        reached("segment_renamed");
        sync_directory(&self.path)?;
        Ok(DiskSegment::ending_at(contents.len() as u64, file, path))
    }
}

fn sync_directory(path: &Path) -> Result<()> {
    file_system()
        .sync_dir(path)
        .map_err(io_error("sync the directory", path))
}

impl SegmentDirectory for DiskSegments {
    fn list(&self) -> Result<Vec<u64>> {
        let files = self.files()?;
        let mut numbers: Vec<u64> = files
            .iter()
            .filter_map(|path| segment_number(path))
            .collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    fn open(&self, number: u64) -> Result<Arc<dyn SegmentFile>> {
        let path = self.file(number, EXTENSION);
        let mode = if self.is_read_only() {
            OpenMode::Read
        } else {
            OpenMode::Write
        };
        let file = file_system()
            .open(&path, mode)
            .map_err(io_error("open", &path))?;
        let end = file.length().map_err(io_error("read", &path))?;
        Ok(DiskSegment::ending_at(end, file, path))
    }

    fn create(&self, number: u64, contents: &[u8]) -> Result<Arc<dyn SegmentFile>> {
        self.finish(number, OpenMode::Truncate, contents)
    }

    fn recycle(&self, old: u64, number: u64, contents: &[u8]) -> Result<Arc<dyn SegmentFile>> {
        let old = self.file(old, EXTENSION);
        file_system()
            .rename(&old, &self.file(number, UNFINISHED))
            .map_err(io_error("rename", &old))?;
        reached("segment_recycled");
        // Otherwise, a crash could leave the new contents under the old name.
        sync_directory(&self.path)?;
        self.finish(number, OpenMode::Write, contents)
    }

    fn rewrite(&self, number: u64, contents: &[u8]) -> Result<Arc<dyn SegmentFile>> {
        if self.is_read_only() {
            return self.open(number);
        }

        let path = self.file(number, EXTENSION);
        let length = contents.len() as u64;
        let space = file_system().space(&path);
        let is_short_of_space = space.is_ok_and(|space| space.free_bytes < 2 * length);
        if !is_short_of_space {
            return self.create(number, contents);
        }

        // There is no space for a copy. An interruption does no harm, because each byte is overwritten with itself.
        let written = file_system().open(&path, OpenMode::Write).and_then(|file| {
            file.write_all_at(contents, 0)?;
            file.set_len(length)?;
            file.sync_all()
        });
        written.map_err(io_error("write", &path))?;
        sync_directory(&self.path)?;
        self.open(number)
    }

    fn remove(&self, number: u64) -> Result<()> {
        let path = self.file(number, EXTENSION);
        file_system()
            .remove_file(&path)
            .map_err(io_error("delete", &path))
    }

    fn synced_end(&self) -> Result<Option<RecordPosition>> {
        let mark =
            SyncMark::read(&self.path).map_err(io_error("read", &SyncMark::path(&self.path)))?;
        Ok(mark.map(|mark| RecordPosition {
            segment: mark.file,
            offset: mark.length_bytes,
        }))
    }

    fn set_synced_end(&self, end: Option<RecordPosition>) -> Result<()> {
        let Some(file) = &self.mark else {
            return Ok(());
        };
        let written = match end {
            Some(end) => {
                let mark = SyncMark {
                    file: end.segment,
                    length_bytes: end.offset,
                    checksum: 0,
                };
                mark.write(file)
            }
            None => SyncMark::default()
                .write(file)
                .and_then(|()| file.sync_all()),
        };
        written.map_err(|error| io_error("write", &SyncMark::path(&self.path))(error))
    }
}

struct DiskSegment {
    file: FileHandle,
    path: PathBuf,
    /// Where the next bytes are appended.
    end: AtomicU64,
}

impl DiskSegment {
    fn ending_at(end: u64, file: FileHandle, path: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            file,
            path,
            end: AtomicU64::new(end),
        })
    }
}

impl SegmentFile for DiskSegment {
    fn length(&self) -> Result<u64> {
        self.file.length().map_err(io_error("read", &self.path))
    }

    fn append(&self, bytes: &[u8]) -> Result<()> {
        let offset = self.end.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        self.file
            .write_all_at(bytes, offset)
            .map_err(io_error("write", &self.path))
    }

    fn pad(&self, size_bytes: u64) -> Result<()> {
        let zeros = vec![0; size_bytes as usize];
        let end = self.end.load(Ordering::Relaxed);
        match self.file.write_all_at(&zeros, end) {
            // The remaining space may still be enough for the records.
            Err(error) if matches!(error.kind(), StorageFull | QuotaExceeded) => Ok(()),
            written => written.map_err(io_error("write", &self.path)),
        }
    }

    fn trim(&self) -> Result<()> {
        self.file
            .set_len(self.end.load(Ordering::Relaxed))
            .map_err(io_error("truncate", &self.path))
    }

    fn sync(&self) -> Result<()> {
        self.file.sync_data().map_err(io_error("sync", &self.path))
    }

    fn read(&self, offset: u64, length: usize) -> Result<Bytes> {
        let mut bytes = vec![0; length];
        self.file
            .read_exact_at(&mut bytes, offset)
            .map_err(io_error("read", &self.path))?;
        Ok(bytes.into())
    }
}

/// Segments in memory, for nodes that store nothing on disk.
#[derive(Default)]
pub struct MemorySegments {
    segments: Mutex<BTreeMap<u64, Arc<MemorySegment>>>,
}

#[derive(Default)]
struct MemorySegment(Mutex<Vec<u8>>);

impl SegmentDirectory for MemorySegments {
    fn list(&self) -> Result<Vec<u64>> {
        Ok(self.segments.lock().keys().copied().collect())
    }

    fn open(&self, number: u64) -> Result<Arc<dyn SegmentFile>> {
        match self.segments.lock().get(&number) {
            Some(segment) => Ok(segment.clone()),
            None => Err(Error::corrupt(format!(
                "segment {number} of the log does not exist"
            ))),
        }
    }

    fn create(&self, number: u64, contents: &[u8]) -> Result<Arc<dyn SegmentFile>> {
        let segment = Arc::new(MemorySegment(Mutex::new(contents.to_vec())));
        self.segments.lock().insert(number, segment.clone());
        Ok(segment)
    }

    fn remove(&self, number: u64) -> Result<()> {
        self.segments.lock().remove(&number);
        Ok(())
    }
}

impl SegmentFile for MemorySegment {
    fn length(&self) -> Result<u64> {
        Ok(self.0.lock().len() as u64)
    }

    fn append(&self, bytes: &[u8]) -> Result<()> {
        self.0.lock().extend_from_slice(bytes);
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn read(&self, offset: u64, length: usize) -> Result<Bytes> {
        let bytes = self.0.lock();
        let start = usize::try_from(offset).unwrap_or(usize::MAX);
        let range = start..start.saturating_add(length);
        match bytes.get(range) {
            Some(found) => Ok(Bytes::copy_from_slice(found)),
            None => Err(Error::corrupt(format!(
                "can't read {length} bytes at {offset} of a log segment with {} bytes",
                bytes.len()
            ))),
        }
    }
}
