//! Targets that one node cannot read, or that are slow.

use std::fs;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::{succeed, wait_until};

use super::backups::Site;

#[test]
fn node_that_cannot_read_a_target_is_named_until_it_can() {
    let cluster = Cluster::start(2);
    // The nodes share a file system, but each refuses a target in its own state directory.
    let hidden = cluster.nodes[1].directory().join("state/nas");
    let shared = cluster.nodes[0].directory().join("nas");
    let add = |path: &std::path::Path| {
        fs::create_dir(path).expect("create directory");
        let mut command = cluster.command(&["backup", "target", "add", "nas", "--replace"]);
        let output = command.arg(path).output().expect("run command");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let is_reported = || {
        let output = cluster.command(&["cluster", "check"]).output().expect("run command");
        String::from_utf8_lossy(&output.stdout).contains("node b cannot read target nas")
    };
    let warning = add(&hidden);
    assert!(warning.contains("node b cannot read target nas"), "{warning}");
    wait_until("health names the node", is_reported);
    assert_eq!(add(&shared), "");
    wait_until("the condition ends", || !is_reported());
}

static STARTED_LISTINGS: AtomicUsize = AtomicUsize::new(0);
static OPEN_LISTINGS: AtomicUsize = AtomicUsize::new(0);

/// Answers one request like a bucket that is set up, but whose listings make progress for ever.
fn serve_endless_bucket(mut stream: &TcpStream) -> io::Result<()> {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let request = String::from_iter(lines.take_while(|line| !line.is_empty()));
    stream.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\n")?;
    if request.contains("ashlar.json") {
        let marker = r#"{"version":1,"key_id":null}"#;
        return write!(stream, "Content-Length: {}\r\n\r\n{marker}", marker.len());
    }
    stream.write_all(b"\r\n<ListBucketResult>")?;
    OPEN_LISTINGS.fetch_add(1, Ordering::SeqCst);
    STARTED_LISTINGS.fetch_add(1, Ordering::SeqCst);
    while stream.write_all(&[b' '; 1024]).is_ok() {
        thread::sleep(Duration::from_millis(50));
    }
    OPEN_LISTINGS.fetch_sub(1, Ordering::SeqCst);
    Ok(())
}

#[test]
fn listing_ends_with_its_caller() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let address = listener.local_addr().expect("get address");
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || serve_endless_bucket(&stream));
        }
    });
    let directory = tempfile::tempdir().expect("create directory");
    let site = Site::start(directory.path());
    succeed(
        &mut site
            .command(&format!("backup target add s3 s3://bucket --endpoint http://{address} --read-only")),
    );
    let mut listing = site.command("backup list").spawn().expect("start command");
    wait_until("the listing starts", || STARTED_LISTINGS.load(Ordering::SeqCst) > 0);
    listing.kill().and_then(|()| listing.wait()).expect("stop command");
    wait_until("the listing ends", || OPEN_LISTINGS.load(Ordering::SeqCst) == 0);
}
