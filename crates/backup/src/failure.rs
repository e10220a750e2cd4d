//! What a failed request to a store means: whether it may pass, and what to tell the operator.

use object_store::client::HttpError;
use std::io::{self, ErrorKind};
use std::time::Duration;

type Failure = dyn std::error::Error + 'static;

/// A request that took too long.
#[derive(Debug, thiserror::Error)]
#[error("the server did not answer within {0:?}")]
pub struct Silence(pub Duration);

fn causes(error: &Failure) -> impl Iterator<Item = &Failure> {
    std::iter::successors(Some(error), |error| error.source())
}

/// The HTTP status of the server's answer. `object_store` has it only in its message.
pub fn status(error: &Failure) -> Option<u16> {
    error.to_string().split_once("status code: ")?.1.get(..3)?.parse().ok()
}

/// Whether the same request may succeed later without an operator's help.
pub fn may_pass(error: &Failure) -> bool {
    match status(error) {
        Some(501 | 505 | 507) => false,
        Some(408 | 429 | 500..) => true,
        Some(_) => error.to_string().contains("<Code>RequestTimeout</Code>"),
        None => causes(error).any(|cause| cause.is::<HttpError>() || cause.is::<Silence>()),
    }
}

/// Whether a write failed for lack of room.
pub fn is_full(error: &Failure) -> bool {
    let lacks_room = |error: &io::Error| matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
    causes(error).any(|cause| cause.downcast_ref().is_some_and(lacks_room))
        || status(error) == Some(507)
        || error.to_string().contains("QuotaExceeded</Code>")
}

/// The cause of a failure, with its remedy. It omits the server's answer, which may repeat a session token.
pub fn explain(error: &Failure) -> String {
    let text = error.to_string();
    let between = |open: &str, close: &str| Some(text.split_once(open)?.1.split_once(close)?.0);
    let root = causes(error).last().unwrap_or(error).to_string();
    let code = between("<Code>", "</Code>").unwrap_or_default();
    let remedy = match code {
        "NoSuchBucket" => "create the bucket, or correct the URL",
        "AuthorizationHeaderMalformed" | "PermanentRedirect" => "set the bucket's region with --region or AWS_REGION",
        "RequestTimeTooSkewed" => "correct this host's clock",
        "ExpiredToken" => "renew the S3 credentials",
        _ if code.contains("QuotaExceeded") => "",
        _ if root.contains("No CA certificates") || root.contains("UnknownIssuer") => {
            "install the package ca-certificates, or name the server's certificate authority in AWS_CA_BUNDLE"
        }
        _ if root.contains("incorrectly configured region") => "set the bucket's region with --region or AWS_REGION",
        _ if code.contains("AccessKey") || code.contains("Signature") || root.contains("status code: 403") => {
            "the server refuses the S3 credentials; check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and their rights"
        }
        _ if text.contains("error sending request") || causes(error).any(|cause| cause.is::<Silence>()) => {
            "check the endpoint, and that the server is running"
        }
        _ => "",
    };
    let cause = match between("<Message>", "</Message>") {
        _ if code.is_empty() => root,
        Some(message) => format!("{code} ({message})"),
        None => code.to_owned(),
    };
    let cause: String = cause.chars().take(400).collect();
    if remedy.is_empty() { cause } else { format!("{cause}: {remedy}") }
}
