//! Docker's volume plugin protocol: one path per call, JSON in both directions, and errors in `Err`.
//!
//! A refused call gets status 500, because Podman takes any answer with status 200 for a success. Both engines show
//! `Err`. A malformed request gets a status from 400 on.

use crate::error::CallError;
use crate::handlers::{Caller, Plugin};
use crate::volumes::Volumes;
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// The media type of requests and answers.
pub const MEDIA_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";

/// An HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The HTTP status.
    pub status: StatusCode,
    /// The JSON body.
    pub body: Value,
}

impl Answer {
    fn ok(body: Value) -> Self {
        Self { status: StatusCode::OK, body }
    }

    /// An error response.
    pub fn refusal(status: StatusCode, reason: &str) -> Self {
        Self { status, body: json!({ "Err": reason }) }
    }
}

/// The fields of all requests; each call uses some of them.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Asked {
    name: String,
    #[serde(rename = "ID")]
    id: String,
    opts: Option<BTreeMap<String, String>>,
}

/// Whether a request is the engine's retry of a `Get` that a plugin read before it was killed. The engine sends that
/// retry without a body, and would take any answer for "no such volume". If the plugin closes the connection instead,
/// the engine sees an error and keeps its record of the volume.
pub fn is_emptied_get(path: &str, body: &[u8]) -> bool {
    path == "/VolumeDriver.Get" && body.is_empty()
}

/// Serves one request.
pub async fn answer<V: Volumes>(plugin: &Plugin<V>, path: &str, body: &[u8], caller: &impl Caller) -> Answer {
    // Some calls come without a body.
    let asked =
        if body.iter().all(u8::is_ascii_whitespace) { Ok(Asked::default()) } else { serde_json::from_slice(body) };
    let Asked { name, id, opts } = match asked {
        Ok(asked) => asked,
        Err(error) => {
            return Answer::refusal(
                StatusCode::BAD_REQUEST,
                &format!("{path}: the request is not valid JSON for this protocol: {error}"),
            );
        }
    };
    let begun = Instant::now();
    let call = path.strip_prefix("/VolumeDriver.").unwrap_or(path);
    let done = |()| json!({ "Err": "" });
    let result = match call {
        "/Plugin.Activate" => Ok(json!({ "Implements": ["VolumeDriver"] })),
        "Capabilities" => Ok(json!({ "Capabilities": { "Scope": "global" }, "Err": "" })),
        "Create" => plugin.create(&name, &opts.unwrap_or_default()).await.map(done),
        "Remove" => plugin.remove(&name).await.map(done),
        "Mount" => plugin.mount(&name, &id, caller).await.map(|at| json!({ "Mountpoint": text(Some(at)), "Err": "" })),
        "Path" => Ok(json!({ "Mountpoint": text(plugin.path(&name)), "Err": "" })),
        "Unmount" => plugin.unmount(&name, &id).await.map(done),
        "Get" => plugin.get(&name, caller).await.map(|status| {
            let volume = json!({ "Name": name, "Mountpoint": text(plugin.path(&name)), "Status": status });
            json!({ "Volume": volume, "Err": "" })
        }),
        "List" => {
            let shown = |name: String| json!({ "Mountpoint": text(plugin.path(&name)), "Name": name });
            Ok(json!({ "Volumes": plugin.list().await.into_iter().map(shown).collect::<Vec<_>>(), "Err": "" }))
        }
        _ => {
            let reason = format!("{path} is not a call of Docker's volume plugin protocol");
            return Answer::refusal(StatusCode::NOT_FOUND, &reason);
        }
    };
    plugin.metrics().call(call, begun.elapsed(), result.is_err());
    match result {
        Ok(body) => Answer::ok(body),
        Err(error) => {
            let reason = error.to_string();
            // The engine probes for names with `Get`, so a missing volume is normal.
            if !matches!(error, CallError::NoVolume(_)) {
                tracing::warn!(call, volume = name, request = id, reason, "refused");
            }
            Answer::refusal(StatusCode::INTERNAL_SERVER_ERROR, &reason)
        }
    }
}

/// A path in the protocol's form: the empty string means none.
fn text(path: Option<PathBuf>) -> String {
    path.as_deref().map(Path::to_string_lossy).unwrap_or_default().into_owned()
}
