//! The parts that the JSON forms of gRPC APIs share.

use hyper::StatusCode;
use tonic::Code;

/// The memory for parsing an object or a list, and for each further element of it.
const JSON_CONTAINER_BYTES: usize = 768;
const JSON_ELEMENT_BYTES: usize = 128;

/// Finds the end of a JSON object, and estimates the memory for parsing it.
#[derive(Default)]
pub struct JsonScan {
    /// The number of bytes that were examined.
    pub position: usize,
    /// The number of open objects.
    depth: usize,
    in_string: bool,
    is_escaped: bool,
    /// The memory for the objects, lists and elements so far.
    pub structure_bytes: usize,
}

impl JsonScan {
    /// Examines the bytes of `data` that are new since the last call. If they complete the first object, returns the
    /// finished scan, and resets `self`. Parsing an incomplete object again after each read would take quadratic time.
    pub fn find_end(&mut self, data: &[u8]) -> Option<Self> {
        for byte in &data[self.position..] {
            self.position += 1;
            if self.in_string {
                self.advance_in_string(*byte);
                continue;
            }
            match byte {
                b'"' => self.in_string = true,
                b',' => self.structure_bytes += JSON_ELEMENT_BYTES,
                b'[' => self.structure_bytes += JSON_CONTAINER_BYTES,
                b'{' => {
                    self.structure_bytes += JSON_CONTAINER_BYTES;
                    self.depth += 1;
                }
                b'}' if self.depth > 1 => self.depth -= 1,
                b'}' => return Some(std::mem::take(self)),
                _ => {}
            }
        }
        None
    }

    fn advance_in_string(&mut self, byte: u8) {
        if self.is_escaped {
            self.is_escaped = false;
        } else if byte == b'\\' {
            self.is_escaped = true;
        } else if byte == b'"' {
            self.in_string = false;
        }
    }
}

/// Returns the status with which grpc-gateway reports an error.
pub fn http_status(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => {
            StatusCode::BAD_REQUEST
        }
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
