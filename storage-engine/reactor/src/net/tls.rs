//! A TCP connection that carries either plaintext or TLS 1.3 records.
//!
//! Sending copies a gather list into records of the maximum size and encrypts them there. Receiving decrypts in place
//! in a provided buffer. An idle connection holds no buffer, except for the start of an incomplete record.

use std::cell::{Cell, RefCell};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;

use ashlar_tls::{
    CONTENT_BYTES_MAX, Decryptor, Encryptor, HEADER_BYTES, KEY_UPDATE_BYTES, RECORD_BYTES_MAX, Session,
    TRAILER_BYTES, TlsError, record_bytes,
};

use crate::buffer::{CLASS_BYTES, IoBuf};
use crate::limits::PROVIDED_BUFFER_BYTES;
use crate::net::tcp_status::TcpWatch;
use crate::net::{Gather, ReceivedBuf, Stream, TcpStatus};

/// Maximum bytes of records in one send: the largest buffer of the core's pool.
const SEND_BYTES_MAX: usize = CLASS_BYTES[CLASS_BYTES.len() - 1];
/// What a record adds to its content, including a KeyUpdate before it.
const OVERHEAD_BYTES_MAX: usize = KEY_UPDATE_BYTES + HEADER_BYTES + TRAILER_BYTES;
/// Largest receive, which leaves space in the buffer for the start of its first record.
const RECEIVE_BYTES_MAX: usize = PROVIDED_BUFFER_BYTES - RECORD_BYTES_MAX;

fn invalid_data(error: TlsError) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, error)
}

impl Stream {
    /// Completes the TLS record that starts with the bytes in `record`, and receives nothing beyond it. For handshakes.
    pub async fn receive_tls_record(&self, mut record: Vec<u8>) -> io::Result<Vec<u8>> {
        loop {
            let len = record_bytes(&record).map_err(invalid_data)?.unwrap_or(HEADER_BYTES);
            if record.len() >= len {
                return Ok(record);
            }
            let received = self.receive_at_most(len - record.len()).await?;
            let closed = || io::Error::new(ErrorKind::UnexpectedEof, TlsError::Closed);
            record.extend_from_slice(&received.ok_or_else(closed)?);
        }
    }
}

/// A connection on one core, with or without TLS. At most one send and one receive may be in progress.
#[derive(Debug)]
pub struct MaybeTlsStream {
    stream: Stream,
    tls: Option<Box<Tls>>,
}

/// A [`MaybeTlsStream`] on its way to another core.
#[derive(Debug)]
pub struct DetachedStream {
    fd: OwnedFd,
    tls: Option<Box<Tls>>,
}

#[derive(Debug)]
struct Tls {
    encryptor: RefCell<Encryptor>,
    /// Records have been encrypted but not sent, so no other record may be sent.
    has_unsent: Cell<bool>,
    decryptor: RefCell<Decryptor>,
    /// The received part of an incomplete record.
    incomplete: RefCell<Vec<u8>>,
}

impl DetachedStream {
    /// Resumes the connection on the current core.
    pub fn attach(self) -> MaybeTlsStream {
        MaybeTlsStream { stream: Stream::from_fd(self.fd), tls: self.tls }
    }
}

impl MaybeTlsStream {
    /// Uses `stream` without TLS.
    pub fn plaintext(stream: Stream) -> Self {
        Self { stream, tls: None }
    }

    /// Continues `session` on `stream`, from which nothing beyond the handshake may have been received.
    ///
    /// # Errors
    /// Fails if the session's secrets are invalid.
    pub fn encrypted(stream: Stream, session: Session) -> Result<Self, TlsError> {
        let (encryptor, decryptor) = session.into_halves()?;
        let tls = Tls {
            encryptor: RefCell::new(encryptor),
            has_unsent: Cell::new(false),
            decryptor: RefCell::new(decryptor),
            incomplete: RefCell::default(),
        };
        Ok(Self { stream, tls: Some(Box::new(tls)) })
    }

    /// Returns the TCP connection if it carries plaintext, which can be received directly into its destination.
    #[inline]
    pub fn as_plaintext(&self) -> Option<&Stream> {
        self.tls.is_none().then_some(&self.stream)
    }

    /// Prepares the connection for moving to another core. Fails while an operation is alive.
    pub fn detach(self) -> Result<DetachedStream, Self> {
        match self.stream.into_fd() {
            Ok(fd) => Ok(DetachedStream { fd, tls: self.tls }),
            Err(stream) => Err(Self { stream, tls: self.tls }),
        }
    }

    /// See [`Stream::tcp_status`].
    pub fn tcp_status(&self) -> io::Result<TcpStatus> {
        self.stream.tcp_status()
    }

    /// See [`Stream::is_established`].
    pub fn is_established(&self) -> bool {
        self.stream.is_established()
    }

    /// See [`Stream::watch`].
    pub fn watch(&self) -> io::Result<TcpWatch> {
        self.stream.watch()
    }

    /// Like [`Stream::shut_down`], after sending the closing alert if that is possible without waiting.
    pub fn shut_down(&self) {
        self.send_alert();
        self.stream.shut_down();
    }

    /// Like [`Stream::shut_down_write`], after sending the closing alert if that is possible without waiting.
    pub fn shut_down_write(&self) {
        self.send_alert();
        self.stream.shut_down_write();
    }

    /// See [`Stream::abort`].
    pub fn abort(&self) {
        self.stream.abort();
    }

    fn send_alert(&self) {
        if let Some(tls) = &self.tls
            && !tls.has_unsent.get()
            && let Some(alert) = tls.encryptor.borrow_mut().close()
        {
            self.stream.try_send(&alert);
        }
    }

    /// Like [`Stream::receive`]. An error of kind `InvalidData` contains a [`TlsError`].
    pub async fn receive(&self) -> io::Result<Option<ReceivedBuf>> {
        self.receive_at_most(PROVIDED_BUFFER_BYTES).await
    }

    /// Like [`Stream::receive_at_most`]. With TLS, the result can exceed `limit` by the size of one record.
    #[inline]
    pub async fn receive_at_most(&self, limit: usize) -> io::Result<Option<ReceivedBuf>> {
        let Some(tls) = &self.tls else { return self.stream.receive_at_most(limit).await };
        loop {
            match tls.decryptor.borrow().failure() {
                Some(TlsError::Closed) => return Ok(None),
                Some(failure) => return Err(invalid_data(failure)),
                None => {}
            }
            let received = self.stream.receive_at_most(limit.min(RECEIVE_BYTES_MAX)).await?;
            let Some(received) = received else { return Ok(None) };
            if let Some(content) = tls.decrypt(received).map_err(invalid_data)? {
                return Ok(Some(content));
            }
        }
    }

    /// Like [`Stream::send`]. With TLS, the connection is unusable if the call fails or is canceled.
    #[inline]
    pub async fn send(&self, mut gather: Box<Gather>) -> (io::Result<usize>, Box<Gather>) {
        let Some(tls) = &self.tls else { return self.stream.send(gather).await };
        if tls.has_unsent.replace(true) {
            return (Err(ErrorKind::BrokenPipe.into()), gather);
        }
        let remaining = gather.remaining();
        let result = match tls.encrypt(&mut gather) {
            Ok(records) => {
                let len = records.len();
                let (result, _) = self.stream.send_all(records, len).await;
                result
            }
            Err(error) => Err(invalid_data(error)),
        };
        tls.has_unsent.set(result.is_err());
        (result.map(|()| remaining - gather.remaining()), gather)
    }
}

impl Tls {
    /// Moves as much of `gather` into records as fits in one send.
    fn encrypt(&self, gather: &mut Gather) -> Result<IoBuf, TlsError> {
        let mut encryptor = self.encryptor.borrow_mut();
        let needed = gather.remaining() + gather.remaining().div_ceil(CONTENT_BYTES_MAX) * OVERHEAD_BYTES_MAX;
        let mut records = IoBuf::allocate(needed.min(SEND_BYTES_MAX));
        let mut filled = 0;
        while !gather.is_empty() && records.len() - filled > OVERHEAD_BYTES_MAX {
            let len =
                gather.remaining().min(CONTENT_BYTES_MAX).min(records.len() - filled - OVERHEAD_BYTES_MAX);
            if let Some(update) = encryptor.key_update()? {
                records[filled..][..update.len()].copy_from_slice(&update);
                filled += update.len();
            }
            let record = &mut records[filled..][..HEADER_BYTES + len + TRAILER_BYTES];
            gather.read(&mut record[HEADER_BYTES..][..len]);
            encryptor.encrypt(record)?;
            filled += record.len();
        }
        records.set_len(filled);
        Ok(records)
    }

    /// Replaces received records with their content. Returns `None` if there is none yet.
    fn decrypt(&self, mut received: ReceivedBuf) -> Result<Option<ReceivedBuf>, TlsError> {
        let mut incomplete = self.incomplete.borrow_mut();
        // Copy a record into the receive buffer only once, however many pieces it arrives in.
        if record_bytes(&incomplete)?.is_some_and(|len| incomplete.len() + received.len() < len) {
            incomplete.extend_from_slice(&received);
            return Ok(None);
        }
        let bytes = received.prepend(&incomplete).ok_or(TlsError::Internal("buffer a TLS record"))?;
        let mut decryptor = self.decryptor.borrow_mut();
        let decrypted = decryptor.decrypt_all(bytes);
        incomplete.clear();
        if decryptor.failure().is_none() {
            incomplete.extend_from_slice(&bytes[decrypted.record_bytes..]);
        }
        Ok(received.slice(0..decrypted.content_bytes).filter(|content| !content.is_empty()))
    }
}
