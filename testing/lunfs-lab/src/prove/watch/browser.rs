//! One tab of headless Chromium, driven by the DevTools protocol over a pair of pipes.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use xtask::{shell, tools};

use crate::prove::{TIMEOUT, wait_until};

const FLAGS: [&str; 10] = [
    "--headless",
    "--remote-debugging-pipe",
    "--disable-gpu",
    "--disable-quic",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-first-run",
    "--hide-scrollbars",
    // Scenarios run as root, for whom Chromium has no sandbox.
    "--no-sandbox",
];
/// Nothing but the loopback address can be reached.
const RESOLVER: &str = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1";
/// Chromium reads commands from descriptor 3 and writes to descriptor 4.
const REDIRECT: &str = r#"exec "$@" 3<&0 4>&1 0</dev/null 1>&2"#;

pub struct Browser {
    process: Child,
    messages: Receiver<Value>,
    calls: u64,
    session: Value,
    dir: PathBuf,
    /// Uncaught exceptions, and violations of the content security policy.
    pub errors: Vec<String>,
}

impl Browser {
    /// Starts Chromium with its files in `dir`.
    pub fn start(dir: &Path) -> Result<Browser> {
        fs::create_dir_all(dir)?;
        let (program, libraries) = tools::chromium()?;
        let mut command = shell::command("sh", ["-c", REDIRECT, "sh"]);
        command.arg(program).args(FLAGS).arg(RESOLVER);
        command.arg(format!("--user-data-dir={}", dir.display()));
        command.env("LD_LIBRARY_PATH", libraries).env("HOME", dir).process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(File::create(dir.join("log"))?);
        let mut process = command.spawn().context("cannot start Chromium")?;
        let replies = BufReader::new(process.stdout.take().context("stdout is piped")?);
        let (sender, messages) = channel();
        std::thread::spawn(move || {
            let parsed = replies.split(0).map_while(|it| serde_json::from_slice(&it.ok()?).ok());
            parsed.into_iter().try_for_each(|message| sender.send(message))
        });
        let (session, dir, errors) = (Value::Null, dir.into(), Vec::new());
        let mut browser = Browser { process, messages, calls: 0, session, dir, errors };
        let tab = browser.call("Target.createTarget", json!({ "url": "about:blank" }))?;
        let attach = json!({ "targetId": tab["targetId"], "flatten": true });
        browser.session = browser.call("Target.attachToTarget", attach)?["sessionId"].take();
        browser.call("Runtime.enable", json!({}))?;
        browser.call("Log.enable", json!({}))?;
        Ok(browser)
    }

    /// Calls a method of the protocol.
    pub fn call(&mut self, method: &str, params: Value) -> Result<Value> {
        self.calls += 1;
        let mut call = json!({ "id": self.calls, "method": method, "params": params });
        if !self.session.is_null() {
            call["sessionId"] = self.session.clone();
        }
        let commands = self.process.stdin.as_mut().context("stdin is piped")?;
        commands.write_all(format!("{call}\0").as_bytes())?;
        let end = Instant::now() + TIMEOUT;
        loop {
            let left = end.saturating_duration_since(Instant::now());
            let mut message = self.messages.recv_timeout(left).context(method.to_owned())?;
            if message["id"] == self.calls {
                ensure!(message["error"].is_null(), "{method}: {}", message["error"]);
                return Ok(message["result"].take());
            }
            let is_violation = message["params"]["entry"]["source"] == "security";
            if is_violation || message["method"] == "Runtime.exceptionThrown" {
                self.errors.push(message["params"].to_string());
            }
        }
    }

    /// Evaluates JavaScript in the page.
    pub fn evaluate(&mut self, script: &str) -> Result<Value> {
        let call = json!({ "expression": script, "returnByValue": true });
        let mut reply = self.call("Runtime.evaluate", call)?;
        if let Some(exception) = reply.get("exceptionDetails") {
            bail!("{script}: {exception}");
        }
        Ok(reply["result"]["value"].take())
    }

    /// Waits until a visible element matches `selector` and contains `text`.
    pub fn wait_for(&mut self, selector: &str, text: &str) -> Result<Duration> {
        let script = format!(
            "[...document.querySelectorAll({})].some((it) => it.checkVisibility() && \
             it.innerText.includes({}))",
            json!(selector),
            json!(text)
        );
        let waited = wait_until(&format!("{text:?} in {selector}"), || {
            std::thread::sleep(Duration::from_millis(20));
            ensure!(self.errors.is_empty(), "the page has failed: {:?}", self.errors);
            Ok(self.evaluate(&script)? == true)
        });
        waited.or_else(|error| bail!("{error:#}: {}", self.evaluate("document.body.innerText")?))
    }

    /// Sets the width of the window in pixels, and `light` or `dark`.
    pub fn set_window(&mut self, width: u32, scheme: &str) -> Result<()> {
        let size =
            json!({ "width": width, "height": 700, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", size)?;
        let features = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        self.call("Emulation.setEmulatedMedia", features).map(drop)
    }

    /// Saves the whole page as a PNG file.
    pub fn screenshot(&mut self, path: &Path) -> Result<()> {
        let options = json!({ "captureBeyondViewport": true });
        let (shot, encoded) =
            (self.call("Page.captureScreenshot", options)?, self.dir.join("shot"));
        fs::write(&encoded, shot["data"].as_str().context("no picture")?)?;
        shell::run_quietly(
            shell::command("base64", ["-d"]).arg(encoded).stdout(File::create(path)?),
        )
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.process), Signal::KILL);
        drop(self.process.wait());
    }
}
