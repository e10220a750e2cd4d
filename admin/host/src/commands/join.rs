//! `holdfast host join`: trades a token for this host's certificates, and starts its services. The keys are made here.

use crate::caller::Caller;
use crate::commands::rejoin;
use crate::local::host_dir::{self, HostDir, Progress, Record};
use crate::local::services::Services;
use crate::local::settings::{self, ServerSettings};
use crate::local::{address, disk_key, servers, updatedb};
use crate::membership::application::{self, Admitted};
use crate::membership::{metadata_server, start, stores};
use crate::restore;
use anyhow::{Result, bail, ensure};
use holdfast_args::HostJoin;
use holdfast_args::terminal::error::format_chain;
use holdfast_rpc::token::Token;
use holdfast_setup::join::{REGISTRAR_TOKEN, read_token};
use holdfast_setup::layout;

/// Holds the resources of a host that joins anew, so that its data does not go to the root file system for lack of --disk.
const FORMER: &str = "former.json";
const REMEDY: &str = "`holdfast host token` on a voter prints the whole command";

/// Runs `holdfast host join`.
pub async fn run(host_dir: &HostDir, mut join: HostJoin) -> Result<()> {
    let token = parse(&join.token.take().map_or_else(read_token, Ok)?)?;
    let lock = host_dir.lock()?;
    let services = Services::of(host_dir);
    let cluster = token.bearer.cluster().to_string();
    let via = join.via.as_ref().map(settings::registrar_of).transpose()?;
    let registrars: Vec<String> = via.into_iter().chain(token.address.split(',').map(str::to_owned)).collect();
    let bearer = Caller::new(token.bearer, registrars.clone());
    let mut member = None;
    if let Some(record) = host_dir.record()?.filter(|record| record.progress != Progress::Joining) {
        let is_free = record.cluster == cluster || record.progress == Progress::Left;
        ensure!(is_free, "this host belongs to another cluster, {}; run `holdfast host leave` first", record.cluster);
        let former = record.settings.clone();
        member = rejoin::run(host_dir, record, &bearer, &join).await?;
        if let Some(former) = former.filter(|_| member.is_none()) {
            host_dir::write(&host_dir.own(FORMER), &former)?;
        }
    }
    if let Some(former) = host_dir::read::<ServerSettings>(&host_dir.own(FORMER))? {
        former.fill_in(&mut join.resources);
    }
    let mut lacks_disk = false;
    let record = match member {
        Some(record) => record,
        None => {
            let blank = Record { cluster, registrar: registrars[0].clone(), ..Record::default() };
            let (mut record, admitted) = enrol(host_dir, blank, &bearer, &join, &services).await?;
            lacks_disk = admitted.lacks_disk();
            start::services(host_dir, &record, &services)?;
            // The agent tries again.
            if record.storage.is_some()
                && let Err(error) = metadata_server::follow_now(host_dir, &mut record, &bearer).await
            {
                eprintln!("holdfast: warning: {}", format_chain(&error));
            }
            record
        }
    };
    host_dir::remove(&host_dir.own(FORMER))?;
    drop(lock);
    if services.has_systemd() && restore::is_awaited(&record, &bearer).await {
        stores::name_unused(host_dir, &record).await;
        eprintln!("This host has joined the restore. The cluster starts once all its hosts have.");
        return Ok(());
    }
    if lacks_disk {
        start::describe(host_dir, &record, &services).await;
        return Ok(());
    }
    updatedb::advise();
    start::report(host_dir, &record, &services).await
}

fn parse(text: &str) -> Result<Token> {
    // Standard input may hold the whole command.
    let words = ["echo", "|", "holdfast", "host", "join", "--client"];
    let Ok(token) = Token::parse(&text.split_whitespace().filter(|word| !words.contains(word)).collect::<String>())
    else {
        bail!("the token is incomplete or damaged; {REMEDY}")
    };
    ensure!(token.server == REGISTRAR_TOKEN, "this token is for `holdfast join DIR`; {REMEDY}");
    Ok(token)
}

/// Gets and writes this host's files. `blank` names the cluster and a registrar.
async fn enrol(
    host_dir: &HostDir,
    blank: Record,
    bearer: &Caller,
    join: &HostJoin,
    services: &Services<'_>,
) -> Result<(Record, Admitted)> {
    let is_reinstalled = !stores::of_cluster(host_dir, &join.resources.disks, &blank.cluster).is_empty();
    let secret = servers::start_over(host_dir, host_dir.record()?, is_reinstalled)?;
    let settings =
        || ServerSettings::new(&join.resources, || address::towards(&blank.registrar), services.has_systemd());
    let settings = (!join.client).then(settings).transpose()?;
    if let Some(settings) = &settings {
        let found = stores::of_cluster(host_dir, &settings.disks, &blank.cluster);
        disk_key::check_new(host_dir, settings, found.into_iter().map(|(path, _)| path))?;
    }
    let mut record = Record { secret, settings, registrar: blank.registrar, ..Record::default() };
    host_dir.save(&record)?;

    record.cluster = blank.cluster;
    let admitted = application::send(host_dir, &record, bearer).await?;
    record.cluster_file.clone_from(&admitted.cluster_file);
    record.replicas = admitted.replicas;
    record.storage = admitted.node();
    host_dir.save(&record)?;

    layout::write_certificate(&host_dir.path().join("client"), &admitted.client)?;
    admitted.write_storage(host_dir, &record)?;
    record.progress = Progress::Member;
    host_dir.save(&record)?;
    Ok((record, admitted))
}
