//! The format of all files in a backup.
//!
//! ```text
//! plain:      "KVBK" 02 00         LZ4(content)                  SHA-256 of all previous bytes
//! encrypted:  "KVBK" 02 01  nonce  AES-256-GCM(LZ4(content))     SHA-256 of all previous bytes
//! ```
//!
//! The checksum tells damage apart from a wrong key. The encryption also authenticates the file's label, so a file
//! can't be moved to another backup.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};

use kvorum_types::{Error, Result};

const MAGIC: &[u8] = b"KVBK";
/// Marks the files of all releases. The manifest has the version of their contents.
const FORMAT: u8 = 2;
const DEVELOPMENT_FORMAT: u8 = 1;
/// LZ4 can't compress data by more than this factor.
const MAX_COMPRESSION: usize = 255;

/// The key with which backups are encrypted.
pub struct EncryptionKey(LessSafeKey);

impl EncryptionKey {
    /// Returns the text of a new random key.
    pub fn generate() -> String {
        hex::encode(rand::random::<[u8; 32]>())
    }

    /// Parses a key of 64 hexadecimal digits.
    ///
    /// # Errors
    ///
    /// `Invalid` for any other text.
    pub fn parse(text: &str) -> Result<Self> {
        let key = hex::decode(text.trim()).ok().and_then(|bytes| UnboundKey::new(&AES_256_GCM, &bytes).ok());
        key.map(|key| Self(LessSafeKey::new(key))).ok_or_else(|| {
            Error::invalid(
                "the key must be 64 hexadecimal digits: create one with `kvorum backup create-key`",
            )
        })
    }
}

pub fn checksum(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA256, bytes))
}

/// Returns the file for `content`. `label` identifies the file's backup and purpose.
///
/// # Errors
///
/// `Invalid` if the content is too large to encrypt.
pub fn seal(content: &[u8], label: &str, key: Option<&EncryptionKey>) -> Result<Vec<u8>> {
    let mut file = [MAGIC, &[FORMAT, u8::from(key.is_some())]].concat();
    let mut body = lz4_flex::compress_prepend_size(content);
    if let Some(EncryptionKey(key)) = key {
        let nonce: [u8; NONCE_LEN] = rand::random();
        key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(label), &mut body)
            .map_err(|_| Error::invalid(format!("{label} is too large to encrypt")))?;
        file.extend(nonce);
    }
    file.extend_from_slice(&body);
    let sum = digest(&SHA256, &file);
    file.extend_from_slice(sum.as_ref());
    Ok(file)
}

/// Returns the content of a file. Error messages continue a sentence that begins with the file's name.
///
/// # Errors
///
/// `Corrupt` if the file is damaged. `Denied` if the key is missing or wrong, if there is a key for a plain file,
/// or if a development build wrote the file.
pub fn unseal(file: &[u8], label: &str, key: Option<&EncryptionKey>) -> Result<Vec<u8>> {
    let (signed, sum) =
        file.split_last_chunk::<SHA256_OUTPUT_LEN>().ok_or_else(|| damaged("it is too short"))?;
    if digest(&SHA256, signed).as_ref() != sum {
        return Err(damaged("its checksum is wrong"));
    }
    match (signed.strip_prefix(MAGIC), key) {
        (Some([FORMAT, 0, body @ ..]), None) => decompress(body),
        (Some([FORMAT, 1, body @ ..]), Some(key)) => decompress(&decrypt(body, label, key)?),
        // Otherwise, an attacker could replace an encrypted backup with a plain one.
        (Some([FORMAT, 0, ..]), Some(_)) => {
            Err(Error::denied("is not encrypted, but a key was given: omit --key-file"))
        }
        (Some([FORMAT, 1, ..]), None) => Err(Error::denied("is encrypted: give the key with --key-file")),
        (Some([DEVELOPMENT_FORMAT, ..]), _) => Err(Error::denied(
            "was written by a development build from before the first release: only that build can restore it, and new \
             backups need another location",
        )),
        _ => Err(Error::corrupt(
            "has an unknown format: use the version of kvorum that wrote it, or a newer one",
        )),
    }
}

fn decrypt(body: &[u8], label: &str, EncryptionKey(key): &EncryptionKey) -> Result<Vec<u8>> {
    let (nonce, encrypted) = body.split_first_chunk().ok_or_else(|| damaged("it is too short"))?;
    let mut buffer = encrypted.to_vec();
    let plain = key.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(label), &mut buffer);
    let plain_bytes = plain
        .map_err(|_| Error::denied("can't be decrypted: the key is wrong, or the file was changed"))?
        .len();
    buffer.truncate(plain_bytes);
    Ok(buffer)
}

fn decompress(body: &[u8]) -> Result<Vec<u8>> {
    let (size_bytes, block) = lz4_flex::block::uncompressed_size(body).map_err(damaged)?;
    // Check the size before it is allocated.
    if size_bytes > block.len().saturating_mul(MAX_COMPRESSION) {
        return Err(damaged("its size field is wrong"));
    }
    lz4_flex::decompress(block, size_bytes).map_err(damaged)
}

pub fn damaged(reason: impl std::fmt::Display) -> Error {
    Error::corrupt(format!("is damaged: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::ErrorKind;

    fn new_key() -> EncryptionKey {
        EncryptionKey::parse(&EncryptionKey::generate()).unwrap()
    }

    #[test]
    fn every_changed_byte_and_every_truncation_is_detected() {
        for key in [None, Some(&new_key())] {
            let file = seal(b"some content", "label", key).unwrap();
            assert_eq!(unseal(&file, "label", key).unwrap(), b"some content");
            for at in 0..file.len() {
                let mut changed = file.clone();
                changed[at] ^= 1;
                assert_eq!(unseal(&changed, "label", key).unwrap_err().kind, ErrorKind::Corrupt);
                assert_eq!(unseal(&file[..at], "label", key).unwrap_err().kind, ErrorKind::Corrupt);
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
            assert_eq!(unseal(file, label, key).unwrap_err().kind, ErrorKind::Denied);
        }
    }

    #[test]
    fn files_of_development_builds_are_refused() {
        let signed = [&b"KVBK\x01\x00"[..], &lz4_flex::compress_prepend_size(b"content")].concat();
        let error = unseal(&[&signed[..], digest(&SHA256, &signed).as_ref()].concat(), "", None).unwrap_err();
        assert!(error.message.contains("development build"), "{error}");
    }

    #[test]
    fn empty_and_highly_compressible_contents_can_be_read() {
        for content in [Vec::new(), vec![0; 4 << 20]] {
            assert!(unseal(&seal(&content, "", None).unwrap(), "", None).unwrap() == content);
        }
    }
}
