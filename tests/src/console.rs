//! `holdfast admin console` with a browser for its page, and plain HTTP requests to a console.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::browser::Browser;
use crate::command::{holdfast, quote, shell};
use crate::process::{Process, field};
use crate::{Cluster, until};

const LIMIT: Duration = Duration::from_secs(60);

/// A console and a browser. The methods that return nothing panic if they fail.
#[derive(Debug)]
pub struct Console {
    pub browser: Browser,
    /// The console.
    pub process: Process,
    /// The address that it printed.
    pub url: String,
}

impl Console {
    /// Starts a console with the administrator's certificate and further arguments.
    ///
    /// # Errors
    /// When it or the browser does not start.
    pub fn start(cluster: &Cluster, words: &[&str]) -> Result<Self> {
        let (process, url) = serve(cluster, &cluster.file(), &[&["--listen", "0"], words].concat())?;
        Ok(Self { browser: Browser::start(cluster.folder(), cluster.janitor())?, process, url })
    }

    /// Replaces the console by one on the same port, with another cluster file and arguments. The page stays open.
    pub fn replace(&mut self, cluster: &Cluster, file: &Path, words: &[&str]) {
        assert!(self.process.terminate(LIMIT).expect("it ends").success());
        let (address, _) = split(&self.url).expect("an address");
        (self.process, self.url) = serve(cluster, file, &[&["--listen", address], words].concat()).expect("started");
    }

    /// Starts the console again after it has ended. The page stays at the old address.
    pub fn restart(&mut self) {
        self.url = start(&mut self.process).expect("started");
    }

    /// Checks that the page and its dialog fit a wide and a narrow window. If `HOLDFAST_TEST_SCREENSHOTS` names a
    /// directory, it gets a picture of each.
    #[track_caller]
    pub fn inspect(&mut self, name: &str) {
        for (width, height) in [(1280, 1100), (360, 1900)] {
            let window = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
            self.browser.call("Emulation.setDeviceMetricsOverride", window).expect("resized");
            self.holds(
                "[...document.querySelectorAll('#page, dialog, #panel-backups .scroller')].every((one) => one.scrollWidth <= one.clientWidth)",
            );
            if let Some(directory) = std::env::var_os("HOLDFAST_TEST_SCREENSHOTS") {
                let picture = self.browser.call("Page.captureScreenshot", json!({})).expect("taken");
                let path = Path::new(&directory).join(format!("{name}-{width}"));
                std::fs::write(&path, picture["data"].as_str().expect("Base64")).expect("written");
                shell(&format!("base64 -d {0} > {0}.png && rm {0}", quote(&path)), LIMIT).expect("decoded");
            }
        }
        self.browser.call("Emulation.clearDeviceMetricsOverride", json!({})).expect("resized");
    }

    /// Opens a view.
    pub fn open(&mut self, view: &str) {
        self.browser.open(&format!("{}#{view}", self.url)).expect("opened");
    }

    /// Waits until an element shows all these texts.
    #[track_caller]
    pub fn shows(&mut self, selector: &str, wanted: &[&str]) {
        let seen = until(&format!("{wanted:?} in {selector}"), LIMIT, || {
            let text = self.browser.text(selector)?;
            ensure!(wanted.iter().all(|wanted| text.contains(wanted)), "it shows {text:?}");
            Ok(())
        });
        seen.with_context(|| format!("{:?}", self.browser.problems())).expect("shown");
    }

    /// Waits until a JavaScript expression is true.
    #[track_caller]
    pub fn holds(&mut self, expression: &str) {
        let seen =
            until(expression, LIMIT, || (self.browser.evaluate(expression)? == true).then_some(()).context("false"));
        seen.with_context(|| format!("{:?} {:?}", self.browser.text("body"), self.browser.problems())).expect("true");
    }

    /// Waits until an element can be clicked, and clicks it.
    #[track_caller]
    pub fn click(&mut self, selector: &str) {
        let clicked = until(&format!("a click on {selector}"), LIMIT, || self.browser.click(selector));
        clicked
            .with_context(|| format!("{:?} {:?}", self.browser.text("body"), self.browser.problems()))
            .expect("clicked");
    }

    /// Presses keys, one after the other.
    pub fn press(&mut self, keys: &[&str]) {
        keys.iter().for_each(|key| self.browser.press(key).expect("pressed"));
    }
}

fn serve(cluster: &Cluster, file: &Path, more: &[&str]) -> Result<(Process, String)> {
    let (program, file) = (holdfast()?.display().to_string(), file.display().to_string());
    let words = [&program, "admin", "--cluster", &file, "console"].map(str::to_owned);
    let mut process = Process::new("console", words.into(), &cluster.folder().join("console.log"), cluster.janitor());
    process.add_words(more);
    let url = start(&mut process)?;
    Ok((process, url))
}

/// Starts a console's process, and returns the address that it prints.
fn start(process: &mut Process) -> Result<String> {
    process.start()?;
    Ok(field(&process.wait_ready(LIMIT)?, "console").context("no console= in the ready line")?.to_owned())
}

/// The `HOST:PORT` and the path of a console's address.
///
/// # Errors
/// When it is no such address.
pub fn split(url: &str) -> Result<(&str, &str)> {
    let rest = url.strip_prefix("http://").context("no http://")?;
    Ok(rest.split_at(rest.find('/').context("no path")?))
}

/// Sends a request to the port of the console at `url`, and returns the reply with its headers.
///
/// # Errors
/// When it does not answer.
pub fn request(url: &str, method_and_path: &str, host: &str) -> Result<String> {
    let mut stream = TcpStream::connect(split(url)?.0)?;
    stream.set_read_timeout(Some(LIMIT))?;
    stream.write_all(format!("{method_and_path} HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes())?;
    let mut reply = String::new();
    stream.read_to_string(&mut reply)?;
    Ok(reply)
}

fn json(url: &str, method: &str, path: &str) -> Result<(u16, Value)> {
    let reply = request(url, &format!("{method} {}api/{path}", split(url)?.1), "localhost")?;
    let status = reply.split(' ').nth(1).context("a status")?.parse()?;
    let (_, body) = reply.split_once("\r\n\r\n").context("a body")?;
    Ok((status, serde_json::from_str(body).with_context(|| reply.clone())?))
}

/// The value at `api/PATH` below the console's address.
///
/// # Errors
/// When the reply is not JSON.
pub fn api(url: &str, path: &str) -> Result<Value> {
    Ok(json(url, "GET", path)?.1["value"].take())
}

/// Requests `ACTION?FIELDS` without the page, and returns the status and the reply.
///
/// # Errors
/// When the reply is not JSON.
pub fn post(url: &str, action: &str) -> Result<(u16, Value)> {
    json(url, "POST", &format!("actions/{action}"))
}
