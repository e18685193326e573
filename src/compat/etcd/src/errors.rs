//! etcd's errors. Clients recognise them by their code and their exact text.

use tonic::{Code, Status};

use kvorum_types::{Error, ErrorCause, ErrorKind};

/// The metadata that contains kvorum's own description of an error.
pub const DETAILS: &str = "kvorum-error";

/// A parser's error may quote the request, so it is shortened to this length.
const MAX_QUOTED_CHARS: usize = 500;

macro_rules! errors {
    ($($name:ident: $code:ident $text:literal,)*) => {
        $(pub fn $name() -> Status {
            Status::new(Code::$code, concat!("etcdserver: ", $text))
        })*
    };
}

errors! {
    empty_key: InvalidArgument "key is not provided",
    key_not_found: InvalidArgument "key not found",
    value_provided: InvalidArgument "value is provided",
    lease_provided: InvalidArgument "lease is provided",
    too_many_operations: InvalidArgument "too many operations in txn request",
    duplicate_key: InvalidArgument "duplicate key given in txn request",
    invalid_sort: InvalidArgument "invalid sort option",
    too_large: InvalidArgument "request is too large",
    compacted: OutOfRange "mvcc: required revision has been compacted",
    future_revision: OutOfRange "mvcc: required revision is a future revision",
    lease_not_found: NotFound "requested lease not found",
    lease_exists: FailedPrecondition "lease already exists",
    ttl_too_large: OutOfRange "too large lease TTL",
    too_many_requests: ResourceExhausted "too many requests",
    no_space: ResourceExhausted "mvcc: database space exceeded",
    corrupt: DataLoss "corrupt cluster",
    no_leader: Unavailable "no leader",
    timed_out: Unavailable "request timed out",
    stopped: Unavailable "server stopped",
    permission_denied: PermissionDenied "permission denied",
    invalid_token: Unauthenticated "invalid auth token",
    no_user: InvalidArgument "user name is empty",
    invalid_permission: InvalidArgument "invalid auth management",
    authentication_failed: InvalidArgument "authentication failed, invalid user ID or password",
    authentication_disabled: FailedPrecondition "authentication is not enabled",
    user_exists: FailedPrecondition "user name already exists",
    user_not_found: FailedPrecondition "user name not found",
    role_exists: FailedPrecondition "role name already exists",
    role_not_found: FailedPrecondition "role name not found",
    role_not_granted: FailedPrecondition "role is not granted to the user",
    permission_not_granted: FailedPrecondition "permission is not granted to the role",
}

pub fn malformed(reason: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!(
        "kvorum: the request is malformed: {reason:.MAX_QUOTED_CHARS$}",
        reason = reason.to_string()
    ))
}

/// Returns the error for a failure after a write. It must not claim that nothing was done.
pub fn after_commit(status: &Status) -> Status {
    let reason = details(status)
        .split(". Nothing was done")
        .next()
        .unwrap_or_default();
    with_details(
        timed_out(),
        &format!("the transaction was executed, but its response is lost: {reason}"),
    )
}

/// Converts an error of kvorum.
pub fn to_status(error: Error) -> Status {
    let status = match error.kind {
        _ if error.overloaded => too_many_requests(),
        _ if error.disk_full => no_space(),
        _ if error.has_cause(ErrorCause::RestoreUnfinished) => {
            return Status::unavailable(format!("kvorum: {}", error.message));
        }
        ErrorKind::Invalid => {
            return Status::invalid_argument(format!("kvorum: {}", error.message));
        }
        ErrorKind::Corrupt => return Status::data_loss(format!("kvorum: {}", error.message)),
        ErrorKind::TooOld => compacted(),
        ErrorKind::Denied => permission_denied(),
        ErrorKind::Unavailable | ErrorKind::Moved => no_leader(),
        ErrorKind::Undetermined | ErrorKind::Conflict => timed_out(),
    };
    with_details(status, &error.message)
}

pub fn with_details(mut status: Status, details: &str) -> Status {
    let printable = details.replace(|character: char| !matches!(character, ' '..='~'), "?");
    if let Ok(value) = printable.parse() {
        status.metadata_mut().insert(DETAILS, value);
    }
    status
}

/// Returns kvorum's own description of an error.
pub fn details(status: &Status) -> &str {
    status
        .metadata()
        .get(DETAILS)
        .and_then(|details| details.to_str().ok())
        .unwrap_or(status.message())
}

/// Converts the errors of kvorum in a result.
pub trait OrStatus<T> {
    fn or_status(self) -> Result<T, Status>;
}

impl<T> OrStatus<T> for Result<T, Error> {
    fn or_status(self) -> Result<T, Status> {
        self.map_err(to_status)
    }
}
