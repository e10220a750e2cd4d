//! URLs and credentials as people type them.
//!
//! Invariants:
//! * No message contains a secret.
//! * The instance metadata service is asked for credentials only if [`Options::instance_credentials`] says so.

use crate::error::{Error, Result};
use crate::failure::Failure;
use crate::http::Connector;
use crate::store::{Remote, Store};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum};
use object_store::path::Path as ObjectPath;
use object_store::{Certificate, ClientOptions, RetryConfig};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use url::Url;

/// Sets of variables, each of which is a source of credentials if it is complete.
const CREDENTIALS: [&[&str]; 4] = [
    &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
    &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
    &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
    &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
];

/// The variables that name the S3 server. The first that is set counts.
pub const ENDPOINT_VARIABLES: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];

/// How to open a repository. Nothing else is taken from the environment but the usual proxy variables.
#[derive(Clone, Default)]
pub struct Options {
    /// Repair the configuration, and start a repository if none is there or expected. It is encrypted if there is a key.
    pub create: bool,
    /// The ids of the repositories of which one must be there, the latest first. Empty: any or none may be.
    pub expected: Vec<String>,
    /// No repository is started without a key.
    pub needs_key: bool,
    /// Some repository must be there.
    pub must_exist: bool,
    /// The encryption key: any bytes, such as a passphrase.
    pub key: Option<Vec<u8>>,
    /// The S3 server's URL. It overrides `AWS_ENDPOINT_URL`.
    pub endpoint: Option<String>,
    /// The bucket's region. It overrides `AWS_REGION`.
    pub region: Option<String>,
    /// `AWS_ACCESS_KEY_ID` and the other variables of the AWS tools.
    pub variables: BTreeMap<String, String>,
    /// Without other credentials, ask the instance metadata service for some.
    pub instance_credentials: bool,
    /// The size at which a pack is closed. `None`: 4 to 32 MiB, by the volume's size.
    pub pack_bytes: Option<u64>,
}

impl Options {
    /// The `AWS_*` variables of this process, and the key in `HOLDFAST_BACKUP_KEY`.
    ///
    /// # Errors
    /// If that variable is empty, which would otherwise turn encryption off by accident.
    pub fn from_environment() -> Result<Self> {
        let text =
            std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let mut variables: BTreeMap<String, String> = text.filter(|(name, _)| name.starts_with("AWS_")).collect();
        if let Ok(home) = std::env::var("HOME") {
            variables.entry("AWS_SHARED_CREDENTIALS_FILE".into()).or_insert(format!("{home}/.aws/credentials"));
        }
        let key = std::env::var_os("HOLDFAST_BACKUP_KEY");
        let key = key.map(|key| trimmed_key(key.into_encoded_bytes(), "HOLDFAST_BACKUP_KEY")).transpose()?;
        Ok(Self { key, variables, ..Self::default() })
    }

    /// Takes the key from a file or a pipe. A final line break is not part of it.
    ///
    /// # Errors
    /// If it is unreadable, empty or above 64 KiB.
    pub fn read_key(&mut self, file: &Path) -> Result<()> {
        use std::io::Read;
        let mut key = Vec::new();
        let what = format!("the key file {}", file.display());
        let read = std::fs::File::open(file).and_then(|file| file.take(KEY_BYTES_MAX + 1).read_to_end(&mut key));
        read.map_err(|error| Error::Invalid(format!("cannot read {what}: {error}")))?;
        self.key = Some(trimmed_key(key, &what)?);
        Ok(())
    }

    pub(crate) fn may_start(&self) -> bool {
        self.is_to_start() && (self.key.is_some() || !self.needs_key)
    }

    fn is_to_start(&self) -> bool {
        self.create && !self.must_exist && self.expected.is_empty()
    }

    /// Fails unless this repository may be at the URL.
    pub(crate) fn check_found(&self, url: &str, id: String) -> Result<()> {
        if self.expected.is_empty() || self.expected.contains(&id) {
            Ok(())
        } else {
            Err(self.not_found(url, Some(id)))
        }
    }

    /// The error for a URL that holds no repository, or not an expected one.
    pub(crate) fn not_found(&self, url: &str, found: Option<String>) -> Error {
        match self.expected.first().cloned() {
            Some(expected) => Error::OtherRepository { url: url.into(), expected, found },
            None if self.is_to_start() && !self.may_start() => Error::NeedsKey(url.into()),
            None => Error::NoRepository(url.into()),
        }
    }

    /// The S3 server's URL, unless it is Amazon's.
    pub(crate) fn server(&self) -> Option<String> {
        // Without credentials nothing can be opened, but the variables may still name the server.
        let settings = settings(self).unwrap_or_else(|_| self.variables.clone());
        self.endpoint.clone().or_else(|| ENDPOINT_VARIABLES.iter().find_map(|name| settings.get(*name).cloned()))
    }
}

/// It catches a wrong file, such as a device.
const KEY_BYTES_MAX: u64 = 64 << 10;

fn trimmed_key(mut key: Vec<u8>, what: &str) -> Result<Vec<u8>> {
    let is_long = key.len() as u64 > KEY_BYTES_MAX;
    while key.pop_if(|last| matches!(*last, b'\n' | b'\r')).is_some() {}
    if key.is_empty() || is_long {
        return Err(Error::Invalid(format!(
            "{what} must hold 1 byte to 64 KiB; make a key with `openssl rand -hex 32`"
        )));
    }
    Ok(key)
}

/// The directory that a URL names, or `None` for a bucket.
///
/// # Errors
/// If it is not a repository's URL.
pub fn directory_of(url: &str) -> Result<Option<PathBuf>> {
    Ok(match Location::parse(url)? {
        Location::Directory(path) => Some(path),
        Location::S3 { .. } => None,
    })
}

/// Where a repository is.
#[derive(Debug, PartialEq, Eq)]
pub enum Location {
    Directory(PathBuf),
    S3 { bucket: String, prefix: String },
}

impl Location {
    pub fn parse(url: &str) -> Result<Self> {
        let invalid = |reason: &str| Err(Error::Invalid(format!("cannot use the backup URL: {reason}")));
        let (scheme, rest) = url.split_once(':').filter(|(scheme, _)| !scheme.contains('/')).unwrap_or(("", url));
        match (scheme.to_ascii_lowercase().as_str(), rest.strip_prefix("//")) {
            ("", _) if url.is_empty() => invalid("it is empty"),
            ("", _) => Ok(Self::Directory(url.into())),
            ("s3" | "s3a", Some(rest)) => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                let parts: Vec<&str> = prefix.split('/').filter(|part| !part.is_empty()).collect();
                if bucket.contains([':', '@']) {
                    return invalid("write s3://BUCKET/PREFIX; the server goes into --endpoint, and keys into AWS_*");
                }
                if !is_word(bucket) || bucket.starts_with('.') || ObjectPath::parse(parts.join("/")).is_err() {
                    return invalid("write s3://BUCKET/PREFIX, with a bucket's name and a prefix without `.` or `..`");
                }
                Ok(Self::S3 { bucket: bucket.into(), prefix: parts.join("/") })
            }
            ("file", authority) => {
                match authority.map_or(rest, |rest| rest.strip_prefix("localhost").unwrap_or(rest)) {
                    path if path.starts_with('/') => Ok(Self::Directory(unescape(path).into())),
                    _ => invalid("write file:///PATH with three slashes, or just the path"),
                }
            }
            ("http" | "https", _) => invalid("write s3://BUCKET/PREFIX, and give the server with --endpoint"),
            _ => invalid("write s3://BUCKET/PREFIX or a directory's path; begin a path that contains `:` with `./`"),
        }
    }

    /// Prepares the store, and makes sure that it answers.
    pub async fn connect(self, options: &Options) -> Result<Arc<dyn Store>> {
        match self {
            Self::Directory(path) => match Remote::directory(path, options.may_start()).await {
                Ok(directory) => Ok(Arc::new(directory)),
                Err(Error::NoRepository(url)) => Err(options.not_found(&url, None)),
                Err(error) => Err(error),
            },
            Self::S3 { bucket, prefix } => {
                let builder = builder(&bucket, options)?;
                let build = |builder: AmazonS3Builder| {
                    builder
                        .build()
                        .map_err(|e| Error::Invalid(format!("cannot use the S3 settings: {}", Failure::of(&e))))
                };
                let endpoint = builder.get_config_value(&Key::S3Endpoint);
                let sent = [Key::AccessKeyId, Key::Token].iter().filter_map(|key| builder.get_config_value(key));
                let credentials = sent.collect();
                let with_checksums = build(builder.clone().with_checksum_algorithm(Checksum::SHA256))?;
                let remote = Remote::s3(build(builder)?, with_checksums, endpoint, credentials, &bucket, &prefix);
                remote.probe().await?;
                Ok(Arc::new(remote))
            }
        }
    }
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|c| c.is_ascii_alphanumeric() || b"-._".contains(&c))
}

/// Decodes `%20` and the like, unless the result would not be a path.
fn unescape(path: &str) -> String {
    ObjectPath::from_url_path(path).map_or_else(|_| path.to_owned(), |decoded| format!("/{decoded}"))
}

/// The variables that are set, with the keys from the shared credentials file if they name no other credentials.
fn settings(options: &Options) -> Result<BTreeMap<String, String>> {
    let set = options.variables.iter().map(|(name, value)| (name.clone(), value.trim().to_owned()));
    let mut all: BTreeMap<String, String> = set.filter(|(_, value)| !value.is_empty()).collect();
    let has_source =
        |all: &BTreeMap<String, String>| CREDENTIALS.iter().any(|set| set.iter().all(|n| all.contains_key(*n)));
    if !has_source(&all) && !CREDENTIALS[0].iter().any(|name| all.contains_key(*name)) {
        let file =
            all.get("AWS_SHARED_CREDENTIALS_FILE").and_then(|file| holdfast_config::read_text(Path::new(file)).ok());
        let keys = profile(&file.unwrap_or_default(), all.get("AWS_PROFILE").map_or("default", String::as_str));
        for (name, value) in keys {
            all.entry(name).or_insert(value);
        }
    }
    if !has_source(&all) && !options.instance_credentials {
        return Err(Error::Invalid(
            "no S3 credentials: set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or put them into \
             ~/.aws/credentials. To use a cloud instance's role, pass --instance-credentials"
                .into(),
        ));
    }
    // These go into a header.
    for name in ["AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN"] {
        if all.get(name).is_some_and(|value| !value.bytes().all(|c| c.is_ascii_graphic())) {
            return Err(Error::Invalid(format!("{name} contains a space or a character that is not ASCII")));
        }
    }
    Ok(all)
}

/// One section of a shared credentials file, as variables.
fn profile(file: &str, name: &str) -> Vec<(String, String)> {
    let head = format!("[{name}]");
    let section = file.lines().map(str::trim).skip_while(|line| *line != head).skip(1);
    let pairs = section.take_while(|line| !line.starts_with('[')).filter_map(|line| line.split_once('='));
    let variable = |key: &str| format!("AWS_{}", key.trim().to_ascii_uppercase().trim_start_matches("AWS_"));
    let known = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_ENDPOINT_URL"];
    let pairs = pairs.map(|(key, value)| (variable(key), value.trim().to_owned()));
    pairs.filter(|(name, _)| known.contains(&name.as_str())).collect()
}

fn builder(bucket: &str, options: &Options) -> Result<AmazonS3Builder> {
    let settings = settings(options)?;
    let endpoint = options.server();
    let named = || ["AWS_REGION", "AWS_DEFAULT_REGION"].iter().find_map(|name| settings.get(*name).cloned());
    let region = options.region.clone().or_else(named).unwrap_or_else(|| "us-east-1".into());
    if !is_word(&region) {
        return Err(Error::Invalid(format!("{region:?} is not a region, such as us-east-1")));
    }
    let is_plain = endpoint.as_deref().map(check_endpoint).transpose()?.unwrap_or(false);
    // `crate::retry` limits and repeats the requests. The usual 5 s for a connection would never outlast a dead name server.
    let no_retry = RetryConfig { max_retries: 0, ..RetryConfig::default() };
    let mut client =
        ClientOptions::new().with_timeout_disabled().with_connect_timeout_disabled().with_allow_http(is_plain);
    if let Some(file) = settings.get("AWS_CA_BUNDLE") {
        let unusable = |reason: String| Error::Invalid(format!("cannot use AWS_CA_BUNDLE ({file}): {reason}"));
        let pem = holdfast_config::read_text(Path::new(file)).map_err(|error| unusable(error.to_string()))?;
        for certificate in Certificate::from_pem_bundle(pem.as_bytes()).map_err(|error| unusable(error.to_string()))? {
            client = client.with_root_certificate(certificate);
        }
    }
    // A host without a certificate store can then use plain HTTP.
    client = client.with_no_system_certificates(is_plain && settings.contains_key("AWS_ACCESS_KEY_ID"));
    // Not every server deletes in bulk.
    let mut builder = AmazonS3Builder::new().with_client_options(client).with_config(Key::DisableBulkDelete, "true");
    for (name, value) in &settings {
        if let Ok(key) = name.to_ascii_lowercase().parse::<Key>() {
            builder = builder.with_config(key, value);
        }
    }
    if let Some(endpoint) = endpoint {
        builder = builder.with_config(Key::S3Endpoint, endpoint);
    }
    Ok(builder.with_retry(no_retry).with_region(region).with_bucket_name(bucket).with_http_connector(Connector))
}

/// Returns whether it is plain HTTP.
fn check_endpoint(endpoint: &str) -> Result<bool> {
    let (scheme, rest) = endpoint.split_once("://").unwrap_or_default();
    // `Url` repairs spaces, slashes and hosts such as `010.1`. That would hide a typo, and the S3 client gets the text.
    let is_as_written = |host: &str| host.starts_with('[') || rest.to_ascii_lowercase().starts_with(host);
    let has_host = Url::parse(endpoint).is_ok_and(|url| url.host_str().is_some_and(is_as_written));
    let has_only_words = rest.split(['/', ':', '[', ']']).all(|part| part.is_empty() || is_word(part));
    if !matches!(scheme, "http" | "https") || !has_host || !has_only_words {
        return Err(Error::Invalid("write the S3 endpoint as https://HOST[:PORT] or http://HOST[:PORT]".into()));
    }
    Ok(scheme == "http")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_parsed_as_people_type_them() {
        let s3 = |bucket: &str, prefix: &str| Location::S3 { bucket: bucket.into(), prefix: prefix.into() };
        let directory = |path: &str| Location::Directory(path.into());
        for (url, location) in [
            ("s3://b", s3("b", "")),
            ("S3://b.c//x/y z/", s3("b.c", "x/y z")),
            ("backups", directory("backups")),
            ("./a:b", directory("./a:b")),
            ("/mnt/100%20", directory("/mnt/100%20")),
            ("file:///mnt/a%20b", directory("/mnt/a b")),
            ("file://localhost/mnt", directory("/mnt")),
            ("file:/mnt", directory("/mnt")),
        ] {
            assert_eq!(Location::parse(url).unwrap(), location);
        }
        for url in ["", "s3://", "s3:/b", "s3:b", "s3://b/../c", "s3://k:secret@b", "gs://b", "file://mnt", "host:/x"] {
            assert!(!Location::parse(url).expect_err(url).to_string().contains("secret"));
        }
    }

    #[test]
    fn endpoints_are_checked() {
        assert!(check_endpoint("http://[::1]:9000/").unwrap() && !check_endpoint("https://s3.test/a").unwrap());
        let malformed =
            ["", "host:9000", "http://", "http://a b", "http://a:99999", "http://u:p@a", "http://1.2.3.456"];
        let repairable = ["http:///a", "http://010.0.0.1", "http://9000", "http://a/b c", "http://a?b"];
        for endpoint in malformed.into_iter().chain(repairable) {
            assert!(check_endpoint(endpoint).is_err(), "{endpoint}");
        }
    }

    #[test]
    fn incomplete_credentials_are_refused_before_any_request() {
        let with = |pairs: &[(&str, &str)]| {
            let variables = pairs.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
            settings(&Options { variables, ..Options::default() })
        };
        for pairs in [
            &[][..],
            &[("AWS_ACCESS_KEY_ID", "a")],
            &[("AWS_ACCESS_KEY_ID", ""), ("AWS_SECRET_ACCESS_KEY", "")],
            &[("AWS_ROLE_ARN", "a"), ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "a")],
        ] {
            assert!(with(pairs).unwrap_err().to_string().contains("no S3 credentials"), "{pairs:?}");
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "[default]\naws_access_key_id=a\n[b]\naws_access_key_id = b\naws_secret_access_key = s=\n";
        std::fs::write(&file, text).unwrap();
        let file = ("AWS_SHARED_CREDENTIALS_FILE", file.path().to_str().unwrap());
        assert!(with(&[file]).is_err());
        assert_eq!(with(&[file, ("AWS_PROFILE", "b")]).unwrap()["AWS_SECRET_ACCESS_KEY"], "s=");
    }
}
