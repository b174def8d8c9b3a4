//! Drives a headless Chromium through the Chrome DevTools Protocol, and records its requests and errors.
//!
//! With `--remote-debugging-pipe`, Chromium reads commands from descriptor 3 and writes to descriptor 4. Each message
//! is a JSON object followed by a NUL.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdin, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use serde_json::{Value, json};
use testbed_support::netns::Netns;
use testbed_support::outcome::{Context, Result};
use testbed_support::{ensure, exec};

use super::world::eventually;

/// Time allowed for a response or a condition. Chromium starts slowly on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Chromium's sandbox refuses to run as root. No name resolves, so that it contacts nothing but the nodes.
const ARGUMENTS: [&str; 9] = [
    "--headless",
    "--remote-debugging-pipe",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--no-first-run",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE 198.18.0.*",
];

/// A browser with one tab. Killed on drop.
#[derive(Debug)]
pub struct Browser {
    child: Child,
    commands: ChildStdin,
    messages: Receiver<Value>,
    last_id: u64,
    session: Option<Value>,
    /// The URL of every request of the page.
    pub requests: Vec<String>,
    /// Exceptions, and the errors and warnings of the JavaScript console, including policy violations.
    pub errors: Vec<String>,
    /// The console's reports of requests that failed or were rejected.
    pub failed_requests: Vec<String>,
}

impl Browser {
    pub fn require() -> Result {
        exec::require("chromium")
    }

    /// Starts Chromium in `namespace`, with its profile and log in `dir`.
    pub fn start(namespace: &Netns, dir: &Path) -> Result<Browser> {
        std::fs::create_dir_all(dir).context(dir.display())?;
        let mut command = namespace.command("sh");
        command.args(["-c", r#"exec chromium "$@" 3<&0 4>&1 </dev/null >&2"#, "sh"]).args(ARGUMENTS);
        command.arg(format!("--user-data-dir={}", dir.join("profile").display())).arg("about:blank");
        let log = std::fs::File::create(dir.join("stderr"))?;
        command.env("HOME", dir).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log);
        let mut child = command.spawn().context("start chromium")?;
        let (commands, output) = child.stdin.take().zip(child.stdout.take()).context("no pipes")?;
        let (sender, messages) = mpsc::channel();
        std::thread::spawn(move || {
            let mut parts = BufReader::new(output).split(0).map_while(|part| part.ok());
            parts.try_for_each(|part| sender.send(serde_json::from_slice::<Value>(&part).ok()?).ok())
        });
        let (requests, errors, failed_requests) = Default::default();
        let mut browser = Browser {
            child,
            commands,
            messages,
            last_id: 0,
            session: None,
            requests,
            errors,
            failed_requests,
        };
        let target = browser.call("Target.createTarget", json!({"url": "about:blank"}))?;
        let attach = json!({"targetId": target["targetId"], "flatten": true});
        browser.session = Some(browser.call("Target.attachToTarget", attach)?["sessionId"].take());
        for domain in ["Runtime", "Log", "Network"] {
            browser.call(&format!("{domain}.enable"), json!({}))?;
        }
        browser.resize(1280, 900)?;
        Ok(browser)
    }

    pub fn open(&mut self, url: &str) -> Result {
        let opened = self.call("Page.navigate", json!({"url": url}))?;
        ensure!(opened["errorText"].is_null(), "cannot open {url}: {opened}");
        Ok(())
    }

    /// Chromium has no option that adds a CA for one run.
    pub fn accept_any_certificate(&mut self) -> Result {
        self.call("Security.setIgnoreCertificateErrors", json!({"ignore": true})).map(drop)
    }

    pub fn resize(&mut self, width: u32, height: u32) -> Result {
        let metrics = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", metrics).map(drop)
    }

    /// Sets the preferred colour scheme: `light` or `dark`.
    pub fn prefer(&mut self, scheme: &str) -> Result {
        let features = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        self.call("Emulation.setEmulatedMedia", features).map(drop)
    }

    /// Evaluates a JavaScript expression, in which `one(selector)` and `all(selector)` find elements. Waits for a
    /// promise.
    pub fn evaluate(&mut self, expression: &str) -> Result<Value> {
        let wrapped = format!(
            "((one, all) => ({expression}))(s => document.querySelector(s), s => [...document.querySelectorAll(s)])"
        );
        let mut value = self.call(
            "Runtime.evaluate",
            json!({"expression": wrapped, "returnByValue": true, "awaitPromise": true}),
        )?;
        ensure!(value["exceptionDetails"].is_null(), "{expression}: {}", value["result"]["description"]);
        Ok(value["result"]["value"].take())
    }

    /// Waits until a JavaScript expression is true. The error includes the text of the page.
    pub fn wait_until(&mut self, condition: &str) -> Result {
        let waited = eventually(TIMEOUT, || {
            ensure!(self.evaluate(condition)? == true, "never true: {condition}");
            Ok(())
        });
        waited.map_err(|stop| {
            let page = self.evaluate("document.body.innerText.replace(/\\s+/g, ' ')").unwrap_or_default();
            format!("{stop}\nerrors: {:?}\npage: {page}", self.errors).into()
        })
    }

    /// Waits until an element is visible and contains `text`.
    pub fn wait_for_text(&mut self, selector: &str, text: &str) -> Result {
        let (selector, text) = (json!(selector), json!(text));
        self.wait_until(&format!(
            "all({selector}).some(e => e.checkVisibility() && e.innerText.includes({text}))"
        ))
    }

    pub fn click(&mut self, selector: &str) -> Result {
        self.evaluate(&format!("one({}).click()", json!(selector))).map(drop)
    }

    /// Replaces the content of an input field, as typing does.
    pub fn type_into(&mut self, selector: &str, text: &str) -> Result {
        self.evaluate(&format!("[one({0}).focus(), one({0}).select()]", json!(selector)))?;
        self.call("Input.insertText", json!({"text": text})).map(drop)
    }

    fn call(&mut self, method: &str, params: Value) -> Result<Value> {
        self.last_id += 1;
        let mut command = json!({"id": self.last_id, "method": method, "params": params});
        if let Some(session) = &self.session {
            command["sessionId"] = session.clone();
        }
        self.commands.write_all(format!("{command}\0").as_bytes()).context("write to chromium")?;
        loop {
            let mut message = self.messages.recv_timeout(TIMEOUT).context(format!("chromium, {method}"))?;
            if message["id"] == self.last_id {
                ensure!(message["error"].is_null(), "{method}: {}", message["error"]);
                return Ok(message["result"].take());
            }
            self.record(&message);
        }
    }

    fn record(&mut self, event: &Value) {
        let (params, entry) = (&event["params"], &event["params"]["entry"]);
        let is_problem = |level: &Value| level == "error" || level == "warning";
        match event["method"].as_str().unwrap_or_default() {
            "Network.requestWillBeSent" => {
                self.requests.extend(params["request"]["url"].as_str().map(Into::into))
            }
            "Runtime.exceptionThrown" => self.errors.push(params.to_string()),
            "Runtime.consoleAPICalled" if is_problem(&params["type"]) => self.errors.push(params.to_string()),
            "Log.entryAdded" if entry["source"] == "network" => self.failed_requests.push(entry.to_string()),
            "Log.entryAdded" if is_problem(&entry["level"]) => self.errors.push(entry.to_string()),
            _ => {}
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Both fail only if the process has already exited. Its helper processes end with the namespace.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
