//! `holdfast join`: trades a token for this host's certificate and configuration. The private key never leaves the host.

use crate::encryption::{self, OPTIONS};
use crate::layout;
use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::Bytes;
use holdfast_args::Join;
use holdfast_rpc::ca::Applicant;
use holdfast_rpc::token::Token;
use holdfast_rpc::{ConnectError, Peer, PeerIdentity, PeerOptions, Role, RpcError, Transport};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::authority::{AuthorityAnswer, AuthorityRequest, Certified, Holder, Invitation};
use holdfast_wire::control::ControlMessage;
use holdfast_wire::kind::Kind;
use std::io::{BufRead, IsTerminal, Read};
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// How long the metadata server may be unreachable or without a quorum, and how long one attempt may take.
const TIMEOUT: Duration = Duration::from_secs(10);
const ATTEMPT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(250);
/// A token has under 3,000 characters.
const INPUT_BYTES_MAX: u64 = 64 << 10;
const REMEDY: &str = "make a new one with `holdfast admin token create`";
/// In place of a metadata server's id, it marks a token of `holdfast host`.
pub const REGISTRAR_TOKEN: u64 = 0;

/// Runs `holdfast join`.
pub async fn run(join: Join) -> Result<ExitCode> {
    ensure!(
        Token::parse(&join.directory.to_string_lossy()).is_err(),
        "that is a token, not a directory. Run `holdfast host join TOKEN` if `holdfast host` printed it, and otherwise \
         `holdfast join DIRECTORY --token TOKEN`"
    );
    let token = Token::parse(&join.token.map_or_else(read_token, Ok)?)?;
    ensure!(token.server != REGISTRAR_TOKEN, "this token is for `holdfast host join`; give it to that command");
    let directory = std::path::absolute(&join.directory)?;
    encryption::check_new(&directory, join.encryption.over(None)?.as_ref(), true)?;
    prepare(&directory)?;
    let cluster = token.bearer.cluster();
    let applicant = Applicant::new()?;
    let (mut invitation, certified) = redeem(token, join.server, &applicant).await?;
    if matches!(invitation.holder, Holder::Metadata(_) | Holder::Storage(_)) {
        let spent = |error| anyhow!("{error}. The token is used up; {REMEDY}, and repeat this command {OPTIONS}");
        invitation.config = encryption::for_joining(&directory, &invitation.config, &join.encryption).map_err(spent)?;
    }
    let command = layout::write_joined(&directory, &invitation, &applicant.complete(certified))?;
    println!("joined cluster {cluster} as {}; next, run:\n{command}", invitation.holder);
    Ok(ExitCode::SUCCESS)
}

/// Reads a token from standard input.
pub fn read_token() -> Result<String> {
    let mut input = std::io::stdin().lock().take(INPUT_BYTES_MAX);
    let mut text = String::new();
    let read = if std::io::stdin().is_terminal() {
        eprint!("token: ");
        input.read_line(&mut text)
    } else {
        input.read_to_string(&mut text)
    };
    read.context("cannot read the token from standard input")?;
    Ok(text)
}

/// Checks the directory before the token is used up.
fn prepare(directory: &Path) -> Result<()> {
    layout::create_private(directory)?;
    let mut entries = std::fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))?;
    let is_empty = entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"));
    ensure!(is_empty, "{} is not empty; choose a new or empty directory", directory.display());
    rustix::fs::access(directory, rustix::fs::Access::WRITE_OK)
        .with_context(|| format!("cannot write to {}", directory.display()))
}

async fn redeem(token: Token, address: Option<String>, applicant: &Applicant) -> Result<(Invitation, Certified)> {
    let id = token.server;
    let address = address.unwrap_or(token.address);
    let expected = Some(PeerIdentity { role: Role::Metadata, id });
    let server = Peer::new(token.bearer, Transport::Quic, vec![address.parse()?], expected, PeerOptions::default());
    let message = AdminRequest::Authority(AuthorityRequest::Join(applicant.application())).encode();
    server.until_looked_up().await;
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let problem = match server.call(Kind::Admin as u16, message.clone(), Bytes::new(), ATTEMPT).await {
            Ok(response) => match AdminAnswer::decode(&response.message)? {
                AdminAnswer::Authority(AuthorityAnswer::Joined(invitation, certified)) => {
                    return Ok((invitation, certified));
                }
                AdminAnswer::Authority(AuthorityAnswer::Refused(reason)) | AdminAnswer::Refused(reason) => {
                    bail!("{reason}; {REMEDY}")
                }
                _ => "it has no quorum".to_owned(),
            },
            Err(RpcError::Unreachable { source, .. }) if matches!(*source, ConnectError::Tls { .. }) => bail!(
                "cannot join through {source}. Either that is not metadata server {id} of the authority that the token \
                 pins, or the token is too old; check the address, or {REMEDY}"
            ),
            Err(error) => error.to_string(),
        };
        ensure!(Instant::now() < deadline, "cannot join through metadata server {id} at {address} (UDP): {problem}");
        tokio::time::sleep(PAUSE).await;
    }
}
