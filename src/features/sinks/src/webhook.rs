//! A webhook, signed as [Standard Webhooks](https://www.standardwebhooks.com).
//!
//! Each event is a request of its own. Batches can be divided differently after a failure, so they have no stable ids.
//!
//! The sink can't read a webhook, so the target is *untracked*: the source cluster stores the checkpoint. With it, it
//! stores a *receipt*, which here is a hash of the URL without its user and query. Except in a rebuild or a first run,
//! `open` fails if this hash has changed, because a new destination would lack the events before the checkpoint.

use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use kvorum_client::sink::{SinkBatch, SinkInfo, Target, TargetOptions, TargetState, async_trait};
use kvorum_types::{Error, Result, error_chain, printable};
use reqwest::header::{CONTENT_TYPE, DATE, HeaderMap, RETRY_AFTER};
use reqwest::{Client, Response, StatusCode, redirect};
use standardwebhooks::{
    HEADER_WEBHOOK_ID, HEADER_WEBHOOK_SIGNATURE, HEADER_WEBHOOK_TIMESTAMP, Webhook as Signer,
};
use url::Url;

use crate::errors::{self, SECRET_HINT};
use crate::position::Position;
use crate::tuning;
use crate::{Options, destination, parse_url};

/// Names the source. The sink can't read a webhook, so only the receiver can notice a second source.
const CLUSTER_HEADER: &str = "kvorum-cluster";
/// The minimum of the specification.
const MIN_SECRET_BYTES: usize = 24;

pub struct Webhook {
    url: Url,
    options: Options,
    signers: Vec<Signer>,
    client: Option<Client>,
    /// The last delivered event. A retry continues after it, so a large transaction also reaches an unreliable receiver.
    delivered: Option<Position>,
}

impl Webhook {
    pub fn new(url: &str, options: Options) -> Result<Self> {
        let url = parse_url(url)?;
        if url.scheme() == "http" && !url.username().is_empty() {
            return Err(Error::invalid(
                "the user in the webhook's URL is a credential, which is sent only over TLS: use https://",
            ));
        }
        let secrets = options
            .secret
            .as_deref()
            .unwrap_or_default()
            .split_whitespace();
        let signers: Option<Vec<Signer>> = secrets.map(signer).collect();
        let signers = signers.filter(|signers| !signers.is_empty()).ok_or_else(|| {
            Error::invalid(format!(
                "a webhook needs a signing secret, which is whsec_ and at least {MIN_SECRET_BYTES} bytes in base64: \
                 create one with `echo whsec_$(openssl rand -base64 32)`, and {SECRET_HINT}"
            ))
        })?;
        Ok(Self {
            url,
            options,
            signers,
            client: None,
            delivered: None,
        })
    }

    async fn post(&self, sink: &SinkInfo, id: &str, body: String) -> Result<Response> {
        // Receivers reject old timestamps, so each attempt has its own signature.
        let now_s = SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_secs() as i64;
        let signatures: Result<Vec<_>, _> = self
            .signers
            .iter()
            .map(|signer| signer.sign(id, now_s, body.as_bytes()))
            .collect();
        let signatures = signatures
            .map_err(|error| Error::invalid(format!("can't sign the event {id}: {error}")))?;
        let request = self
            .client
            .as_ref()
            .ok_or_else(errors::not_open)?
            .post(self.url.clone());
        let request = request
            .header(CONTENT_TYPE, "application/json")
            .header(CLUSTER_HEADER, sink.cluster.to_string())
            .header(HEADER_WEBHOOK_ID, id)
            .header(HEADER_WEBHOOK_TIMESTAMP, now_s)
            .header(HEADER_WEBHOOK_SIGNATURE, signatures.join(" "));
        let response = request.body(body).send().await;
        let mut response = response
            .map_err(|error| errors::connection_failed("the webhook", &error.without_url()))?;
        // Only the status counts. The body is read so that the connection can be reused.
        let mut read_bytes = 0;
        while read_bytes < tuning::MAX_WEBHOOK_RESPONSE_BYTES
            && let Ok(Some(chunk)) = response.chunk().await
        {
            read_bytes += chunk.len();
        }
        Ok(response)
    }
}

fn signer(secret: &str) -> Option<Signer> {
    let key = BASE64_STANDARD
        .decode(secret.strip_prefix("whsec_").unwrap_or(secret))
        .ok()?;
    if key.len() < MIN_SECRET_BYTES {
        return None;
    }
    Signer::from_bytes(key).ok()
}

fn check_status(response: &Response, event: &str) -> Result<()> {
    let message = format!("the webhook answered {} for {event}", response.status());
    match response.status().as_u16() {
        200..=299 => Ok(()),
        401 | 403 => Err(Error::denied(format!(
            "{message}: check the signing secret"
        ))),
        // Proxies answer 404 while a service is being deployed.
        404 | 408 | 409 | 425 | 429 | 500..=599 => {
            let pause = requested_pause(response.headers(), SystemTime::now());
            Err(Error::unavailable(message).retry_after(pause.unwrap_or_default()))
        }
        _ => Err(Error::invalid(format!(
            "{message}. Nothing was skipped. Check the URL, the signing secret and the receiver's log"
        ))),
    }
}

/// Reads `Retry-After`, which is a number of seconds or a date. A date is compared with the receiver's own clock if the
/// response has one, because the two clocks can differ.
fn requested_pause(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = |name| headers.get(name)?.to_str().ok();
    let date = |name| httpdate::parse_http_date(text(name)?).ok();
    let pause = match text(RETRY_AFTER)?.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => date(RETRY_AFTER)?
            .duration_since(date(DATE).unwrap_or(now))
            .ok()?,
    };
    Some(pause.min(tuning::MAX_RETRY_AFTER))
}

#[async_trait]
impl Target for Webhook {
    fn describe(&self) -> String {
        // The path of a webhook is often a secret.
        self.url.origin().ascii_serialization()
    }

    fn options(&self) -> TargetOptions {
        TargetOptions {
            batch_events: tuning::WEBHOOK_BATCH_EVENTS,
            before_images: self.options.before_images,
            ..TargetOptions::default()
        }
    }

    async fn open(&mut self, sink: &SinkInfo) -> Result<TargetState> {
        if sink.is_new && !sink.rebuild && !sink.is_first_run {
            return Err(errors::needs_rebuild(format!(
                "the cluster {} has no checkpoint of this sink, and the webhook can't be asked for its rows. If it has \
                 none, run the sink with --first-run --once. Otherwise, the source's address is wrong, the source was \
                 restored, or the sink was dropped",
                sink.cluster
            )));
        }
        destination::check(&sink.receipt, &self.receipt(), "--to")?;
        let client = Client::builder()
            .tls_backend_preconfigured(self.options.tls_config()?)
            // A redirect can turn a POST into a GET, whose success would acknowledge the event.
            .redirect(redirect::Policy::none())
            .user_agent(concat!("kvorum/", env!("CARGO_PKG_VERSION")))
            .timeout(tuning::WEBHOOK_REQUEST_TIMEOUT)
            .build()
            .map_err(|error| {
                Error::invalid(format!(
                    "can't set up HTTP: {}",
                    error_chain::describe(&error)
                ))
            })?;
        self.client = Some(client);
        Ok(TargetState::Untracked)
    }

    async fn write(&mut self, batch: &mut SinkBatch<'_>) -> Result<()> {
        let envelope = self.options.envelope.unwrap_or_default();
        while let Some(events) = batch.next_events().await? {
            for event in &events {
                let position = Position::of(event);
                if self
                    .delivered
                    .is_some_and(|delivered| position <= delivered)
                {
                    continue;
                }
                let body = envelope.message(&batch.sink().name, event);
                let response = self.post(batch.sink(), &event.id(), body).await?;
                // 413 and 422 *refuse* only this event, which becomes a dead letter if the sink has those enabled. 400
                // doesn't count as a refusal, because many receivers also use it for a wrong signature.
                if matches!(
                    response.status(),
                    StatusCode::PAYLOAD_TOO_LARGE | StatusCode::UNPROCESSABLE_ENTITY
                ) {
                    batch
                        .refuse(
                            event,
                            &format!("the webhook answered {}", response.status()),
                        )
                        .await?;
                } else {
                    check_status(
                        &response,
                        &format!("the key {}", printable(&event.change.key)),
                    )?;
                }
                self.delivered = Some(position);
            }
        }
        Ok(())
    }

    async fn clear(&mut self, batch: &SinkBatch<'_>) -> Result<()> {
        self.delivered = None;
        let body = self
            .options
            .envelope
            .unwrap_or_default()
            .truncation(&batch.sink().name, batch.ts());
        check_status(
            &self.post(batch.sink(), &batch.id(), body).await?,
            "the truncation event",
        )
    }

    fn receipt(&self) -> Bytes {
        // The user and the query are left out, because they usually hold credentials.
        let address = format!("{}{}", self.describe(), self.url.path());
        Bytes::copy_from_slice(&destination::fingerprint(&address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_a_number_of_seconds_or_a_date() {
        let now = httpdate::parse_http_date("Sun, 01 Mar 2026 10:00:00 GMT").unwrap();
        let slow_clock = Some("Sun, 01 Mar 2026 09:00:00 GMT");
        for (retry_after, date, expected_s) in [
            ("7", slow_clock, Some(7)),
            ("86400", None, Some(300)),
            ("Sun, 01 Mar 2026 10:00:20 GMT", None, Some(20)),
            ("Sunday, 01-Mar-26 10:00:20 GMT", None, Some(20)),
            ("Sun Mar  1 10:00:20 2026", None, Some(20)),
            ("Sun, 01 Mar 2026 09:00:20 GMT", slow_clock, Some(20)),
            ("Mon, 02 Mar 2026 10:00:00 GMT", None, Some(300)),
            ("Sun, 01 Mar 2026 09:00:20 GMT", None, None),
            ("soon", None, None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(RETRY_AFTER, retry_after.parse().unwrap());
            headers.extend(date.map(|date| (DATE, date.parse().unwrap())));
            let expected = expected_s.map(Duration::from_secs);
            assert_eq!(requested_pause(&headers, now), expected, "{retry_after}");
        }
    }

    /// The expected value is from Python's `hmac`.
    #[test]
    fn the_signature_is_the_hmac_of_the_id_the_timestamp_and_the_body() {
        let signer = signer(&format!("whsec_{}", "A".repeat(32))).unwrap();
        let signature = signer
            .sign("shop-7-c0", 1_700_000_000, br#"{"op":"c"}"#)
            .unwrap();
        assert_eq!(signature, "v1,IMecepBCiNBAXUh77RK/aOoAjdmoBcui/AuLkDXQISg=");
    }
}
