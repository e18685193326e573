//! A bucket that follows the documented rules of Amazon S3, Google Cloud Storage or Azure Blob Storage, and counts its
//! requests. It checks no signatures: the tests with MinIO do that.
//!
//! | Rule | S3 | Google | Azure |
//! | --- | --- | --- | --- |
//! | reading an archived object | 403 | succeeds | 409 |
//! | writing with a retention period | needs a checksum | never replaces a retained object | never replaces an object |
//! | deleting a retained object | hides it | 403 | 409 |
//! | without the permission to delete | 200, with an error for each key | 403, also for replacing | 202, with a 403 for each blob |
//! | writing the same name twice in a second | succeeds | 429 | succeeds |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

const DATE: &str = "Thu, 01 Jan 2026 00:00:00 GMT";
/// A listing may return fewer names than the client has asked for.
const PAGE_NAMES: usize = 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Provider {
    S3,
    Google,
    Azure,
}

/// Numbers of requests. A bulk deletion is one request.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Requests {
    pub lists: usize,
    pub reads: usize,
    pub writes: usize,
    pub deletions: usize,
}

pub struct Object {
    content: Bytes,
    written_at: Instant,
    pub is_archived: bool,
    pub is_retained: bool,
}

#[derive(Default)]
pub struct BucketState {
    pub objects: BTreeMap<String, Object>,
    pub requests: Requests,
    pub refused_writes: usize,
    pub denies_deletion: bool,
    pub has_retention: bool,
    /// How long the upload or the download of each data file takes. The data flows steadily.
    pub transfer_time: Duration,
    /// The next request for a data file with this method is carried out, but never answered.
    pub loses_response: Option<Method>,
}

#[derive(Clone)]
struct Service {
    provider: Provider,
    state: Arc<Mutex<BucketState>>,
}

pub struct MockBucket {
    pub provider: Provider,
    pub endpoint: String,
    pub state: Arc<Mutex<BucketState>>,
    server: JoinHandle<()>,
}

impl Drop for MockBucket {
    fn drop(&mut self) {
        self.server.abort();
    }
}

impl MockBucket {
    pub async fn start(provider: Provider) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await;
        let listener = listener.expect("a port");
        let endpoint = format!("http://{}", listener.local_addr().expect("an address"));
        let state = Arc::<Mutex<BucketState>>::default();
        let router = Router::new()
            .route("/bucket", get(list).post(delete_many))
            .route("/bucket/{*key}", any(serve_object))
            .with_state(Service {
                provider,
                state: state.clone(),
            });
        let server = tokio::spawn(async { axum::serve(listener, router).await.expect("served") });
        Self {
            provider,
            endpoint,
            state,
            server,
        }
    }

    pub fn location(&self) -> &'static str {
        match self.provider {
            Provider::S3 => "s3://bucket/backups",
            Provider::Google => "gs://bucket/backups",
            Provider::Azure => "az://bucket/backups",
        }
    }

    /// Returns the endpoint and static credentials. Without them, a command would contact a real cloud.
    pub fn environment(&self) -> Vec<(&'static str, String)> {
        let endpoint = self.endpoint.clone();
        match self.provider {
            Provider::S3 => vec![
                ("AWS_ENDPOINT", endpoint),
                ("AWS_ALLOW_HTTP", "true".into()),
                ("AWS_ACCESS_KEY_ID", "tester".into()),
                ("AWS_SECRET_ACCESS_KEY", "only-for-tests".into()),
            ],
            Provider::Google => {
                let account = serde_json::json!({
                    "gcs_base_url": endpoint, "disable_oauth": true, "client_email": "", "private_key": "", "private_key_id": "",
                });
                vec![
                    ("GOOGLE_BASE_URL", endpoint),
                    ("GOOGLE_ALLOW_HTTP", "true".into()),
                    ("GOOGLE_SERVICE_ACCOUNT_KEY", account.to_string()),
                ]
            }
            Provider::Azure => vec![
                ("AZURE_ENDPOINT", endpoint),
                ("AZURE_ALLOW_HTTP", "true".into()),
                ("AZURE_STORAGE_ACCOUNT_NAME", "tester".into()),
                ("AZURE_STORAGE_ACCOUNT_KEY", "dGVzdA==".into()),
            ],
        }
    }

    /// Returns the names that contain `text`.
    pub fn names(&self, text: &str) -> Vec<String> {
        let state = self.state.lock();
        let names = state.objects.keys().filter(|name| name.contains(text));
        names.cloned().collect()
    }

    /// Changes the objects whose names contain `text`.
    pub fn change(&self, text: &str, change: impl Fn(&mut Object)) {
        for (name, object) in &mut self.state.lock().objects {
            if name.contains(text) {
                change(object);
            }
        }
    }

    pub fn take_requests(&self) -> Requests {
        std::mem::take(&mut self.state.lock().requests)
    }
}

/// An HTTP status, the provider's code, and a message.
#[derive(Clone, Copy)]
struct Refusal(u16, &'static str, &'static str);

const DENIED: Refusal = Refusal(403, "AccessDenied", "Denied");
const GOOGLE_RETAINED: Refusal = Refusal(403, "RetentionPolicyNotMet", "Retained");
const AZURE_RETAINED: Refusal = Refusal(
    409,
    "BlobImmutableDueToPolicy",
    "This operation is not permitted as the blob is immutable due to a policy.",
);

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let Self(status, code, message) = self;
        let body = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
        (StatusCode::from_u16(status).expect("a status"), body).into_response()
    }
}

impl Service {
    fn read(&self, key: &str) -> Result<Bytes, Refusal> {
        let mut state = self.state.lock();
        state.requests.reads += 1;
        let object = state.objects.get(key);
        let object = object.ok_or(Refusal(404, "NoSuchKey", "Missing"))?;
        match self.provider {
            Provider::S3 if object.is_archived => Err(Refusal(403, "InvalidObjectState", "")),
            Provider::Azure if object.is_archived => Err(Refusal(409, "BlobArchived", "")),
            _ => Ok(object.content.clone()),
        }
    }

    fn write(&self, key: &str, headers: &HeaderMap, content: Bytes) -> Result<(), Refusal> {
        let mut state = self.state.lock();
        state.requests.writes += 1;
        if let Some(refusal) = self.refusal_of_write(&state, key, headers) {
            state.refused_writes += 1;
            return Err(refusal);
        }
        let object = Object {
            content,
            written_at: Instant::now(),
            is_archived: false,
            is_retained: state.has_retention,
        };
        state.objects.insert(key.to_owned(), object);
        Ok(())
    }

    fn refusal_of_write(
        &self,
        state: &BucketState,
        key: &str,
        headers: &HeaderMap,
    ) -> Option<Refusal> {
        let has_header = |prefix| headers.keys().any(|name| name.as_str().starts_with(prefix));
        let has_checksum = has_header("content-md5") || has_header("x-amz-checksum-");
        if self.provider == Provider::S3 && state.has_retention && !has_checksum {
            return Some(Refusal(400, "InvalidRequest", "A checksum is required"));
        }

        let old = state.objects.get(key)?;
        match self.provider {
            _ if has_header("if-none-match") || has_header("x-goog-if-generation-match") => {
                Some(Refusal(412, "PreconditionFailed", "Exists"))
            }
            Provider::Google if state.denies_deletion => Some(DENIED),
            Provider::Google if old.is_retained => Some(GOOGLE_RETAINED),
            Provider::Google if old.written_at.elapsed() < Duration::from_secs(1) => {
                Some(Refusal(429, "SlowDown", "Too many writes"))
            }
            Provider::Azure if state.has_retention => Some(AZURE_RETAINED),
            _ => None,
        }
    }

    fn delete(&self, key: &str) -> Result<(), Refusal> {
        let mut state = self.state.lock();
        let is_retained = state.objects.get(key).is_some_and(|old| old.is_retained);
        match self.provider {
            _ if state.denies_deletion => Err(DENIED),
            Provider::Google if is_retained => Err(GOOGLE_RETAINED),
            Provider::Azure if is_retained => Err(AZURE_RETAINED),
            _ => match state.objects.remove(key) {
                None if self.provider != Provider::S3 => Err(Refusal(404, "NoSuchKey", "Missing")),
                _ => Ok(()),
            },
        }
    }
}

async fn serve_object(
    State(service): State<Service>,
    Path(key): Path<String>,
    request: Request,
) -> Result<Response, Refusal> {
    let (head, body) = request.into_parts();
    let (transfer_time, loses_response) = if key.ends_with(".data") {
        let mut state = service.state.lock();
        let lost = state.loses_response.take_if(|lost| *lost == head.method);
        (state.transfer_time, lost.is_some())
    } else {
        (Duration::ZERO, false)
    };
    let delay = move |part_bytes: usize, size_bytes: usize| {
        tokio::time::sleep(transfer_time.mul_f64(part_bytes as f64 / size_bytes as f64))
    };

    let metadata = [("etag", "\"1\""), ("last-modified", DATE)];
    let response = match head.method {
        Method::PUT => {
            let size = head.headers["content-length"].to_str().expect("text");
            let size_bytes = size.parse().expect("a number");
            let mut content = Vec::new();
            let mut parts = body.into_data_stream();
            let incomplete = Refusal(400, "IncompleteBody", "");
            while let Some(part) = parts.try_next().await.or(Err(incomplete))? {
                delay(part.len(), size_bytes).await;
                content.extend(part);
            }
            service.write(&key, &head.headers, content.into())?;
            metadata.into_response()
        }
        Method::DELETE => {
            service.state.lock().requests.deletions += 1;
            service.delete(&key)?;
            StatusCode::NO_CONTENT.into_response()
        }
        _ => {
            let content = service.read(&key)?;
            let size_bytes = content.len();
            let parts = Vec::from_iter(content.chunks(16 * 1024).map(Bytes::copy_from_slice));
            let parts = futures::stream::iter(parts).then(move |part| async move {
                delay(part.len(), size_bytes).await;
                std::io::Result::Ok(part)
            });
            let length = [("content-length", size_bytes.to_string())];
            (metadata, length, Body::from_stream(parts)).into_response()
        }
    };
    if loses_response {
        std::future::pending::<()>().await;
    }
    Ok(response)
}

/// Lists the objects and the directories in a directory, or without a delimiter, all objects below it.
async fn list(State(service): State<Service>, uri: Uri) -> String {
    let url = reqwest::Url::parse(&format!("http://localhost{uri}")).expect("a URL");
    let parameter = |names: &[&str]| {
        let found = url.query_pairs().find(|(name, _)| names.contains(&&**name));
        found.unwrap_or_default().1.into_owned()
    };
    let prefix = parameter(&["prefix"]);
    let offset = parameter(&["start-after", "startFrom"]);
    let after = parameter(&["continuation-token", "marker"]).max(offset);
    let has_delimiter = !parameter(&["delimiter"]).is_empty();

    let mut state = service.state.lock();
    state.requests.lists += 1;
    let names = BTreeSet::from_iter(state.objects.keys().filter_map(|key| {
        let rest = key.strip_prefix(&prefix)?;
        let child = rest.split_inclusive(|c| has_delimiter && c == '/').next()?;
        Some(format!("{prefix}{child}")).filter(|name| *name > after)
    }));

    let is_azure = service.provider == Provider::Azure;
    let (mut files, mut directories) = (String::new(), String::new());
    for name in names.iter().take(PAGE_NAMES) {
        match state.objects.get(name).map(|object| object.content.len()) {
            Some(size) if is_azure => {
                files += &format!(
                    "<Blob><Name>{name}</Name><Properties><Last-Modified>{DATE}</Last-Modified><Content-Length>{size}\
                 </Content-Length><Content-Type>binary</Content-Type><Etag>1</Etag></Properties></Blob>"
                )
            }
            Some(size) => {
                files += &format!(
                    "<Contents><Key>{name}</Key><Size>{size}</Size><ETag>\"1\"</ETag><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
                )
            }
            None if is_azure => {
                directories += &format!("<BlobPrefix><Name>{name}</Name></BlobPrefix>")
            }
            None => {
                directories += &format!("<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>")
            }
        }
    }

    let next = |tag| match names.iter().nth(PAGE_NAMES - 1) {
        Some(last) if names.len() > PAGE_NAMES => format!("<{tag}>{last}</{tag}>"),
        _ => String::new(),
    };
    if is_azure {
        let next = next("NextMarker");
        format!(
            "<EnumerationResults><Blobs>{files}{directories}</Blobs>{next}</EnumerationResults>"
        )
    } else {
        let next = next("NextContinuationToken");
        format!("<ListBucketResult>{files}{directories}{next}</ListBucketResult>")
    }
}

/// Serves S3's `DeleteObjects`, or Azure's `Blob Batch`. Both succeed even if they delete nothing.
async fn delete_many(State(service): State<Service>, request: String) -> Response {
    service.state.lock().requests.deletions += 1;
    let keys_between = |before, after| {
        let rests = request.split(before).skip(1);
        rests.map(move |rest| rest.split_once(after).expect("a key").0)
    };

    let mut results = String::new();
    if service.provider == Provider::S3 {
        for key in keys_between("<Key>", "</Key>") {
            results += &match service.delete(key) {
                Ok(()) => format!("<Deleted><Key>{key}</Key></Deleted>"),
                Err(Refusal(_, code, message)) => format!(
                    "<Error><Key>{key}</Key><Code>{code}</Code><Message>{message}</Message></Error>"
                ),
            };
        }
        return format!("<DeleteResult>{results}</DeleteResult>").into_response();
    }

    for (id, key) in keys_between("DELETE /bucket/", " ").enumerate() {
        let (status, reason) = match service.delete(key) {
            Ok(()) => (202, "Accepted"),
            Err(Refusal(status, _, message)) => (status, message),
        };
        results += &format!("--part\r\nContent-ID: {id}\r\n\r\nHTTP/1.1 {status} {reason}\r\n\r\n");
    }
    let content_type = [("content-type", "multipart/mixed; boundary=part")];
    (StatusCode::ACCEPTED, content_type, results + "--part--\r\n").into_response()
}
