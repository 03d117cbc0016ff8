//! Routes admin HTTP requests and builds the responses.

use hyper::header::HeaderValue;
use hyper::{HeaderMap, Method, Response, StatusCode, header};
use serde_json::{Value, json};

use crate::node::Observer;
use crate::node::admin::desk::Desk;
use crate::node::admin::report::{findings, report};
use crate::node::admin::{overview, render};

const INDEX: &str = "\
/              with a browser: a page about the cluster
/cluster       what that page shows, as JSON
/health        what is wrong with the cluster (also: dynamomini doctor)
/metrics       everything counted and timed, for Prometheus
/health/live   200 while the process answers
/health/ready  200 when the node can do its part, 503 with the reasons when not
/status        how the node is, as JSON
/log           the log filters in force (changed by: dynamomini log-level)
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
pub(crate) fn shows_pages(headers: &HeaderMap) -> bool {
    let accepted = headers.get(header::ACCEPT).and_then(|accepted| accepted.to_str().ok());
    accepted.is_some_and(|accepted| accepted.contains("text/html"))
}

/// Handles one request. `shows_pages` is whether the client accepts HTML.
pub(crate) async fn answer(method: &Method, path: &str, shows_pages: bool, desk: &Desk) -> Response<String> {
    if method != Method::GET && method != Method::HEAD {
        let text = "only GET is answered here; nodes are changed by the dynamomini program\n";
        let mut refused = response(StatusCode::METHOD_NOT_ALLOWED, TEXT, text.to_owned());
        refused.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET, HEAD"));
        return refused;
    }
    match (path, desk.node()) {
        ("/", _) if shows_pages => page(HTML, include_str!("page/page.html")),
        ("/", _) => response(StatusCode::OK, TEXT, INDEX.to_owned()),
        ("/page.css", _) => page(CSS, include_str!("page/page.css")),
        ("/page.js", _) => page(SCRIPT, include_str!("page/page.js")),
        ("/health/live", _) => document(StatusCode::OK, &json!({"live": true})),
        ("/health/ready", node) => ready(&node.map_or_else(|| desk.start(), Observer::obstacles)),
        ("/cluster" | "/health" | "/metrics" | "/status" | "/log", None) => {
            response(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{}\n", desk.start().join(": ")))
        }
        ("/metrics", Some(node)) => response(StatusCode::OK, PROMETHEUS, render::text(&node.metrics().await)),
        ("/cluster", Some(node)) => match node.overview().await {
            Ok(seen) => document(StatusCode::OK, &overview::object(&seen)),
            Err(why) => response(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{why}\n")),
        },
        ("/health", Some(node)) => {
            let found = &node.examination().await.findings;
            document(StatusCode::OK, &json!({"healthy": found.is_empty(), "findings": findings(found)}))
        }
        ("/status", Some(node)) => document(StatusCode::OK, &report(&node.status().await)),
        ("/log", Some(node)) => match node.log_filters() {
            Ok(filters) => response(StatusCode::OK, TEXT, format!("{filters}\n")),
            Err(why) => response(StatusCode::NOT_FOUND, TEXT, format!("{why}\n")),
        },
        _ => response(StatusCode::NOT_FOUND, TEXT, format!("there is no {path:?}; there are\n{INDEX}")),
    }
}

fn ready(reasons: &[String]) -> Response<String> {
    let status = if reasons.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    document(status, &json!({"ready": reasons.is_empty(), "reasons": reasons}))
}

fn document(status: StatusCode, value: &Value) -> Response<String> {
    response(status, JSON, format!("{value}\n"))
}

/// Builds the response for one of the web page's files, with security headers.
fn page(kind: HeaderValue, text: &str) -> Response<String> {
    let mut response = response(StatusCode::OK, kind, text.to_owned());
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
        (header::REFERRER_POLICY, HeaderValue::from_static("no-referrer")),
        // The files change when the program is upgraded.
        (header::CACHE_CONTROL, HeaderValue::from_static("no-cache")),
    ] {
        response.headers_mut().insert(name, value);
    }
    response
}

fn response(status: StatusCode, kind: HeaderValue, body: String) -> Response<String> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn ask(method: Method, path: &str) -> (u16, String) {
        ask_at(&Desk::default(), method, path).await
    }

    async fn ask_at(desk: &Desk, method: Method, path: &str) -> (u16, String) {
        let answer = answer(&method, path, false, desk).await;
        (answer.status().as_u16(), answer.into_body())
    }

    #[tokio::test]
    async fn a_start_says_what_it_waits_for() {
        let desk = Desk::default();
        desk.waits_for(Some("Redis loads its data".to_owned()));
        for path in ["/health/ready", "/status"] {
            let (status, text) = ask_at(&desk, Method::GET, path).await;
            assert!(status == 503 && text.contains("starting") && text.contains("loads its data"), "{text}");
        }
        desk.waits_for(None);
        assert!(!ask_at(&desk, Method::GET, "/status").await.1.contains("Redis"));
    }

    #[tokio::test]
    async fn a_node_that_is_being_started_lives_and_is_not_ready() {
        assert_eq!(ask(Method::GET, "/health/live").await, (200, "{\"live\":true}\n".to_owned()));
        let (status, text) = ask(Method::GET, "/health/ready").await;
        assert!(status == 503 && text.contains("starting"), "{status} {text}");
        assert_eq!(ask(Method::GET, "/metrics").await.0, 503);
        assert_eq!(ask(Method::GET, "/status").await.0, 503);
    }

    #[tokio::test]
    async fn a_browser_gets_a_page_that_loads_nothing_from_elsewhere_and_curl_the_list_of_paths() {
        let accepts = |what: &'static str| HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_static(what))]);
        assert!(shows_pages(&accepts("text/html,application/xhtml+xml;q=0.9,*/*;q=0.8")));
        assert!(!shows_pages(&accepts("*/*")) && !shows_pages(&HeaderMap::new()));
        let desk = Desk::default();
        let mut files = vec!["/".to_owned()];
        let mut seen = 0;
        while let Some(path) = files.pop() {
            let answer = answer(&Method::GET, &path, true, &desk).await;
            assert_eq!(answer.status(), 200, "{path}");
            assert!(answer.headers()[header::CONTENT_SECURITY_POLICY].to_str().unwrap().contains("default-src 'none'"));
            let text = answer.into_body();
            assert!(!text.replace("http://www.w3.org/2000/svg", "").contains("://"), "{path} names another host");
            assert!(!text.contains("innerHTML") && !text.contains("style=") && !text.contains("onclick"), "{path}");
            let named = ["page.css", "page.js"].into_iter().filter(|file| path == "/" && text.contains(file));
            files.extend(named.map(|file| format!("/{file}")));
            seen += 1;
        }
        assert_eq!(seen, 3);
    }

    #[tokio::test]
    async fn whoever_is_lost_is_told_what_there_is_and_nothing_can_be_changed() {
        let (status, text) = ask(Method::GET, "/metricz").await;
        assert!(status == 404 && text.contains("/metrics"), "{status} {text}");
        assert_eq!(ask(Method::GET, "/").await.0, 200);
        for method in [Method::POST, Method::PUT, Method::DELETE] {
            assert_eq!(ask(method, "/log").await.0, 405);
        }
    }
}
