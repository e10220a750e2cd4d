//! A client for the calls of the Docker Engine API that the plugin needs after an outage.
//!
//! It connects only to a socket on which the given engine itself listens, so it needs no setting and cannot reach
//! another engine.

use crate::engine::Engine;
use crate::volumes::Failure;
use bytes::Bytes;
use reqwest::redirect::Policy;
use reqwest::{Client, Method, StatusCode};
use serde::Deserialize;
use std::collections::{BTreeMap, HashSet};
use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

/// The timeout of an API call. It is longer than a container's start can wait for its volumes.
const CALL_TIMEOUT: Duration = Duration::from_secs(150);
/// The flags of a listening socket in `/proc/net/unix`. `procfs` omits them, and fails if any name is not UTF-8.
const LISTENING: &str = "00010000";

/// The parts of a container's description that are used here.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Container {
    pub id: String,
    pub name: String,
    pub state: State,
    pub host_config: HostConfig,
    pub mounts: Vec<Mount>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct State {
    pub running: bool,
    /// Why the last start failed.
    pub error: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct HostConfig {
    pub restart_policy: RestartPolicy,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct RestartPolicy {
    pub name: String,
}

/// Name and driver are empty unless it is a volume.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Mount {
    pub name: String,
    pub driver: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    id: String,
    mounts: Option<Vec<Mount>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Inspected {
    options: Option<BTreeMap<String, String>>,
    #[serde(default)]
    status: serde_json::Value,
}

/// The API socket of an engine.
pub(crate) struct EngineApi(PathBuf);

impl EngineApi {
    /// Finds the engine's socket. `None` if it listens only on TCP, or under a name that is set only in `daemon.json`.
    pub fn of(engine: Engine) -> Option<Self> {
        let process = PathBuf::from(format!("/proc/{}", engine.pid()));
        let read =
            |file: &str| std::fs::read(process.join(file)).map(|text| String::from_utf8_lossy(&text).into_owned());
        let descriptors = std::fs::read_dir(process.join("fd")).ok()?.flatten();
        let open = descriptors.filter_map(|entry| std::fs::read_link(entry.path()).ok()).collect();
        let table = read("net/unix").ok()?;
        let path = api_socket(&table, &open, &read("cmdline").ok()?)?;
        // Reach the socket through the engine's root directory, because a managed plugin has a different root. Avoid
        // `/var/run`: it is an absolute symbolic link, which would resolve in the plugin's root.
        let inside = |path: &str| process.join("root").join(path.trim_start_matches('/'));
        let without_link = path.strip_prefix("/var").filter(|rest| rest.starts_with("/run/")).map(inside);
        Some(Self(without_link.filter(|path| path.exists()).unwrap_or_else(|| inside(path))))
    }

    /// The containers that have a volume, whether they run or not.
    pub async fn containers_with(&self, volume: &str) -> Result<Vec<Container>, Failure> {
        let listed: Vec<Listed> = serde_json::from_slice(&self.call(Method::GET, "/containers/json?all=1").await?.1)?;
        let mut containers = Vec::new();
        for Listed { id, mounts } in listed {
            if mounts.iter().flatten().any(|mount| mount.name == volume) {
                let (status, body) = self.call(Method::GET, &format!("/containers/{id}/json")).await?;
                if status != StatusCode::NOT_FOUND {
                    containers.push(serde_json::from_slice(&body)?);
                }
            }
        }
        Ok(containers)
    }

    /// The options that a user gave `docker volume create` for this plugin. `None` if a container only referred to the
    /// name, or if the volume belongs to another driver.
    pub async fn volume_options(&self, name: &str) -> Result<Option<BTreeMap<String, String>>, Failure> {
        match self.call(Method::GET, &format!("/volumes/{name}")).await? {
            (StatusCode::OK, body) => {
                let Inspected { options, status } = serde_json::from_slice(&body)?;
                // The plugin does not know its driver name, so it recognizes its volumes by a status field.
                Ok(options.filter(|_| status.get("containers_here").is_some()))
            }
            (StatusCode::NOT_FOUND, _) => Ok(None),
            (_, body) => Err(String::from_utf8_lossy(&body).trim().into()),
        }
    }

    /// Starts a container. The inner error is the engine's refusal.
    pub async fn start(&self, id: &str) -> Result<Result<(), String>, Failure> {
        let (status, body) = self.call(Method::POST, &format!("/containers/{id}/start")).await?;
        let is_running = status.is_success() || status == StatusCode::NOT_MODIFIED;
        Ok(if is_running { Ok(()) } else { Err(String::from_utf8_lossy(&body).trim().to_owned()) })
    }

    async fn call(&self, method: Method, path: &str) -> Result<(StatusCode, Bytes), Failure> {
        let answered = async {
            // Without `tls_certs_only`, a host that has no certificate authorities could not build the client.
            let client = Client::builder().unix_socket(&*self.0).redirect(Policy::none()).tls_certs_only([]).build()?;
            let response = client.request(method, format!("http://docker{path}")).send().await?;
            reqwest::Result::Ok((response.status(), response.bytes().await?))
        };
        Ok(tokio::time::timeout(CALL_TIMEOUT, answered).await?.map_err(|error| root_cause(&error))?)
    }
}

/// The message of `reqwest` itself names only the URL.
fn root_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

/// Finds the API socket among a process's `open` listening sockets: the one that its command line names, or the one
/// called `docker.sock`.
fn api_socket<'a>(table: &'a str, open: &HashSet<PathBuf>, command_line: &str) -> Option<&'a str> {
    table.lines().find_map(|line| {
        let [_, _, _, flags, _, _, inode, path] = line.split_whitespace().collect::<Vec<_>>()[..] else { return None };
        let is_named = path.ends_with("/docker.sock") || command_line.contains(&format!("unix://{path}\0"));
        (flags == LISTENING && is_named && open.contains(&PathBuf::from(format!("socket:[{inode}]")))).then_some(path)
    })
}

#[cfg(test)]
pub(crate) mod fake;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_api_socket_of_the_engine_itself_is_chosen() {
        let table = "Num RefCount Protocol Flags Type St Inode Path
            0: 00000002 00000000 00010000 0001 01 10 /other/docker.sock
            0: 00000002 00000000 00010000 0001 01 11 /run/docker/metrics.sock
            0: 00000003 00000000 00000000 0001 03 12
            0: 00000002 00000000 00010000 0001 01 13 /srv/engine.sock
            0: 00000002 00000000 00010000 0001 01 14 /run/docker.sock";
        let open = |inodes: &[u32]| inodes.iter().map(|inode| format!("socket:[{inode}]").into()).collect();
        assert_eq!(api_socket(table, &open(&[11, 12, 14]), "dockerd\0-H\0fd://\0"), Some("/run/docker.sock"));
        let named = "dockerd\0--host=unix:///srv/engine.sock\0";
        assert_eq!(api_socket(table, &open(&[11, 13]), named), Some("/srv/engine.sock"));
        assert_eq!(api_socket(table, &open(&[11, 12]), named), None);
    }
}
