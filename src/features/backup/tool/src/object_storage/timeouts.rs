//! Timeouts that end a stalled request, but not a slow one. By default, `object_store` gives a whole request 30 seconds.
//!
//! A download may take any time, as long as no pause exceeds the *read timeout*. For an upload, that timeout would
//! include the time for sending, and the HTTP client doesn't report how much it has sent. So an upload gets additional
//! time for its size. On Linux, the client's `TCP_USER_TIMEOUT` also ends it when the server accepts no data for 30 seconds.

use std::time::Duration;

use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use object_store::{ClientConfigKey, ClientOptions};

use crate::tuning::{DEFAULT_READ_TIMEOUT, MIN_UPLOAD_BYTES_PER_S};

/// Returns the defaults, which variables such as `AWS_READ_TIMEOUT` override.
pub(super) fn client_options() -> ClientOptions {
    ClientOptions::new()
        .with_timeout_disabled()
        .with_read_timeout(DEFAULT_READ_TIMEOUT)
}

#[derive(Debug)]
pub(super) struct SlowLinkConnector;

impl HttpConnector for SlowLinkConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // This rejects a read timeout that is not a duration.
        let downloads = ReqwestConnector::default().connect(options)?;
        let read_timeout = options
            .get_config_value(&ClientConfigKey::ReadTimeout)
            .and_then(|text| humantime::parse_duration(&text).ok());
        let upload_options = options.clone().with_read_timeout_disabled();
        Ok(HttpClient::new(SlowLinkClient {
            downloads,
            uploads: ReqwestConnector::default().connect(&upload_options)?,
            read_timeout: read_timeout.unwrap_or(DEFAULT_READ_TIMEOUT),
        }))
    }
}

#[derive(Debug)]
struct SlowLinkClient {
    downloads: HttpClient,
    uploads: HttpClient,
    read_timeout: Duration,
}

#[async_trait::async_trait]
impl HttpService for SlowLinkClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if request.method() != reqwest::Method::PUT {
            return self.downloads.execute(request).await;
        }

        let size_bytes = request.body().content_length();
        let sending = Duration::from_secs_f64(size_bytes as f64 / MIN_UPLOAD_BYTES_PER_S);
        let timeout = self.read_timeout.saturating_add(sending);
        let exchange = async {
            let (head, body) = self.uploads.execute(request).await?.into_parts();
            Ok(HttpResponse::from_parts(head, body.bytes().await?.into()))
        };
        tokio::time::timeout(timeout, exchange)
            .await
            .unwrap_or_else(|_| {
                let timeout_s = timeout.as_secs();
                let message = format!(
                    "the upload of {size_bytes} bytes was not confirmed within {timeout_s} s"
                );
                Err(HttpError::new_boxed(HttpErrorKind::Timeout, message.into()))
            })
    }
}
