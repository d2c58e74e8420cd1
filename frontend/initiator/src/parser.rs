//! Incremental, in-place parsing of the PDU stream from the controller.

use ashlar_nvme::digest::Crc32c;
use ashlar_nvme::pdu::FatalErrorStatus;

use crate::error::{DisconnectReason, ProtocolError};
use crate::handler::Handler;
use crate::pdu_header::{self, DIGEST_BYTES, DataFlags, Digests, HEADER_BYTES, PduHeader, decode};
use crate::queue_state::QueueState;

/// The parser's position in the PDU stream.
#[derive(Debug)]
pub(crate) struct Parser {
    digests: Digests,
    body: Option<DataPdu>,
    /// A partially received header.
    partial: [u8; HEADER_BYTES + DIGEST_BYTES],
    partial_len: usize,
    /// The header that caused an error, for the termination request.
    pub(crate) offending_header: [u8; HEADER_BYTES],
}

/// A C2HData PDU whose data is being received.
#[derive(Debug)]
struct DataPdu {
    index: usize,
    padding: u32,
    offset: u32,
    remaining: u32,
    crc: Crc32c,
    digest: [u8; DIGEST_BYTES],
    digest_len: usize,
    data_flags: DataFlags,
}

/// A range of a slot's buffer that can be received into directly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DirectReceive {
    pub(crate) index: usize,
    pub(crate) offset: u32,
    pub(crate) len: u32,
}

impl Parser {
    pub(crate) fn new(digests: Digests) -> Self {
        Self {
            digests,
            body: None,
            partial: [0; HEADER_BYTES + DIGEST_BYTES],
            partial_len: 0,
            offending_header: [0; HEADER_BYTES],
        }
    }

    /// Parses the next chunk of the stream.
    pub(crate) fn feed(
        &mut self,
        queue_state: &mut QueueState,
        handler: &mut dyn Handler,
        mut bytes: &[u8],
    ) -> Result<(), DisconnectReason> {
        while !bytes.is_empty() {
            if let Some(body) = &mut self.body {
                if body.consume(queue_state, handler, &mut bytes, self.digests) {
                    self.body = None;
                }
                continue;
            }
            let Some((header, digest)) = self.take_header(&mut bytes) else { return Ok(()) };
            let incoming = match decode(&header, digest, self.digests) {
                Ok(incoming) => incoming,
                Err(error) => return Err(self.protocol_error(header, error)),
            };
            if let Err(loss) = self.dispatch(queue_state, handler, incoming) {
                self.offending_header = header;
                return Err(loss);
            }
        }
        Ok(())
    }

    fn protocol_error(&mut self, header: [u8; HEADER_BYTES], error: ProtocolError) -> DisconnectReason {
        self.offending_header = header;
        DisconnectReason::Protocol(error)
    }

    /// Returns the next complete header and its digest, buffering a partial one.
    fn take_header(&mut self, bytes: &mut &[u8]) -> Option<([u8; HEADER_BYTES], Option<[u8; DIGEST_BYTES]>)> {
        let kind = if self.partial_len == 0 { *bytes.first()? } else { self.partial[0] };
        let needed = pdu_header::header_len(kind, self.digests);
        let digest = |all: &[u8]| all.get(HEADER_BYTES..needed).and_then(|digest| digest.try_into().ok());
        if self.partial_len == 0
            && let Some((whole, rest)) = bytes.split_at_checked(needed)
            && let Some(header) = whole.first_chunk::<HEADER_BYTES>()
        {
            *bytes = rest;
            return Some((*header, digest(whole)));
        }
        let count = bytes.len().min(needed - self.partial_len);
        let (consumed, rest) = bytes.split_at(count);
        self.partial[self.partial_len..self.partial_len + count].copy_from_slice(consumed);
        self.partial_len += count;
        *bytes = rest;
        if self.partial_len < needed {
            return None;
        }
        self.partial_len = 0;
        let header = self.partial.first_chunk::<HEADER_BYTES>()?;
        Some((*header, digest(&self.partial)))
    }

    fn dispatch(
        &mut self,
        queue_state: &mut QueueState,
        handler: &mut dyn Handler,
        incoming: PduHeader,
    ) -> Result<(), DisconnectReason> {
        match incoming {
            PduHeader::Response { cid, result, sqhd, status } => queue_state
                .on_response(cid, result, sqhd, status, handler)
                .map_err(DisconnectReason::Protocol),
            PduHeader::R2t { cid, ttag, offset, len } => {
                queue_state.on_r2t(cid, ttag, offset, len).map_err(DisconnectReason::Protocol)
            }
            PduHeader::Data { cid, offset, len, padding, data_flags } => {
                let index = queue_state
                    .on_data_header(cid, offset, len, data_flags)
                    .map_err(DisconnectReason::Protocol)?;
                self.body = Some(DataPdu {
                    index,
                    padding,
                    offset,
                    remaining: len,
                    crc: Crc32c::default(),
                    digest: [0; DIGEST_BYTES],
                    digest_len: 0,
                    data_flags,
                });
                Ok(())
            }
            PduHeader::Terminate { reason, information } => Err(DisconnectReason::Terminated {
                reason: FatalErrorStatus::try_from(reason).ok(),
                information,
            }),
        }
    }

    /// Returns the pending data range if it can be received directly into its buffer, which requires data digests to be
    /// off.
    pub(crate) fn direct(&self, queue_state: &QueueState) -> Option<DirectReceive> {
        let body = self.body.as_ref()?;
        if body.padding > 0 || self.digests.data || !queue_state.has_buffer(body.index) {
            return None;
        }
        Some(DirectReceive { index: body.index, offset: body.offset, len: body.remaining })
    }

    /// Records that `bytes` bytes of the [`Parser::direct`] range were received.
    pub(crate) fn received_directly(
        &mut self,
        queue_state: &mut QueueState,
        handler: &mut dyn Handler,
        bytes: u32,
    ) {
        let Some(body) = &mut self.body else { return };
        body.offset += bytes;
        body.remaining -= bytes.min(body.remaining);
        if body.remaining == 0 {
            let index = body.index;
            let data_flags = body.data_flags;
            self.body = None;
            if data_flags == DataFlags::LastWithSuccess {
                queue_state.on_success_flag(index, handler);
            }
        }
    }
}

impl DataPdu {
    /// Consumes this PDU's part of `bytes`. Returns true once the PDU is complete.
    fn consume(
        &mut self,
        queue_state: &mut QueueState,
        handler: &mut dyn Handler,
        bytes: &mut &[u8],
        digests: Digests,
    ) -> bool {
        if self.padding > 0 {
            let skipped = bytes.len().min(self.padding as usize);
            self.padding -= skipped as u32;
            *bytes = &bytes[skipped..];
        }
        let (chunk, rest) = bytes.split_at(bytes.len().min(self.remaining as usize));
        *bytes = rest;
        if !chunk.is_empty() {
            queue_state.on_data(self.index, self.offset, chunk, handler);
            if digests.data {
                self.crc.update(chunk);
            }
            self.offset += chunk.len() as u32;
            self.remaining -= chunk.len() as u32;
        }
        if self.remaining > 0 || self.padding > 0 {
            return false;
        }
        if digests.data {
            let count = bytes.len().min(DIGEST_BYTES - self.digest_len);
            let (consumed, rest) = bytes.split_at(count);
            self.digest[self.digest_len..self.digest_len + count].copy_from_slice(consumed);
            self.digest_len += count;
            *bytes = rest;
            if self.digest_len < DIGEST_BYTES {
                return false;
            }
            if u32::from_le_bytes(self.digest) != self.crc.finish() {
                queue_state.on_digest_mismatch(self.index);
            }
        }
        if self.data_flags == DataFlags::LastWithSuccess {
            queue_state.on_success_flag(self.index, handler);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use ashlar_nvme::pdu::header::Framing;
    use ashlar_nvme::{CommandId, Nsid, Sqe};
    use ashlar_reactor::IoBuf;
    use proptest::prelude::*;

    use super::*;
    use crate::completion::{CompletedCommand, Token};
    use crate::data::{Data, Payload, Sink};
    use crate::handler::Submitter;
    use crate::queue_state::{NegotiatedParams, SqhdMode};
    use crate::slot::Owner;

    /// Number of outstanding commands in the tests: 64-byte reads, 64-byte writes and flushes.
    const COMMANDS: u64 = 6;
    const LEN: u32 = 64;

    #[derive(Default)]
    struct Counter {
        completed: Vec<u64>,
    }

    impl Handler for Counter {
        fn begin(&mut self, _: &mut Submitter<'_>) {}

        fn data(&mut self, _: Token, offset: u32, bytes: &[u8]) {
            assert!(offset as usize + bytes.len() <= LEN as usize, "data exceeds the transfer length");
        }

        fn complete(&mut self, _: &mut Submitter<'_>, done: CompletedCommand) {
            self.completed.push(done.token.0);
        }
    }

    fn queue_state(sqhd_mode: SqhdMode) -> (QueueState, Vec<u16>) {
        let negotiated = NegotiatedParams { framing: Framing::PLAIN, data_max: 4096, r2t_max: 1000 };
        let mut queue_state = QueueState::new(16, negotiated, 0);
        queue_state.sqhd_mode = sqhd_mode;
        let mut cids = Vec::new();
        for number in 0..COMMANDS {
            let data = match number % 3 {
                0 => Data::In {
                    len: LEN,
                    sink: if number == 0 { Sink::Handler } else { Sink::Into(IoBuf::heap(LEN as usize)) },
                },
                1 => Data::Out(Payload::copy_of(&[7; LEN as usize])),
                _ => Data::None,
            };
            let sqe = Sqe::new(1, CommandId(0), Nsid(1));
            let index = queue_state.submit(Owner::Handler(Token(number)), sqe, data).expect("submit command");
            cids.push(queue_state.command_id(index).0);
        }
        (queue_state, cids)
    }

    #[derive(Debug, Clone, Copy)]
    struct Pdu {
        kind: u8,
        flags: u8,
        /// Index of the command that it refers to.
        command: u8,
        offset: u32,
        len: u32,
        status: u16,
    }

    /// Generates PDUs whose fields are usually, but not always, valid.
    fn pdu() -> impl Strategy<Value = Pdu> {
        let kind = prop_oneof![8 => prop_oneof![Just(5_u8), Just(7), Just(9)], 1 => any::<u8>()];
        let flags = prop_oneof![4 => prop_oneof![Just(0_u8), Just(4), Just(12)], 1 => any::<u8>()];
        let command = 0..COMMANDS as u8 + 1;
        let offset = prop_oneof![4 => (0..17_u32).prop_map(|n| n * 4), 1 => any::<u32>()];
        let len = prop_oneof![4 => (0..17_u32).prop_map(|n| n * 4), 1 => any::<u32>()];
        let status = prop_oneof![2 => Just(0_u16), 1 => any::<u16>()];
        (kind, flags, command, offset, len, status).prop_map(|(kind, flags, command, offset, len, status)| {
            Pdu { kind, flags, command, offset, len, status }
        })
    }

    fn bytes_of(pdu: Pdu, cids: &[u16]) -> Vec<u8> {
        let Pdu { kind, flags, command, offset, len, status } = pdu;
        let cid = cids.get(usize::from(command)).copied().unwrap_or(0xfff);
        let data = if kind == 7 { len.min(4096) } else { 0 };
        let mut bytes = vec![kind, flags, 24, if kind == 7 { 24 } else { 0 }];
        bytes.extend_from_slice(&(24 + data).to_le_bytes());
        let fields: [u16; 8] = if kind == 5 {
            [0, 0, 0, 0, 3, 0, cid, status]
        } else {
            let halves = |number: u32| (number as u16, (number >> 16) as u16);
            let (offset_low, offset_high) = halves(offset);
            let (len_low, len_high) = halves(len);
            [cid, 1, offset_low, offset_high, len_low, len_high, 0, 0]
        };
        bytes.extend(fields.iter().flat_map(|field| field.to_le_bytes()));
        bytes.resize(24 + data as usize, 0x55);
        bytes
    }

    proptest! {
        #[test]
        fn each_command_completes_once_for_any_input_and_chunking(
            pdus in prop::collection::vec(pdu(), 1..12),
            cuts in prop::collection::vec(1..70_usize, 1..20),
            disabled in any::<bool>(),
        ) {
            let sqhd_mode = if disabled { SqhdMode::Disabled } else { SqhdMode::Within(16) };
            let outcome = |cuts: &[usize]| {
                let (mut queue_state, cids) = queue_state(sqhd_mode);
                let stream: Vec<u8> = pdus.iter().flat_map(|pdu| bytes_of(*pdu, &cids)).collect();
                let mut parser = Parser::new(Digests::default());
                let mut counter = Counter::default();
                let mut rest = &stream[..];
                let mut cuts = cuts.iter().cycle();
                let mut result = Ok(());
                while !rest.is_empty() && result.is_ok() {
                    let (chunk, after) = rest.split_at((*cuts.next().expect("cycle is infinite")).min(rest.len()));
                    result = parser.feed(&mut queue_state, &mut counter, chunk);
                    queue_state.fill();
                    queue_state.finish_drained(&mut counter);
                    rest = after;
                }
                queue_state.disconnect(DisconnectReason::Closed, &mut counter);
                let mut completed = counter.completed;
                completed.sort_unstable();
                assert_eq!(completed, (0..COMMANDS).collect::<Vec<_>>(), "each command must complete exactly once");
                result
            };
            let whole = outcome(&[usize::MAX]);
            let pieces = outcome(&cuts);
            // Chunking may change how much data is delivered before an error, but not the error itself.
            prop_assert_eq!(whole, pieces);
        }

        #[test]
        fn arbitrary_bytes_never_panic(
            bytes in prop::collection::vec(any::<u8>(), 0..400),
            cut in 1..64_usize,
        ) {
            let (mut queue_state, _) = queue_state(SqhdMode::Within(16));
            let digests = Digests { header: bytes.len() % 2 == 0, data: bytes.len() % 3 == 0 };
            let mut parser = Parser::new(digests);
            let mut counter = Counter::default();
            for chunk in bytes.chunks(cut) {
                if parser.feed(&mut queue_state, &mut counter, chunk).is_err() {
                    break;
                }
            }
            prop_assert!(counter.completed.len() <= COMMANDS as usize);
        }
    }
}
