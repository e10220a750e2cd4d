//! `holdfast host join`: trades a token for this host's certificates, and starts its services. The keys are made here.

use super::home::{Home, Progress, Record};
use super::offer::Offer;
use super::protocol::{Applying, Caller, Request, Stage, Standing, Welcome};
use super::services::Services;
use super::{address, seat, servers, start};
use crate::args::HostJoin;
use crate::error::format_chain;
use crate::setup::join::{REGISTRAR_TOKEN, read_token};
use crate::setup::layout;
use anyhow::{Result, bail, ensure};
use holdfast_rpc::ca::Applicant;
use holdfast_rpc::token::Token;

const REMEDY: &str = "`holdfast host token` on the first host prints the whole command";

/// Runs `holdfast host join`.
pub async fn run(home: &Home, mut join: HostJoin) -> Result<()> {
    let token = parse(&join.token.take().map_or_else(read_token, Ok)?)?;
    let lock = home.lock()?;
    let services = Services::of(home);
    let mut record = match home.record()? {
        Some(record) if record.progress != Progress::Joining => {
            check_repeated(home, &record, &token, &join)?;
            record
        }
        attempt => enrol(home, attempt, token, &join, &services).await?,
    };
    start::services(home, &record, &services)?;
    if record.storage.is_some() {
        take_seat(home, &mut record).await?;
    }
    drop(lock);
    start::report(home, &record, &services).await
}

fn parse(text: &str) -> Result<Token> {
    // Standard input may hold the whole command.
    let rest = text.trim().strip_prefix("holdfast host join ").unwrap_or(text);
    let Ok(token) = Token::parse(rest.trim_end().trim_end_matches(" --client")) else {
        bail!("the token is incomplete or damaged; {REMEDY}")
    };
    ensure!(token.server == REGISTRAR_TOKEN, "this token is for `holdfast join DIR`; {REMEDY}");
    Ok(token)
}

fn check_repeated(home: &Home, record: &Record, token: &Token, join: &HostJoin) -> Result<()> {
    let remedy = "run `holdfast host leave` first";
    ensure!(record.progress != Progress::Left, "this host has not finished leaving its cluster; {remedy}");
    ensure!(
        record.cluster == token.bearer.cluster().to_string(),
        "this host belongs to another cluster, {}; {remedy}",
        record.cluster
    );
    ensure!(!record.is_first, "this is the cluster's first host; run the command on the other hosts");
    match record.offer.as_ref().zip(record.storage) {
        Some(_) if join.client => bail!("this host has joined with servers, and can mount already"),
        Some((offer, id)) => offer.check_same(&join.resources, &home.server("storage", id).join("config.toml")),
        None if join.client => Ok(()),
        None => bail!("this host has joined with --client; to give it servers, {remedy}"),
    }
}

/// Gets and writes this host's files.
async fn enrol(
    home: &Home,
    attempt: Option<Record>,
    token: Token,
    join: &HostJoin,
    services: &Services<'_>,
) -> Result<Record> {
    let secret = servers::start_over(home, attempt)?;
    let offer = || Offer::new(&join.resources, || address::towards(&token.address), services.has_systemd());
    let offer = (!join.client).then(offer).transpose()?;
    let mut record = Record { secret, offer, registrar: token.address, ..Record::default() };
    home.save(&record)?;

    let client = Applicant::new()?;
    let node = Applicant::new()?;
    let server = record.offer.as_ref().map(|offer| Applying {
        secret: record.secret.clone(),
        metadata_address: offer.metadata_address.clone(),
        storage_address: offer.storage_address.clone(),
        application: node.application(),
    });
    record.cluster = token.bearer.cluster().to_string();
    let request = Request::Join { client: client.application(), server };
    let welcome: Welcome = Caller::new(token.bearer, &record.registrar)?.ask(&request).await?;
    record.cluster_file = welcome.cluster_file;
    record.replicas = welcome.replicas;
    record.storage = welcome.storage.as_ref().map(|grant| grant.id);
    home.save(&record)?;

    layout::write_certificate(&home.directory().join("client"), &client.complete(welcome.client))?;
    if let Some(grant) = welcome.storage {
        servers::write_storage(home, &record, toml::from_str(&grant.config)?, &node.complete(grant.certified))?;
    }
    record.progress = Progress::Member;
    home.save(&record)?;
    Ok(record)
}

/// Does at once what the agent would do soon, so that the command can report it.
async fn take_seat(home: &Home, record: &mut Record) -> Result<()> {
    let registrar = Caller::of_member(home, record)?;
    match registrar.ask::<Standing>(&Request::Poll { secret: record.secret.clone() }).await {
        Ok(Standing { stage: Stage::Leaving | Stage::Left, .. }) => {
            bail!("this host is being removed from the cluster; run `holdfast host leave`, then join again")
        }
        Ok(standing) => seat::follow(home, record, &registrar, &standing).await,
        Err(error) => {
            eprintln!("holdfast: warning: {}", format_chain(&error));
            Ok(())
        }
    }
}
