//! Routes admin HTTP requests and builds the responses.

use std::net::IpAddr;

use dynamomini_doctor::StopVerdict;
use hyper::header::HeaderValue;
use hyper::http::uri::Authority;
use hyper::{HeaderMap, Method, Response, StatusCode, header};
use serde_json::{Value, json};

use crate::Observer;
use crate::admin::report::{health, report, stop_verdict};
use crate::admin::state::AdminState;
use crate::admin::{overview, render};

const INDEX: &str = "\
/              a web page with a cluster overview (in a browser)
/cluster       the data for that page, as JSON
/health        cluster health findings, as JSON (same as: dynamomini doctor)
/metrics       metrics in the Prometheus text format
/health/live   200 while the process is running
/health/ready  200 if the node is ready, or 503 with the reasons
/health/ready/NAMESPACE
               the same, but 200 only if the node can serve all requests of that namespace
/health/safe-to-stop
               200 if this node can restart with all keys available, 503 if not yet, or 409 if it never would
/status        this node's status, as JSON
/log           the current log filters (to change them: dynamomini log-level)
";
const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const JSON: HeaderValue = HeaderValue::from_static("application/json");
const PROMETHEUS: HeaderValue = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");

const HTML: HeaderValue = HeaderValue::from_static("text/html; charset=utf-8");
const CSS: HeaderValue = HeaderValue::from_static("text/css; charset=utf-8");
const SCRIPT: HeaderValue = HeaderValue::from_static("text/javascript; charset=utf-8");

/// The Content Security Policy of the web page. It allows only the page's own files, which blocks injected content.
const POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; base-uri 'none'; \
     form-action 'none'; frame-ancestors 'none'",
);

/// Returns whether the client explicitly accepts HTML. A client that accepts anything, like curl, gets plain text.
pub(crate) fn accepts_html(headers: &HeaderMap) -> bool {
    let accepted = headers.get(header::ACCEPT).and_then(|accepted| accepted.to_str().ok());
    accepted.is_some_and(|accepted| accepted.contains("text/html"))
}

/// Returns whether a request is addressed to a name that someone else may control. A web page can point its own name at
/// this listener (DNS rebinding), but the browser still sends that name. Browsers never omit the header.
pub(crate) fn has_foreign_host(headers: &HeaderMap, host_name: Option<&str>) -> bool {
    let Some(header) = headers.get(header::HOST) else { return false };
    let Ok(authority) = Authority::try_from(header.as_bytes()) else { return true };
    let host = authority.host();
    let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    // RFC 6761 reserves `localhost` and the names below it for the loopback address.
    let is_localhost = host.rsplit('.').next().is_some_and(|domain| domain.eq_ignore_ascii_case("localhost"));
    let is_own =
        host_name.is_some_and(|name| name.trim_end_matches('.').eq_ignore_ascii_case(host.trim_end_matches('.')));
    !is_address && !is_localhost && !is_own
}

/// Handles a request for a foreign host. Load balancers send names of their own, so probes still get their status code.
pub(crate) async fn handle_foreign(method: &Method, path: &str, state: &AdminState) -> Response<String> {
    if matches!(path, "/health/live" | "/health/ready") || path.starts_with("/health/ready/") {
        return response(handle(method, path, false, state).await.status(), TEXT, String::new());
    }
    let text = "the Host header must be an IP address, localhost, or the host name in advertise.quic\n";
    response(StatusCode::FORBIDDEN, TEXT, text.to_owned())
}

/// Handles one request.
pub(crate) async fn handle(method: &Method, path: &str, accepts_html: bool, state: &AdminState) -> Response<String> {
    if method != Method::GET && method != Method::HEAD {
        let text = "only GET and HEAD are supported; use the dynamomini command to make changes\n";
        let mut rejection = response(StatusCode::METHOD_NOT_ALLOWED, TEXT, text.to_owned());
        rejection.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET, HEAD"));
        return rejection;
    }
    if let Some(name) = path.strip_prefix("/health/ready/") {
        let Some(node) = state.node() else { return ready(&state.startup_status()) };
        return match name.parse().ok().and_then(|namespace| node.namespace_not_ready_reasons(&namespace)) {
            Some(reasons) => ready(&reasons),
            None => response(StatusCode::NOT_FOUND, TEXT, format!("there is no namespace {name:?}\n")),
        };
    }
    match (path, state.node()) {
        ("/", _) if accepts_html => page(HTML, include_str!("page/page.html")),
        ("/", _) => response(StatusCode::OK, TEXT, INDEX.to_owned()),
        ("/page.css", _) => page(CSS, include_str!("page/page.css")),
        ("/page.js", _) => page(SCRIPT, include_str!("page/page.js")),
        ("/charts.js", _) => page(SCRIPT, include_str!("page/charts.js")),
        ("/dom.js", _) => page(SCRIPT, include_str!("page/dom.js")),
        ("/format.js", _) => page(SCRIPT, include_str!("page/format.js")),
        ("/tables.js", _) => page(SCRIPT, include_str!("page/tables.js")),
        ("/health/live", _) => json_response(StatusCode::OK, &json!({"live": true})),
        ("/health/ready", node) => ready(&node.map_or_else(|| state.startup_status(), Observer::not_ready_reasons)),
        ("/cluster" | "/health" | "/health/safe-to-stop" | "/metrics" | "/status" | "/log", None) => {
            response(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{}\n", state.startup_status().join(": ")))
        }
        ("/metrics", Some(node)) => response(StatusCode::OK, PROMETHEUS, render::text(&node.metrics().await)),
        ("/cluster", Some(node)) => match node.overview().await {
            Ok(cluster) => json_response(StatusCode::OK, &overview::object(&cluster)),
            Err(reason) => response(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{reason}\n")),
        },
        ("/health", Some(node)) => json_response(StatusCode::OK, &health(&node.examination().await.diagnosis)),
        ("/health/safe-to-stop", Some(node)) => {
            let verdict = node.stop_verdict().await;
            let status = match verdict {
                StopVerdict::Safe => StatusCode::OK,
                StopVerdict::NotYet(_) => StatusCode::SERVICE_UNAVAILABLE,
                StopVerdict::Never(_) => StatusCode::CONFLICT,
            };
            json_response(status, &stop_verdict(&verdict))
        }
        ("/status", Some(node)) => json_response(StatusCode::OK, &report(&node.status().await)),
        ("/log", Some(node)) => match node.log_filters() {
            Ok(filters) => response(StatusCode::OK, TEXT, format!("{filters}\n")),
            Err(reason) => response(StatusCode::NOT_FOUND, TEXT, format!("{reason}\n")),
        },
        _ => {
            response(StatusCode::NOT_FOUND, TEXT, format!("{path:?} was not found; the available paths are:\n{INDEX}"))
        }
    }
}

fn ready(reasons: &[String]) -> Response<String> {
    let status = if reasons.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    json_response(status, &json!({"ready": reasons.is_empty(), "reasons": reasons}))
}

fn json_response(status: StatusCode, value: &Value) -> Response<String> {
    response(status, JSON, format!("{value}\n"))
}

/// Builds the response for one of the web page's files, with security headers.
fn page(content_type: HeaderValue, text: &str) -> Response<String> {
    let mut response = response(StatusCode::OK, content_type, text.to_owned());
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
        (header::REFERRER_POLICY, HeaderValue::from_static("no-referrer")),
        // Make the browser revalidate its cached copy, because the files change when the program is upgraded.
        (header::CACHE_CONTROL, HeaderValue::from_static("no-cache")),
    ] {
        response.headers_mut().insert(name, value);
    }
    response
}

fn response(status: StatusCode, content_type: HeaderValue, body: String) -> Response<String> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn request(method: Method, path: &str) -> (u16, String) {
        request_with(&AdminState::default(), method, path).await
    }

    async fn request_with(state: &AdminState, method: Method, path: &str) -> (u16, String) {
        let reply = handle(&method, path, false, state).await;
        (reply.status().as_u16(), reply.into_body())
    }

    #[tokio::test]
    async fn startup_reports_what_it_waits_for() {
        let state = AdminState::default();
        state.set_waiting_for(Some("Redis is loading its data".to_owned()));
        for path in ["/health/ready", "/status"] {
            let (status, text) = request_with(&state, Method::GET, path).await;
            assert!(status == 503 && text.contains("starting") && text.contains("loading its data"), "{text}");
        }
        state.set_waiting_for(None);
        assert!(!request_with(&state, Method::GET, "/status").await.1.contains("Redis"));
    }

    #[tokio::test]
    async fn starting_node_is_live_but_not_ready() {
        assert_eq!(request(Method::GET, "/health/live").await, (200, "{\"live\":true}\n".to_owned()));
        let (status, text) = request(Method::GET, "/health/ready").await;
        assert!(status == 503 && text.contains("starting"), "{status} {text}");
        assert_eq!(request(Method::GET, "/metrics").await.0, 503);
        assert_eq!(request(Method::GET, "/status").await.0, 503);
    }

    #[tokio::test]
    async fn browser_gets_a_self_contained_page() {
        let accepts = |value: &'static str| HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_static(value))]);
        assert!(accepts_html(&accepts("text/html,application/xhtml+xml;q=0.9,*/*;q=0.8")));
        assert!(!accepts_html(&accepts("*/*")) && !accepts_html(&HeaderMap::new()));
        let state = AdminState::default();
        let mut files = vec!["/".to_owned()];
        let mut seen = std::collections::BTreeSet::new();
        while let Some(path) = files.pop() {
            let reply = handle(&Method::GET, &path, true, &state).await;
            assert_eq!(reply.status(), 200, "{path}");
            assert!(reply.headers()[header::CONTENT_SECURITY_POLICY].to_str().unwrap().contains("default-src 'none'"));
            let text = reply.into_body();
            assert!(!text.replace("http://www.w3.org/2000/svg", "").contains("://"), "{path} names another host");
            assert!(!text.contains("innerHTML") && !text.contains("style=") && !text.contains("onclick"), "{path}");
            let named = text.split('"').filter(|quoted| quoted.ends_with(".css") || quoted.ends_with(".js"));
            let paths = named.map(|file| format!("/{}", file.trim_start_matches("./")));
            files.extend(paths.filter(|path| seen.insert(path.clone())));
        }
        assert_eq!(seen.len(), 6, "{seen:?}");
    }

    #[tokio::test]
    async fn unknown_paths_and_methods_are_rejected() {
        let (status, text) = request(Method::GET, "/metricz").await;
        assert!(status == 404 && text.contains("/metrics"), "{status} {text}");
        assert_eq!(request(Method::GET, "/").await.0, 200);
        for method in [Method::POST, Method::PUT, Method::DELETE] {
            assert_eq!(request(method, "/log").await.0, 405);
        }
    }
}
