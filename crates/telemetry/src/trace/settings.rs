//! Reads the `OTEL_*` variables that decide whether, where and how much a process traces.
//!
//! The OpenTelemetry crates read the others (headers, batching, resource). They would replace an invalid sampler with
//! one that samples everything, without a message, so this module reads that too.

use hyper::Uri;
use std::path::PathBuf;
use std::time::Duration;

/// The specification's default for one export.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// A variable that cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{name}={value:?}: {advice}")]
pub(super) struct Invalid {
    name: String,
    value: String,
    advice: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Http,
    Grpc,
}

/// The share of traces to record. Like the SDK's ratio sampler, it decides by the low half of the trace id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Share(u64);

impl Share {
    const ALL: Self = Self(1 << 63);

    fn of(ratio: f64) -> Self {
        Self((ratio * Self::ALL.0 as f64) as u64)
    }

    pub fn includes(self, trace_low: u64) -> bool {
        trace_low >> 1 < self.0
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Settings {
    pub protocol: Protocol,
    /// For HTTP, with the path.
    pub endpoint: Uri,
    pub timeout: Duration,
    /// Of the traces that begin in this process.
    pub roots: Share,
    /// Of the traces that another process has sampled.
    pub children: Share,
    /// The authority of the collector's certificate. `None`: the host's authorities.
    pub authority: Option<PathBuf>,
    /// The certificate and key to present.
    pub client: Option<(PathBuf, PathBuf)>,
}

/// A variable that is set and not empty.
struct Variable {
    name: String,
    value: String,
}

impl Variable {
    fn invalid(&self, advice: &'static str) -> Invalid {
        Invalid { name: self.name.clone(), value: self.value.clone(), advice }
    }

    fn is(&self, word: &str) -> bool {
        self.value.eq_ignore_ascii_case(word)
    }
}

struct Environment<F>(F);

impl<F: Fn(&str) -> Option<String>> Environment<F> {
    fn get(&self, name: &str) -> Option<Variable> {
        let value = self.0(name)?.trim().to_owned();
        (!value.is_empty()).then(|| Variable { name: name.into(), value })
    }

    /// An exporter's setting: the one for traces, or else the one for all signals.
    fn exporter(&self, setting: &str) -> Option<Variable> {
        let get = |signal: &str| self.get(&format!("OTEL_EXPORTER_OTLP_{signal}{setting}"));
        get("TRACES_").or_else(|| get(""))
    }

    fn is_on(&self) -> Result<bool, Invalid> {
        match self.get("OTEL_TRACES_EXPORTER") {
            _ if self.get("OTEL_SDK_DISABLED").is_some_and(|disabled| disabled.is("true")) => Ok(false),
            None => Ok(self.exporter("ENDPOINT").is_some()),
            Some(list) if list.value.split(',').any(|name| name.trim().eq_ignore_ascii_case("otlp")) => Ok(true),
            Some(list) if list.is("none") => Ok(false),
            Some(list) => Err(list.invalid("use otlp or none")),
        }
    }

    fn endpoint(&self, protocol: Protocol) -> Result<Uri, Invalid> {
        let Some(given) = self.exporter("ENDPOINT") else {
            return Ok(Uri::from_static(match protocol {
                Protocol::Http => "http://localhost:4318/v1/traces",
                Protocol::Grpc => "http://localhost:4317",
            }));
        };
        let url = &given.value;
        let url = match protocol {
            Protocol::Http if !given.name.contains("TRACES") => format!("{}/v1/traces", url.trim_end_matches('/')),
            Protocol::Grpc if !url.contains("://") => {
                let is_insecure = self.exporter("INSECURE").is_some_and(|insecure| insecure.is("true"));
                format!("{}://{url}", if is_insecure { "http" } else { "https" })
            }
            Protocol::Http | Protocol::Grpc => url.clone(),
        };
        let parsed = url.parse::<Uri>().ok().filter(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
        parsed.ok_or_else(|| given.invalid("use a URL such as http://collector:4318"))
    }

    /// The shares of roots and of children.
    fn sampler(&self) -> Result<(Share, Share), Invalid> {
        let Some(sampler) = self.get("OTEL_TRACES_SAMPLER") else { return Ok((Share::ALL, Share::ALL)) };
        let name = sampler.value.to_ascii_lowercase();
        let for_roots = name.strip_prefix("parentbased_");
        let share = match (for_roots.unwrap_or(&name), self.get("OTEL_TRACES_SAMPLER_ARG")) {
            ("always_on", _) | ("traceidratio", None) => Share::ALL,
            ("always_off", _) => Share(0),
            ("traceidratio", Some(ratio)) => {
                let parsed = ratio.value.parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
                Share::of(parsed.ok_or_else(|| ratio.invalid("use a number from 0 to 1, such as 0.01"))?)
            }
            _ => {
                return Err(
                    sampler.invalid("use always_on, always_off or traceidratio, or one with parentbased_ before it")
                );
            }
        };
        Ok((share, if for_roots.is_some() { Share::ALL } else { share }))
    }
}

impl Settings {
    /// Reads the settings through `variable`. Returns `None` if tracing is off.
    pub fn read(variable: impl Fn(&str) -> Option<String>) -> Result<Option<Self>, Invalid> {
        let environment = Environment(variable);
        if !environment.is_on()? {
            return Ok(None);
        }
        let protocol = match environment.exporter("PROTOCOL") {
            Some(name) if name.is("grpc") => Protocol::Grpc,
            Some(name) if !name.is("http/protobuf") => return Err(name.invalid("use http/protobuf or grpc")),
            Some(_) | None => Protocol::Http,
        };
        let timeout = match environment.exporter("TIMEOUT") {
            Some(given) => match given.value.parse::<u32>() {
                Ok(0) => TIMEOUT_DEFAULT,
                Ok(millis) => Duration::from_millis(millis.into()),
                Err(_) => return Err(given.invalid("use a number of milliseconds")),
            },
            None => TIMEOUT_DEFAULT,
        };
        let client = match (environment.exporter("CLIENT_CERTIFICATE"), environment.exporter("CLIENT_KEY")) {
            (Some(certificate), Some(key)) => Some((certificate.value.into(), key.value.into())),
            (Some(one), None) | (None, Some(one)) => return Err(one.invalid("set both the certificate and its key")),
            (None, None) => None,
        };
        let authority = environment.exporter("CERTIFICATE").map(|path| path.value.into());
        let (endpoint, (roots, children)) = (environment.endpoint(protocol)?, environment.sampler()?);
        Ok(Some(Self { protocol, endpoint, timeout, roots, children, authority, client }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads `NAME=VALUE` pairs. `~` stands for the exporter's prefix.
    fn read(pairs: &str) -> Result<Option<Settings>, Invalid> {
        let pairs = pairs.replace('~', "OTEL_EXPORTER_OTLP_");
        Settings::read(|name| {
            pairs.split(' ').find_map(|pair| Some(pair.strip_prefix(name)?.strip_prefix('=')?.into()))
        })
    }

    #[test]
    fn tracing_is_off_unless_it_is_asked_for() {
        for off in [
            "",
            "~ENDPOINT=",
            "OTEL_TRACES_SAMPLER=nonsense OTEL_SERVICE_NAME=a",
            "~ENDPOINT=http://a OTEL_SDK_DISABLED=TRUE",
            "~ENDPOINT=http://a OTEL_TRACES_EXPORTER=none",
        ] {
            assert_eq!(read(off), Ok(None), "{off}");
        }
    }

    #[test]
    fn endpoints_follow_the_specification() {
        for (pairs, url) in [
            ("OTEL_TRACES_EXPORTER=otlp", "http://localhost:4318/v1/traces"),
            ("~ENDPOINT=http://a:1/base/", "http://a:1/base/v1/traces"),
            ("~ENDPOINT=http://a:1 ~TRACES_ENDPOINT=https://b/x", "https://b/x"),
            ("~ENDPOINT=http://a:1 ~PROTOCOL=grpc", "http://a:1/"),
            ("~ENDPOINT=a:1 ~PROTOCOL=http/json ~TRACES_PROTOCOL=grpc", "https://a:1/"),
            ("~ENDPOINT=a:1 ~PROTOCOL=grpc ~INSECURE=true", "http://a:1/"),
        ] {
            assert_eq!(read(pairs).expect(pairs).expect("on").endpoint.to_string(), url);
        }
    }

    #[test]
    fn a_ratio_samples_that_share_of_traces() {
        let shares = |sampler: &str| {
            let pairs = format!("~ENDPOINT=http://a OTEL_TRACES_SAMPLER={sampler} OTEL_TRACES_SAMPLER_ARG=0.01");
            let settings = read(&pairs).expect("valid").expect("on");
            let ids = || (0..1000).map(|n| u64::MAX / 1000 * n + 10_000);
            [settings.roots, settings.children].map(|share| ids().filter(|id| share.includes(*id)).count())
        };
        assert_eq!(shares("traceidratio"), [10, 10]);
        assert_eq!(shares("parentbased_traceidratio"), [10, 1000]);
        assert_eq!(shares("parentbased_always_off"), [0, 1000]);
        assert_eq!((shares("always_off"), shares("always_on"), shares("")), ([0, 0], [1000, 1000], [1000, 1000]));
    }

    #[test]
    fn an_invalid_variable_is_named() {
        for bad in [
            "OTEL_TRACES_SAMPLER_ARG=1% OTEL_TRACES_SAMPLER=traceidratio",
            "OTEL_TRACES_SAMPLER_ARG=NaN OTEL_TRACES_SAMPLER=traceidratio",
            "OTEL_TRACES_SAMPLER=xray",
            "OTEL_TRACES_EXPORTER=zipkin",
            "~TRACES_ENDPOINT=collector:4318",
            "~PROTOCOL=http/json",
            "~TIMEOUT=10s",
            "~CLIENT_KEY=/key.pem",
        ] {
            let error = read(&format!("{bad} ~ENDPOINT=http://a")).expect_err(bad);
            assert!(bad.replace('~', "OTEL_EXPORTER_OTLP_").starts_with(&format!("{}=", error.name)), "{error}");
        }
    }
}
