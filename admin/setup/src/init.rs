//! `holdfast init`: creates the directory of a new cluster and prints the path of its cluster file.

use crate::{layout, pods};
use anyhow::Result;
use holdfast_args::Init;
use std::process::ExitCode;

/// Runs `holdfast init`.
pub fn run(init: &Init) -> Result<ExitCode> {
    let pods = init.kubernetes.as_ref().map(|namespace| pods::Pods::new(&init.release, namespace)).transpose()?;
    let places = pods.as_ref().map_or(layout::Places::Hosts(&init.addresses), layout::Places::Pods);
    let plan = layout::Plan { sizes: &init.sizes, groups: init.groups, out_after: init.out_after, places };
    layout::create(&init.directory, &plan)?;
    if let Some(warning) = plan.warning() {
        eprintln!("holdfast: {warning}");
    }
    println!("{}", std::path::absolute(init.directory.join(layout::CLUSTER_FILE))?.display());
    Ok(ExitCode::SUCCESS)
}
