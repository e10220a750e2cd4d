//! A real Prometheus that scrapes a cluster's servers every second and evaluates the shipped alert rules.

use crate::cluster::{Cluster, free_address};
use crate::command::repository;
use crate::process::Process;
use crate::{metrics, until};
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// A running Prometheus. Its job is named `holdfast`.
#[derive(Debug)]
pub struct Prometheus {
    address: String,
    _process: Process,
}

impl Prometheus {
    /// Starts it, and waits until it has scraped every server.
    ///
    /// # Errors
    /// When it does not start, or a scrape fails.
    pub fn start(cluster: &mut Cluster) -> Result<Self> {
        let (folder, address) = (cluster.folder().to_path_buf(), free_address()?);
        let targets = cluster.servers().iter().map(|server| metrics::address(&folder, server.name()));
        let targets = targets.collect::<Result<Vec<_>>>()?;
        // JSON is YAML.
        let config = json!({
            "global": { "scrape_interval": "1s" },
            "rule_files": [repository().join("deploy/monitoring/alerts.yml")],
            "scrape_configs": [{ "job_name": "holdfast", "static_configs": [{ "targets": targets }] }],
        });
        std::fs::write(folder.join("prometheus.yml"), config.to_string())?;
        let command = vec![
            "prometheus".into(),
            format!("--config.file={}/prometheus.yml", folder.display()),
            format!("--storage.tsdb.path={}/prometheus", folder.display()),
            format!("--web.listen-address={address}"),
        ];
        let mut process = Process::new("prometheus", command, &folder.join("prometheus.log"), cluster.janitor());
        process.start()?;
        let prometheus = Self { address, _process: process };
        until("the first scrapes", Duration::from_secs(60), || {
            ensure!(prometheus.value("sum(up)")? == Some(targets.len() as f64), "{:?}", prometheus.query("up")?);
            Ok(())
        })?;
        Ok(prometheus)
    }

    /// The series that an expression gives now, each with `metric` and `value`.
    ///
    /// # Errors
    /// When Prometheus does not answer, or refuses the expression.
    pub fn query(&self, expression: &str) -> Result<Vec<Value>> {
        let encoded = expression.bytes().map(|byte| format!("%{byte:02x}")).collect::<Vec<_>>().concat();
        let mut stream = TcpStream::connect(&self.address)?;
        stream.set_read_timeout(Some(crate::bound::limit(Duration::from_secs(10))))?;
        // Version 1.0 gets no chunked answer.
        stream.write_all(format!("GET /api/v1/query?query={encoded} HTTP/1.0\r\n\r\n").as_bytes())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        let body: Value = serde_json::from_str(answer.split_once("\r\n\r\n").context("no body")?.1)?;
        body["data"]["result"].as_array().cloned().with_context(|| format!("{expression}: {body}"))
    }

    /// The value of an expression's first series, if it has one.
    ///
    /// # Errors
    /// As [`Prometheus::query`].
    pub fn value(&self, expression: &str) -> Result<Option<f64>> {
        Ok(self.query(expression)?.first().and_then(|series| series["value"][1].as_str()?.parse().ok()))
    }
}
