//! Decides which requests the console answers, and restricts what its page may do.
//!
//! The console has no login, so only the browser keeps other sites from reading it:
//! * A site that points its own name at loopback (DNS rebinding) sends that name as `Host`, and is refused.
//! * A site that names the console's address cannot read the reply, and cannot frame the page.
//! * The page loads only from the console, runs no inline script, and cannot turn a string into markup.

use holdfast_telemetry::http::{Reply, plain};
use hyper::header::{ALLOW, HOST, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use std::net::{Ipv4Addr, Ipv6Addr};

const HEADERS: [(&str, &str); 7] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
         trusted-types 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
    // The server ends a connection at a fixed age, which on a reused one could be in the middle of a request.
    ("connection", "close"),
];

/// The reply to a request that the console does not serve.
pub fn refusal(request: &Parts) -> Option<Reply> {
    let mut hosts = request.headers.get_all(HOST).iter();
    let host = hosts.next().filter(|_| hosts.next().is_none()).and_then(|host| host.to_str().ok());
    if !host.is_some_and(is_loopback) || request.uri.authority().is_some_and(|target| !is_loopback(target.as_str())) {
        let text = "the Host header must name loopback; open the console as 127.0.0.1 or localhost\n";
        return Some(plain(StatusCode::FORBIDDEN, text.into()));
    }
    if request.method != Method::GET && request.method != Method::HEAD {
        let mut reply = plain(StatusCode::METHOD_NOT_ALLOWED, "the console is read-only\n".into());
        reply.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
        return Some(reply);
    }
    // A link from another site may open the page, but no other site may cause queries.
    let site = request.headers.get("sec-fetch-site");
    let is_foreign = site.is_some_and(|site| site != "same-origin" && site != "none");
    (is_foreign && request.uri.path() != "/")
        .then(|| plain(StatusCode::FORBIDDEN, "the console does not answer other sites\n".into()))
}

/// Adds the headers that every reply carries.
pub fn restrict(mut reply: Reply) -> Reply {
    for (name, value) in HEADERS {
        reply.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    reply
}

/// Whether `HOST[:PORT]` names loopback without asking DNS. Any port is accepted, since a tunnel may change it.
fn is_loopback(authority: &str) -> bool {
    let host = authority.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
    let host = host.map_or(authority, |(host, _)| host);
    match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(host) => host.parse().is_ok_and(|address: Ipv6Addr| address.is_loopback()),
        None => host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: Ipv4Addr| ip.is_loopback()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(method: &str, target: &str, headers: &[(&str, &str)]) -> u16 {
        let request = hyper::Request::builder().method(method).uri(target);
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let (parts, ()) = request.body(()).expect("a request").into_parts();
        refusal(&parts).map_or(200, |reply| reply.status().as_u16())
    }

    #[test]
    fn only_names_of_loopback_are_served() {
        for host in ["127.0.0.1:7410", "127.0.0.2", "localhost:9000", "LOCALHOST", "[::1]:7410", "[::1]"] {
            assert_eq!(status("GET", "/", &[("host", host)]), 200, "{host}");
        }
        let others = ["", "a.invalid:7410", "localhost.a.invalid", "127.0.0.1.a.invalid", "localhost:1@a.invalid"];
        for host in others.into_iter().chain(["0.0.0.0:7410", "192.0.2.1", "[::]:7410", "localhost:x"]) {
            assert_eq!(status("GET", "/", &[("host", host)]), 403, "{host}");
        }
        assert_eq!(status("GET", "/", &[]), 403);
        assert_eq!(status("GET", "/", &[("host", "localhost"), ("host", "a.invalid")]), 403);
        assert_eq!(status("GET", "http://a.invalid/", &[("host", "localhost")]), 403);
    }

    #[test]
    fn changes_and_queries_from_other_sites_are_refused() {
        assert_eq!(status("POST", "/api/status", &[("host", "localhost")]), 405);
        let from = |site, path| status("GET", path, &[("host", "localhost"), ("sec-fetch-site", site)]);
        assert_eq!(["cross-site", "same-site", "same-origin"].map(|site| from(site, "/api/status")), [403, 403, 200]);
        assert_eq!(from("cross-site", "/"), 200);
    }
}
