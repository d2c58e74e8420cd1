//! Starts one transfer process, passes calls to it, and ends it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ffi::OsStr;
use std::future::pending;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use ashlar_backup::{BackupError, LocalLookups, Location, Lookup, Lookups as _, OBJECT_BYTES_MAX};
use ashlar_io::Bugs;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use crate::bucket::{Call, Caller, Inbox, checked_error, printable};
use crate::notification::Notification;
use crate::protocol::{
    Assignment, Confinement, Frame, LookupResult, Message, Operation, Request, Setup, receive, send,
};

/// Time between two checks for canceled calls. It bounds how long an abandoned upload continues (BACKUP B4).
const CANCEL_INTERVAL: Duration = Duration::from_millis(100);

/// Time for the setup of S3. It waits for no target, but loads all certificates, at a low priority on a busy machine.
const S3_SETUP_TIMEOUT: Duration = Duration::from_secs(120);

/// Time for which the exit status of a killed process is awaited. One that waits for a file system takes longer.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Time between two polls of a killed process, during and after [`EXIT_TIMEOUT`].
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
const REAP_INTERVAL: Duration = Duration::from_secs(1);

/// How much is read of what a process has printed, such as the message of a panic.
const OUTPUT_BYTES_MAX: u64 = 500;

/// Requested size of the socket's buffers, so that a chunk takes few context switches.
const SOCKET_BUFFER_BYTES: usize = 2 << 20;

/// The environment variables that a process inherits, besides `AWS_*` for S3. Proxies can also be given in lowercase.
const VARIABLES: [&str; 8] = [
    "ALL_PROXY",
    "HTTPS_PROXY",
    "HTTP_PROXY",
    "LD_LIBRARY_PATH",
    "NO_PROXY",
    "OPENSSL_CONF",
    "OPENSSL_MODULES",
    "SSL_CERT_FILE",
];

/// How transfer processes are started, and when they are ended.
#[derive(Debug, Clone)]
pub struct Settings {
    pub(crate) program: PathBuf,
    pub(crate) arguments: Vec<String>,
    /// Time without any message after which a process counts as hung.
    pub(crate) silence_timeout: Duration,
    /// Time after which a directory that completes none of its calls, or none of its writes, counts as hung. Requests
    /// to S3 time out by themselves, but only a kill interrupts a system call.
    pub(crate) directory_timeout: Duration,
    /// Time without calls after which a process is ended.
    pub(crate) idle_timeout: Duration,
    /// Time in which a notification must be accepted.
    pub(crate) notification_timeout: Duration,
    pub(crate) bugs: Bugs,
}

impl Settings {
    /// Runs the current executable, even if an upgrade has replaced its file. With `argument`, it must call
    /// [`run_worker`](crate::run_worker).
    pub fn current_executable(argument: &str) -> Self {
        Self {
            program: "/proc/self/exe".into(),
            arguments: vec![argument.to_owned()],
            silence_timeout: Duration::from_secs(15),
            directory_timeout: Duration::from_secs(300),
            idle_timeout: Duration::from_secs(60),
            notification_timeout: Duration::from_secs(30),
            bugs: Bugs::NONE,
        }
    }
}

/// What a process is started for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Directory,
    S3,
    Notification,
}

impl Role {
    pub(crate) fn of(location: &Location) -> Self {
        if location.directory().is_some() { Self::Directory } else { Self::S3 }
    }
}

/// Why a process is ended.
#[derive(Debug)]
pub(crate) enum Ending {
    Idle,
    /// Its directory was replaced or unmounted.
    Outdated,
    /// It cannot use the location.
    Refused(BackupError),
    /// It has sent nothing for this long.
    Silent(Duration),
    /// Its directory has completed no call, or no write, for this long.
    Stalled(Duration),
    InvalidMessage,
    Exited,
}

impl From<io::Error> for Ending {
    fn from(error: io::Error) -> Self {
        if error.kind() == ErrorKind::InvalidData { Self::InvalidMessage } else { Self::Exited }
    }
}

/// A call that the process works on.
pub(crate) struct Pending {
    pub(crate) caller: Caller,
    /// The object, if the call reads one.
    pub(crate) read: Option<String>,
    /// If the call writes an object: when it began, or when another write last completed.
    writing_since: Option<Instant>,
}

/// The calls of one process.
struct Calls {
    pending: BTreeMap<u64, Pending>,
    next_id: u64,
    /// When the last call began or completed.
    used_at: Instant,
    /// Since when calls have been made without a response from the target.
    waiting_since: Option<Instant>,
}

impl Calls {
    fn begin(&mut self, call: Call) -> Frame<Request> {
        let Call { operation, payload, caller } = call;
        self.used_at = Instant::now();
        self.waiting_since.get_or_insert(self.used_at);
        let read = match &operation {
            Operation::Get(name) => Some(name.clone()),
            _ => None,
        };
        let writing_since = matches!(operation, Operation::Put(_)).then_some(self.used_at);
        let id = self.next_id;
        self.next_id += 1;
        self.pending.insert(id, Pending { caller, read, writing_since });
        Frame { header: Request::Call { id, operation }, payload }
    }

    fn complete(&mut self, id: u64, result: Result<Vec<u8>, BackupError>) {
        // The call may have been canceled.
        let Some(Pending { caller, read, writing_since }) = self.pending.remove(&id) else { return };
        self.used_at = Instant::now();
        if !matches!(result, Err(BackupError::Unreachable(_))) {
            self.waiting_since = (!self.pending.is_empty()).then_some(self.used_at);
        }
        if writing_since.is_some() {
            for since in self.pending.values_mut().filter_map(|call| call.writing_since.as_mut()) {
                *since = self.used_at;
            }
        }
        caller.finish(result.map_err(|error| checked_error(error, read.as_deref())));
    }

    /// Returns for how long the target has made no progress. A frozen or full file system can block writes while
    /// reads succeed.
    fn stalled_for(&self) -> Duration {
        let writes = self.pending.values().filter_map(|call| call.writing_since);
        writes.chain(self.waiting_since).min().map_or(Duration::ZERO, |since| since.elapsed())
    }

    fn remove_canceled(&mut self) -> Vec<u64> {
        self.pending.extract_if(.., |_, call| call.caller.reply.is_closed()).map(|(id, _)| id).collect()
    }
}

/// A transfer process. It also dies with the thread that started it.
pub(crate) struct Process {
    child: Child,
    reader: BufReader<OwnedReadHalf>,
    writer: OwnedWriteHalf,
    output: UnixStream,
    calls: Mutex<Calls>,
    role: Role,
}

fn is_inherited(variable: &OsStr, role: Role) -> bool {
    let name = variable.to_string_lossy().to_ascii_uppercase();
    (name.starts_with("AWS_") && role == Role::S3) || VARIABLES.contains(&name.as_str())
}

/// Returns this process's end of a new socket pair, and the child's.
fn socket_pair() -> io::Result<(UnixStream, OwnedFd)> {
    let (own, other) = std::os::unix::net::UnixStream::pair()?;
    for socket in [&own, &other] {
        rustix::net::sockopt::set_socket_send_buffer_size(socket, SOCKET_BUFFER_BYTES)?;
    }
    own.set_nonblocking(true)?;
    Ok((UnixStream::from_std(own)?, other.into()))
}

impl Process {
    pub(crate) fn spawn(settings: &Settings, role: Role) -> io::Result<Self> {
        let (socket, input) = socket_pair()?;
        let (output, errors) = socket_pair()?;
        // Libraries, and whatever started `ashlard`, may have left descriptors inheritable.
        close_fds::set_fds_cloexec_threadsafe(3, &[]);
        let child = Command::new(&settings.program)
            .arg0("ashlar-transfer")
            .args(&settings.arguments)
            .env_clear()
            .envs(std::env::vars_os().filter(|(name, _)| is_inherited(name, role)))
            // Each further arena would reserve 64 MiB of the limited address space.
            .env("MALLOC_ARENA_MAX", "1")
            .stdin(input)
            .stdout(Stdio::null())
            .stderr(errors)
            // A terminal's signals are for `ashlard`.
            .process_group(0)
            .spawn()?;
        let (reader, writer) = socket.into_split();
        let calls =
            Calls { pending: BTreeMap::new(), next_id: 0, used_at: Instant::now(), waiting_since: None };
        Ok(Self { child, reader: BufReader::new(reader), writer, output, calls: Mutex::new(calls), role })
    }

    /// Waits until the process has entered its sandbox and opened the target.
    pub(crate) async fn set_up(&mut self, setup: Setup, settings: &Settings) -> Result<Confinement, Ending> {
        let exchange = async {
            send::<Assignment>(&mut self.writer, Assignment::Target(setup).into()).await?;
            receive::<Message>(&mut self.reader).await
        };
        let limit = if self.role == Role::Directory { settings.silence_timeout } else { S3_SETUP_TIMEOUT };
        match timeout(limit, exchange).await.map_err(|_| Ending::Silent(limit))??.header {
            Message::Ready(result) => result.map_err(|error| Ending::Refused(checked_error(error, None))),
            _ => Err(Ending::InvalidMessage),
        }
    }

    /// Passes `first` and further calls to the process, until it must be ended.
    pub(crate) async fn serve(&mut self, first: Call, inbox: &mut Inbox, settings: &Settings) -> Ending {
        let is_directory = self.role == Role::Directory;
        let (lookups, mut requested) = mpsc::channel::<Lookup>(1);
        let (result_sender, results) = mpsc::channel(1);
        let look_up = async {
            while let Some(lookup) = requested.recv().await {
                if is_directory {
                    return Ending::InvalidMessage;
                }
                let _ = result_sender.send(LocalLookups.look_up(lookup).await).await;
            }
            // The reader has ended, and says why.
            pending::<Ending>().await
        };
        let calls = &self.calls;
        let limit = inbox.bytes_per_second.clone();
        // Separate from the writer, which a process can block by not reading.
        let watch = async {
            loop {
                sleep(CANCEL_INTERVAL).await;
                let calls = calls.lock();
                if calls.pending.is_empty() && calls.used_at.elapsed() > settings.idle_timeout {
                    return Ending::Idle;
                }
                // Calls share the bandwidth, so they can all complete at the end.
                let pending_bytes = calls.pending.len() as u64 * OBJECT_BYTES_MAX;
                let paced_s = limit.borrow().map_or(0, |limit| pending_bytes / limit);
                let allowed = settings.directory_timeout + Duration::from_secs(paced_s);
                if is_directory && calls.stalled_for() > allowed {
                    return Ending::Stalled(allowed);
                }
            }
        };
        let first = calls.lock().begin(first);
        tokio::select! {
            Err(ending) = write_requests(&mut self.writer, calls, first, inbox, results) => ending,
            Err(ending) = read_messages(&mut self.reader, calls, lookups, settings.silence_timeout) => ending,
            ending = watch => ending,
            ending = look_up => ending,
        }
    }

    /// Has the process send a notification, and returns its verdict. The caller must limit the time.
    pub(crate) async fn notify(&mut self, notification: Notification) -> Result<Result<(), String>, Ending> {
        send::<Assignment>(&mut self.writer, Assignment::Notification(notification).into()).await?;
        loop {
            match receive::<Message>(&mut self.reader).await?.header {
                Message::Alive => {}
                // The tokens of the node's cloud role are only for S3.
                Message::Lookup(lookup @ Lookup::Addresses(_)) => {
                    let result = LocalLookups.look_up(lookup).await;
                    send::<Request>(&mut self.writer, Request::LookupResult(result).into()).await?;
                }
                Message::Notified(result) => return Ok(result.map_err(|error| printable(&error))),
                _ => return Err(Ending::InvalidMessage),
            }
        }
    }

    /// Kills the process. Returns how it ended and what it printed, which tells why if it had already exited.
    pub(crate) async fn kill(&mut self) -> String {
        // Fails only if it has been reaped.
        let _ = self.child.kill();
        let describe = async {
            let status = loop {
                match self.child.try_wait() {
                    Ok(Some(status)) => break status.to_string(),
                    Ok(None) => sleep(EXIT_POLL_INTERVAL).await,
                    Err(error) => break error.to_string(),
                }
            };
            let mut output = Vec::new();
            let _ = (&mut self.output).take(OUTPUT_BYTES_MAX).read_to_end(&mut output).await;
            let output = printable(&String::from_utf8_lossy(&output));
            if output.is_empty() { status } else { format!("{status}, after printing: {output}") }
        };
        timeout(EXIT_TIMEOUT, describe).await.unwrap_or_else(|_| "no exit status yet".to_owned())
    }

    /// Returns the calls that have no reply.
    pub(crate) fn take_pending(&mut self) -> Vec<Pending> {
        std::mem::take(&mut self.calls.get_mut().pending).into_values().collect()
    }

    /// Waits until the killed process is gone. In a file system that hangs, it may never be.
    pub(crate) async fn reap(mut self) {
        while matches!(self.child.try_wait(), Ok(None)) {
            sleep(REAP_INTERVAL).await;
        }
    }
}

async fn write_requests(
    writer: &mut OwnedWriteHalf,
    calls: &Mutex<Calls>,
    first: Frame<Request>,
    inbox: &mut Inbox,
    mut lookup_results: mpsc::Receiver<LookupResult>,
) -> Result<Infallible, Ending> {
    let bytes_per_second = *inbox.bytes_per_second.borrow_and_update();
    send::<Request>(writer, Request::LimitBandwidth { bytes_per_second }.into()).await?;
    send(writer, first).await?;
    let mut ticks = interval(CANCEL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let frame: Frame<Request> = tokio::select! {
            biased;
            _ = ticks.tick() => {
                let canceled = calls.lock().remove_canceled();
                for id in canceled {
                    send::<Request>(writer, Request::Cancel { id }.into()).await?;
                }
                continue;
            }
            Some(result) = lookup_results.recv() => Request::LookupResult(result).into(),
            Ok(()) = inbox.bytes_per_second.changed() => {
                let bytes_per_second = *inbox.bytes_per_second.borrow_and_update();
                Request::LimitBandwidth { bytes_per_second }.into()
            }
            call = inbox.calls.recv() => match call {
                Some(call) if call.caller.reply.is_closed() => continue,
                Some(call) => calls.lock().begin(call),
                None => return Err(Ending::Idle),
            },
        };
        send(writer, frame).await?;
    }
}

async fn read_messages(
    reader: &mut BufReader<OwnedReadHalf>,
    calls: &Mutex<Calls>,
    lookups: mpsc::Sender<Lookup>,
    silence_timeout: Duration,
) -> Result<Infallible, Ending> {
    loop {
        let frame = timeout(silence_timeout, receive::<Message>(reader)).await;
        let Frame { header, payload } = frame.map_err(|_| Ending::Silent(silence_timeout))??;
        match header {
            Message::Alive => {}
            Message::Reply { id, result } => calls.lock().complete(id, result.map(|()| payload)),
            Message::Lookup(lookup) => lookups.try_send(lookup).map_err(|_| Ending::InvalidMessage)?,
            Message::Outdated => return Err(Ending::Outdated),
            Message::Ready(_) | Message::Notified(_) => return Err(Ending::InvalidMessage),
        }
    }
}
