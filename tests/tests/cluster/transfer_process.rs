//! Whatever happens to a transfer process, or its target replies, the node and its hosts carry on (BACKUP B13).

use std::fs;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use ashlar_sim::Random;
use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::{succeed, wait_until};
use ashlar_tests::minio::{CREDENTIALS, Minio, URL};
use rustix::process::{Pid, Signal, kill_process};

use super::images::{MIB, command_in, expect_error, random_bytes};

const SHORT: Duration = Duration::from_secs(4);
const LONG: Duration = Duration::from_secs(180);

/// Well-formed documents that answer another request, or contradict themselves.
const DOCUMENTS: [&str; 5] = [
    "<DeleteResult><Error><Key>stranger</Key><Code>SlowDown</Code><Message/></Error></DeleteResult>",
    "<DeleteResult><Deleted><Key>../..</Key></Deleted></DeleteResult>",
    "<ListBucketResult><NextContinuationToken>again</NextContinuationToken></ListBucketResult>",
    "<ListBucketResult><CommonPrefixes><Prefix>elsewhere/</Prefix></CommonPrefixes></ListBucketResult>",
    "<Error><Code>\u{1b}[2J</Code><Message>\u{0}</Message></Error>",
];

/// A node with a volume `db` that is backed up, and a volume `other` that a host uses.
struct Site(Cluster);

impl Site {
    fn start() -> Self {
        let site = Self(Cluster::start(1));
        for name in ["db", "other"] {
            site.run(&format!("volume create {name} --size 8M --replicas 1 --allow-any-host"));
            site.0.wait_until_healthy(name);
        }
        site
    }

    fn directory(&self) -> &Path {
        self.0.nodes[0].directory()
    }

    fn command(&self, line: &str) -> Command {
        let mut command = command_in(&self.0, 0, self.directory(), line);
        command.envs(CREDENTIALS);
        command
    }

    fn run(&self, line: &str) -> String {
        succeed(&mut self.command(line))
    }

    fn succeeds(&self, line: &str) -> bool {
        self.command(line).output().expect("run command").status.success()
    }

    fn add_directory(&self) {
        let target = self.directory().join("target");
        fs::create_dir(&target).expect("create directory");
        self.run(&format!("backup target add local {}", target.display()));
    }

    fn transfer_processes(&self) -> Vec<Pid> {
        let threads = fs::read_dir(format!("/proc/{}/task", self.0.nodes[0].pid())).expect("list threads");
        let lists =
            threads.flatten().filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok());
        let children = String::from_iter(lists);
        children.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)).collect()
    }

    /// Makes, reads and deletes backups, which may fail, beside the I/O of a host, which must not.
    fn work_for(&self, duration: Duration) {
        let mut random = Random::new(1);
        let end = Instant::now() + duration;
        let seconds = duration.as_secs();
        let mut host =
            self.command(&format!("io verify --volume other --rate 100 --reconnect 2s --time {seconds}s"));
        let host = thread::spawn(move || succeed(&mut host));
        let mut round = 0;
        while Instant::now() < end {
            fs::write(self.directory().join("input"), random_bytes(&mut random, MIB)).expect("write file");
            self.run(&format!("io write --yes --volume db --from input --offset {}M", random.below(8)));
            self.succeeds(&format!("backup create db@b{round} --timeout 1s"));
            self.succeeds("backup verify db --timeout 1s");
            if round % 2 == 1 {
                self.succeeds(&format!("backup delete db@b{} --yes --timeout 1s", round - 1));
                self.succeeds(&format!("backup delete db@b{round} --yes --timeout 1s"));
            }
            round += 1;
        }
        host.join().expect("host I/O succeeds");
    }

    /// Checks that backups work again, and that the daemon is still the first one.
    fn expect_recovery(mut self) {
        let mut number = 0;
        wait_until("a backup succeeds", || {
            number += 1;
            self.succeeds(&format!("backup create db@last{number}"))
        });
        self.run(&format!("backup restore db@last{number} copy --allow-any-host"));
        assert!(self.0.read("copy") == self.0.read("db"));
        self.0.nodes[0].stop().expect("stop cleanly");
    }
}

fn kill_at_random_times(duration: Duration) {
    let site = Site::start();
    site.add_directory();
    thread::scope(|scope| {
        let work = scope.spawn(|| site.work_for(duration));
        let mut random = Random::new(2);
        while !work.is_finished() {
            for process in site.transfer_processes() {
                // It may just have been reaped.
                let _ = kill_process(process, *random.pick(&[Signal::KILL, Signal::TERM, Signal::ABORT]));
            }
            thread::sleep(Duration::from_millis(random.below(800)));
        }
    });
    let log = site.0.nodes[0].log();
    assert!(log.contains("the transfer process ended with signal"), "{log}");
    assert!(!log.contains("is missing") && !log.contains("was altered"), "{log}");
    site.expect_recovery();
}

/// Passes one request to `server`, and returns its reply.
fn forward(client: &TcpStream, server: &str) -> io::Result<Vec<u8>> {
    let mut reader = BufReader::new(client);
    let mut head = String::new();
    let mut body_bytes = 0;
    for line in reader.by_ref().lines() {
        let line = line?;
        if line.is_empty() {
            break;
        }
        if let Some(length) = line.strip_prefix("content-length: ") {
            body_bytes = length.parse().map_err(io::Error::other)?;
        }
        head += &format!("{line}\r\n");
    }
    let mut server = TcpStream::connect(server)?;
    server.write_all(format!("{head}connection: close\r\n\r\n").as_bytes())?;
    io::copy(&mut reader.take(body_bytes), &mut server)?;
    let mut reply = Vec::new();
    server.read_to_end(&mut reply)?;
    Ok(reply)
}

fn send_mutated(mut client: &TcpStream, mut reply: Vec<u8>, random: &mut Random) -> io::Result<()> {
    let status = *random.pick(&[200, 200, 200, 204, 206, 301, 307, 403, 404, 416, 500, 503]);
    let head = format!("HTTP/1.1 {status} X\r\netag: \"1\"\r\nconnection: close\r\n");
    match random.below(6) {
        0 => reply.truncate(random.index(reply.len())),
        1 => {
            for _ in 0..random.between(1, 8) {
                let at = random.index(reply.len());
                reply[at] = random.bits() as u8;
            }
        }
        2 => reply = format!("{head}content-length: {}\r\n\r\n", random.bits()).into_bytes(),
        3 => {
            client.write_all(format!("{head}\r\n").as_bytes())?;
            return io::copy(&mut io::repeat(b'<'), &mut client).map(drop);
        }
        _ => {
            let body = random.pick(&DOCUMENTS);
            reply = format!("{head}content-length: {}\r\n\r\n{body}", body.len()).into_bytes();
        }
    }
    client.write_all(&reply)
}

/// Starts a proxy that changes some replies while `is_fuzzing`, and returns its port.
fn start_proxy(minio: &Minio, is_fuzzing: Arc<AtomicBool>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let port = listener.local_addr().expect("read address").port();
    let server = minio.endpoint().replace("http://", "");
    thread::spawn(move || {
        let mut seeds = Random::new(3);
        for mut client in listener.incoming().flatten() {
            let server = server.clone();
            let mut random = seeds.fork();
            let is_changed = is_fuzzing.load(Ordering::Relaxed) && random.one_in(5);
            thread::spawn(move || {
                let reply = forward(&client, &server)?;
                if is_changed && !reply.is_empty() {
                    send_mutated(&client, reply, &mut random)
                } else {
                    client.write_all(&reply)
                }
            });
        }
    });
    port
}

fn fuzz_replies(duration: Duration) {
    let minio = Minio::start();
    let is_fuzzing = Arc::new(AtomicBool::new(false));
    let port = start_proxy(&minio, Arc::clone(&is_fuzzing));
    let site = Site::start();
    // Only the daemon can find this name in /etc/hosts.
    site.run(&format!("backup target add s3 {URL} --endpoint http://localhost:{port}"));
    is_fuzzing.store(true, Ordering::Relaxed);
    site.work_for(duration);
    is_fuzzing.store(false, Ordering::Relaxed);
    site.expect_recovery();
}

#[test]
fn node_survives_kills_of_its_transfer_process() {
    kill_at_random_times(SHORT);
}

#[test]
#[ignore = "make test-long: make test has a short run"]
fn node_survives_kills_of_its_transfer_process_for_three_minutes() {
    kill_at_random_times(LONG);
}

#[test]
fn node_survives_fuzzed_replies() {
    fuzz_replies(SHORT);
}

#[test]
#[ignore = "make test-long: make test has a short run"]
fn node_survives_fuzzed_replies_for_three_minutes() {
    fuzz_replies(LONG);
}

#[test]
fn transfer_process_is_confined_to_its_directory_and_dies_with_the_node() {
    let mut site = Site::start();
    for path in [site.directory(), &site.directory().join("state"), Path::new("/dev")] {
        expect_error(&mut site.command(&format!("backup target add bad {}", path.display())), 5, "overlaps");
    }
    site.add_directory();
    site.run("backup create db@first");

    // Landlock would deny the copy to the first process.
    let target = site.directory().join("target");
    let old = site.directory().join("old");
    fs::rename(&target, &old).expect("move target");
    succeed(Command::new("cp").arg("--archive").arg(&old).arg(&target));
    site.run("backup verify db@first");

    wait_until("one process is left", || site.transfer_processes().len() == 1);
    let process = site.transfer_processes()[0];
    let read = |name: &str| fs::read_to_string(format!("/proc/{}/{name}", process.as_raw_nonzero()));
    let status = read("status").expect("read status");
    for line in ["CapPrm:\t0000000000000000", "NoNewPrivs:\t1", "Seccomp:\t2"] {
        assert!(status.contains(line), "{status}");
    }
    assert_eq!(read("oom_score_adj").expect("read score"), "1000\n");
    // It cannot notice that its socket is closed.
    kill_process(process, Signal::STOP).expect("stop process");
    site.0.nodes[0].crash().expect("kill node");
    wait_until("the process is gone", || read("status").ok().is_none_or(|status| status.contains("zombie")));
}
