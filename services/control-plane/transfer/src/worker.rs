//! The main function of a transfer process.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ashlar_backup::{BackupError, Bucket as _, Lookup, Lookups, ObjectBucket, StoredObject};
use futures_util::future::BoxFuture;
use tokio::io::BufReader;
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::runtime::Builder;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinHandle, LocalSet, spawn_blocking, spawn_local};
use tokio::time::{Instant, timeout};

use crate::notification::{Notification, Sender};
use crate::protocol::{
    Assignment, CALLS_MAX, Confinement, Frame, HEARTBEAT_INTERVAL, LookupResult, Message, Operation, Request,
    Setup, encode_listing, receive, send,
};
use crate::system_calls::Access;
use crate::{sandbox, system_calls};

/// Number of threads that access a directory.
const BLOCKING_THREADS_MAX: usize = 32;

/// Every job and API call begins with a check, so this is how soon a directory that hangs is reported.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);

/// Time for which a result is reused, so that the connections of one job share the lookup of a name.
const RESULT_LIFETIME: Duration = Duration::from_secs(1);

struct PendingLookup {
    lookup: Lookup,
    reply: oneshot::Sender<LookupResult>,
}

/// Has `ashlard` resolve names and read tokens, because both need files.
#[derive(Debug)]
struct ParentLookups(mpsc::Sender<PendingLookup>);

impl Lookups for ParentLookups {
    fn look_up(&self, lookup: Lookup) -> BoxFuture<'static, LookupResult> {
        let pending = self.0.clone();
        Box::pin(async move {
            let (reply, result) = oneshot::channel();
            pending.send(PendingLookup { lookup, reply }).await.map_err(|error| error.to_string())?;
            result.await.map_err(|error| error.to_string())?
        })
    }
}

/// Serves the `ashlard` that is connected to the standard input, and exits when that closes the connection. The
/// process must have no other thread yet.
pub fn run_worker() -> ! {
    // A task that has panicked would leave its call without a reply.
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}");
        std::process::abort();
    }));
    let runtime =
        Builder::new_current_thread().enable_all().max_blocking_threads(BLOCKING_THREADS_MAX).build();
    let runtime = runtime.unwrap_or_else(|error| exit(&error));
    let Err(error) = LocalSet::new().block_on(&runtime, serve());
    exit(&error)
}

/// Does not wait for threads, which may be stuck in a file system.
fn exit(error: &io::Error) -> ! {
    eprintln!("{error}");
    std::process::exit(1)
}

async fn serve() -> io::Result<Infallible> {
    let socket = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    socket.set_nonblocking(true)?;
    let (reader, writer) = UnixStream::from_std(socket)?.into_split();
    let mut reader = BufReader::new(reader);
    match receive::<Assignment>(&mut reader).await?.header {
        Assignment::Target(setup) => serve_target(setup, reader, writer).await,
        Assignment::Notification(notification) => serve_notification(notification, reader, writer).await,
    }
}

async fn serve_target(
    setup: Setup,
    reader: BufReader<OwnedReadHalf>,
    mut writer: OwnedWriteHalf,
) -> io::Result<Infallible> {
    let directory = setup.location.directory().map(Path::to_owned);
    let (pending, requested) = mpsc::channel(CALLS_MAX);
    let opened = open(setup, ParentLookups(pending)).await;
    let ready = opened.as_ref().map(|(_, confinement)| *confinement).map_err(BackupError::clone);
    send::<Message>(&mut writer, Message::Ready(ready).into()).await?;
    let (bucket, _) = opened.map_err(io::Error::other)?;
    let (messages, outgoing) = mpsc::channel(CALLS_MAX);
    let (result_sender, results) = mpsc::channel(1);
    spawn_local(forward_lookups(requested, messages.clone(), results));
    let worker = Worker { bucket, directory, messages };
    tokio::select! {
        result = write_messages(writer, outgoing) => result,
        result = worker.read_requests(reader, result_sender) => result,
    }
}

/// Enters the sandbox and opens the target. Nothing is read from the target before the sandbox is complete.
async fn open(setup: Setup, lookups: ParentLookups) -> Result<(ObjectBucket, Confinement), BackupError> {
    let Setup { location, protected } = setup;
    let confinement = sandbox::enter(location.directory(), &protected)?;
    let access = if location.directory().is_some() { Access::Files } else { Access::Network };
    // This loads the system's certificates.
    let bucket = ObjectBucket::open_with_lookups(location, Arc::new(lookups)).await?;
    system_calls::restrict(access)?;
    Ok((bucket, confinement))
}

async fn serve_notification(
    notification: Notification,
    mut reader: BufReader<OwnedReadHalf>,
    writer: OwnedWriteHalf,
) -> io::Result<Infallible> {
    let (pending, requested) = mpsc::channel(1);
    let (messages, outgoing) = mpsc::channel(1);
    let (result_sender, results) = mpsc::channel(1);
    spawn_local(forward_lookups(requested, messages.clone(), results));
    spawn_local(async move {
        let result = notify(notification, ParentLookups(pending)).await;
        // Fails only while the process exits.
        let _ = messages.send(Message::Notified(result).into()).await;
    });
    let read_results = async {
        loop {
            if let Request::LookupResult(result) = receive::<Request>(&mut reader).await?.header {
                result_sender.try_send(result).map_err(io::Error::other)?;
            }
        }
    };
    tokio::select! {
        result = write_messages(writer, outgoing) => result,
        result = read_results => result,
    }
}

/// Enters the sandbox and sends a notification. No connection is made before the sandbox is complete.
async fn notify(notification: Notification, lookups: ParentLookups) -> Result<(), String> {
    sandbox::enter(None, &[]).map_err(|error| error.to_string())?;
    let sender = Sender::new(notification, Arc::new(lookups))?;
    system_calls::restrict(Access::Network).map_err(|error| error.to_string())?;
    sender.send().await
}

async fn write_messages(
    mut writer: OwnedWriteHalf,
    mut messages: mpsc::Receiver<Frame<Message>>,
) -> io::Result<Infallible> {
    loop {
        let frame = timeout(HEARTBEAT_INTERVAL, messages.recv()).await.ok().flatten();
        send(&mut writer, frame.unwrap_or_else(|| Message::Alive.into())).await?;
    }
}

/// Sends one lookup at a time to `ashlard`.
async fn forward_lookups(
    mut pending: mpsc::Receiver<PendingLookup>,
    messages: mpsc::Sender<Frame<Message>>,
    mut results: mpsc::Receiver<LookupResult>,
) {
    let mut last: Option<(Lookup, LookupResult)> = None;
    let mut received_at = Instant::now();
    while let Some(PendingLookup { lookup, reply }) = pending.recv().await {
        let result = match last.take() {
            Some((known, result)) if known == lookup && received_at.elapsed() < RESULT_LIFETIME => result,
            _ => {
                let _ = messages.send(Message::Lookup(lookup.clone()).into()).await;
                let Some(result) = results.recv().await else { return };
                received_at = Instant::now();
                result
            }
        };
        // The request may have timed out.
        let _ = reply.send(result.clone());
        last = Some((lookup, result));
    }
}

#[derive(Clone)]
struct Worker {
    bucket: ObjectBucket,
    directory: Option<PathBuf>,
    messages: mpsc::Sender<Frame<Message>>,
}

impl Worker {
    async fn read_requests(
        &self,
        mut reader: BufReader<OwnedReadHalf>,
        results: mpsc::Sender<LookupResult>,
    ) -> io::Result<Infallible> {
        let mut tasks = BTreeMap::<u64, JoinHandle<()>>::new();
        loop {
            let Frame { header, payload } = receive::<Request>(&mut reader).await?;
            tasks.retain(|_, task| !task.is_finished());
            match header {
                Request::Call { id, operation } => {
                    tasks.insert(id, spawn_local(self.clone().reply(id, operation, payload)));
                }
                Request::Cancel { id } => {
                    if let Some(task) = tasks.remove(&id) {
                        task.abort();
                    }
                }
                Request::LimitBandwidth { bytes_per_second } => self.bucket.limit_bandwidth(bytes_per_second),
                Request::LookupResult(result) => results.try_send(result).map_err(io::Error::other)?,
            }
        }
    }

    async fn reply(self, id: u64, operation: Operation, payload: Vec<u8>) {
        let frame: Frame<Message> = match self.execute(operation, payload).await {
            Ok(payload) => Frame { header: Message::Reply { id, result: Ok(()) }, payload },
            Err(error) => Message::Reply { id, result: Err(error) }.into(),
        };
        // Fails only while the process exits.
        let _ = self.messages.send(frame).await;
    }

    /// Landlock admits the directory that the path led to at the start, but not one that is mounted there later.
    async fn check_directory(&self) -> Result<(), BackupError> {
        let Some(directory) = self.directory.clone() else { return Ok(()) };
        let is_readable =
            timeout(CHECK_TIMEOUT, spawn_blocking(move || std::fs::read_dir(directory).is_ok()));
        let late =
            |_| BackupError::Unreachable(format!("the directory did not respond for {CHECK_TIMEOUT:?}"));
        if !is_readable.await.map_err(late)?.unwrap_or(false) {
            // The call ends with this process.
            let _ = self.messages.send(Message::Outdated.into()).await;
        }
        Ok(())
    }

    async fn execute(&self, operation: Operation, payload: Vec<u8>) -> Result<Vec<u8>, BackupError> {
        let bucket = &self.bucket;
        match operation {
            Operation::Check => self.check_directory().await?,
            Operation::Put(name) => bucket.put(&name, payload).await?,
            Operation::Delete(name) => bucket.delete(&name).await?,
            Operation::DeleteDirectory(directory) => bucket.delete_directory(&directory).await?,
            Operation::Get(name) => return bucket.get(&name).await,
            Operation::List(directory) => {
                let names = bucket.list(&directory).await?;
                return encode_listing(names.into_iter().map(|name| StoredObject { name, bytes: 0 }));
            }
            Operation::ListObjects(directory) => {
                return encode_listing(bucket.list_objects(&directory).await?.into_iter());
            }
        }
        Ok(Vec::new())
    }
}
