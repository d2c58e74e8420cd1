//! Connection handshake on the accepting core: ICReq, ICResp and the Connect command (NVMe-TCP 1.0 §3.4; NVME N4, N14).
//! This module bounds the input size; the caller applies the timeout.

use std::time::Duration;

use ashlar_nvme::digest::{crc32c, matches};
use ashlar_nvme::fabrics::{self, ConnectCommand, ConnectData};
use ashlar_nvme::opcode::{FABRICS, FabricsType};
use ashlar_nvme::pdu::header::Framing;
use ashlar_nvme::pdu::{
    CapsuleCmd, CapsuleResp, CommonHeader, Direction, HeaderError, HeaderRules, IcReq, IcResp, Pda, PduKind,
    PduLayout, Phase, TermReq,
};
use ashlar_nvme::sgl::DataPointer;
use ashlar_nvme::{CommandId, Cqe, Sqe, Status, Wire};
use ashlar_reactor::net::{Gather, Stream};
use ashlar_reactor::timeout;

use crate::limits::{ADMIN_IN_CAPSULE_BYTES, IN_CAPSULE_BYTES, R2TS_PER_COMMAND, SLICE_BYTES};
use crate::transport::queue::ConnectionParams;

/// Time allowed for the peer to read the final PDU before the connection is closed.
pub(crate) const LINGER: Duration = Duration::from_secs(1);

/// The Connect that a host sent.
#[derive(Clone)]
pub(crate) struct Connect {
    pub(crate) cid: CommandId,
    pub(crate) command: ConnectCommand,
    pub(crate) data: Box<ConnectData>,
}

/// Result of a successful handshake.
pub(crate) struct Handshake {
    pub(crate) params: ConnectionParams,
    pub(crate) connect: Connect,
    /// Bytes received after the Connect.
    pub(crate) surplus: Vec<u8>,
}

/// The reason why a connection did not become a queue.
pub(crate) enum HandshakeError {
    /// The host disconnected.
    Disconnected,
    /// A transport protocol violation, with the header of the offending PDU.
    Violation(HeaderError, Vec<u8>),
    /// The command is rejected with this completion.
    Rejected(Framing, Cqe),
}

/// Received bytes that have not been consumed yet.
struct Input<'a> {
    stream: &'a Stream,
    bytes: Vec<u8>,
}

impl Input<'_> {
    /// Receives until at least `len` bytes are buffered. `len` never exceeds the size of an admin capsule.
    async fn fill(&mut self, len: usize) -> Result<(), HandshakeError> {
        while self.bytes.len() < len {
            match self.stream.receive().await {
                Ok(Some(received)) => self.bytes.extend_from_slice(&received),
                Ok(None) | Err(_) => return Err(HandshakeError::Disconnected),
            }
        }
        Ok(())
    }

    fn violation(&self, error: HeaderError, layout: Option<&PduLayout>) -> HandshakeError {
        let echoed = layout.map_or(CommonHeader::SIZE, |layout| layout.hlen as usize);
        HandshakeError::Violation(error, self.bytes.get(..echoed).unwrap_or(&self.bytes).to_vec())
    }

    /// Waits for a whole PDU.
    async fn pdu(&mut self, rules: &HeaderRules) -> Result<PduLayout, HandshakeError> {
        self.fill(CommonHeader::SIZE).await?;
        let layout = CommonHeader::ref_from(&self.bytes)
            .map_err(|_| HeaderError::invalid(0))
            .and_then(|header| rules.check(header))
            .map_err(|error| self.violation(error, None))?;
        self.fill(layout.plen() as usize).await?;
        Ok(layout)
    }
}

/// Exchanges ICReq and ICResp, then waits for the Connect command.
pub(crate) async fn negotiate(stream: &Stream) -> Result<Handshake, HandshakeError> {
    let mut input = Input { stream, bytes: Vec::new() };
    let layout = input.pdu(&HeaderRules::initialize(Direction::HostToController)).await?;
    if layout.kind != PduKind::IcReq {
        return Err(HandshakeError::Disconnected);
    }
    let requested = IcReq::ref_from(&input.bytes)
        .map_err(|_| HeaderError::invalid(0))
        .and_then(IcReq::params)
        .map_err(|error| input.violation(error, Some(&layout)))?;
    input.bytes.drain(..layout.plen() as usize);
    // Grant the requested digests and require no data alignment from the host (NVME N4).
    send(stream, IcResp::new(Pda::NONE, requested.digests, SLICE_BYTES).bytes()).await?;
    let rules = HeaderRules {
        direction: Direction::HostToController,
        phase: Phase::Running,
        header_digest: requested.digests.header,
        data_digest: requested.digests.data,
        alignment: Pda::NONE,
        in_capsule_max: ADMIN_IN_CAPSULE_BYTES,
        data_max: SLICE_BYTES,
    };
    let framing = Framing {
        header_digest: requested.digests.header,
        data_digest: requested.digests.data,
        alignment: requested.hpda,
    };
    let layout = input.pdu(&rules).await?;
    let connect = connect(&input, &layout, framing)?;
    input.bytes.drain(..layout.plen() as usize);
    let in_capsule_max = match connect.command.qid.get() {
        0 => ADMIN_IN_CAPSULE_BYTES,
        _ => IN_CAPSULE_BYTES,
    };
    let r2ts_max = usize::try_from(requested.r2t_max).unwrap_or(usize::MAX).min(R2TS_PER_COMMAND);
    let params = ConnectionParams { rules: HeaderRules { in_capsule_max, ..rules }, framing, r2ts_max };
    Ok(Handshake { params, connect, surplus: input.bytes })
}

fn connect(input: &Input<'_>, layout: &PduLayout, framing: Framing) -> Result<Connect, HandshakeError> {
    let bytes = &input.bytes;
    let hlen = layout.hlen as usize;
    if layout.header_digest.is_on() {
        let received = digest_at(bytes, hlen);
        if crc32c(&bytes[..hlen]) != received {
            return Err(input.violation(HeaderError::header_digest(received), Some(layout)));
        }
    }
    match layout.kind {
        PduKind::CapsuleCmd => {}
        PduKind::H2cTermReq => return Err(HandshakeError::Disconnected),
        // H2CData is out of sequence before the first command.
        _ => return Err(input.violation(HeaderError::sequence(), Some(layout))),
    }
    let capsule = CapsuleCmd::ref_from(bytes).map_err(|_| input.violation(HeaderError::invalid(0), None))?;
    let sqe: Sqe = capsule.sqe;
    let cid = sqe.command_id();
    let rejected = |status| HandshakeError::Rejected(framing, Cqe::new(cid, 0, status));
    // The first command of a queue is Connect (NVMe Base 2.0 §6.3).
    if sqe.opcode != FABRICS || fabrics::fctype(&sqe) != Ok(FabricsType::Connect) {
        return Err(rejected(Status::COMMAND_SEQUENCE_ERROR));
    }
    let (from, len) = (layout.data_offset as usize, layout.data_len as usize);
    let data = &bytes[from..from + len];
    if layout.data_digest.is_on() && !matches(data, digest_at(bytes, from + len).to_le_bytes()) {
        return Err(rejected(Status::TRANSIENT_TRANSPORT_ERROR));
    }
    // Connect's data comes in the capsule (NVMe-TCP 1.0 §3.5).
    let offset = match fabrics::connect_data_pointer(&sqe, layout.data_len).map_err(rejected)? {
        DataPointer::InCapsule { offset, .. } => offset as usize,
        DataPointer::None | DataPointer::Transport { .. } => {
            return Err(rejected(Status::SGL_DESCRIPTOR_TYPE_INVALID));
        }
    };
    let data = ConnectData::read_from(data.get(offset..).unwrap_or_default())
        .map_err(|_| rejected(Status::DATA_SGL_LENGTH_INVALID))?;
    Ok(Connect { cid, command: *ConnectCommand::of(&sqe), data: Box::new(data) })
}

fn digest_at(bytes: &[u8], offset: usize) -> u32 {
    let digest = bytes.get(offset..offset + 4).and_then(|digest| digest.try_into().ok());
    u32::from_le_bytes(digest.unwrap_or_default())
}

async fn send(stream: &Stream, bytes: &[u8]) -> Result<(), HandshakeError> {
    let mut gather = Box::new(Gather::new());
    match gather.header(bytes.len()) {
        Some(space) => space.copy_from_slice(bytes),
        None => return Err(HandshakeError::Disconnected),
    }
    while !gather.is_empty() {
        let (result, rest) = stream.send(gather).await;
        gather = rest;
        if result.is_err() {
            return Err(HandshakeError::Disconnected);
        }
    }
    Ok(())
}

/// Sends the termination request or error completion, if any, and closes the connection.
pub(crate) async fn reject(stream: &Stream, failure: HandshakeError) {
    let mut pdu = [0; TermReq::PLEN_MAX];
    let len = match failure {
        HandshakeError::Disconnected => 0,
        HandshakeError::Violation(error, offending) => {
            tracing::debug!(%error, "protocol violation before Connect");
            TermReq::put_with(Direction::ControllerToHost, error, &offending, &mut pdu).unwrap_or(0)
        }
        HandshakeError::Rejected(framing, cqe) => {
            let response = CapsuleResp::new(framing, cqe);
            let mut len = response.put(&mut pdu).unwrap_or(0);
            if framing.header_digest.is_on() {
                let digest = crc32c(&pdu[..len]).to_le_bytes();
                pdu[len..len + digest.len()].copy_from_slice(&digest);
                len += digest.len();
            }
            len
        }
    };
    let send_and_linger = async {
        if len == 0 || send(stream, &pdu[..len]).await.is_err() {
            return;
        }
        linger(stream).await;
    };
    // Best effort: close even if the host has not read the PDU in time.
    let _ = timeout(LINGER, send_and_linger).await;
    stream.shut_down();
}

/// Shuts down the sending side and discards input until the peer closes. Closing with unread input would reset the
/// connection, and the peer could lose data already sent.
pub(crate) async fn linger(stream: &Stream) {
    stream.shut_down_write();
    while let Ok(Some(received)) = stream.receive().await {
        drop(received);
    }
}
