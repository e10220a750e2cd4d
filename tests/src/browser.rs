//! Headless Chromium, driven with the DevTools protocol over a pipe. It resolves no host name, so it reaches only
//! the loopback address that a test gives it.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};

use crate::janitor::{Duty, Janitor};

/// The program, which tests name to [`crate::can_mount`].
pub const CHROMIUM: &str = "chromium";
/// Generous, since the browser starts slowly on a busy machine.
const ANSWER_LIMIT: Duration = Duration::from_secs(90);
const FLAGS: [&str; 9] = [
    "--headless",
    "--remote-debugging-pipe",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
];

/// A function that scrolls to an element and clicks it, if the mouse could reach it. It does so in one step, because
/// the page may be redrawn between two commands.
const CLICK: &str = "(element) => {
    element.scrollIntoView({ block: 'center', inline: 'center' });
    const { x, y, width, height } = element.getBoundingClientRect();
    if (element.disabled || !element.contains(document.elementFromPoint(x + width / 2, y + height / 2))) return false;
    element.click();
    return true;
}";

/// A browser with one tab.
#[derive(Debug)]
pub struct Browser {
    child: Child,
    janitor: Janitor,
    duty: Duty,
    commands: ChildStdin,
    messages: Receiver<Value>,
    last_id: u64,
    session: Value,
    problems: Vec<String>,
}

impl Browser {
    /// Starts the browser with its profile and its log in `folder`.
    ///
    /// # Errors
    /// When it does not start.
    pub fn start(folder: &Path, janitor: &Janitor) -> Result<Self> {
        let mut child = Command::new("sh")
            // The protocol uses descriptors 3 and 4.
            .args(["-c", r#"exec "$0" "$@" 3<&0 4>&1 </dev/null >&2"#, CHROMIUM])
            .args(FLAGS)
            // Chromium refuses to run as root with its sandbox.
            .args(rustix::process::geteuid().is_root().then_some("--no-sandbox"))
            .arg(format!("--user-data-dir={}", folder.join("browser").display()))
            .arg("about:blank")
            .envs([("HOME", folder), ("TMPDIR", folder)])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(std::fs::File::create(folder.join("browser.log"))?)
            .process_group(0)
            .spawn()?;
        let duty = janitor.promise(&format!("kill -9 -{}", child.id()))?;
        let (commands, output) = child.stdin.take().zip(child.stdout.take()).context("both were piped")?;
        let (sender, messages) = channel();
        std::thread::spawn(move || {
            let messages = BufReader::new(output).split(0).map_while(|bytes| serde_json::from_slice(&bytes.ok()?).ok());
            messages.map_while(|message| sender.send(message).ok()).count()
        });
        let (janitor, session, problems) = (janitor.clone(), Value::Null, Vec::new());
        let mut browser = Self { child, janitor, duty, commands, messages, last_id: 0, session, problems };
        let tab = browser.call("Target.createTarget", json!({ "url": "about:blank" }))?["targetId"].take();
        let attach = json!({ "targetId": tab, "flatten": true });
        browser.session = browser.call("Target.attachToTarget", attach)?["sessionId"].take();
        browser.call("Runtime.enable", json!({}))?;
        browser.call("Log.enable", json!({}))?;
        Ok(browser)
    }

    /// Sends a command of the DevTools protocol and returns its result.
    ///
    /// # Errors
    /// When the browser refuses it or does not answer.
    pub fn call(&mut self, method: &str, parameters: Value) -> Result<Value> {
        self.last_id += 1;
        let mut command = json!({ "id": self.last_id, "method": method, "params": parameters });
        if !self.session.is_null() {
            command["sessionId"] = self.session.clone();
        }
        self.commands.write_all(format!("{command}\0").as_bytes())?;
        loop {
            let mut message =
                self.messages.recv_timeout(ANSWER_LIMIT).with_context(|| format!("no answer to {method}"))?;
            if message["id"] == self.last_id {
                ensure!(message["error"].is_null(), "{method}: {}", message["error"]);
                return Ok(message["result"].take());
            }
            if message["method"] == "Runtime.exceptionThrown" || message["params"]["entry"]["source"] == "security" {
                self.problems.push(message["params"].to_string());
            }
        }
    }

    /// Opens an address. The page may still be loading when this returns.
    ///
    /// # Errors
    /// As [`Browser::call`].
    pub fn open(&mut self, url: &str) -> Result<()> {
        self.call("Page.navigate", json!({ "url": url })).map(drop)
    }

    /// The value of a JavaScript expression in the page.
    ///
    /// # Errors
    /// When it throws.
    pub fn evaluate(&mut self, expression: &str) -> Result<Value> {
        let parameters = json!({ "expression": expression, "returnByValue": true, "awaitPromise": true });
        let mut answer = self.call("Runtime.evaluate", parameters)?;
        if let Some(thrown) = answer.get("exceptionDetails") {
            bail!("{expression}: {}", thrown["exception"]["description"]);
        }
        Ok(answer["result"]["value"].take())
    }

    /// The visible text of the first element that matches a CSS selector.
    ///
    /// # Errors
    /// When there is none.
    pub fn text(&mut self, selector: &str) -> Result<String> {
        let text = self.evaluate(&format!("document.querySelector({})?.innerText", json!(selector)))?;
        text.as_str().map(str::to_owned).with_context(|| format!("the page has no {selector}"))
    }

    /// Presses and releases a key, such as `a`, `Tab`, `Enter` or `ArrowRight`.
    ///
    /// # Errors
    /// As [`Browser::call`].
    pub fn press(&mut self, key: &str) -> Result<()> {
        let (code, text) = match key {
            "Tab" => (9, ""),
            "Enter" => (13, "\r"),
            _ => (0, if key.chars().count() == 1 { key } else { "" }),
        };
        for kind in ["keyDown", "keyUp"] {
            let event = json!({ "type": kind, "key": key, "text": text, "windowsVirtualKeyCode": code });
            self.call("Input.dispatchKeyEvent", event)?;
        }
        Ok(())
    }

    /// Clicks the first element that matches a CSS selector.
    ///
    /// # Errors
    /// When there is none, or it is disabled or covered.
    pub fn click(&mut self, selector: &str) -> Result<()> {
        let is_clicked = self.evaluate(&format!("({CLICK})(document.querySelector({}))", json!(selector)))?;
        ensure!(is_clicked == true, "{selector} cannot be clicked");
        Ok(())
    }

    /// Replaces the text of the first input that matches a CSS selector, as a user who pastes would.
    ///
    /// # Errors
    /// When there is none.
    pub fn fill(&mut self, selector: &str, text: &str) -> Result<()> {
        self.evaluate(&format!(
            "(input => (input.focus(), input.select()))(document.querySelector({}))",
            json!(selector)
        ))?;
        self.call("Input.insertText", json!({ "text": text })).map(drop)
    }

    /// The uncaught exceptions and the violations of the page's security policy so far.
    pub fn problems(&self) -> &[String] {
        &self.problems
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        let _ = self.child.wait();
        let _ = self.janitor.forget(self.duty);
    }
}
