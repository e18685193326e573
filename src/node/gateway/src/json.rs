//! The parts that the JSON forms of gRPC APIs share.

use hyper::StatusCode;
use tonic::Code;

/// The memory for parsing an object or a list, and for each further element of it.
const JSON_CONTAINER_BYTES: usize = 768;
const JSON_ELEMENT_BYTES: usize = 128;

/// Finds the end of a JSON object, and estimates the memory for parsing it.
#[derive(Default)]
pub struct JsonScan {
    pub position: usize,
    depth: usize,
    in_string: bool,
    is_escaped: bool,
    /// The memory for the objects, lists and elements so far.
    pub structure_bytes: usize,
}

impl JsonScan {
    /// Continues the search, and returns its result once the first object is complete. Parsing an incomplete
    /// object again after each read would take quadratic time.
    pub fn find_end(&mut self, data: &[u8]) -> Option<Self> {
        for byte in &data[self.position..] {
            self.position += 1;
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' if self.in_string => self.is_escaped = true,
                b'"' => self.in_string = !self.in_string,
                b',' if !self.in_string => self.structure_bytes += JSON_ELEMENT_BYTES,
                b'[' | b'{' if !self.in_string => {
                    self.structure_bytes += JSON_CONTAINER_BYTES;
                    self.depth += usize::from(*byte == b'{');
                }
                b'}' if !self.in_string && self.depth > 1 => self.depth -= 1,
                b'}' if !self.in_string => return Some(std::mem::take(self)),
                _ => {}
            }
        }
        None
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
