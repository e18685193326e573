//! Writes and measures compact JSON. Large responses consist mostly of bytes, so these take a faster path than strings.

use std::io::{self, Write};

use base64::display::Base64Display;
use base64::prelude::BASE64_STANDARD;
use serde_json::ser::Formatter;

/// Writes bytes in Base64, which needs no escaping.
pub struct Base64Formatter;

impl Formatter for Base64Formatter {
    fn write_byte_array<W: ?Sized + Write>(
        &mut self,
        writer: &mut W,
        bytes: &[u8],
    ) -> io::Result<()> {
        write!(
            writer,
            "\"{}\"",
            Base64Display::new(bytes, &BASE64_STANDARD)
        )
    }
}

/// Omits bytes, and adds up the size that [`Base64Formatter`] would write for them.
pub struct Base64Counter<'c>(pub &'c mut usize);

impl Formatter for Base64Counter<'_> {
    fn write_byte_array<W: ?Sized + Write>(
        &mut self,
        _writer: &mut W,
        bytes: &[u8],
    ) -> io::Result<()> {
        *self.0 += bytes.len().div_ceil(3) * 4 + 2;
        Ok(())
    }
}

pub struct ByteCounter(pub usize);

impl Write for ByteCounter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.0 += data.len();
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
