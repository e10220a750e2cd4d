//! `holdfast init`: creates the directory of a new cluster and prints the path of its cluster file.

use crate::{encryption, layout, pods};
use anyhow::Result;
use holdfast_args::Init;
use holdfast_args::hosts::Host;
use std::process::ExitCode;

/// Runs `holdfast init`.
pub fn run(init: &Init) -> Result<ExitCode> {
    let pods = init.kubernetes.as_ref().map(|namespace| pods::Pods::new(&init.release, namespace)).transpose()?;
    let places = pods.as_ref().map_or(layout::Places::Hosts(&init.addresses), layout::Places::Pods);
    let settings = init.encryption.over(None)?;
    let encryption = settings.as_ref();
    let is_local =
        |host: &Host| host.name() == "localhost" || host.name().starts_with("127.") || host.name() == "[::1]";
    encryption::check_new(&init.directory, encryption, init.addresses.iter().all(is_local))?;
    let plan = layout::Plan { sizes: &init.sizes, groups: init.groups, out_after: init.out_after, places, encryption };
    layout::create(&init.directory, &plan)?;
    if let Some(warning) = plan.warning() {
        eprintln!("holdfast: {warning}");
    }
    println!("{}", std::path::absolute(init.directory.join(layout::CLUSTER_FILE))?.display());
    Ok(ExitCode::SUCCESS)
}
