//! The bytes of a file, and what a power cut leaves of them.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

/// A disk writes this many bytes atomically.
const SECTOR_BYTES: usize = 512;

#[derive(Clone, Default)]
pub struct FileContents {
    /// The rest of the file consists of zeros, which need no memory.
    bytes: Vec<u8>,
    length: usize,
    synced_length: usize,
    /// The synced contents of the sectors that have changed, by offset.
    old_sectors: BTreeMap<usize, [u8; SECTOR_BYTES]>,
}

impl FileContents {
    pub fn length(&self) -> u64 {
        self.length as u64
    }

    pub fn read(&self, buffer: &mut [u8], offset: usize) -> io::Result<()> {
        if offset + buffer.len() > self.length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        copy_padded(&self.bytes, offset, buffer);
        Ok(())
    }

    pub fn write(&mut self, bytes: &[u8], offset: usize) {
        self.remember(offset..offset + bytes.len());
        self.overwrite(bytes, offset);
        self.length = self.length.max(offset + bytes.len());
    }

    pub fn set_length(&mut self, length: usize) {
        self.remember(length..self.bytes.len());
        self.bytes.truncate(length);
        self.length = length;
    }

    pub fn sync(&mut self) {
        self.old_sectors.clear();
        self.synced_length = self.length;
    }

    /// Keeps any subset of the unsynced sectors. The length ends up between the synced and the current one.
    pub fn cut_power(&mut self) {
        let loss_ratio = [1.0, 1.0, 0.5, 0.1][rand::random_range(0..4)];
        for (offset, old) in std::mem::take(&mut self.old_sectors) {
            if rand::random_bool(loss_ratio) {
                self.overwrite(&old, offset);
            }
        }
        let old = self.synced_length;
        let new = self.length;
        self.length =
            [old, new, rand::random_range(old.min(new)..=old.max(new))][rand::random_range(0..3)];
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
