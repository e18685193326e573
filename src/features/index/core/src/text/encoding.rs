//! The encoding of the rows of a full-text index. A single number is a varint. As in Lucene, a list of numbers consists of
//! bit-packed blocks, followed by varints for the remainder. Each block begins with its number of bits per number.

use bitpacking::{BitPacker, BitPacker1x};
use integer_encoding::VarInt;

use kvorum_types::{Error, Result};

const BLOCK_NUMBERS: usize = BitPacker1x::BLOCK_LEN;

#[cold]
pub(super) fn malformed() -> Error {
    Error::corrupt("a row of a text index is missing or malformed: rebuild the index")
}

#[derive(Default)]
pub(super) struct TextEncoder(pub Vec<u8>);

impl TextEncoder {
    pub(super) fn number(&mut self, number: impl VarInt) {
        let mut buffer = [0; 10];
        let size_bytes = number.encode_var(&mut buffer);
        self.0.extend_from_slice(&buffer[..size_bytes]);
    }

    pub(super) fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len());
        self.0.extend_from_slice(bytes);
    }

    /// Appends a list without its length.
    pub(super) fn numbers(&mut self, numbers: &[u32]) {
        let packer = BitPacker1x::new();
        let (blocks, rest) = numbers.as_chunks::<BLOCK_NUMBERS>();
        for block in blocks {
            let bits = packer.num_bits(block);
            let mut buffer = [0; 4 * BLOCK_NUMBERS];
            let size_bytes = packer.compress(block, &mut buffer, bits);
            self.0.push(bits);
            self.0.extend_from_slice(&buffer[..size_bytes]);
        }
        for number in rest {
            self.number(*number);
        }
    }

    /// Appends the length of a sorted list, and the differences between its numbers.
    pub(super) fn sorted(&mut self, mut numbers: Vec<u32>) {
        let mut previous = 0;
        for number in &mut numbers {
            let gap = *number - previous;
            previous = *number;
            *number = gap;
        }
        self.number(numbers.len());
        self.numbers(&numbers);
    }
}

/// Reads the output of a [`TextEncoder`]. All methods fail with `Corrupt` if it is malformed.
pub(super) struct TextDecoder<'v>(pub &'v [u8]);

impl<'v> TextDecoder<'v> {
    fn take(&mut self, size_bytes: usize) -> Result<&'v [u8]> {
        self.0.split_off(..size_bytes).ok_or_else(malformed)
    }

    pub(super) fn number<T: VarInt>(&mut self) -> Result<T> {
        let (number, size_bytes) = T::decode_var(self.0).ok_or_else(malformed)?;
        self.0 = &self.0[size_bytes..];
        Ok(number)
    }

    pub(super) fn bytes(&mut self) -> Result<&'v [u8]> {
        let size_bytes = self.number()?;
        self.take(size_bytes)
    }

    pub(super) fn numbers(&mut self, count: usize) -> Result<Vec<u32>> {
        // Each block has at least one byte. Check this first, so that a damaged count can't cause a huge allocation.
        if count / BLOCK_NUMBERS > self.0.len() {
            return Err(malformed());
        }
        let mut numbers = vec![0; count];
        let (blocks, rest) = numbers.as_chunks_mut::<BLOCK_NUMBERS>();
        for block in blocks {
            let &[bits @ 0..=32] = self.take(1)? else {
                return Err(malformed());
            };
            BitPacker1x::new().decompress(
                self.take(BitPacker1x::compressed_block_size(bits))?,
                block,
                bits,
            );
        }
        for number in rest {
            *number = self.number()?;
        }
        Ok(numbers)
    }

    /// Reverses [`TextEncoder::sorted`].
    pub(super) fn sorted(&mut self) -> Result<Vec<u32>> {
        let count = self.number()?;
        let mut numbers = self.numbers(count)?;
        let mut sum = 0_u32;
        for number in &mut numbers {
            sum = sum.checked_add(*number).ok_or_else(malformed)?;
            *number = sum;
        }
        Ok(numbers)
    }

    /// Decodes items until the input ends.
    pub(super) fn all<T>(mut self, item: impl Fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let mut items = Vec::new();
        while !self.0.is_empty() {
            items.push(item(&mut self)?);
        }
        Ok(items)
    }
}
