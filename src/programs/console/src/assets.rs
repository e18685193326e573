//! The static files of the console. `scripts/console build` creates them from the sources in `web/`.

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// The OpenAPI description of the HTTP API.
pub const OPENAPI: &[u8] = include_bytes!("../web/dist/openapi.json");

/// The path, media type and contents of each file.
const ASSETS: [(&str, &str, &[u8]); 5] = [
    (
        "/",
        "text/html; charset=utf-8",
        include_bytes!("../web/dist/index.html"),
    ),
    (
        "/console.js",
        "text/javascript; charset=utf-8",
        include_bytes!("../web/dist/console.js.gz"),
    ),
    (
        "/console.css",
        "text/css; charset=utf-8",
        include_bytes!("../web/dist/console.css.gz"),
    ),
    (
        "/icon.svg",
        "image/svg+xml",
        include_bytes!("../web/dist/icon.svg"),
    ),
    ("/api/v1/openapi.json", "application/json", OPENAPI),
];

/// Returns the paths of the static files. They contain no data of the cluster, and need no credentials.
pub fn asset_paths() -> Vec<&'static str> {
    ASSETS.iter().map(|(path, ..)| *path).collect()
}

/// Returns the file at `path`, or `None` if there is none. All browsers accept gzip, so compressed files are sent as
/// they are.
pub fn serve(path: &str, request: &HeaderMap) -> Option<Response> {
    let (_, media_type, contents) = *ASSETS.iter().find(|(known, ..)| *known == path)?;
    let tag = format!("\"{:016x}\"", xxhash_rust::xxh3::xxh3_64(contents));
    let is_cached = request
        .get(header::IF_NONE_MATCH)
        .is_some_and(|known| *known == tag);
    let caching = [
        (header::ETAG, tag),
        (header::CACHE_CONTROL, "no-cache".to_owned()),
    ];
    if is_cached {
        return Some((StatusCode::NOT_MODIFIED, caching).into_response());
    }
    let mut response = (caching, [(header::CONTENT_TYPE, media_type)], contents).into_response();
    if contents.starts_with(&GZIP_MAGIC) {
        response
            .headers_mut()
            .insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    Some(response)
}
