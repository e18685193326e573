//! The bytes of a file, and what a power cut leaves of them. The simulated disks use the same model.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use rand::{Rng, RngExt};

/// A disk writes this many bytes atomically.
pub(super) const SECTOR_BYTES: usize = 512;

/// The order in which appended sectors and the new length of their file reach the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendOrder {
    /// A file may keep its new length, with zeros in place of the lost sectors. POSIX allows this.
    Any,
    /// A file ends before the first lost sector that was appended. RocksDB needs this to read its manifest.
    DataFirst,
}

/// The current bytes of a file, and the changes since its last sync.
#[derive(Clone, Default, Debug)]
pub struct FileContents {
    /// The rest of the file consists of zeros, which need no memory.
    bytes: Vec<u8>,
    length: usize,
    synced_length: usize,
    /// The synced contents of the sectors that have changed, by offset.
    old_sectors: BTreeMap<usize, [u8; SECTOR_BYTES]>,
}

impl FileContents {
    /// Returns the current length in bytes.
    pub fn length(&self) -> u64 {
        self.length as u64
    }

    /// Fills `buffer` from `offset`.
    ///
    /// # Errors
    ///
    /// `UnexpectedEof` if the file is too short.
    pub fn read(&self, buffer: &mut [u8], offset: usize) -> io::Result<()> {
        if offset + buffer.len() > self.length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        copy_padded(&self.bytes, offset, buffer);
        Ok(())
    }

    /// Writes bytes at `offset`. A gap after the current end is filled with zeros.
    pub fn write(&mut self, bytes: &[u8], offset: usize) {
        self.remember(offset..offset + bytes.len());
        self.overwrite(bytes, offset);
        self.length = self.length.max(offset + bytes.len());
    }

    /// Truncates the file, or extends it with zeros.
    pub fn set_length(&mut self, length: usize) {
        self.remember(length..self.bytes.len());
        self.bytes.truncate(length);
        self.length = length;
    }

    /// Makes all changes durable.
    pub fn sync(&mut self) {
        self.old_sectors.clear();
        self.synced_length = self.length;
    }

    /// Loses each unsynced sector with the probability `loss_ratio`. The length ends up between the synced and the
    /// current one.
    pub fn cut_power(&mut self, loss_ratio: f64, order: AppendOrder, rng: &mut impl Rng) {
        let old = self.synced_length;
        let mut new = self.length;
        for (offset, sector) in std::mem::take(&mut self.old_sectors) {
            if rng.random_bool(loss_ratio) {
                self.overwrite(&sector, offset);
                if order == AppendOrder::DataFirst && offset + SECTOR_BYTES > old {
                    new = new.min(offset.max(old));
                }
            }
        }
        let between = rng.random_range(old.min(new)..=old.max(new));
        self.length = [old, new, between][rng.random_range(0..3)];
        self.bytes.truncate(self.length);
        self.sync();
    }

    /// Flips a bit in the first half of the file. Returns `false` if the file is empty.
    pub fn flip_bit(&mut self) -> bool {
        let offset = rand::random_range(0..=self.bytes.len() / 2);
        let Some(byte) = self.bytes.get_mut(offset) else {
            return false;
        };
        *byte ^= 1;
        true
    }

    fn remember(&mut self, range: Range<usize>) {
        for offset in (range.start / SECTOR_BYTES * SECTOR_BYTES..range.end).step_by(SECTOR_BYTES) {
            self.old_sectors.entry(offset).or_insert_with(|| {
                let mut sector = [0; SECTOR_BYTES];
                copy_padded(&self.bytes, offset, &mut sector);
                sector
            });
        }
    }

    fn overwrite(&mut self, bytes: &[u8], offset: usize) {
        let end = offset + bytes.len();
        self.bytes.resize(self.bytes.len().max(end), 0);
        self.bytes[offset..end].copy_from_slice(bytes);
    }
}

fn copy_padded(bytes: &[u8], offset: usize, buffer: &mut [u8]) {
    let stored = bytes.get(offset..).unwrap_or_default();
    let count = stored.len().min(buffer.len());
    buffer[..count].copy_from_slice(&stored[..count]);
    buffer[count..].fill(0);
}
