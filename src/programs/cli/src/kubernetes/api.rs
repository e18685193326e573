//! Requests to Kubernetes' API server, with the service account of the pod.

use std::path::Path;
use std::time::Duration;

use reqwest::header::CONTENT_TYPE;
use reqwest::{Client, RequestBuilder, StatusCode};
use serde_json::Value;

use kvorum_command::exit::file_error;
use kvorum_command::settings::variable;
use kvorum_tls::TlsFiles;
use kvorum_types::{Error, Result, error_chain};

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

pub struct KubernetesApi {
    client: Client,
    origin: String,
    pub namespace: String,
}

impl KubernetesApi {
    pub fn in_pod(timeout: Duration) -> Result<Self> {
        let host = variable("KUBERNETES_SERVICE_HOST");
        let port = variable("KUBERNETES_SERVICE_PORT");
        let (Some(host), Some(port)) = (host, port) else {
            return Err(Error::invalid(
                "KUBERNETES_SERVICE_HOST or KUBERNETES_SERVICE_PORT is not set: run this command in a pod",
            ));
        };
        let host = if host.contains(':') {
            format!("[{host}]")
        } else {
            host
        };
        let tls = TlsFiles::new(Path::new(SERVICE_ACCOUNT).join("ca.crt")).client_config()?;
        let client = Client::builder()
            .tls_backend_preconfigured(tls)
            .user_agent(concat!("kvorum/", env!("CARGO_PKG_VERSION")))
            .no_proxy()
            .timeout(timeout)
            .build()
            .map_err(|error| Error::invalid(format!("can't set up HTTP: {error}")))?;
        Ok(Self {
            client,
            origin: format!("https://{host}:{port}"),
            namespace: read_account_file("namespace")?,
        })
    }

    /// Returns an object. The error is `Denied` if it doesn't exist or may not be read, and `Unavailable` if a retry may help.
    pub async fn get(&self, path: &str) -> Result<Value> {
        self.send(self.client.get(format!("{}{path}", self.origin)), path)
            .await
    }

    /// Applies a JSON merge patch, and returns the new object.
    pub async fn patch(&self, path: &str, patch: &Value) -> Result<Value> {
        let request = self.client.patch(format!("{}{path}", self.origin));
        self.send(
            request
                .header(CONTENT_TYPE, "application/merge-patch+json")
                .body(patch.to_string()),
            path,
        )
        .await
    }

    async fn send(&self, request: RequestBuilder, path: &str) -> Result<Value> {
        let failed = |error: reqwest::Error| {
            let cause = error_chain::causes(&error).last().unwrap_or(&error);
            Error::unavailable(format!(
                "can't reach Kubernetes' API server at {}: {cause}",
                self.origin
            ))
        };
        // The kubelet replaces the token before it expires.
        let response = request
            .bearer_auth(read_account_file("token")?)
            .send()
            .await
            .map_err(failed)?;
        let status = response.status();
        let body = response.bytes().await.map_err(failed)?;

        let reason = match serde_json::from_slice::<Value>(&body) {
            Ok(object) if status.is_success() => return Ok(object),
            Ok(object) => object["message"].as_str().unwrap_or_default().to_owned(),
            Err(error) => format!("the reply is not JSON ({error})"),
        };
        let message = format!("Kubernetes' API server has answered {path} with {status}: {reason}");
        Err(match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND => {
                Error::denied(message)
            }
            _ => Error::unavailable(message),
        })
    }
}

fn read_account_file(name: &str) -> Result<String> {
    let path = Path::new(SERVICE_ACCOUNT).join(name);
    let text = std::fs::read_to_string(&path).map_err(|error| file_error(&path, "read", &error))?;
    Ok(text.trim().to_owned())
}
