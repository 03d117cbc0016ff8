//! A headless Chromium with one tab, driven through the DevTools protocol on a pipe.

use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::{Instant, sleep, timeout};

use crate::processes::report_skip;

/// The maximum time to wait for a response or a condition.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The interval at which conditions are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A browser. Dropping it kills its processes.
pub(crate) struct Browser {
    process: Child,
    requests: ChildStdin,
    messages: BufReader<ChildStdout>,
    last_id: u64,
    /// The session of the tab, once it is attached.
    session: Option<Value>,
    _profile: TempDir,
}

impl Browser {
    /// Starts a browser with an empty tab. If Chromium is not installed, reports the test as skipped and returns `None`.
    pub(crate) async fn start() -> Option<Self> {
        if Command::new("chromium").arg("--version").output().await.is_err() {
            report_skip("chromium is not installed");
            return None;
        }
        let profile = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        // Chromium reads requests from descriptor 3, and writes to descriptor 4.
        command.args(["-c", "exec chromium \"$@\" 3<&0 4>&1 </dev/null >/dev/null", "sh"]);
        command.args(["--remote-debugging-pipe", "--headless", "--disable-gpu", "--disable-quic", "--no-first-run"]);
        command.args(["--disable-background-networking", "--disable-component-update", "--disable-sync"]);
        command.args(["--no-proxy-server", "--no-startup-window"]);
        // Chromium refuses to run its sandbox as root.
        command.args(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
        command.arg(format!("--user-data-dir={}", profile.path().display())).env("TMPDIR", profile.path());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).process_group(0);

        let mut process = command.spawn().unwrap();
        let requests = process.stdin.take().unwrap();
        let messages = BufReader::new(process.stdout.take().unwrap());
        let mut browser = Self { process, requests, messages, last_id: 0, session: None, _profile: profile };
        let tab = browser.call("Target.createTarget", json!({"url": "about:blank"})).await;
        let attached =
            browser.call("Target.attachToTarget", json!({"targetId": tab["targetId"], "flatten": true})).await;
        browser.session = Some(attached["sessionId"].clone());
        browser.call("Runtime.enable", json!({})).await;
        browser.call("Page.enable", json!({})).await;
        Some(browser)
    }

    /// Calls a method of the protocol, and returns its result. Panics if the page has thrown an exception.
    pub(crate) async fn call(&mut self, method: &str, parameters: Value) -> Value {
        self.last_id += 1;
        let id = self.last_id;
        let mut request = json!({"id": id, "method": method, "params": parameters});
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }
        self.requests.write_all(format!("{request}\0").as_bytes()).await.unwrap();

        let mut response = self.receive(|message| message["id"] == id).await;
        assert!(response["error"].is_null(), "{request}: {response}");
        response["result"].take()
    }

    /// Skips messages until one is wanted.
    async fn receive(&mut self, is_wanted: impl Fn(&Value) -> bool) -> Value {
        loop {
            let mut bytes = Vec::new();
            let read = timeout(TIMEOUT, self.messages.read_until(0, &mut bytes)).await;
            read.expect("the browser does not respond").unwrap();
            assert_eq!(bytes.pop(), Some(0), "the browser has exited");
            let message: Value = serde_json::from_slice(&bytes).unwrap();
            assert_ne!(message["method"], "Runtime.exceptionThrown", "{message}");
            if is_wanted(&message) {
                return message;
            }
        }
    }

    /// Loads a page. `script` runs before the page's own scripts.
    pub(crate) async fn open(&mut self, url: &str, script: &str) {
        self.call("Page.addScriptToEvaluateOnNewDocument", json!({"source": script})).await;
        self.call("Page.navigate", json!({"url": url})).await;
        self.wait_until(&format!("location.href === {url:?} && document.readyState === 'complete'")).await;
    }

    /// Returns the value of a JavaScript expression.
    pub(crate) async fn evaluate(&mut self, expression: &str) -> Value {
        let mut outcome = self.call("Runtime.evaluate", json!({"expression": expression, "returnByValue": true})).await;
        assert!(outcome["exceptionDetails"].is_null(), "{expression}: {outcome}");
        outcome["result"]["value"].take()
    }

    /// Polls until a JavaScript expression is true. After [`TIMEOUT`], panics with the text of the page.
    pub(crate) async fn wait_until(&mut self, condition: &str) {
        let deadline = Instant::now() + TIMEOUT;
        while self.evaluate(condition).await != true {
            if Instant::now() >= deadline {
                let text = self.evaluate("document.body.innerText").await;
                panic!("timed out waiting until {condition}, on this page:\n{}", text.as_str().unwrap_or_default());
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Kill the helper processes too, which would otherwise write to the profile after its removal.
        let group = self.process.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        if let Some(Err(error)) = group.map(|group| rustix::process::kill_process_group(group, Signal::KILL)) {
            eprintln!("##### failed to stop the browser: {error} #####");
        }
    }
}
