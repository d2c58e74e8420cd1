//! The rules and credentials of real S3 servers. The tests of `ashlar-backup` imitate other providers.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::process::Command;
use std::time::{Duration, Instant};

use ashlar_sim::Random;
use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::{ashlar, succeed, wait_until};
use ashlar_tests::minio::{CREDENTIALS, Minio};
use ashlar_tests::seaweedfs::SeaweedFs;

use super::images::{MIB, command_in, expect_error, random_bytes};

const URL: &str = "s3://locked/site";

/// Builds a signed request to one of Amazon's services.
fn request(service: &str, method: &str, url: &str) -> Command {
    let [(_, id), (_, secret)] = CREDENTIALS;
    let mut command = Command::new("curl");
    command.args(["--silent", "--show-error", "--fail-with-body", "--request", method, url]);
    command.args([
        "--aws-sigv4",
        &format!("aws:amz:us-east-1:{service}"),
        "--user",
        &format!("{id}:{secret}"),
    ]);
    if service == "s3" {
        command.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
    }
    command
}

fn element<'a>(document: &'a str, tag: &str) -> &'a str {
    let (_, rest) = document.split_once(&format!("<{tag}>")).expect("document has the element");
    rest.split('<').next().unwrap_or_default()
}

/// Creates a versioned bucket in which no version can be deleted for a day.
fn create_locked_bucket(endpoint: &str) {
    let mut create = request("s3", "PUT", &format!("{endpoint}/locked"));
    succeed(create.args(["--header", "x-amz-bucket-object-lock-enabled: true"]));
    let rule = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
        <Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
    let mut configure = request("s3", "PUT", &format!("{endpoint}/locked?object-lock="));
    succeed(configure.args(["--header", "content-type: application/xml", "--data-binary", rule]));
}

/// Makes, restores and deletes backups in a new bucket with Object Lock.
fn use_locked_bucket(cluster: &Cluster, endpoint: &str) {
    let directory = cluster.nodes[0].directory();
    let run = |line: &str| succeed(command_in(cluster, 0, directory, line).envs(CREDENTIALS));
    let contents = random_bytes(&mut Random::new(1), 4 * MIB);
    fs::write(directory.join("input"), &contents).expect("write file");
    create_locked_bucket(endpoint);
    run(&format!("backup target add s3 {URL} --endpoint {endpoint} --bandwidth-limit 4M"));
    assert!(run("backup target list").contains("4 MiB/s"));
    run("volume create db --size 32M --replicas 1 --allow-any-host");
    cluster.wait_until_healthy("db");
    run("io write --yes --volume db --from input");
    let start = Instant::now();
    run("backup create db@first");
    assert!(start.elapsed() >= Duration::from_millis(850), "{:?}", start.elapsed());
    run("backup target set s3 --bandwidth-limit 0");
    assert!(!run("backup target list").contains("MiB/s"));
    run("backup create db@second");
    run("backup delete db@first --yes");
    run("backup restore db copy --allow-any-host");
    cluster.wait_until_healthy("copy");
    assert!(cluster.read("copy")[..contents.len()] == contents);
    run("backup delete db@second --yes");
    let mut list = request("s3", "GET", &format!("{endpoint}/locked?list-type=2"));
    wait_until("the runs are deleted", || !succeed(&mut list).contains("/runs/"));
}

#[test]
fn seaweedfs_with_object_lock_takes_backups() {
    let server = SeaweedFs::start();
    use_locked_bucket(&Cluster::start(1), &server.endpoint());
}

/// Starts a server that gives `reply` to requests that contain `proof`, and returns its URL.
fn issuer(proof: &'static str, reply: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind port");
    let url = format!("http://{}", listener.local_addr().expect("get address"));
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let mut reader = BufReader::new(&stream);
            let head = (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            let head = Vec::from_iter(head);
            let length =
                head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse::<u64>().ok());
            let mut text = head.join("\n");
            reader.take(length.unwrap_or(0)).read_to_string(&mut text).expect("read body");
            let (status, body) = if text.starts_with("PUT /latest/api/token") {
                (200, proof)
            } else if !text.contains(proof) {
                (403, "")
            } else if text.contains("/security-credentials/ ") {
                (200, "role")
            } else {
                (200, reply.as_str())
            };
            let response = format!("HTTP/1.1 {status} X\r\nConnection: close\r\n\r\n{body}");
            (&stream).write_all(response.as_bytes()).expect("send reply");
        }
    });
    url
}

#[test]
fn minio_with_object_lock_takes_backups_and_every_kind_of_credentials() {
    let minio = Minio::start();
    let endpoint = minio.endpoint();
    let cluster = Cluster::start(1);
    let directory = cluster.nodes[0].directory();
    use_locked_bucket(&cluster, &endpoint);

    let session =
        succeed(request("sts", "POST", &endpoint).args(["--data", "Action=AssumeRole&Version=2011-06-15"]));
    let [id, secret, token] =
        ["AccessKeyId", "SecretAccessKey", "SessionToken"].map(|tag| element(&session, tag));
    let mut update = command_in(&cluster, 0, directory, "backup target set s3 --credentials");
    update.envs([("AWS_ACCESS_KEY_ID", id), ("AWS_SECRET_ACCESS_KEY", secret)]);
    expect_error(update.env("AWS_SESSION_TOKEN", "old"), 5, "probably expired");
    succeed(update.env("AWS_SESSION_TOKEN", token));
    cluster.run(&["backup", "create", "db@third"]);
    assert!(!cluster.nodes[0].log().contains(token));

    let list = |variables: &[(&str, &str)]| {
        let mut command = ashlar();
        command.args(["backup", "list", "--from", URL, "--endpoint", &endpoint]);
        command.env_clear().envs(variables.iter().copied());
        command
    };
    let token_file = directory.join("token").display().to_string();
    let json = format!(r#"{{"AccessKeyId":"{id}","SecretAccessKey":"{secret}","Token":"{token}"}}"#);
    let json_issuer = issuer("proof", json);
    let sts = issuer("WebIdentityToken=proof", session.clone());
    let web_identity = [
        ("AWS_ROLE_ARN", "arn:aws:iam::1:role/backup"),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", token_file.as_str()),
        ("AWS_ENDPOINT_URL_STS", sts.as_str()),
    ];
    let container = [
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", json_issuer.as_str()),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token_file.as_str()),
    ];
    let instance = [("AWS_EC2_METADATA_SERVICE_ENDPOINT", json_issuer.as_str())];
    fs::write(&token_file, "wrong\n").expect("write token");
    expect_error(&mut list(&web_identity), 5, "failed to assume role");
    fs::write(&token_file, "proof\n").expect("write token");
    for variables in [&web_identity[..], &container[..], &instance[..]] {
        assert!(succeed(&mut list(variables)).contains("third"));
    }
}
