//! Opens a bucket of Amazon S3, Google Cloud Storage or Azure Blob Storage.

mod settings;
mod timeouts;

use std::sync::Arc;

use object_store::ObjectStore;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path;
use url::Url;

use settings::{Provider, Settings};
use timeouts::SlowLinkConnector;

/// Returns the store and the path of a location, or the reason why it can't be used. Sends no request.
pub(crate) fn open(location: &str) -> Result<(Arc<dyn ObjectStore>, Path), String> {
    let url = Url::parse(location).map_err(|error| error.to_string())?;
    let root = Path::from_url_path(url.path()).map_err(|error| error.to_string())?;
    let settings = Settings::read(url, std::env::vars_os())?;

    // The HTTP client needs a default crypto provider for TLS. Installing one fails only if the process already has one.
    let _ = Arc::unwrap_or_clone(kvorum_tls::provider()).install_default();
    let store = build(settings).map_err(|error| error.to_string())?;
    Ok((store, root))
}

fn build(settings: Settings) -> object_store::Result<Arc<dyn ObjectStore>> {
    // The builders have the same methods, but no common trait.
    macro_rules! build_with {
        ($builder:ty) => {{
            let mut builder = <$builder>::new()
                .with_url(settings.url)
                .with_client_options(timeouts::client_options())
                .with_http_connector(SlowLinkConnector);
            for (key, value) in settings.values {
                builder = builder.with_config(key.parse()?, value);
            }
            Ok(Arc::new(builder.build()?))
        }};
    }
    match settings.provider {
        Provider::S3 => build_with!(AmazonS3Builder),
        Provider::Google => build_with!(GoogleCloudStorageBuilder),
        Provider::Azure => build_with!(MicrosoftAzureBuilder),
    }
}
