//! Tests the S3 client against servers that are slow, broken or particular (BACKUP B14).

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io::{self, Read as _};
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::sleep;
use std::time::{Duration, Instant};

use ashlar_backup::{Addressing, BackupError, Bucket as _, LiveObjects, Location, ObjectBucket, Repository};
use futures_util::future::try_join_all;

use crate::server::{Exchange, Server};
use crate::{backup, manifest, put_run, series};

/// An upload can thus be silent for at most 5 s.
const SHORT_TIMEOUT: Duration = Duration::from_millis(500);

const CHUNK: &str = "runs/0";

fn location(server: &Server) -> Location {
    Location {
        url: "s3://bucket/site".to_owned(),
        endpoint: Some(format!("http://localhost:{}", server.port)),
        credentials: Some(("id".to_owned(), "secret".to_owned())),
        ..Location::default()
    }
}

async fn open(server: &Server) -> ObjectBucket {
    ObjectBucket::open(location(server)).await.expect("open bucket")
}

async fn open_impatient(server: &Server) -> ObjectBucket {
    ObjectBucket::open_with_timeout(location(server), SHORT_TIMEOUT).await.expect("open bucket")
}

#[track_caller]
fn expect_error<T: Debug>(result: Result<T, BackupError>, cause: &str) {
    let text = result.expect_err(cause).to_string();
    assert!(text.contains(cause) && text.len() < 1000, "{text}");
}

fn page(keys: &[&str], rest: &str) -> String {
    let entries = keys.iter().map(|key| format!("<Contents><Key>{key}</Key><Size>1</Size></Contents>"));
    format!("<ListBucketResult>{}{rest}</ListBucketResult>", String::from_iter(entries))
}

fn pattern(bytes: usize) -> Vec<u8> {
    Vec::from_iter((0..bytes).map(|index| (index % 251) as u8))
}

#[tokio::test]
async fn slow_transfers_outlast_every_timeout() {
    let server = Server::start(|exchange| {
        let mut slice = vec![0; 64 << 10];
        let is_upload = exchange.line.starts_with("PUT");
        if !is_upload {
            exchange.begin(200, &format!("Content-Length: {}\r\n", 16 << 20))?;
        }
        for _ in 0..256 {
            sleep(Duration::from_millis(22));
            if is_upload {
                exchange.stream.read_exact(&mut slice)?;
            } else {
                exchange.write(&slice)?;
            }
        }
        if is_upload { exchange.reply(200, "") } else { Ok(()) }
    });
    let bucket = open_impatient(&server).await;
    let (stored, read) = tokio::join!(bucket.put(CHUNK, vec![0; 16 << 20]), bucket.get(CHUNK));
    assert_eq!(stored, Ok(()));
    assert_eq!(read.map(|bytes| bytes.len()), Ok(16 << 20));
}

#[tokio::test]
async fn silent_and_trickling_servers_time_out() {
    let server = Server::start(|exchange| {
        if exchange.line.ends_with("trickle") {
            exchange.begin(200, "Content-Length: 1000000\r\n")?;
            loop {
                exchange.write(b"x")?;
                sleep(Duration::from_millis(10));
            }
        }
        exchange.hang()
    });
    let bucket = open_impatient(&server).await;
    tokio::join!(
        async { expect_error(bucket.get("trickle").await, "no progress") },
        async { expect_error(bucket.get(CHUNK).await, "no progress") },
        async { expect_error(bucket.put(CHUNK, vec![1]).await, "no progress") },
        async { expect_error(bucket.list("runs").await, "no progress") },
        async { expect_error(bucket.delete(CHUNK).await, "no progress") },
        async { expect_error(bucket.get("ashlar.json").await, "no response") },
    );
}

#[tokio::test]
async fn upload_waits_for_its_buffers_only_while_the_server_responds() {
    let frozen = Server::start(Exchange::hang);
    let slow = Server::start(|exchange| {
        if exchange.line.starts_with("HEAD") {
            return exchange.begin(403, "");
        }
        sleep(SHORT_TIMEOUT * 6);
        exchange.read_body()?;
        exchange.reply(200, "")
    });
    let upload = async |server: &Server| open_impatient(server).await.put(CHUNK, vec![0; 1 << 20]).await;
    // Two attempts that each wait for the buffers take 20 timeouts.
    let failing = tokio::time::timeout(SHORT_TIMEOUT * 18, upload(&frozen));
    let (failed, stored) = tokio::join!(failing, upload(&slow));
    expect_error(failed.expect("upload fails early"), "no progress");
    assert_eq!(stored, Ok(()));
}

#[tokio::test]
async fn transfers_survive_broken_connections() {
    const BYTES: usize = 1 << 20;
    let server = Server::start(|exchange| {
        if exchange.line.starts_with("PUT") {
            exchange.read_body()?;
            return match exchange.number {
                0 => Ok(()),
                1 => exchange.refuse(400, "RequestTimeout", "the connection was idle"),
                _ => exchange.reply(200, ""),
            };
        }
        let start = exchange.header("range").trim_matches(|letter: char| !letter.is_ascii_digit());
        let start: usize = start.parse().unwrap_or(0);
        let range = format!("Content-Range: bytes {start}-{}/{BYTES}\r\n", BYTES - 1);
        let status = if start == 0 { 200 } else { 206 };
        exchange.begin(status, &format!("{range}Content-Length: {}\r\n", BYTES - start))?;
        exchange.write(&pattern(BYTES)[start..BYTES.min(start + 100_000)])
    });
    let bucket = open(&server).await;
    assert_eq!(bucket.put(CHUNK, vec![1]).await, Ok(()));
    assert!(bucket.get(CHUNK).await == Ok(pattern(BYTES)));
}

/// B4 relies on this.
#[tokio::test(flavor = "multi_thread")]
async fn abandoned_upload_is_never_completed() {
    let (outcomes, outcome) = mpsc::channel();
    let server =
        Server::start(move |exchange| outcomes.send(exchange.read_body().is_ok()).map_err(io::Error::other));
    let bucket = open(&server).await;
    bucket.limit_bandwidth(NonZeroU64::new(64 << 10));
    let has_begun = async {
        while server.requests().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        result = bucket.put(CHUNK, vec![0; 1 << 20]) => panic!("the upload ended with {result:?}"),
        () = has_begun => {}
    }
    assert_eq!(outcome.recv(), Ok(false));
}

#[tokio::test]
async fn concurrency_grows_on_a_fast_link_and_shrinks_on_failures() {
    static ACTIVE: AtomicUsize = AtomicUsize::new(0);
    static MOST: AtomicUsize = AtomicUsize::new(0);
    let server = Server::start(|exchange| {
        MOST.fetch_max(ACTIVE.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
        sleep(Duration::from_millis(100));
        ACTIVE.fetch_sub(1, Ordering::SeqCst);
        if exchange.line.contains("busy") {
            exchange.refuse(503, "SlowDown", "")
        } else {
            exchange.reply(200, "")
        }
    });
    let bucket = open(&server).await;
    try_join_all((0..30).map(|_| bucket.get(CHUNK))).await.expect("read chunks");
    assert!(MOST.load(Ordering::SeqCst) >= 6);
    let (first, second) = tokio::join!(bucket.get("busy/0"), bucket.get("busy/1"));
    expect_error(first.and(second), "SlowDown");
    MOST.store(0, Ordering::SeqCst);
    try_join_all((0..3).map(|_| bucket.get(CHUNK))).await.expect("read chunks");
    assert!(MOST.load(Ordering::SeqCst) <= 2);
}

#[tokio::test]
async fn bandwidth_limit_covers_both_directions_of_buckets_and_directories() {
    const BYTES: usize = 200_000;
    let server = Server::start(|exchange| {
        let is_upload = !exchange.read_body()?.is_empty();
        exchange.reply(200, if is_upload { Vec::new() } else { pattern(BYTES) })
    });
    let directory = tempfile::tempdir().expect("create directory");
    let url = directory.path().display().to_string();
    let local = ObjectBucket::open(Location { url, ..Location::default() }).await.expect("open directory");
    local.put("ashlar.json", pattern(BYTES)).await.expect("store object");
    for bucket in [open(&server).await, local] {
        bucket.clone().limit_bandwidth(NonZeroU64::new(2 * BYTES as u64));
        let start = Instant::now();
        let (stored, read) = tokio::join!(bucket.put(CHUNK, pattern(BYTES)), bucket.get("ashlar.json"));
        assert!(stored.is_ok() && read == Ok(pattern(BYTES)));
        assert!(start.elapsed() >= Duration::from_millis(850), "{:?}", start.elapsed());
    }
}

fn flood(exchange: &mut Exchange, status: u16, headers: &str) -> io::Result<()> {
    exchange.begin(status, headers)?;
    let block = vec![b'x'; 64 << 10];
    loop {
        exchange.write(&block)?;
    }
}

#[tokio::test]
async fn replies_are_bounded() {
    let server = Server::start(|exchange| {
        let line = exchange.line.clone();
        if line.contains("huge") {
            flood(exchange, 200, "Content-Length: 1000000000000\r\n")
        } else if line.contains("error") {
            flood(exchange, 403, "")
        } else if line.contains("circle") {
            exchange.reply(200, page(&[], "<NextContinuationToken>a</NextContinuationToken>"))
        } else if line.contains("endless") {
            let key = format!("site/endless/{}", "x".repeat(1 << 20));
            let token = format!("<NextContinuationToken>{}</NextContinuationToken>", exchange.number);
            exchange.reply(200, page(&[&key], &token))
        } else {
            flood(exchange, 200, "")
        }
    });
    let bucket = open(&server).await;
    assert_eq!(bucket.get("huge").await, Err(BackupError::Altered("huge".to_owned())));
    expect_error(bucket.get("error").await, "access denied");
    expect_error(bucket.get("unsized").await, "no Content-Length");
    expect_error(bucket.list("huge").await, "exceeds");
    expect_error(bucket.list("circle").await, "does not end");
    expect_error(bucket.delete_directory("circle").await, "does not end");
    expect_error(bucket.list_objects("endless").await, "exceeds");
}

#[tokio::test]
async fn pages_of_a_proxy_are_neither_successes_nor_damage() {
    let server = Server::start(|exchange| {
        exchange.read_body()?;
        let status = if exchange.line.contains("lost") { 404 } else { 200 };
        exchange.begin(status, "Content-Length: 13\r\n")?;
        exchange.write(b"<html></html>")
    });
    let bucket = open(&server).await;
    expect_error(bucket.put(CHUNK, vec![1]).await, "no ETag");
    expect_error(bucket.list("runs").await, "not a listing");
    expect_error(bucket.get("lost").await, "404");
}

#[tokio::test]
async fn partial_replies_and_errors_with_status_200_are_not_results() {
    let server = Server::start(|exchange| {
        if exchange.line.contains("error") {
            exchange.reply(200, "<Error><Message>ListObjectsV2 has failed</Message></Error>")
        } else if exchange.line.contains("cut") {
            exchange.reply(200, page(&["site/cut/a"], "").replace("</ListBucketResult>", ""))
        } else {
            exchange.begin(206, "Content-Range: bytes 0-2/100\r\nContent-Length: 3\r\n")?;
            exchange.write(b"abc")
        }
    });
    let bucket = open(&server).await;
    expect_error(bucket.list("error").await, "not a listing");
    expect_error(bucket.list("cut").await, "not a listing");
    expect_error(bucket.get(CHUNK).await, "another part");
}

#[tokio::test]
async fn directory_is_deleted_object_by_object_and_nothing_outside_it() {
    // This server has only the first version of listings.
    let server = Server::start(|exchange| {
        if exchange.line.starts_with("DELETE") {
            exchange.begin(204, "")
        } else if exchange.line.contains("marker=site%2Fruns%2Fa") {
            exchange.reply(200, page(&["site/runs/b c"], "<IsTruncated>false</IsTruncated>"))
        } else {
            let keys = ["other/x", "site/runs/", "site/runs/../x", "site/runs/a"];
            exchange.reply(200, page(&keys, "<IsTruncated>true</IsTruncated>"))
        }
    });
    assert_eq!(open(&server).await.delete_directory("runs").await, Ok(()));
    let mut requests = server.requests();
    requests.retain(|line| !line.starts_with("GET"));
    assert_eq!(requests, ["DELETE /bucket/site/runs/a", "DELETE /bucket/site/runs/b%20c"]);
}

#[tokio::test]
async fn client_learns_the_addressing_region_and_checksum() {
    let server = Server::start(|exchange| {
        exchange.read_body()?;
        if !exchange.header("host").starts_with("bucket.localhost") {
            exchange.refuse(403, "SecondLevelDomainForbidden", "")
        } else if !exchange.header("authorization").contains("/eu-west-3/") {
            exchange.begin(301, "x-amz-bucket-region: eu-west-3\r\n")
        } else if exchange.header("content-md5") == "kAFQmDzST7DWlj99KOF/cg==" {
            exchange.refuse(501, "NotImplemented", "Content-MD5 is not supported")
        } else if exchange.header("x-amz-checksum-sha256") == "ungWv48Bz+pBQUDeXa4iI7ADYaOWF3qctBD/YfIAFa0=" {
            exchange.reply(200, "")
        } else {
            exchange.refuse(403, "AccessDenied", "")
        }
    });
    let bucket = open(&server).await;
    for expected in [4, 5] {
        assert_eq!(bucket.put("x", b"abc".to_vec()).await, Ok(()));
        assert_eq!(server.requests().len(), expected);
    }
    assert_eq!(server.requests()[4], "PUT /site/x");
    let fixed = Location { addressing: Some(Addressing::Path), ..location(&server) };
    let fixed = ObjectBucket::open(fixed).await.expect("open bucket");
    expect_error(fixed.get("x").await, "--addressing virtual");
}

#[tokio::test]
async fn refusals_name_their_remedy() {
    let server = Server::start(|exchange| {
        if exchange.line.ends_with("moved") {
            exchange.begin(301, "x-amz-bucket-region: eu-west-3\r\nLocation: http://elsewhere\r\n")
        } else if exchange.line.ends_with("bookworm") {
            exchange.refuse(403, "AccessDenied", "User is not authorized to access bucket/site/bookworm")
        } else if exchange.header("x-amz-security-token") == "old" {
            exchange.refuse(400, "ExpiredToken", "")
        } else {
            exchange.refuse(404, "NoSuchKey", "")
        }
    });
    let temporary = Location { session_token: Some("old".to_owned()), ..location(&server) };
    let bucket = ObjectBucket::open(temporary).await.expect("open bucket");
    expect_error(bucket.get("moved").await, "which is eu-west-3");
    expect_error(bucket.get("bookworm").await, "(AccessDenied); check the credentials");
    expect_error(bucket.get("x").await, "target set --credentials");
    assert_eq!(open(&server).await.get("x").await, Err(BackupError::Missing("x".to_owned())));
}

/// Serves a bucket that never replaces an object, and deletes only those for which `has_expired` returns true.
fn locked_bucket(has_expired: impl Fn(&str) -> bool + Send + Sync + 'static) -> Server {
    let objects = Mutex::new(BTreeMap::<String, Vec<u8>>::new());
    Server::start(move |exchange| {
        let body = exchange.read_body()?;
        let line = exchange.line.clone();
        let mut objects = objects.lock().expect("lock objects");
        if let Some((_, query)) = line.split_once("prefix=") {
            let prefix = query.split('&').next().unwrap_or_default().replace("%2F", "/");
            let mut keys = Vec::new();
            let mut directories = String::new();
            for key in objects.keys() {
                match key.strip_prefix(&prefix).map(|name| name.split_once('/')) {
                    Some(Some((name, _))) if query.contains("delimiter") => {
                        directories +=
                            &format!("<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>");
                    }
                    Some(_) => keys.push(key.as_str()),
                    None => {}
                }
            }
            return exchange.reply(200, page(&keys, &directories));
        }
        let (method, key) = line.split_once(" /bucket/").expect("request names the bucket");
        match (method, objects.get(key).cloned()) {
            ("GET", Some(bytes)) => exchange.reply(200, bytes),
            ("PUT", None) => {
                objects.insert(key.to_owned(), body);
                exchange.reply(200, "")
            }
            ("DELETE", Some(_)) if has_expired(key) => {
                objects.remove(key);
                exchange.begin(204, "")
            }
            (_, Some(_)) => exchange.refuse(403, "RetentionPolicyNotMet", ""),
            (_, None) => exchange.refuse(404, "NoSuchKey", ""),
        }
    })
}

#[tokio::test]
async fn retention_period_delays_only_the_deletion_of_what_it_covers() {
    let is_over = Arc::new(AtomicBool::new(false));
    let is_over_for_server = Arc::clone(&is_over);
    let server =
        locked_bucket(move |key| !key.contains("day-2") || is_over_for_server.load(Ordering::SeqCst));
    let bucket = open(&server).await;
    let target = Repository::new(bucket.clone(), None);
    for _ in 0..2 {
        assert_eq!(target.initialize().await, Ok(()));
    }
    expect_error(bucket.put("ashlar.json", vec![1]).await, "is locked");
    let mut heads = Vec::new();
    for number in 1..=3 {
        let head = put_run(&target, number, None, &[(0, b'a')]).await;
        target.put_manifest(&backup(number), manifest(&head)).await.expect("store manifest");
        heads = vec![head];
    }
    let live =
        LiveObjects { backups: [3].into(), next_number: 4, heads, open_attempt: 4, ..LiveObjects::default() };
    let runs = format!("volumes/db.1.{}/runs", series().id);
    expect_error(target.collect(&series(), &live).await, "is locked");
    assert_eq!(bucket.list(&runs).await.expect("list runs"), ["2-0-2", "3-0-3"]);
    is_over.store(true, Ordering::SeqCst);
    assert_eq!(target.collect(&series(), &live).await, Ok(()));
    assert_eq!(bucket.list(&runs).await.expect("list runs"), ["3-0-3"]);
}
