//! The receive path: parses an arbitrarily fragmented byte stream into PDUs, commands and data.
//!
//! A PDU contained in one receive buffer is processed in place, without copying its in-capsule data. Split headers and
//! split in-capsule data are reassembled in separate buffers. R2T data goes into its transfer's buffer, directly from
//! the kernel if a large amount remains.
//!
//! The parser yields to other queues after each round (see `round_limit`). It stops receiving while the send backlog
//! is over its limit (NVME N14).

use std::rc::Rc;

use ashlar_auth::dhchap::Failure;
use ashlar_nvme::Wire;
use ashlar_nvme::digest::{Crc32c, DIGEST_SIZE, crc32c, matches};
use ashlar_nvme::pdu::{CapsuleCmd, CommonHeader, H2cData, HeaderError, PduKind, PduLayout};
use ashlar_reactor::IoBuf;
use ashlar_reactor::net::ReceivedBuf;

use crate::backend::OpenBackend;
use crate::target::core_state::CoreState;
use crate::transport::capsule::{CapsuleBytes, CapsuleData};
use crate::transport::dispatch;
use crate::transport::queue::{CloseReason, Queue};
use crate::transport::transfers::{DataChunk, DigestCheck};

/// Minimum remaining PDU data to receive directly into the destination buffer. Below this, the extra call costs more
/// than a copy.
const DIRECT_BYTES_MIN: usize = 16 * 1024;

/// Largest receive while R2T data is expected, so that the rest of a slice can go directly into its buffer.
const R2T_RECEIVE_BYTES_MAX: usize = 64 * 1024;

/// Longest header with digest and padding: PDO is one byte.
const HEADER_BYTES_MAX: usize = 256;

/// Bytes of a common header.
const CH_BYTES: usize = CommonHeader::SIZE;

/// The reason why the receive loop exited.
#[derive(Debug)]
pub(crate) enum ReceiveExit {
    Close(CloseReason),
    /// Send a termination request that echoes the offending header.
    Terminate(HeaderError, Box<HeaderBuf>),
}

/// Buffer for a PDU header with its digest and padding.
#[derive(Clone)]
pub(crate) struct HeaderBuf {
    bytes: [u8; HEADER_BYTES_MAX],
    len: usize,
}

impl std::fmt::Debug for HeaderBuf {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HeaderBuf").field("len", &self.len).finish_non_exhaustive()
    }
}

impl HeaderBuf {
    const EMPTY: HeaderBuf = HeaderBuf { bytes: [0; HEADER_BYTES_MAX], len: 0 };

    fn from_bytes(bytes: &[u8]) -> HeaderBuf {
        let mut head = HeaderBuf::EMPTY;
        head.extend_to(bytes, HEADER_BYTES_MAX);
        head
    }

    /// Appends from `bytes` until the length reaches `target`, and returns the number of bytes consumed.
    fn extend_to(&mut self, bytes: &[u8], target: usize) -> usize {
        let take = target.min(HEADER_BYTES_MAX).saturating_sub(self.len).min(bytes.len());
        self.bytes[self.len..self.len + take].copy_from_slice(&bytes[..take]);
        self.len += take;
        take
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    /// Returns the header without digest or padding, as echoed in a termination request.
    pub(crate) fn header(&self) -> &[u8] {
        // HLEN is the third byte of the common header.
        let hlen = usize::from(self.bytes[2]);
        let echoed = hlen.max(CH_BYTES);
        self.bytes().get(..echoed).unwrap_or(self.bytes())
    }
}

/// Destination of a PDU's data.
enum Sink {
    /// In-capsule data of a command.
    Capsule(CapsuleCmd, IoBuf),
    /// Data requested by R2T.
    Transfer(DataChunk),
    /// Discarded data: the header echoed in a termination request.
    Discard,
}

enum ParseState {
    /// Collecting a header.
    Header(HeaderBuf),
    /// Collecting data and its digest.
    Body {
        layout: PduLayout,
        sink: Sink,
        filled: usize,
        crc: Crc32c,
        digest: [u8; DIGEST_SIZE],
        digest_filled: usize,
    },
}

/// The reason why the parser paused.
enum ParsePause {
    /// All input was consumed.
    Empty,
    /// The queue must yield to other tasks.
    Yield,
    /// The send backlog is over its limit.
    Backpressure,
}

/// The buffer being parsed.
enum Source {
    Shared(ReceivedBuf),
    /// Bytes left over from the handshake, or copied before a long wait.
    Owned(Vec<u8>),
}

impl Source {
    fn bytes(&self) -> &[u8] {
        match self {
            Source::Shared(received) => received,
            Source::Owned(bytes) => bytes,
        }
    }
}

/// Runs the receive loop until the connection ends, and returns the reason.
pub(crate) async fn run<F: OpenBackend>(
    core: &Rc<CoreState<F>>,
    queue: &Rc<Queue<F>>,
    surplus: Vec<u8>,
) -> ReceiveExit {
    let mut parser = Parser { core, queue, state: ParseState::Header(HeaderBuf::EMPTY), last_header: None };
    let mut source = Source::Owned(surplus);
    loop {
        if let Err(exit) = parser.process(source).await {
            return exit;
        }
        while queue.is_backlogged() {
            queue.budgets.backlog_changed.notified().await;
        }
        if let Err(exit) = parser.receive_directly().await {
            return exit;
        }
        // Let responses and device I/O be submitted first, so that they do not wait for the next receive's copy.
        ashlar_reactor::drained().await;
        let partial = !matches!(&parser.state, ParseState::Header(head) if head.len == 0);
        queue.partial_since.set(partial.then(ashlar_reactor::now));
        let limit = if queue.transfers.is_in_use() { R2T_RECEIVE_BYTES_MAX } else { usize::MAX };
        queue.awaits_pdu.set(!partial);
        let received = queue.stream.receive_at_most(limit).await;
        queue.awaits_pdu.set(false);
        queue.partial_since.set(None);
        match received {
            Ok(Some(received)) => source = Source::Shared(received),
            Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                queue.core.record_failure_with_cause(
                    Some(&queue.parties()),
                    queue.peer,
                    Failure::TlsRecord,
                    &error,
                );
                return ReceiveExit::Close(CloseReason::ConnectionLost);
            }
            Ok(None) | Err(_) => {
                return ReceiveExit::Close(queue.reason().unwrap_or(CloseReason::ConnectionLost));
            }
        }
        queue.record_traffic();
    }
}

struct Parser<'a, F: OpenBackend> {
    core: &'a Rc<CoreState<F>>,
    queue: &'a Rc<Queue<F>>,
    state: ParseState,
    /// Commands of the same direction and size have the same common header, so a run of them is validated once.
    last_header: Option<ValidHeader>,
}

/// A common header that satisfies the connection's rules, which never change.
struct ValidHeader {
    ch: CommonHeader,
    layout: PduLayout,
}

impl<F: OpenBackend> Parser<'_, F> {
    async fn process(&mut self, mut source: Source) -> Result<(), ReceiveExit> {
        let mut offset = 0;
        loop {
            // Discard remaining input if the queue is closed, including input delayed by a core stall.
            if let Some(reason) = self.close_reason() {
                return Err(ReceiveExit::Close(reason));
            }
            let has_commands = offset < source.bytes().len() && !self.queue.qid.is_admin();
            if has_commands && !self.queue.controller.path.record_use() {
                self.queue.controller.abandon();
                return Err(ReceiveExit::Close(CloseReason::CoreStalled));
            }
            match self.parse(&source, &mut offset)? {
                ParsePause::Empty => return Ok(()),
                ParsePause::Yield => ashlar_reactor::next_iteration().await,
                ParsePause::Backpressure => {
                    // The host may never read again, and the thread's connections share the receive buffers.
                    if let Source::Shared(received) = &source {
                        source = Source::Owned(received[offset..].to_vec());
                        offset = 0;
                    }
                    self.queue.outbox.below_limit().await;
                }
            }
        }
    }

    /// Returns the close reason if no more commands may start. Checks for a stall first, because the core may have
    /// stalled since this iteration began.
    fn close_reason(&self) -> Option<CloseReason> {
        if !self.queue.is_closed() {
            self.core.check_stall(ashlar_reactor::now());
        }
        self.queue.reason()
    }

    fn parse(&mut self, source: &Source, offset: &mut usize) -> Result<ParsePause, ReceiveExit> {
        let bytes = source.bytes();
        let id = self.queue.cancel.queue_id();
        let now = ashlar_reactor::now();
        let mut commands = 0;
        let round = self.queue.core.round_limit.pdus(id, now);
        let is_first_round = *offset == 0;
        while *offset < bytes.len() {
            let rest = &bytes[*offset..];
            if self.queue.outbox.is_over_limit() {
                return Ok(ParsePause::Backpressure);
            }
            if commands >= round {
                return Ok(ParsePause::Yield);
            }
            commands += 1;
            if let ParseState::Header(head) = &self.state
                && head.len == 0
                && let Some(consumed) = self.parse_complete_pdu(source, *offset, rest)?
            {
                *offset += consumed;
            } else {
                *offset += self.parse_fragment(rest)?;
            }
            if self.queue.is_closed() {
                return Ok(ParsePause::Yield);
            }
        }
        if is_first_round && !self.queue.qid.is_admin() {
            self.queue.core.round_limit.record_depth(id, commands.max(self.queue.running.get()), now);
        }
        Ok(ParsePause::Empty)
    }

    #[inline]
    fn layout(&mut self, head: &[u8]) -> Result<PduLayout, HeaderError> {
        // Callers pass at least 8 bytes.
        let ch = CommonHeader::ref_from(head).map_err(|_| HeaderError::invalid(0))?;
        if let Some(last) = &self.last_header
            && last.ch.bytes() == ch.bytes()
        {
            return Ok(last.layout);
        }
        let layout = self.queue.params.rules.check(ch)?;
        self.last_header = Some(ValidHeader { ch: *ch, layout });
        Ok(layout)
    }

    /// Processes a complete PDU at the start of `rest` and returns its length, or `None` if it is incomplete.
    fn parse_complete_pdu(
        &mut self,
        source: &Source,
        offset: usize,
        rest: &[u8],
    ) -> Result<Option<usize>, ReceiveExit> {
        if rest.len() < CH_BYTES {
            return Ok(None);
        }
        let fatal = |error| ReceiveExit::Terminate(error, Box::new(HeaderBuf::from_bytes(rest)));
        let layout = self.layout(rest).map_err(fatal)?;
        let plen = layout.plen() as usize;
        let Some(pdu) = rest.get(..plen) else { return Ok(None) };
        check_header_digest(pdu, &layout).map_err(fatal)?;
        let from = layout.data_offset as usize;
        let len = layout.data_len as usize;
        let data = &pdu[from..from + len];
        let is_intact = !layout.data_digest.is_on() || matches(data, array_at(pdu, from + len));
        let digest = if is_intact { DigestCheck::Passed } else { DigestCheck::Failed };
        match layout.kind {
            PduKind::CapsuleCmd => {
                let capsule = capsule(pdu).map_err(fatal)?;
                let bytes = match source {
                    _ if len == 0 => CapsuleBytes::None,
                    Source::Shared(received) => {
                        let start = offset + from;
                        received.slice(start..start + len).map_or(CapsuleBytes::None, CapsuleBytes::Received)
                    }
                    Source::Owned(_) => {
                        let mut buffer = IoBuf::allocate(len);
                        buffer.copy_from_slice(data);
                        CapsuleBytes::Buffer(buffer)
                    }
                };
                dispatch::start_command(self.core, self.queue, &capsule.sqe, CapsuleData { bytes, digest })
                    .map_err(fatal)?;
            }
            PduKind::H2cData => {
                let chunk = self.accept(pdu, &layout).map_err(fatal)?;
                self.queue.transfers.write(chunk.ttag, chunk.offset, data);
                self.queue.transfers.finish(chunk, digest);
            }
            _ => return Err(ReceiveExit::Close(CloseReason::HostTerminated)),
        }
        Ok(Some(plen))
    }

    /// Processes a fragment of a PDU and returns the number of bytes consumed.
    fn parse_fragment(&mut self, rest: &[u8]) -> Result<usize, ReceiveExit> {
        match &mut self.state {
            ParseState::Header(head) => {
                let mut consumed = head.extend_to(rest, CH_BYTES);
                if head.len < CH_BYTES {
                    return Ok(consumed);
                }
                let head = head.clone();
                self.parse_header_fragment(head, rest, &mut consumed)?;
                Ok(consumed)
            }
            ParseState::Body { .. } => self.parse_body_fragment(rest),
        }
    }

    fn parse_header_fragment(
        &mut self,
        mut head: HeaderBuf,
        rest: &[u8],
        consumed: &mut usize,
    ) -> Result<(), ReceiveExit> {
        let fatal = |error, head: &HeaderBuf| ReceiveExit::Terminate(error, Box::new(head.clone()));
        let layout = self.layout(head.bytes()).map_err(|error| fatal(error, &head))?;
        let end = layout.data_offset as usize;
        *consumed += head.extend_to(&rest[*consumed..], end);
        if head.len < end {
            self.state = ParseState::Header(head);
            return Ok(());
        }
        check_header_digest(head.bytes(), &layout).map_err(|error| fatal(error, &head))?;
        let len = layout.data_len as usize;
        let sink = match layout.kind {
            PduKind::CapsuleCmd => {
                let capsule = capsule(head.bytes()).map_err(|error| fatal(error, &head))?;
                if len == 0 {
                    self.state = ParseState::Header(HeaderBuf::EMPTY);
                    let result =
                        dispatch::start_command(self.core, self.queue, &capsule.sqe, CapsuleData::NONE);
                    return result.map_err(|error| fatal(error, &head));
                }
                Sink::Capsule(*capsule, IoBuf::allocate(len))
            }
            PduKind::H2cData => {
                let chunk = self.accept(head.bytes(), &layout).map_err(|error| fatal(error, &head))?;
                Sink::Transfer(chunk)
            }
            _ if len == 0 => return Err(ReceiveExit::Close(CloseReason::HostTerminated)),
            _ => Sink::Discard,
        };
        self.state = ParseState::Body {
            layout,
            sink,
            filled: 0,
            crc: Crc32c::default(),
            digest: [0; DIGEST_SIZE],
            digest_filled: 0,
        };
        Ok(())
    }

    fn parse_body_fragment(&mut self, rest: &[u8]) -> Result<usize, ReceiveExit> {
        let ParseState::Body { layout, sink, filled, crc, digest, digest_filled } = &mut self.state else {
            return Ok(0);
        };
        let missing = layout.data_len as usize - *filled;
        let data = &rest[..missing.min(rest.len())];
        match sink {
            Sink::Capsule(_, buffer) => buffer[*filled..*filled + data.len()].copy_from_slice(data),
            Sink::Transfer(chunk) => self.queue.transfers.write(chunk.ttag, chunk.offset + *filled, data),
            Sink::Discard => {}
        }
        let digested = layout.data_digest.is_on();
        if digested {
            crc.update(data);
        }
        *filled += data.len();
        let mut consumed = data.len();
        if *filled < layout.data_len as usize {
            return Ok(consumed);
        }
        if digested {
            let tail = &rest[consumed..];
            let more = (DIGEST_SIZE - *digest_filled).min(tail.len());
            digest[*digest_filled..*digest_filled + more].copy_from_slice(&tail[..more]);
            *digest_filled += more;
            consumed += more;
            if *digest_filled < DIGEST_SIZE {
                return Ok(consumed);
            }
        }
        let passed = !digested || crc.finish() == u32::from_le_bytes(*digest);
        let check = if passed { DigestCheck::Passed } else { DigestCheck::Failed };
        self.end_body(check)?;
        Ok(consumed)
    }

    fn end_body(&mut self, digest: DigestCheck) -> Result<(), ReceiveExit> {
        let state = std::mem::replace(&mut self.state, ParseState::Header(HeaderBuf::EMPTY));
        let ParseState::Body { sink, .. } = state else { return Ok(()) };
        match sink {
            Sink::Capsule(capsule, buffer) => {
                let data = CapsuleData { bytes: CapsuleBytes::Buffer(buffer), digest };
                let fatal =
                    |error| ReceiveExit::Terminate(error, Box::new(HeaderBuf::from_bytes(capsule.bytes())));
                dispatch::start_command(self.core, self.queue, &capsule.sqe, data).map_err(fatal)
            }
            Sink::Transfer(chunk) => {
                self.queue.transfers.finish(chunk, digest);
                Ok(())
            }
            Sink::Discard => Err(ReceiveExit::Close(CloseReason::HostTerminated)),
        }
    }

    fn accept(&self, pdu: &[u8], layout: &PduLayout) -> Result<DataChunk, HeaderError> {
        let header = H2cData::ref_from(pdu).map_err(|_| HeaderError::invalid(0))?;
        // Validate fields in wire order: command and transfer tag before offset and length.
        self.queue.transfers.identify(header)?;
        header.check(layout)?;
        self.queue.transfers.accept(header)
    }

    /// Receives the remainder of a large H2CData PDU directly into its transfer buffer, unless it is encrypted.
    async fn receive_directly(&mut self) -> Result<(), ReceiveExit> {
        loop {
            let ParseState::Body { layout, sink: Sink::Transfer(chunk), filled, crc, .. } = &mut self.state
            else {
                return Ok(());
            };
            let missing = layout.data_len as usize - *filled;
            if missing < DIRECT_BYTES_MIN {
                return Ok(());
            }
            let queue = self.queue;
            let Some(stream) = queue.stream.as_plaintext() else { return Ok(()) };
            let Some(mut buffer) = queue.transfers.lend(chunk.ttag) else { return Ok(()) };
            let full_len = buffer.len();
            let from = chunk.offset + *filled;
            buffer.set_len(from + missing);
            queue.partial_since.set(Some(ashlar_reactor::now()));
            let (result, mut buffer) = stream.receive_into(buffer, from).await;
            let received = result.as_ref().copied().unwrap_or(0);
            if layout.data_digest.is_on() {
                crc.update(buffer.get(from..from + received).unwrap_or_default());
            }
            *filled += received;
            let done = *filled == layout.data_len as usize && !layout.data_digest.is_on();
            buffer.set_len(full_len);
            queue.transfers.take_back(chunk.ttag, buffer);
            if received == 0 {
                return Err(ReceiveExit::Close(queue.reason().unwrap_or(CloseReason::ConnectionLost)));
            }
            if let Some(reason) = self.close_reason() {
                return Err(ReceiveExit::Close(reason));
            }
            queue.record_traffic();
            if done {
                self.end_body(DigestCheck::Passed)?;
            }
        }
    }
}

fn array_at(pdu: &[u8], offset: usize) -> [u8; DIGEST_SIZE] {
    pdu.get(offset..offset + DIGEST_SIZE).and_then(|bytes| bytes.try_into().ok()).unwrap_or_default()
}

#[inline]
fn check_header_digest(pdu: &[u8], layout: &PduLayout) -> Result<(), HeaderError> {
    if !layout.header_digest.is_on() {
        return Ok(());
    }
    let hlen = layout.hlen as usize;
    let received = u32::from_le_bytes(array_at(pdu, hlen));
    if crc32c(&pdu[..hlen]) == received { Ok(()) } else { Err(HeaderError::header_digest(received)) }
}

#[inline]
fn capsule(pdu: &[u8]) -> Result<&CapsuleCmd, HeaderError> {
    CapsuleCmd::ref_from(pdu).map_err(|_| HeaderError::invalid(0))
}
