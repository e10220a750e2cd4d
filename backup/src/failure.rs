//! What a failed request to a store means: whether it may pass, and what to tell the operator.
//!
//! Invariant: whether a failure may pass follows from the error's type, and from the status and the error code of the
//! server's answer. The wording of a library's message chooses at most a remedy.

use object_store::RetryError;
use object_store::client::HttpError;
use std::error::Error;
use std::fmt;
use std::io::{self, ErrorKind};
use std::time::Duration;

/// The most characters of a cause that are shown.
const CAUSE_CHARS_MAX: usize = 400;
/// A shorter credential is not hidden, because it may be an ordinary word.
const CREDENTIAL_BYTES_MIN: usize = 8;
/// The header that carries a session token.
const TOKEN_HEADER: &str = "x-amz-security-token";

/// A request that took too long.
#[derive(Debug, thiserror::Error)]
#[error("the server did not answer within {0:?}")]
pub struct Silence(pub Duration);

/// A failed request. It displays as its cause and remedy.
#[derive(Debug)]
pub struct Failure {
    /// The HTTP status of the server's answer.
    status: Option<u16>,
    /// The server has waited too long for the request's body.
    is_request_timeout: bool,
    /// The connection has failed, or the server was silent.
    is_of_transport: bool,
    lacks_space: bool,
    /// It omits the server's answer, which may repeat a session token.
    cause: String,
    remedy: Option<Remedy>,
}

/// What the operator can do about a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Remedy {
    CreateBucket,
    SetRegion,
    CorrectClock,
    RenewCredentials,
    TrustAuthority,
    RestoreObjects,
    CheckCredentials,
    CheckEndpoint,
}

impl Failure {
    /// Classifies an error of a store.
    pub fn of(error: &(dyn Error + 'static)) -> Self {
        let causes = || std::iter::successors(Some(error), |error| (*error).source());
        let root = causes().last().unwrap_or(error).to_string();
        let request = causes().find_map(|cause| cause.downcast_ref::<RetryError>());
        let status = request.and_then(RetryError::status).map(u16::from);
        let answer = request.and_then(RetryError::body).unwrap_or_default();
        let between = |open: &str, close: &str| Some(answer.split_once(open)?.1.split_once(close)?.0);
        let code = between("<Code>", "</Code>").unwrap_or_default();
        let is_silence = causes().any(|cause| cause.is::<Silence>());
        let is_full = |error: &io::Error| matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
        let is_disk_full = causes().any(|cause| cause.downcast_ref().is_some_and(is_full));
        // Garage calls it `AccessDenied`, and only its message tells it from bad keys.
        let is_over_quota = code.contains("QuotaExceeded") || answer.contains("quota is reached");
        let remedy = match code {
            "NoSuchBucket" => Some(Remedy::CreateBucket),
            "AuthorizationHeaderMalformed" | "PermanentRedirect" => Some(Remedy::SetRegion),
            "RequestTimeTooSkewed" => Some(Remedy::CorrectClock),
            "ExpiredToken" => Some(Remedy::RenewCredentials),
            // The status of these two may be 403, but the credentials are good.
            "InvalidObjectState" => Some(Remedy::RestoreObjects),
            _ if is_over_quota => None,
            _ if root.contains("No CA certificates") || root.contains("UnknownIssuer") => Some(Remedy::TrustAuthority),
            _ if root.contains("incorrectly configured region") => Some(Remedy::SetRegion),
            _ if code.contains("AccessKey") || code.contains("Signature") || status == Some(403) => {
                Some(Remedy::CheckCredentials)
            }
            _ if error.to_string().contains("error sending request") || is_silence => Some(Remedy::CheckEndpoint),
            _ => None,
        };
        let cause = match between("<Message>", "</Message>") {
            _ if code.is_empty() => root,
            Some(message) => format!("{code} ({message})"),
            None => code.to_owned(),
        };
        Self {
            status,
            is_request_timeout: code == "RequestTimeout",
            is_of_transport: is_silence || causes().any(|cause| cause.is::<HttpError>()),
            lacks_space: is_disk_full || status == Some(507) || is_over_quota,
            cause: cause.chars().take(CAUSE_CHARS_MAX).collect(),
            remedy,
        }
    }

    /// The HTTP status of the server's answer.
    pub fn status(&self) -> Option<u16> {
        self.status
    }

    /// Whether the same request may succeed later without an operator's help.
    pub fn may_pass(&self) -> bool {
        match self.status {
            Some(501 | 505 | 507) => false,
            Some(408 | 429 | 500..) => true,
            Some(_) => self.is_request_timeout,
            None => self.is_of_transport,
        }
    }

    /// Whether the store is full, or over its quota.
    pub fn lacks_space(&self) -> bool {
        self.lacks_space
    }

    /// The cause and the remedy. It names the server, or Amazon for `None`, if a wrong one would fail in this way.
    pub fn at(&self, endpoint: Option<&str>) -> String {
        let may_be_wrong_server = matches!(
            self.remedy,
            Some(Remedy::CreateBucket | Remedy::SetRegion | Remedy::CheckCredentials | Remedy::CheckEndpoint)
        );
        match endpoint {
            _ if !may_be_wrong_server => self.to_string(),
            Some(endpoint) => format!("{self}. The request went to {endpoint}"),
            None => format!(
                "{self}. The request went to Amazon S3; name another server with --endpoint or AWS_ENDPOINT_URL, \
                 because ~/.aws/config is not read"
            ),
        }
    }
}

/// Hides each word of a text that has a signature or the beginning of a credential. A server or a proxy may repeat a
/// request's headers, and the end of a long token may have been cut off.
///
/// Temporary credentials, such as those of an instance's role, are not among `credentials`. The names in front of them
/// give them away.
pub fn without_credentials(text: &str, credentials: &[String]) -> String {
    let known = credentials.iter().filter_map(|one| one.get(..CREDENTIAL_BYTES_MIN));
    let beginnings: Vec<&str> = known.chain(["Credential=", "Signature="]).collect();
    let mut is_token_due = false;
    let hide = |word| {
        let names_token = str::to_ascii_lowercase(word).contains(TOKEN_HEADER);
        // Punctuation or markup may stand between the header's name and its value.
        let is_token = is_token_due && may_have_token(word);
        is_token_due = names_token || (is_token_due && !is_token);
        if names_token || is_token || beginnings.iter().any(|one| word.contains(one)) { "[hidden]" } else { word }
    };
    text.split(' ').map(hide).collect::<Vec<_>>().join(" ")
}

/// Whether a word has a run of base64 that is long enough for a credential.
fn may_have_token(word: &str) -> bool {
    word.split(|c: char| !c.is_ascii_alphanumeric() && !"+/".contains(c)).any(|run| run.len() >= CREDENTIAL_BYTES_MIN)
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.remedy {
            Some(remedy) => write!(f, "{}: {}", self.cause, remedy.advice()),
            None => f.write_str(&self.cause),
        }
    }
}

impl Remedy {
    fn advice(self) -> &'static str {
        match self {
            Self::CreateBucket => "create the bucket, or correct the URL",
            Self::SetRegion => "set the bucket's region with --region or AWS_REGION",
            Self::CorrectClock => "correct this host's clock",
            Self::RenewCredentials => "renew the S3 credentials",
            Self::TrustAuthority => {
                "install the package ca-certificates, or name the server's certificate authority in AWS_CA_BUNDLE"
            }
            Self::RestoreObjects => {
                "the object is archived; restore the repository's objects to a storage class that can be read at once, \
                 and remove the lifecycle rule or the archive tiers of Intelligent-Tiering"
            }
            Self::CheckCredentials => {
                "the server refuses the S3 credentials; check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and their rights"
            }
            Self::CheckEndpoint => "check the endpoint, and that the server is running",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use futures_util::future::BoxFuture;
    use object_store::aws::AmazonS3Builder;
    use object_store::client::{HttpClient, HttpConnector, HttpRequest, HttpResponse, HttpService};
    use object_store::{ClientOptions, GetOptions, ObjectStore, RetryConfig};

    /// Takes the place of the network, and gives every request the same status and body.
    #[derive(Clone, Debug)]
    struct Refusing(u16, String);

    impl HttpConnector for Refusing {
        fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
            Ok(HttpClient::new(self.clone()))
        }
    }

    impl HttpService for Refusing {
        fn call<'own, 'future>(&'own self, _: HttpRequest) -> BoxFuture<'future, Result<HttpResponse, HttpError>>
        where
            'own: 'future,
            Self: 'future,
        {
            let mut response = HttpResponse::new(self.1.clone().into());
            *response.status_mut() = self.0.try_into().unwrap();
            std::future::ready(Ok(response)).boxed()
        }
    }

    fn refusal(status: u16, code: &str, message: &str) -> Failure {
        let body = format!("<Error><Code>{code}</Code><Message>{message}</Message><Token>secret</Token></Error>");
        let store = AmazonS3Builder::new()
            .with_bucket_name("bucket")
            .with_access_key_id("id")
            .with_secret_access_key("key")
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
            .with_http_connector(Refusing(status, body))
            .build()
            .unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        Failure::of(&runtime.block_on(store.get_opts(&"object".into(), GetOptions::new())).unwrap_err())
    }

    fn answer(status: u16, code: &str) -> Failure {
        refusal(status, code, "no")
    }

    #[test]
    fn a_message_that_looks_like_an_answer_causes_no_retry() {
        let failure = Failure::of(&io::Error::other("cannot open /status code: 503"));
        assert!(failure.status().is_none() && !failure.may_pass());
    }

    #[test]
    fn an_answer_is_classified_by_its_status_and_code() {
        for (status, code, may_pass, lacks_space, remedy) in [
            (503, "SlowDown", true, false, None),
            (501, "NotImplemented", false, false, None),
            (400, "RequestTimeout", true, false, None),
            (404, "NoSuchBucket", false, false, Some(Remedy::CreateBucket)),
            (403, "AccessDenied", false, false, Some(Remedy::CheckCredentials)),
            (403, "QuotaExceeded", false, true, None),
            (403, "InvalidObjectState", false, false, Some(Remedy::RestoreObjects)),
            (507, "StorageFull", false, true, None),
        ] {
            let failure = answer(status, code);
            assert_eq!(failure.status(), Some(status));
            assert_eq!(failure.may_pass(), may_pass, "{code}");
            assert_eq!(failure.lacks_space(), lacks_space, "{code}");
            assert_eq!(failure.remedy, remedy, "{code}");
        }
        assert_eq!(answer(400, "ExpiredToken").to_string(), "ExpiredToken (no): renew the S3 credentials");
    }

    #[test]
    fn a_full_bucket_of_garage_is_not_blamed_on_the_credentials() {
        for message in ["Bucket size quota is reached", "Object quota is reached, maximum objects for this bucket: 9"] {
            let failure = refusal(403, "AccessDenied", &format!("Forbidden: {message}"));
            assert!(failure.lacks_space() && failure.remedy.is_none(), "{failure}");
        }
    }

    #[test]
    fn refused_keys_name_the_server_that_was_asked() {
        let refused = answer(403, "InvalidAccessKeyId");
        assert!(refused.at(Some("https://s3.test")).ends_with("went to https://s3.test"));
        assert!(refused.at(None).contains("Amazon S3; name another server with --endpoint"));
        assert_eq!(answer(503, "SlowDown").at(None), "SlowDown (no)");
    }

    #[test]
    fn a_credential_that_the_server_repeats_is_hidden() {
        let credentials = ["KEY0123456789", "token-that-is-cut-off", "key"].map(str::to_owned);
        let text = without_credentials("bad key: Credential=KEY0123456789/s3, Signature=1a token-that-i", &credentials);
        assert_eq!(text, "bad key: [hidden] [hidden] [hidden]");
    }

    #[test]
    fn temporary_credentials_are_hidden_without_being_known() {
        for repeated in [
            "Credential=ASIA0123456789/s3,",
            "x-amz-security-token: IQoJ/0123456789+b3==",
            "host:s3\nx-amz-security-token:IQoJ/0123456789\n",
            r#""X-Amz-Security-Token" : [ "IQoJ/0123456789" ]"#,
            r#"<td>X-AMZ-SECURITY-TOKEN</td> <td class="a">IQoJ/0123456789</td>"#,
            "SignedHeaders=host;x-amz-security-token, Signature=1a x-amz-security-token: IQoJ/0123456789",
        ] {
            let text = without_credentials(&format!("refused: {repeated} ask the proxy"), &[]);
            assert!(!text.contains("0123") && text.starts_with("refused: ") && text.ends_with("the proxy"), "{text}");
        }
    }

    #[test]
    fn silence_may_pass_and_a_full_disk_does_not() {
        let silence = Failure::of(&Silence(Duration::from_secs(1)));
        assert!(silence.may_pass() && silence.status().is_none());
        let full = Failure::of(&io::Error::from(ErrorKind::StorageFull));
        assert!(full.lacks_space() && !full.may_pass());
    }
}
