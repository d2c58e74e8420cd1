//! The messages between `ashlard` and a transfer process. Both run the same executable, so there are no versions.
//!
//! A frame has the lengths of its header and payload, a header in JSON, and the payload. A payload is written from the
//! sender's buffer and read into the receiver's, without other copies.

use std::io::{self, ErrorKind};
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use ashlar_backup::{BackupError, CHUNK_BYTES_MAX, Location, Lookup, StoredObject};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::notification::Notification;

/// Maximum size of a header. The largest has the settings of a target, of which JSON may escape every byte.
const HEADER_BYTES_MAX: usize = 1 << 20;

/// Maximum size of a payload. The largest is a listing.
const PAYLOAD_BYTES_MAX: usize = 4 * CHUNK_BYTES_MAX;

/// Maximum number of entries in a listing. Each takes far more memory when it is decoded.
const ENTRIES_MAX: usize = 1 << 21;

/// Number of calls that a process works on. With a chunk of 8 MiB each, they fit into its memory.
pub(crate) const CALLS_MAX: usize = 96;

/// Time without any message after which a process sends [`Message::Alive`].
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The text that a [`Lookup`] yields, or why it has failed.
pub(crate) type LookupResult = Result<String, String>;

/// The first frame from `ashlard`.
#[derive(Serialize, Deserialize)]
pub(crate) enum Assignment {
    Target(Setup),
    /// The process sends it, and replies with [`Message::Notified`].
    Notification(Notification),
}

/// The target that a process serves.
#[derive(Serialize, Deserialize)]
pub(crate) struct Setup {
    pub(crate) location: Location,
    /// Files and directories that a target directory must neither contain nor be part of.
    pub(crate) protected: Vec<PathBuf>,
}

/// The further frames from `ashlard`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    Call {
        id: u64,
        operation: Operation,
    },
    Cancel {
        id: u64,
    },
    LimitBandwidth {
        bytes_per_second: Option<NonZeroU64>,
    },
    /// The result of the last [`Message::Lookup`].
    LookupResult(LookupResult),
}

/// A method of `Bucket`, with the name of its object or directory.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Operation {
    /// Checks that the process can still access its directory, if the target is one.
    Check,
    Put(String),
    Get(String),
    List(String),
    ListObjects(String),
    Delete(String),
    DeleteDirectory(String),
}

/// The frames from a transfer process.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    /// The reply to [`Setup`].
    Ready(Result<Confinement, BackupError>),
    Alive,
    /// The payload is the object or listing that the call has requested.
    Reply {
        id: u64,
        result: Result<(), BackupError>,
    },
    /// Requests something that the sandbox hides. The next one must wait for the result.
    Lookup(Lookup),
    /// The reply to [`Operation::Check`] if the path no longer leads to the directory that the sandbox admits.
    Outdated,
    /// Whether the receiver has accepted a notification.
    Notified(Result<(), String>),
}

/// How much of its sandbox a process has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Confinement {
    Complete,
    /// The process of a directory can open other files too.
    WithoutLandlock,
}

pub(crate) struct Frame<T> {
    pub(crate) header: T,
    pub(crate) payload: Vec<u8>,
}

impl<T> From<T> for Frame<T> {
    fn from(header: T) -> Self {
        Self { header, payload: Vec::new() }
    }
}

pub(crate) async fn send<T: Serialize>(
    stream: &mut (impl AsyncWrite + Unpin),
    frame: Frame<T>,
) -> io::Result<()> {
    let header = serde_json::to_vec(&frame.header)?;
    let lengths = [header.len(), frame.payload.len()].map(|length| (length as u32).to_be_bytes());
    stream.write_all(&[lengths.as_flattened(), header.as_slice()].concat()).await?;
    stream.write_all(&frame.payload).await
}

/// Fails with [`ErrorKind::InvalidData`] if the frame is malformed or too large.
pub(crate) async fn receive<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<Frame<T>> {
    let header_bytes = stream.read_u32().await? as usize;
    let payload_bytes = stream.read_u32().await? as usize;
    if header_bytes > HEADER_BYTES_MAX || payload_bytes > PAYLOAD_BYTES_MAX {
        return Err(ErrorKind::InvalidData.into());
    }
    let header = read_bytes(stream, header_bytes).await?;
    let payload = read_bytes(stream, payload_bytes).await?;
    let header = serde_json::from_slice(&header).map_err(|_| io::Error::from(ErrorKind::InvalidData))?;
    Ok(Frame { header, payload })
}

/// Like `read_exact`, but does not fill the buffer with zeroes first.
async fn read_bytes(stream: &mut (impl AsyncRead + Unpin), count: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(count);
    let mut rest = stream.take(count as u64);
    while bytes.len() < count {
        if rest.read_buf(&mut bytes).await? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(bytes)
}

/// Encodes a line with the size and name of each object. No name has a control character.
pub(crate) fn encode_listing(objects: impl Iterator<Item = StoredObject>) -> Result<Vec<u8>, BackupError> {
    let mut text = String::new();
    for (index, object) in objects.enumerate() {
        text += &format!("{} {}\n", object.bytes, object.name);
        if index == ENTRIES_MAX || text.len() > PAYLOAD_BYTES_MAX {
            let cause = "a directory of the target has too many objects; remove those that are not backups";
            return Err(BackupError::Invalid(cause.to_owned()));
        }
    }
    Ok(text.into_bytes())
}

pub(crate) fn decode_listing(payload: &[u8]) -> Option<Vec<StoredObject>> {
    let text = str::from_utf8(payload).ok()?;
    if text.lines().count() > ENTRIES_MAX {
        return None;
    }
    let decode = |line: &str| {
        let (bytes, name) = line.split_once(' ')?;
        Some(StoredObject { name: name.to_owned(), bytes: bytes.parse().ok()? })
    };
    text.lines().map(decode).collect()
}
