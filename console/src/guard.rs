//! Decides which requests the console answers, and restricts what its page may do.
//!
//! * A request without the [`Token`] is refused, so other local users learn nothing.
//! * A site that points its own name at loopback (DNS rebinding) sends that name as `Host`, and is refused.
//! * A site that knows the whole address can cause no query or change, and cannot frame the page.
//! * The page loads only from the console, runs no inline script, and cannot turn a string into markup.
//! * The browser sends the address in no `Referer`, and caches no reply.

use crate::token::Token;
use holdfast_telemetry::http::{Reply, plain};
use hyper::header::{ALLOW, HOST, HeaderName, HeaderValue, LOCATION, ORIGIN};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use std::net::{Ipv4Addr, Ipv6Addr};

/// The paths that take a POST, and nothing else, begin with this.
pub const ACTIONS: &str = "api/actions/";
const NO_TOKEN: &str = "This console needs its token. Open the whole address that `holdfast console` or \
                        `holdfast up` printed. Each start prints a new one.\n";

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

/// The path of a request below the console's address, or the reply if the console does not serve it.
pub fn admit<'a>(request: &'a Parts, token: &Token) -> Result<&'a str, Box<Reply>> {
    let forbidden = |text: &str| Box::new(plain(StatusCode::FORBIDDEN, text.into()));
    let mut hosts = request.headers.get_all(HOST).iter();
    let host = hosts.next().filter(|_| hosts.next().is_none()).and_then(|host| host.to_str().ok());
    let is_target_local = request.uri.authority().is_none_or(|target| is_loopback(target.as_str()));
    let Some(host) = host.filter(|host| is_loopback(host) && is_target_local) else {
        return Err(forbidden("the Host header must name loopback; open the console as 127.0.0.1 or localhost\n"));
    };
    let rest = token.strip(request.uri.path()).ok_or_else(|| forbidden(NO_TOKEN))?;
    // A program may append a path with its own slash.
    let path = rest.trim_start_matches('/');
    let (is_allowed, allowed) = match path.starts_with(ACTIONS) {
        true => (request.method == Method::POST, "POST"),
        false => (request.method == Method::GET || request.method == Method::HEAD, "GET, HEAD"),
    };
    if !is_allowed {
        return Err(with_header(StatusCode::METHOD_NOT_ALLOWED, "this method is not allowed here\n", ALLOW, allowed));
    }
    if rest.is_empty() {
        // The page's own addresses are relative, so it needs the slash.
        return Err(with_header(StatusCode::TEMPORARY_REDIRECT, "", LOCATION, &token.root()));
    }
    // A link from another site may open the page. Another port of this host is another site too.
    let site = request.headers.get("sec-fetch-site");
    let origin = request.headers.get(ORIGIN);
    let is_foreign = site.is_some_and(|site| site != "same-origin" && site != "none")
        || origin.is_some_and(|origin| *origin != format!("http://{host}"));
    if is_foreign && !path.is_empty() {
        return Err(forbidden("the console does not answer other sites\n"));
    }
    Ok(path)
}

fn with_header(status: StatusCode, text: &str, name: HeaderName, value: &str) -> Box<Reply> {
    let mut reply = plain(status, text.into());
    reply.headers_mut().insert(name, HeaderValue::from_str(value).expect("the value is plain ASCII"));
    Box::new(reply)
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

    /// The path that is served, or the status of the refusal. `TOKEN` in the target stands for the token.
    fn admitted(method: &str, target: &str, headers: &[(&str, &str)]) -> Result<String, u16> {
        let token = Token::new().expect("random bytes");
        let target = target.replace("TOKEN", token.root().trim_matches('/'));
        let request = hyper::Request::builder().method(method).uri(target);
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let (parts, ()) = request.body(()).expect("a request").into_parts();
        admit(&parts, &token).map(str::to_owned).map_err(|reply| reply.status().as_u16())
    }

    fn status(method: &str, target: &str, headers: &[(&str, &str)]) -> u16 {
        admitted(method, target, headers).err().unwrap_or(200)
    }

    #[test]
    fn only_paths_below_the_token_are_served() {
        let get = |target: &str| admitted("GET", target, &[("host", "localhost")]);
        assert_eq!(get("/TOKEN/"), Ok(String::new()));
        assert_eq!(get("/TOKEN/api/status?a=b"), Ok("api/status".into()));
        assert_eq!(get("/TOKEN//api/status"), Ok("api/status".into()));
        assert_eq!(get("/TOKEN"), Err(307));
        let another = Token::new().expect("random bytes").root();
        for target in ["/", "//", "/main.js", "/api/status", "/TOKEN0/", "/0TOKEN/", "/a/TOKEN/", "/?TOKEN", &another] {
            assert_eq!(get(target), Err(403), "{target}");
        }
    }

    #[test]
    fn only_names_of_loopback_are_served() {
        for host in ["127.0.0.1:7410", "127.0.0.2", "localhost:9000", "LOCALHOST", "[::1]:7410", "[::1]"] {
            assert_eq!(status("GET", "/TOKEN/", &[("host", host)]), 200, "{host}");
        }
        let others = ["", "a.invalid:7410", "localhost.a.invalid", "127.0.0.1.a.invalid", "localhost:1@a.invalid"];
        for host in others.into_iter().chain(["0.0.0.0:7410", "192.0.2.1", "[::]:7410", "localhost:x"]) {
            assert_eq!(status("GET", "/TOKEN/", &[("host", host)]), 403, "{host}");
        }
        assert_eq!(status("GET", "/TOKEN/", &[]), 403);
        assert_eq!(status("GET", "/TOKEN/", &[("host", "localhost"), ("host", "a.invalid")]), 403);
        assert_eq!(status("GET", "http://a.invalid/TOKEN/", &[("host", "localhost")]), 403);
    }

    #[test]
    fn changes_and_queries_from_other_sites_are_refused() {
        let from = |site, path| status("GET", path, &[("host", "localhost"), ("sec-fetch-site", site)]);
        let sites = ["cross-site", "same-site", "same-origin"];
        assert_eq!(sites.map(|site| from(site, "/TOKEN/api/status")), [403, 403, 200]);
        assert_eq!(from("cross-site", "/TOKEN/"), 200);
        let post = |origin| status("POST", "/TOKEN/api/actions/a", &[("host", "localhost:1"), ("origin", origin)]);
        assert_eq!(["http://localhost:2", "null", "http://localhost:1"].map(post), [403, 403, 200]);
    }

    #[test]
    fn only_a_post_reaches_an_action() {
        assert_eq!(status("GET", "/TOKEN/api/actions/a", &[("host", "localhost")]), 405);
        assert_eq!(status("POST", "/TOKEN/api/status", &[("host", "localhost")]), 405);
    }
}
