//! Tells the errors of the storage that need an operator from those that can end by themselves.

use std::io;

use kvorum_types::error_chain::causes;
use kvorum_types::{Error, ErrorKind};

// `object_store` reports all failures of a listing as generic errors, and has no public type for their causes. So
// these texts identify them.
const WRONG_CREDENTIALS: &[&str] = &[
    "401 Unauthorized",
    "403 Forbidden",
    // The result for one file in a bulk deletion: in S3, and in Azure.
    "(code: AccessDenied)",
    "(code: 403)",
    "ExpiredToken",
    "InvalidToken",
    "invalid_grant",
    "invalid peer certificate",
    // Without credentials, the library asks the metadata service of the cloud for them.
    "/latest/api/token",
];
/// Google and Azure refuse to replace or delete a file that has a retention period or a hold.
const IMMUTABLE: &[&str] = &[
    "RetentionPolicyNotMet",
    "ObjectUnderActiveHold",
    "BlobImmutableDueTo",
    "the blob is immutable",
];
const ARCHIVED: &[&str] = &["InvalidObjectState", "BlobArchived", "BlobBeingRehydrated"];
const HTTP_NOT_ALLOWED: &[&str] = &["URL scheme is not allowed"];
const MISSING_BUCKET: &[&str] = &["NoSuchBucket", "ContainerNotFound"];
const WRONG_SETTINGS: &[&str] = &[
    "404 Not Found",
    "405 Method Not Allowed",
    "501 Not Implemented",
    "AuthorizationHeaderMalformed",
    "InvalidArgument",
    "InvalidBucketName",
    "InvalidRequest",
    "builder error",
    "redirect without LOCATION",
];

fn mentions(error: &object_store::Error, texts: &[&str]) -> bool {
    causes(error)
        .map(ToString::to_string)
        .any(|message| texts.iter().any(|text| message.contains(text)))
}

/// Whether a file is missing, and not its whole bucket.
pub(crate) fn is_missing_file(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::NotFound { .. }) && !mentions(error, MISSING_BUCKET)
}

/// Whether a file is in a storage class from which it can't be read directly.
pub(crate) fn is_archived_file(error: &object_store::Error) -> bool {
    mentions(error, ARCHIVED)
}

/// Returns a conversion to `Denied`, to `Invalid`, or, if a retry may succeed, to `Unavailable`.
pub(crate) fn storage_error(action: &str) -> impl FnOnce(object_store::Error) -> Error {
    use io::ErrorKind::{NotADirectory, PermissionDenied, ReadOnlyFilesystem, Unsupported};
    move |error| {
        let local = causes(&error)
            .find_map(|cause| cause.downcast_ref::<io::Error>())
            .map(io::Error::kind);
        let (kind, advice) = if mentions(&error, IMMUTABLE) {
            (
                ErrorKind::Denied,
                "Wait until the retention period or the hold of the file has ended",
            )
        } else if matches!(local, Some(PermissionDenied | ReadOnlyFilesystem))
            || mentions(&error, WRONG_CREDENTIALS)
        {
            (
                ErrorKind::Denied,
                "Check the credentials and the permissions for the storage",
            )
        } else if mentions(&error, HTTP_NOT_ALLOWED) {
            (
                ErrorKind::Invalid,
                "Use an endpoint with https://, or add the parameter allow_http=true to the location",
            )
        } else if mentions(&error, MISSING_BUCKET) {
            (
                ErrorKind::Invalid,
                "Create the bucket, or correct the location",
            )
        } else if matches!(local, Some(NotADirectory | Unsupported))
            || matches!(error, object_store::Error::NotImplemented { .. })
            || mentions(&error, WRONG_SETTINGS)
        {
            (
                ErrorKind::Invalid,
                "Check the location and the settings of the storage, such as its endpoint and region",
            )
        } else {
            (
                ErrorKind::Unavailable,
                "Retry when the storage is available",
            )
        };
        Error::new(kind, format!("can't {action}: {error}. {advice}"))
    }
}
