//! Tests of the sandbox from within, and of the supervisor with processes that misbehave.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, symlink};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use ashlar_backup::{BackupError, Bucket as _, Location, Lookup, OBJECT_BYTES_MAX};
use futures_util::future::join_all;
use rustix::process::{getppid, test_kill_process};
use tempfile::TempDir;

use crate::protocol::{Confinement, Frame, Message, send};
use crate::system_calls::{self, Access};
use crate::{
    Notification, ProcessBucket, Route, Settings, Supervisor, TransferCounts, TransferStatus, sandbox,
};

/// Tells a test that it runs in a process of its own, and where its files are.
const ROOT_VARIABLE: &str = "ASHLAR_SANDBOX_ROOT";

/// Runs `test` in another process, beside the files of a node and the directory `target`.
fn in_own_process(name: &str, test: impl FnOnce(&Path)) {
    if let Some(root) = std::env::var_os(ROOT_VARIABLE) {
        return test(Path::new(&root));
    }
    let directory = tempfile::tempdir().expect("create directory");
    let root = directory.path();
    for name in ["state", "target"] {
        fs::create_dir(root.join(name)).expect("create directory");
    }
    for name in ["state/database", "keyring"] {
        fs::write(root.join(name), "secret").expect("write file");
    }
    symlink(root.join("keyring"), root.join("target/link")).expect("create link");
    let _socket = UnixListener::bind(root.join("state/api.sock")).expect("listen");
    let mut command = Command::new(std::env::current_exe().expect("find test executable"));
    command.args(["--exact", &format!("tests::{name}"), "--nocapture"]).env(ROOT_VARIABLE, root);
    let output = command.output().expect("run test");
    assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
}

#[track_caller]
fn expect_denied<T>(action: &str, result: io::Result<T>) {
    assert_eq!(result.err().map(|error| error.kind()), Some(ErrorKind::PermissionDenied), "{action}");
}

/// Enters the whole sandbox, and tries what no transfer process may do.
fn confine_and_attack(root: &Path, directory: Option<&Path>, access: Access) {
    let parent = getppid().expect("test has a parent");
    assert_eq!(sandbox::enter(directory, &[]), Ok(Confinement::Complete));
    let capabilities = rustix::thread::capabilities(None).expect("read capabilities");
    assert!(capabilities.permitted.is_empty());
    system_calls::restrict(access).expect("install filter");
    let keyring = root.join("keyring");
    let of_parent = PathBuf::from(format!("/proc/{}", parent.as_raw_nonzero()));
    let files =
        ["state", "state/database", "keyring", "target/link", "/dev/zero"].map(|name| root.join(name));
    for path in files.into_iter().chain(["mem", "environ", "fd/0"].map(|name| of_parent.join(name))) {
        expect_denied(&format!("open {}", path.display()), File::open(&path));
    }
    expect_denied("write", File::options().write(true).open(&keyring));
    expect_denied("truncate", File::options().read(true).custom_flags(libc::O_TRUNC).open(&keyring));
    expect_denied("create", File::create_new(root.join("state/new")));
    expect_denied("delete", fs::remove_file(&keyring));
    expect_denied("rename", fs::rename(&keyring, root.join("target/stolen")));
    expect_denied("link", fs::hard_link(&keyring, root.join("target/stolen")));
    expect_denied("chmod", fs::set_permissions(&keyring, fs::Permissions::from_mode(0o777)));
    expect_denied("connect", UnixStream::connect(root.join("state/api.sock")));
    expect_denied("signal", test_kill_process(parent).map_err(io::Error::from));
    expect_denied("UDP", UdpSocket::bind("127.0.0.1:0"));
    expect_denied("listen", TcpListener::bind("127.0.0.1:0"));
    expect_denied("run", Command::new("/bin/true").status());
    let mut memory = Vec::<u8>::new();
    assert!(memory.try_reserve(2 * sandbox::MEMORY_BYTES_MAX as usize).is_err());
    std::hint::black_box(memory);
    std::thread::spawn(move || expect_denied("open in a thread", File::open(keyring))).join().expect("join");
}

#[test]
fn process_of_a_directory_reaches_nothing_else() {
    in_own_process("process_of_a_directory_reaches_nothing_else", |root| {
        let target = root.join("target");
        confine_and_attack(root, Some(&target), Access::Files);
        expect_denied("TCP", TcpStream::connect("127.0.0.1:1"));
        File::create_new(target.join("object")).expect("create object");
    });
}

#[test]
fn process_of_a_bucket_opens_no_file_even_without_landlock() {
    in_own_process("process_of_a_bucket_opens_no_file_even_without_landlock", |root| {
        let server = TcpListener::bind("127.0.0.1:0").expect("listen");
        system_calls::hide(libc::SYS_landlock_create_ruleset).expect("install filter");
        confine_and_attack(root, None, Access::Network);
        TcpStream::connect(server.local_addr().expect("read address")).expect("connect");
    });
}

#[test]
fn directory_without_landlock_is_reported() {
    in_own_process("directory_without_landlock_is_reported", |root| {
        system_calls::hide(libc::SYS_landlock_create_ruleset).expect("install filter");
        assert_eq!(sandbox::enter(Some(&root.join("target")), &[]), Ok(Confinement::WithoutLandlock));
    });
}

#[test]
fn directory_that_overlaps_with_protected_files_is_refused() {
    in_own_process("directory_that_overlaps_with_protected_files_is_refused", |root| {
        for name in ["state/inner", "keys"] {
            fs::create_dir(root.join(name)).expect("create directory");
        }
        symlink(root.join("state"), root.join("alias")).expect("create link");
        let protected = [root.join("state"), root.join("keys/not-yet-created")];
        for name in [".", "state", "state/inner", "alias/inner", "keys", "/", "/dev", "/proc/sys"] {
            let error = sandbox::enter(Some(&root.join(name)), &protected).expect_err(name);
            assert!(error.to_string().contains("overlaps"), "{name}: {error}");
        }
        sandbox::enter(Some(&root.join("target")), &protected).expect("enter sandbox");
    });
}

/// A supervisor whose processes are a shell script.
struct Scripted {
    supervisor: Supervisor,
    status: TransferStatus,
    _directory: TempDir,
}

impl Scripted {
    /// Each process becomes ready, waits for its first call, and runs `script`.
    async fn new(script: &str, frame: Frame<Message>) -> Self {
        // The bandwidth limit precedes the first call, and the zeroes in the length of that end a line for `grep`.
        Self::without_setup(&format!("cat ready; grep -qz LimitBandwidth; {script}"), frame).await
    }

    /// Each process runs `script`. The file `frame` has `frame`, and `alive` has a heartbeat.
    async fn without_setup(script: &str, frame: Frame<Message>) -> Self {
        let directory = tempfile::tempdir().expect("create directory");
        let ready = Message::Ready(Ok(Confinement::Complete));
        for (name, frame) in [("frame", frame), ("ready", ready.into()), ("alive", Message::Alive.into())] {
            let mut bytes = Vec::new();
            send(&mut bytes, frame).await.expect("encode frame");
            fs::write(directory.path().join(name), bytes).expect("write frame");
        }
        let settings = Settings {
            program: "/bin/sh".into(),
            arguments: vec![
                "-c".to_owned(),
                format!("cd {}; exec >&0; {script}", directory.path().display()),
            ],
            silence_timeout: Duration::from_secs(3),
            directory_timeout: Duration::from_secs(4),
            idle_timeout: Duration::from_millis(200),
            notification_timeout: Duration::from_secs(3),
            bugs: std::env::var("ASHLAR_BUGS").unwrap_or_default().parse().expect("ASHLAR_BUGS names bugs"),
        };
        let status = TransferStatus::default();
        Self {
            supervisor: Supervisor::new(settings, status.clone(), || Box::pin(async { Vec::new() })),
            status,
            _directory: directory,
        }
    }

    fn bucket(&self) -> ProcessBucket {
        self.supervisor.bucket(Location { url: "/backups".to_owned(), ..Location::default() })
    }

    async fn expect_failed_read(&self, cause: &str) {
        let result = self.bucket().get("object").await;
        assert!(matches!(&result, Err(BackupError::Unreachable(text)) if text.contains(cause)), "{result:?}");
    }

    async fn wait_for_exit(&self) -> TransferCounts {
        let wait = async {
            while self.status.counts().processes > 0 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), wait).await.expect("process exits");
        self.status.counts()
    }
}

/// Sends heartbeats until the socket is closed.
const STAY_ALIVE: &str = "while cat alive; do sleep 0.1; done";

fn reply(result: Result<(), BackupError>, payload: &[u8]) -> Frame<Message> {
    Frame { header: Message::Reply { id: 0, result }, payload: payload.to_vec() }
}

#[tokio::test]
async fn crash_is_not_mistaken_for_damage_and_the_process_is_replaced() {
    let script = format!("mkdir crashed && echo out of luck >&2 && exit 7; cat frame; {STAY_ALIVE}");
    let target = Scripted::new(&script, reply(Ok(()), b"contents")).await;
    target.expect_failed_read("exit status: 7, after printing: out of luck").await;
    assert_eq!(target.bucket().get("object").await, Ok(b"contents".to_vec()));
    // The second one ends because it is idle.
    assert_eq!(target.wait_for_exit().await, TransferCounts { crashes: 1, ..TransferCounts::default() });
}

#[tokio::test]
async fn stopped_process_and_hung_directory_fail_their_calls() {
    let stopped = Scripted::new("kill -STOP $$", Message::Alive.into()).await;
    let hung = Scripted::new(STAY_ALIVE, Message::Alive.into()).await;
    tokio::join!(
        stopped.expect_failed_read("process did not respond"),
        hung.expect_failed_read("directory did not respond")
    );
    for target in [stopped, hung] {
        assert_eq!(target.wait_for_exit().await, TransferCounts { hangs: 1, ..TransferCounts::default() });
    }
}

#[tokio::test]
async fn directory_whose_writes_hang_is_not_kept_alive_by_reads() {
    // Completes the calls 10 to 29, one every half second.
    let script = format!("for id in $(seq 10 29); do sleep 0.5; sed s/:10,/:$id,/ frame; done; {STAY_ALIVE}");
    let target = Scripted::new(&script, Message::Reply { id: 10, result: Ok(()) }.into()).await;
    let bucket = target.bucket();
    let reads = join_all((1..30).map(|_| bucket.get("object")));
    let (written, reads) = tokio::join!(bucket.put("object", Vec::new()), reads);
    assert!(written.is_err_and(|error| error.to_string().contains("directory did not respond")));
    let completed = reads.iter().flatten().count();
    assert!((1..20).contains(&completed), "{completed}");
}

#[tokio::test]
async fn abandoned_call_is_canceled_in_the_process() {
    let script = "until dd bs=4096 count=1 2>/dev/null | grep -qa Cancel; do cat alive; done; exit 9";
    let target = Scripted::new(script, Message::Alive.into()).await;
    let bucket = target.bucket();
    let abandoned = tokio::time::timeout(Duration::from_secs(1), bucket.put("late", Vec::new()));
    let (abandoned, ()) = tokio::join!(abandoned, target.expect_failed_read("exit status: 9"));
    assert!(abandoned.is_err());
}

#[tokio::test]
async fn hostile_messages_fail_only_the_calls() {
    let send_frame = format!("cat frame; {STAY_ALIVE}");
    let frames: [(Frame<Message>, &str); 5] = [
        (reply(Err(BackupError::Missing("another".to_owned())), b""), "invalid reply"),
        (reply(Ok(()), &vec![0; OBJECT_BYTES_MAX as usize + 1]), "invalid reply"),
        (reply(Err(BackupError::Unreachable("a\x1b\nb".to_owned())), b""), "a  b"),
        (Message::Ready(Ok(Confinement::Complete)).into(), "invalid message"),
        // A directory has no use for it.
        (Message::Lookup(Lookup::WebIdentityToken).into(), "invalid message"),
    ];
    for (frame, cause) in frames {
        Scripted::new(&send_frame, frame).await.expect_failed_read(cause).await;
    }
    Scripted::new("yes", Message::Alive.into()).await.expect_failed_read("invalid message").await;
    let listing = Scripted::new(&send_frame, reply(Ok(()), &b"0 \n".repeat(3 << 20))).await;
    assert!(listing.bucket().list("volumes").await.is_err_and(|error| error.to_string().contains("invalid")));
}

#[tokio::test]
async fn process_of_a_notification_gets_no_token_and_cannot_hang() {
    let cases: [(&str, Frame<Message>, &str); 4] = [
        ("cat frame", Message::Lookup(Lookup::WebIdentityToken).into(), "invalid message"),
        ("cat frame", Message::Notified(Err("a\x1b\nb".to_owned())).into(), "a  b"),
        ("exit 7", Message::Alive.into(), "exit status: 7"),
        ("true", Message::Alive.into(), "did not respond"),
    ];
    for (script, frame, cause) in cases {
        let receiver = Scripted::without_setup(&format!("{script}; {STAY_ALIVE}"), frame).await;
        let route = Route::Webhook { url: String::new(), json: String::new() };
        let result = receiver.supervisor.notify(Notification { route, ca_certificates: None }).await;
        assert!(result.as_ref().is_err_and(|error| error.contains(cause)), "{result:?}");
    }
}
