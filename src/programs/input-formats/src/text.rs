//! Turns a file into text. A file may be compressed with gzip, and a byte order mark may select UTF-16.

use std::io::{self, Cursor, Read};

use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;

pub const BOM: &str = "\u{feff}";
pub const NOT_UTF_8: &str = "is not UTF-8: save the file as UTF-8, or convert it, for example with `iconv -f WINDOWS-1252 -t UTF-8`";
const GZIP: &[u8] = b"\x1f\x8b\x08";

pub type Source = Box<dyn Read + Send>;

/// Returns the content of a file, without a byte order mark. Bytes that are not UTF-16 remain unchanged.
pub fn decode(mut file: Source) -> io::Result<Source> {
    if peek(&mut file)?.starts_with(GZIP) {
        file = Box::new(Gzip(MultiGzDecoder::new(file)));
    }
    let start = peek(&mut file)?;
    if let Some(format) = other_format(&start) {
        return Err(io::Error::other(format!("it is {format}")));
    }
    let mut decoder = DecodeReaderBytesBuilder::new();
    let text = Box::new(decoder.utf8_passthru(true).strip_bom(true).build(file));
    match start[..] {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => Ok(Box::new(Undamaged(text))),
        _ => Ok(text),
    }
}

/// Fails where the decoder has replaced malformed UTF-16.
struct Undamaged(Source);

impl Read for Undamaged {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buffer)?;
        if memchr::memmem::find(&buffer[..length], "\u{fffd}".as_bytes()).is_some() {
            let reason = "it is in UTF-16, and is damaged or cut off";
            return Err(io::Error::other(reason));
        }
        Ok(length)
    }
}

/// Names the compression in errors.
struct Gzip(MultiGzDecoder<Source>);

impl Read for Gzip {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let name = |error: io::Error| io::Error::new(error.kind(), format!("gzip: {error}"));
        self.0.read(buffer).map_err(name)
    }
}

/// Returns the first bytes of a file, without consuming them.
fn peek(file: &mut Source) -> io::Result<Vec<u8>> {
    let mut start = Vec::new();
    file.take(4).read_to_end(&mut start)?;
    let rest = std::mem::replace(file, Box::new(io::empty()));
    *file = Box::new(Cursor::new(start.clone()).chain(rest));
    Ok(start)
}

fn other_format(start: &[u8]) -> Option<&'static str> {
    Some(match start {
        [b'P', b'K', 3, 4, ..] | [0xd0, 0xcf, 0x11, 0xe0, ..] => {
            "a ZIP archive or a spreadsheet: unpack it, or save it as CSV"
        }
        [0x1f, 0x8b, 8, ..] => "compressed with gzip twice: decompress it",
        [0x28, 0xb5, 0x2f, 0xfd, ..] => "compressed with zstd: decompress it",
        [0xfd, b'7', b'z', b'X', ..] => "compressed with xz: decompress it",
        [b'B', b'Z', b'h', b'1'..=b'9', ..] => "compressed with bzip2: decompress it",
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => "in UTF-32: save it as UTF-8",
        [b'\t'..=b'~', 0, b'\t'..=b'~', 0, ..] | [0, b'\t'..=b'~', 0, b'\t'..=b'~', ..] => {
            "in UTF-16 without a byte order mark: save it as UTF-8"
        }
        _ => return None,
    })
}

/// Returns whether [`decode`] could change or reject a file that has this first line.
pub fn has_signature(line: &[u8]) -> bool {
    // The next line can be anything.
    let start = &[line, b"\n\0"].concat()[..];
    matches!(line, [0] | [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) || other_format(start).is_some()
}

/// Reads a whole file as text whose lines end with `\n`. Fails with `FileTooLarge` if the text exceeds `max_bytes`.
pub fn read(file: Source, max_bytes: usize) -> io::Result<String> {
    let mut bytes = Vec::new();
    let mut limited = decode(file)?.take(max_bytes as u64 + 1);
    if limited.read_to_end(&mut bytes)? > max_bytes {
        let message = format!("it has more than {max_bytes} bytes, which is the limit");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let text = unify_line_ends(valid);
    if valid.len() < bytes.len() {
        let line = text.split('\n').count();
        return Err(io::Error::other(format!("line {line} {NOT_UTF_8}")));
    }
    Ok(text)
}

/// Converts all line ends to `\n`, and removes the byte order marks of joined files.
pub fn unify_line_ends(text: &str) -> String {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    text.replace("\n\u{feff}", "\n")
}

/// Returns a remark for an error message, such as ` (it has a curly quote, U+201C)`, if the text has something that
/// is easily pasted and hard to see. Otherwise, the result is empty.
pub fn remark(text: &str) -> String {
    if text.starts_with("```") {
        return " (it is the fence of a Markdown code block)".to_owned();
    }
    let found = text.chars().find_map(|next| {
        let name = match next {
            '‘' | '’' | '“' | '”' | '„' => "a curly quote",
            '−' | '–' | '—' => "a dash that is not the minus sign -",
            _ => invisible(next)?,
        };
        Some(format!(" (it has {name}, U+{:04X})", u32::from(next)))
    });
    found.unwrap_or_default()
}

/// Names a character that looks like a space, or like nothing.
pub fn invisible(character: char) -> Option<&'static str> {
    match character {
        ' ' | '\t' | '\n' | '\r' => None,
        '\u{a0}' | '\u{202f}' => Some("a no-break space"),
        '\u{feff}' => Some("a byte order mark"),
        '\u{ad}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2060}' => {
            Some("an invisible character")
        }
        _ if character.is_whitespace() => Some("a special space"),
        _ => character.is_control().then_some("a control character"),
    }
}
