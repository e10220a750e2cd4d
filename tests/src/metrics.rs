//! Reads the telemetry endpoint of a server or mount.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};

/// Fetches a page such as `/metrics`. Returns the response with its headers.
///
/// # Errors
/// When there is no response within 10 s.
pub fn get(address: &str, path: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(crate::bound::limit(Duration::from_secs(10))))?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

/// The value of a metric, given with its labels as they are printed.
///
/// # Errors
/// When the metric is missing.
pub fn value(metrics: &str, name: &str) -> Result<f64> {
    let line = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.and_then(|value| value.trim().parse().ok()).with_context(|| format!("no {name} in\n{metrics}"))
}

/// The telemetry address in the configuration of a server in a cluster's folder.
///
/// # Errors
/// When it has none.
pub fn address(folder: &Path, name: &str) -> Result<String> {
    let text = std::fs::read_to_string(folder.join("cluster").join(name).join("config.toml"))?;
    let table: toml::Table = text.parse().context("a server's configuration")?;
    let address = table.get("telemetry-address").and_then(toml::Value::as_str);
    Ok(address.context("written by init")?.to_owned())
}
