//! The format of all files in a backup.
//!
//! ```text
//! plain:      "KVBK" 04 00  body                      checksum
//! encrypted:  "KVBK" 04 01  AES-256-GCM(body)  nonce  checksum
//! body:       00 content, or 01 LZ4(content)
//! ```
//!
//! The checksum is the XXH3-128 of all previous bytes, and tells damage apart from a wrong key. Only the encryption
//! protects against deliberate changes. It also authenticates the file's label, so a file can't be moved to another
//! backup. Content that doesn't compress is sealed and unsealed in place.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::digest::{SHA256, digest};
use xxhash_rust::xxh3::xxh3_128;

use crate::prerelease;
use kvorum_types::{Error, Result};

const MAGIC: &[u8] = b"KVBK";
/// Marks the files of all releases. The manifest has the version of their contents.
const FORMAT: u8 = 4;
const DEVELOPMENT_FORMAT: u8 = 1;
/// The position of the byte after the format, which is [`PLAIN`] or [`ENCRYPTED`].
const ENCRYPTION_OFFSET: usize = MAGIC.len() + 1;
const PLAIN: u8 = 0;
const ENCRYPTED: u8 = 1;
/// The position of the body. Its first byte is [`UNCOMPRESSED`] or [`LZ4`].
const BODY_OFFSET: usize = ENCRYPTION_OFFSET + 1;
const CONTENT_OFFSET: usize = BODY_OFFSET + 1;
const UNCOMPRESSED: u8 = 0;
const LZ4: u8 = 1;
const CHECKSUM_BYTES: usize = 16;
/// To decide about compression, [`SAMPLE_BYTES`] of the content are compressed at this interval.
const SAMPLE_INTERVAL_BYTES: usize = 1024 * 1024;
const SAMPLE_BYTES: usize = 32 * 1024;
/// LZ4 can't compress data by more than this factor.
const MAX_COMPRESSION: usize = 255;

/// The key with which backups are encrypted.
#[derive(Clone)]
pub struct EncryptionKey(LessSafeKey);

impl EncryptionKey {
    /// Returns the text of a new random key.
    pub fn generate() -> String {
        hex::encode(kvorum_platform::random::<[u8; 32]>())
    }

    /// Parses a key of 64 hexadecimal digits.
    ///
    /// # Errors
    ///
    /// `Invalid` for any other text.
    pub fn parse(text: &str) -> Result<Self> {
        let key = hex::decode(text.trim())
            .ok()
            .and_then(|bytes| UnboundKey::new(&AES_256_GCM, &bytes).ok());
        key.map(|key| Self(LessSafeKey::new(key))).ok_or_else(|| {
            Error::invalid(
                "the key must be 64 hexadecimal digits: create one with `kvorum backup create-key`",
            )
        })
    }
}

/// Returns the SHA-256 of `bytes` in hexadecimal, for names that must not collide.
pub fn checksum(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA256, bytes))
}

/// Returns the checksum with which a file ends, given all of its other bytes.
pub fn file_checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    xxh3_128(bytes).to_be_bytes()
}

/// Returns the last bytes of a file, in hexadecimal.
pub(crate) fn stored_checksum(file: &[u8]) -> String {
    hex::encode(&file[file.len().saturating_sub(CHECKSUM_BYTES)..])
}

/// Returns the file for `content`. `label` identifies the file's backup and purpose.
///
/// # Errors
///
/// `Invalid` if the content is too large to encrypt.
pub fn seal(content: &[u8], label: &str, key: Option<&EncryptionKey>) -> Result<Bytes> {
    let mut file = BytesMut::new();
    begin(&mut file);
    file.put_slice(content);
    finish(file, label, key)
}

/// Replaces everything in `file` with a header. Append the content, and then call [`finish`].
pub(crate) fn begin(file: &mut BytesMut) {
    file.clear();
    file.put_slice(MAGIC);
    file.put_slice(&[FORMAT, PLAIN, UNCOMPRESSED]);
}

/// Completes a file from [`begin`]: compresses it if that is worthwhile, encrypts it if there is a key, and appends the
/// checksum.
pub(crate) fn finish(
    mut file: BytesMut,
    label: &str,
    key: Option<&EncryptionKey>,
) -> Result<Bytes> {
    if is_compressible(&file[CONTENT_OFFSET..]) {
        let compressed = lz4_flex::block::compress_prepend_size(&file[CONTENT_OFFSET..]);
        file.truncate(BODY_OFFSET);
        file.put_u8(LZ4);
        file.put_slice(&compressed);
    }
    if let Some(EncryptionKey(key)) = key {
        file[ENCRYPTION_OFFSET] = ENCRYPTED;
        let nonce: [u8; NONCE_LEN] = kvorum_platform::random();
        let tag = key
            .seal_in_place_separate_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(label),
                &mut file[BODY_OFFSET..],
            )
            .map_err(|_| Error::invalid(format!("{label} is too large to encrypt")))?;
        file.put_slice(tag.as_ref());
        file.put_slice(&nonce);
    }
    let sum = file_checksum(&file);
    file.put_slice(&sum);
    Ok(file.freeze())
}

/// Whether compression saves at least a tenth of some samples.
fn is_compressible(content: &[u8]) -> bool {
    let samples = content
        .chunks(SAMPLE_BYTES)
        .step_by(SAMPLE_INTERVAL_BYTES / SAMPLE_BYTES);
    let sampled_bytes: usize = samples.clone().map(<[u8]>::len).sum();
    let compressed_bytes: usize = samples
        .map(|sample| lz4_flex::block::compress(sample).len())
        .sum();
    compressed_bytes * 10 < sampled_bytes * 9
}

/// Checks that a file matches its checksum.
pub(crate) fn check(file: &[u8]) -> Result<()> {
    let (checked, sum) = file
        .split_last_chunk()
        .ok_or_else(|| damaged("it is too short"))?;
    if file_checksum(checked) == *sum || prerelease::is_intact_file(file) {
        return Ok(());
    }
    match file.strip_prefix(MAGIC) {
        Some([DEVELOPMENT_FORMAT, ..]) => Err(Error::denied(
            "was written by a development build from before the first release: only that build can restore it, and new \
             backups need another location",
        )),
        _ => Err(damaged("its checksum is wrong")),
    }
}

/// Returns the content of a file. Error messages continue a sentence that begins with the file's name.
///
/// # Errors
///
/// `Corrupt` if the file is damaged. `Denied` if the key is missing or wrong, if there is a key for a plain file,
/// or if a development build wrote the file.
pub fn unseal(mut file: Bytes, label: &str, key: Option<&EncryptionKey>) -> Result<Bytes> {
    if prerelease::is_intact_file(&file) {
        return prerelease::unseal(&file, label, key);
    }
    check(&file)?;
    file.truncate(file.len() - CHECKSUM_BYTES);
    let Some([FORMAT, encryption, ..]) = file.strip_prefix(MAGIC) else {
        return Err(unknown_format());
    };
    check_encryption(*encryption, key)?;
    file.advance(BODY_OFFSET);
    let body = match key {
        Some(key) => decrypt(file.into(), label, key)?,
        None => file,
    };
    match body.first() {
        Some(&UNCOMPRESSED) => Ok(body.slice(1..)),
        Some(&LZ4) => decompress(&body[1..]).map(Bytes::from),
        _ => Err(unknown_format()),
    }
}

/// Checks that there is a key if, and only if, a file's header says that it is encrypted.
pub(crate) fn check_encryption(encryption: u8, key: Option<&EncryptionKey>) -> Result<()> {
    match (encryption, key) {
        (PLAIN, None) | (ENCRYPTED, Some(_)) => Ok(()),
        // Otherwise, an attacker could replace an encrypted backup with a plain one.
        (PLAIN, Some(_)) => Err(Error::denied(
            "is not encrypted, but a key was given: omit --key-file",
        )),
        (ENCRYPTED, None) => Err(Error::denied("is encrypted: give the key with --key-file")),
        _ => Err(unknown_format()),
    }
}

fn unknown_format() -> Error {
    Error::corrupt("has an unknown format: use the version of kvorum that wrote it, or a newer one")
}

pub(crate) fn decrypt(
    mut body: BytesMut,
    label: &str,
    EncryptionKey(key): &EncryptionKey,
) -> Result<Bytes> {
    let (encrypted, nonce) = body
        .split_last_chunk_mut()
        .ok_or_else(|| damaged("it is too short"))?;
    let plain = key.open_in_place(
        Nonce::assume_unique_for_key(*nonce),
        Aad::from(label),
        encrypted,
    );
    let plain_bytes = plain
        .map_err(|_| {
            Error::denied("can't be decrypted: the key is wrong, or the file was changed")
        })?
        .len();
    body.truncate(plain_bytes);
    Ok(body.freeze())
}

pub(crate) fn decompress(body: &[u8]) -> Result<Vec<u8>> {
    let (size_bytes, block) = lz4_flex::block::uncompressed_size(body).map_err(damaged)?;
    // Check the size before it is allocated.
    if size_bytes > block.len().saturating_mul(MAX_COMPRESSION) {
        return Err(damaged("its size field is wrong"));
    }
    lz4_flex::block::decompress(block, size_bytes).map_err(damaged)
}

pub fn damaged(reason: impl std::fmt::Display) -> Error {
    Error::corrupt(format!("is damaged: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::ErrorKind;

    fn unseal(file: &[u8], label: &str, key: Option<&EncryptionKey>) -> Result<Vec<u8>> {
        super::unseal(Bytes::copy_from_slice(file), label, key).map(Vec::from)
    }

    fn new_key() -> EncryptionKey {
        EncryptionKey::parse(&EncryptionKey::generate()).unwrap()
    }

    #[test]
    fn every_changed_byte_and_every_truncation_is_detected() {
        for key in [None, Some(&new_key())] {
            let file = seal(b"some content", "label", key).unwrap();
            assert_eq!(unseal(&file, "label", key).unwrap(), b"some content");
            for at in 0..file.len() {
                let mut changed = file.to_vec();
                changed[at] ^= 1;
                assert_eq!(
                    unseal(&changed, "label", key).unwrap_err().kind,
                    ErrorKind::Corrupt
                );
                assert_eq!(
                    unseal(&file[..at], "label", key).unwrap_err().kind,
                    ErrorKind::Corrupt
                );
            }
        }
    }

    #[test]
    fn an_encrypted_file_needs_its_key_and_its_label() {
        let key = new_key();
        let file = seal(b"some content", "label", Some(&key)).unwrap();
        assert!(!file.windows(7).any(|window| window == b"content"));
        let plain = seal(b"some content", "label", None).unwrap();
        for (file, label, key) in [
            (&file, "label", None),
            (&file, "label", Some(&new_key())),
            (&file, "other", Some(&key)),
            (&plain, "label", Some(&key)),
        ] {
            assert_eq!(
                unseal(file, label, key).unwrap_err().kind,
                ErrorKind::Denied
            );
        }
    }

    #[test]
    fn files_of_development_builds_are_refused() {
        let signed = [
            &b"KVBK\x01\x00"[..],
            &lz4_flex::block::compress_prepend_size(b"content"),
        ]
        .concat();
        let error = unseal(
            &[&signed[..], digest(&SHA256, &signed).as_ref()].concat(),
            "",
            None,
        )
        .unwrap_err();
        assert!(error.message.contains("development build"), "{error}");
    }

    #[test]
    fn only_compressible_content_is_compressed_and_other_content_is_not_copied() {
        let random = kvorum_test_support::seeded::bytes(100_000);
        for key in [None, Some(&new_key())] {
            assert!(seal(&[7; 100_000], "", key).unwrap().len() < 1000);
            let file = seal(&random, "", key).unwrap();
            let address = file[CONTENT_OFFSET..].as_ptr();
            let content = super::unseal(file, "", key).unwrap();
            assert!(content == random && content.as_ptr() == address);
        }
    }

    #[test]
    fn empty_and_highly_compressible_contents_can_be_read() {
        for content in [Vec::new(), vec![0; 4 << 20]] {
            assert!(unseal(&seal(&content, "", None).unwrap(), "", None).unwrap() == content);
        }
    }
}
