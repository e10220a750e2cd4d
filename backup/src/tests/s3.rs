//! The habits of real S3 servers, on a mock on loopback that holds only the configuration.

use crate::{Error, Options, Repository, Result};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

/// Takes a request's number and its head in lower case. Returns a status and a code to refuse it with. The status 0
/// closes the connection instead.
type Habit = fn(usize, &str) -> Option<(u16, &'static str)>;

/// The pages of every listing.
const PAGES: usize = 6;

/// An empty page of a listing. Its token is its number.
fn page(path: &str) -> Vec<u8> {
    let token = path.split(['?', '&']).find_map(|pair| pair.strip_prefix("continuation-token="));
    let next = token.map_or(1, |token| token.parse().unwrap()) + 1;
    let more = format!("<NextContinuationToken>{next}</NextContinuationToken>");
    format!("<ListBucketResult>{}</ListBucketResult>", if next <= PAGES { &more } else { "" }).into_bytes()
}

fn serve(mut stream: TcpStream, objects: &mut BTreeMap<String, Vec<u8>>, heads: &mut Vec<String>, habit: Habit) {
    let mut reader = BufReader::new(&stream);
    let mut head = String::new();
    while reader.read_line(&mut head).unwrap() > 2 {}
    let head = head.to_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    let path = head.split(' ').nth(1).unwrap_or_default().to_owned();
    reader.read_exact(&mut body).unwrap();
    let refusal = |(status, code)| (status, format!("<Error><Code>{code}</Code></Error>").into_bytes());
    let (status, answer) = match habit(heads.len(), &head) {
        Some(refused) => refusal(refused),
        None if head.starts_with("put") => (200, objects.insert(path, body).unwrap_or_default()),
        None if path.contains("list-type") => (200, page(&path)),
        None => objects.get(&path).map_or_else(|| refusal((404, "NoSuchKey")), |found| (200, found.clone())),
    };
    heads.push(head);
    if status != 0 {
        let fixed = "Connection: close\r\nETag: \"1\"\r\nLast-Modified: Thu, 01 Jan 2026 00:00:00 GMT";
        let head = format!("HTTP/1.1 {status} -\r\n{fixed}\r\nContent-Length: {}\r\n\r\n", answer.len());
        stream.write_all(&[head.as_bytes(), &answer].concat()).unwrap();
    }
}

/// Starts a repository. Also returns the heads of the requests.
async fn start(habit: Habit) -> (Result<()>, Vec<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let heads = Arc::new(Mutex::new(Vec::new()));
    let endpoint = Some(format!("http://{}", listener.local_addr().unwrap()));
    let seen = Arc::clone(&heads);
    std::thread::spawn(move || {
        let mut objects = BTreeMap::new();
        for stream in listener.incoming() {
            serve(stream.unwrap(), &mut objects, &mut seen.lock(), habit);
        }
    });
    let variables = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name.into(), "dummy".into())).into();
    let options = Options { create: true, endpoint, variables, ..Options::default() };
    let opened = Repository::open("s3://bucket", &options).await.map(drop);
    (opened, heads.lock().clone())
}

#[tokio::test]
async fn failed_and_dropped_requests_are_repeated() {
    start(|number, _| [Some((503, "SlowDown")), None, Some((0, "")), None][number % 4]).await.0.unwrap();
}

#[tokio::test]
async fn a_listing_goes_on_at_the_page_that_was_refused() {
    let (opened, heads) = start(|number, _| (number == 3).then_some((503, "SlowDown"))).await;
    opened.unwrap();
    assert!(heads[3..=4].iter().all(|head| head.contains("continuation-token=4")), "{heads:#?}");
}

#[tokio::test]
async fn a_checksum_is_sent_only_to_a_bucket_that_demands_one() {
    fn lacks_checksum(head: &str) -> bool {
        head.starts_with("put") && !head.contains("x-amz-checksum-sha256:")
    }
    let (locked, heads) = start(|_, head| lacks_checksum(head).then_some((400, "InvalidRequest"))).await;
    locked.unwrap();
    assert_eq!(heads.iter().filter(|head| lacks_checksum(head)).count(), 1);
    start(|_, head| head.contains("x-amz-checksum").then_some((400, "InvalidArgument"))).await.0.unwrap();
}

#[tokio::test]
async fn what_cannot_pass_is_not_repeated() {
    let (swift, heads) = start(|_, head| head.contains("if-none-match:").then_some((501, "NotImplemented"))).await;
    swift.unwrap();
    assert_eq!(heads.iter().filter(|head| head.contains("if-none-match:")).count(), 1);
    let (full, _) = start(|_, head| head.starts_with("put").then_some((403, "QuotaExceeded"))).await;
    assert!(matches!(full, Err(Error::Full { .. })), "{full:?}");
    let (denied, heads) = start(|_, _| Some((403, "InvalidAccessKeyId"))).await;
    let denied = denied.unwrap_err().to_string();
    assert!(heads.len() == 1 && denied.contains("went to http://127.0.0.1:"), "{denied}");
}
