//! Serves the files of `web/`, which are embedded in the binary as they are written.

use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};

/// Allows only this server's own files and documents. Trusted Types make the browser reject any string as markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; trusted-types 'none'";

macro_rules! embed {
    ($($name:literal),+ $(,)?) => { &[$(($name, include_str!(concat!("web/", $name)))),+] };
}

/// The name and content of each file. `web/types.js` has only comments, for the type checker.
pub(super) const FILES: &[(&str, &str)] = embed![
    "actions.js",
    "api.js",
    "attempts.js",
    "charts.js",
    "connections.js",
    "console.css",
    "dom.js",
    "events.js",
    "format.js",
    "forward.js",
    "icon.svg",
    "index.html",
    "list.js",
    "main.js",
    "overview.js",
    "revisions.js",
    "route.js",
    "segments.js",
    "sessions.js",
    "status.css",
    "theme.css",
    "timeline.js",
    "tunnels.js",
    "usage.js",
    "users.js",
];

pub(super) async fn serve(uri: Uri) -> Response {
    let wanted = uri.path().rsplit('/').next().filter(|name| !name.is_empty()).unwrap_or("index.html");
    let Some((name, content)) = FILES.iter().find(|(name, _)| *name == wanted) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let kind = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, *content).into_response()
}
