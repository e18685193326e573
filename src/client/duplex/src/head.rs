//! The payload of a HEAD frame.

use bytes::Bytes;
use prost::Message;
use tonic::Status;
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue};

/// More fields are refused. Each one needs far more memory than its encoding.
const MAX_FIELDS: usize = 64;

/// The head of a request or of a response, or the trailers of a response.
#[derive(Debug)]
pub struct Head {
    /// Empty in a response.
    pub path: String,
    pub metadata: HeaderMap,
}

#[derive(Message)]
struct EncodedHead {
    #[prost(string, tag = "1")]
    path: String,
    /// One line `name:value` for each field. Neither part can contain a line break.
    #[prost(bytes = "bytes", tag = "2")]
    fields: Bytes,
}

impl Head {
    pub fn encode(path: &str, metadata: &HeaderMap) -> Vec<u8> {
        let line = |(name, value): (&HeaderName, &HeaderValue)| {
            [name.as_ref(), &b":"[..], value.as_bytes(), b"\n"].concat()
        };
        let head = EncodedHead {
            path: path.to_owned(),
            fields: metadata.iter().flat_map(line).collect(),
        };
        head.encode_to_vec()
    }

    pub fn decode(payload: &[u8]) -> Result<Self, Status> {
        Self::parse(payload).ok_or_else(|| {
            Status::invalid_argument(format!(
                "the metadata of the call is malformed, or has more than {MAX_FIELDS} fields"
            ))
        })
    }

    fn parse(payload: &[u8]) -> Option<Self> {
        let EncodedHead { path, fields } = EncodedHead::decode(payload).ok()?;
        let mut metadata = HeaderMap::new();
        for line in fields.split_inclusive(|byte| *byte == b'\n') {
            let mut parts = line.strip_suffix(b"\n")?.splitn(2, |byte| *byte == b':');
            let name = HeaderName::from_bytes(parts.next()?).ok()?;
            metadata.append(name, HeaderValue::from_bytes(parts.next()?).ok()?);
            if metadata.len() > MAX_FIELDS {
                return None;
            }
        }
        Some(Self { path, metadata })
    }
}
