//! What `holdfast admin ca status` says about the authorities that were retired when hosts departed.

use super::survey::Survey;
use crate::common::LEADER_TIMEOUT;
use anyhow::Result;
use holdfast_client::{Cluster, list_credentials};
use holdfast_rpc::retired;
use holdfast_types::escape;
use holdfast_wire::authority::Holder;
use serde_json::{Value, json};

/// Adds them to a status, with the holders for whom their keys can still make a certificate.
pub async fn describe(cluster: &Cluster, survey: &Survey, value: &mut Value, text: &mut String) -> Result<()> {
    let Some(bulletin) = &survey.bulletin else { return Ok(()) };
    let retirement = retired::read(&bulletin.trust.current);
    let unrecorded = &retirement.vouched.unrecorded;
    let credentials =
        if unrecorded.is_empty() { Vec::new() } else { list_credentials(cluster, LEADER_TIMEOUT).await? };
    let name = |holder: &Holder| {
        let credential = credentials.iter().find(|credential| Holder::Client(credential.id.0) == *holder);
        credential.map_or_else(|| holder.to_string(), |credential| credential.name.clone())
    };
    let names: Vec<String> = unrecorded.iter().map(name).collect();
    let count = retirement.retired.len();
    if count > 0 {
        text.push_str(&format!("\nretired authorities: {count}; they vouch only for the keys that they had certified"));
    }
    if !names.is_empty() {
        text.push_str(&format!(
            "\nwarning: a retired key can make a certificate for these, whose own keys the cluster has never seen: {}\n\
             use each once, as with `holdfast admin --cluster FILE ca renew`, or revoke it",
            escape::line(&names.join(", "))
        ));
    }
    value["retired_authorities"] = json!(count);
    value["unrecorded"] = json!(names);
    Ok(())
}
