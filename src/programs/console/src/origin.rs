//! Prevents other websites from using the API through the browser of an operator.
//!
//! A browser can reach a node on a loopback address, and sends its client certificate automatically. So any website
//! could try these attacks:
//!
//! | Attack | Defence |
//! | --- | --- |
//! | Send a request with a script or a form | `Origin` and `Sec-Fetch-Site` must name the console itself |
//! | The same, in a browser without these headers | changes need the type `application/json`, which forms can't send. Scripts need CORS for it, which the node never allows |
//! | Resolve its own host name to the node's address (DNS rebinding) | with TLS, the certificate doesn't match. Without TLS, `Host` must be an IP address or a known name |

use std::net::{Ipv4Addr, Ipv6Addr};

use axum::http::{HeaderMap, Method};

use kvorum_types::{Error, Result};

/// Checks a request for the API. `advertised` is the node's gRPC address.
pub fn check(method: &Method, headers: &HeaderMap, uses_tls: bool, advertised: &str) -> Result<()> {
    let header = |name: &str| {
        headers
            .get(name)
            .map(|value| value.to_str().unwrap_or_default())
    };

    // Reject DNS rebinding.
    let host = header("host").unwrap_or_default();
    if !uses_tls && !is_known_host(without_port(host), without_port(advertised)) {
        return Err(Error::denied(format!(
            "without TLS, the console can't be used under the name {host:?}. Nothing was done: use an IP address, \
             localhost, or the host of --advertise"
        )));
    }

    // Reject requests that the browser attributes to another website.
    let has_foreign_origin = header("origin").is_some_and(|origin| !is_origin_of(origin, host));
    let has_foreign_site =
        header("sec-fetch-site").is_some_and(|site| site != "same-origin" && site != "none");
    if has_foreign_origin || has_foreign_site {
        return Err(Error::denied(
            "the request comes from another website. Nothing was done. If you use a proxy, make it pass on the header \
             `Host`",
        ));
    }

    // Reject forms, in case the browser sends neither header.
    let media_type = header("content-type")
        .and_then(|value| value.split(';').next())
        .unwrap_or_default();
    if method != Method::GET && !media_type.trim().eq_ignore_ascii_case("application/json") {
        return Err(Error::invalid(format!(
            "the request has the content type {media_type:?}. Nothing was done: use application/json"
        )));
    }
    Ok(())
}

/// Whether `origin` is `host` after a scheme, such as `http://`.
fn is_origin_of(origin: &str, host: &str) -> bool {
    origin
        .split_once("://")
        .is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(host))
}

fn without_port(address: &str) -> &str {
    match address.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        _ => address,
    }
}

fn is_known_host(host: &str, advertised: &str) -> bool {
    let in_brackets = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    host.parse::<Ipv4Addr>().is_ok()
        || in_brackets.is_some_and(|host| host.parse::<Ipv6Addr>().is_ok())
        || host.eq_ignore_ascii_case("localhost")
        || host.eq_ignore_ascii_case(advertised)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_allowed(method: Method, uses_tls: bool, headers: &[(&'static str, &str)]) -> bool {
        let headers = headers
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        check(&method, &headers.collect(), uses_tls, "db1.example:7400").is_ok()
    }

    #[test]
    fn without_tls_only_known_host_names_are_allowed() {
        for host in [
            "127.0.0.1:7480",
            "10.0.0.1",
            "[::1]:7480",
            "[::1]",
            "LOCALHOST:1",
            "db1.example:7480",
        ] {
            assert!(is_allowed(Method::GET, false, &[("host", host)]), "{host}");
        }
        for host in [
            "",
            "evil.example:7480",
            "127.0.0.1.evil.example",
            "localhost.evil.example",
            "1.2.3.4:x",
        ] {
            assert!(!is_allowed(Method::GET, false, &[("host", host)]), "{host}");
            assert!(is_allowed(Method::GET, true, &[("host", host)]), "{host}");
        }
    }

    #[test]
    fn other_websites_are_rejected() {
        let host = ("host", "127.0.0.1:7480");
        let json = ("content-type", "application/json; charset=utf-8");
        for uses_tls in [false, true] {
            assert!(is_allowed(Method::POST, uses_tls, &[host, json]));
            assert!(is_allowed(
                Method::POST,
                uses_tls,
                &[host, json, ("origin", "http://127.0.0.1:7480")]
            ));
            assert!(!is_allowed(Method::POST, uses_tls, &[host]));
            assert!(!is_allowed(
                Method::POST,
                uses_tls,
                &[host, ("content-type", "text/plain; application/json")]
            ));
            for foreign in [
                ("origin", "http://127.0.0.1:8000"),
                ("origin", "null"),
                ("sec-fetch-site", "same-site"),
                ("sec-fetch-site", "cross-site"),
            ] {
                assert!(
                    !is_allowed(Method::GET, uses_tls, &[host, foreign]),
                    "{foreign:?}"
                );
            }
        }
    }
}
