//! Connection handshake on the accepting core: ICReq, ICResp and the Connect command (NVMe-TCP 1.0 §3.4; NVME N14).
//! This module bounds the input size; the caller applies the timeout.

use std::time::Duration;

use ashlar_auth::dhchap::Parties;
use ashlar_nvme::digest::{crc32c, matches};
use ashlar_nvme::fabrics::{self, ConnectCommand, ConnectData};
use ashlar_nvme::opcode::{FABRICS, FabricsType};
use ashlar_nvme::pdu::data::Last;
use ashlar_nvme::pdu::header::Framing;
use ashlar_nvme::pdu::{
    C2hData, CapsuleCmd, CapsuleResp, CommonHeader, DigestUse, Direction, HeaderError, HeaderRules, IcReq,
    IcResp, Pda, PduKind, PduLayout, Phase, TermReq,
};
use ashlar_nvme::sgl::DataPointer;
use ashlar_nvme::{CommandId, Cqe, Qid, Sqe, Status, Wire};
use ashlar_reactor::net::{Gather, MaybeTlsStream};
use ashlar_reactor::timeout;

use crate::limits::{ADMIN_IN_CAPSULE_BYTES, IN_CAPSULE_BYTES, R2TS_PER_COMMAND, SLICE_BYTES};
use crate::transport::transfers::DigestCheck;

/// Time allowed for the peer to read the final PDU before the connection is closed.
pub(crate) const LINGER: Duration = Duration::from_secs(1);

/// The Connect that a host sent.
#[derive(Clone)]
pub(crate) struct Connect {
    pub(crate) cid: CommandId,
    pub(crate) command: ConnectCommand,
    pub(crate) data: Box<ConnectData>,
}

impl Connect {
    pub(crate) fn qid(&self) -> Qid {
        Qid(self.command.qid.get())
    }

    /// Returns `None` if either NQN is invalid.
    pub(crate) fn parties(&self) -> Option<Parties> {
        Some(Parties { host: self.data.host().ok()?, subsystem: self.data.subsystem().ok()? })
    }
}

/// Connection parameters negotiated by ICReq, ICResp and Connect.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ConnectionParams {
    /// Validation rules for incoming PDUs.
    pub(crate) rules: HeaderRules,
    /// Framing of outgoing PDUs.
    pub(crate) framing: Framing,
    /// R2Ts that a command may have outstanding.
    pub(crate) r2ts_max: usize,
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
    Disconnected,
    /// A transport protocol violation, with the header of the offending PDU.
    Violation(HeaderError, Vec<u8>),
    /// The command is rejected with this completion.
    Rejected(Framing, Cqe),
    /// The host has been sent a response that says why the connection ends.
    Answered,
}

/// Received bytes that have not been consumed yet.
pub(super) struct Input<'a> {
    pub(super) stream: &'a MaybeTlsStream,
    pub(super) bytes: Vec<u8>,
}

/// A command that was received before the connection became a queue.
pub(super) struct Capsule {
    pub(super) sqe: Sqe,
    data: Vec<u8>,
    digest: DigestCheck,
}

impl Capsule {
    pub(super) fn data_len(&self) -> u32 {
        self.data.len() as u32
    }

    /// Returns the data that the command's pointer selects, which must be in the capsule (NVMe-TCP 1.0 §3.5).
    pub(super) fn in_capsule_data(&self) -> Result<&[u8], Status> {
        if self.digest == DigestCheck::Failed {
            return Err(Status::TRANSIENT_TRANSPORT_ERROR);
        }
        match DataPointer::parse(&self.sqe, self.data_len())? {
            DataPointer::InCapsule { offset, len } => {
                self.data.get(offset as usize..(offset + len) as usize).ok_or(Status::DATA_SGL_LENGTH_INVALID)
            }
            DataPointer::None | DataPointer::Transport { .. } => Err(Status::SGL_DESCRIPTOR_TYPE_INVALID),
        }
    }
}

impl Input<'_> {
    /// Receives until at least `len` bytes are buffered. `len` never exceeds the size of a capsule.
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

    /// Waits for a command capsule and consumes it.
    pub(super) async fn capsule(&mut self, rules: &HeaderRules) -> Result<Capsule, HandshakeError> {
        let layout = self.pdu(rules).await?;
        let bytes = &self.bytes;
        let hlen = layout.hlen as usize;
        if layout.header_digest.is_on() {
            let received = digest_at(bytes, hlen);
            if crc32c(&bytes[..hlen]) != received {
                return Err(self.violation(HeaderError::header_digest(received), Some(&layout)));
            }
        }
        match layout.kind {
            PduKind::CapsuleCmd => {}
            PduKind::H2cTermReq => return Err(HandshakeError::Disconnected),
            // H2CData is out of sequence, because no R2T has been sent.
            _ => return Err(self.violation(HeaderError::sequence(), Some(&layout))),
        }
        let sqe = CapsuleCmd::ref_from(bytes).map_err(|_| self.violation(HeaderError::invalid(0), None))?.sqe;
        let from = layout.data_offset as usize;
        let len = layout.data_len as usize;
        let data = bytes[from..from + len].to_vec();
        let is_intact =
            !layout.data_digest.is_on() || matches(&data, digest_at(bytes, from + len).to_le_bytes());
        self.bytes.drain(..layout.plen() as usize);
        Ok(Capsule { sqe, data, digest: if is_intact { DigestCheck::Passed } else { DigestCheck::Failed } })
    }
}

/// Exchanges ICReq and ICResp, then waits for the Connect command. `received` is the start of the ICReq.
pub(crate) async fn negotiate(
    stream: &MaybeTlsStream,
    received: Vec<u8>,
) -> Result<Handshake, HandshakeError> {
    let mut input = Input { stream, bytes: received };
    let layout = input.pdu(&HeaderRules::initialize(Direction::HostToController)).await?;
    if layout.kind != PduKind::IcReq {
        return Err(HandshakeError::Disconnected);
    }
    let requested = IcReq::ref_from(&input.bytes)
        .map_err(|_| HeaderError::invalid(0))
        .and_then(IcReq::params)
        .map_err(|error| input.violation(error, Some(&layout)))?;
    input.bytes.drain(..layout.plen() as usize);
    // Grant the requested digests and require no data alignment from the host.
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
    let capsule = input.capsule(&rules).await?;
    let connect = connect(&capsule)
        .map_err(|status| HandshakeError::Rejected(framing, Cqe::new(capsule.sqe.command_id(), 0, status)))?;
    let in_capsule_max = if connect.qid().is_admin() { ADMIN_IN_CAPSULE_BYTES } else { IN_CAPSULE_BYTES };
    let r2ts_max = usize::try_from(requested.r2t_max).unwrap_or(usize::MAX).min(R2TS_PER_COMMAND);
    let params = ConnectionParams { rules: HeaderRules { in_capsule_max, ..rules }, framing, r2ts_max };
    Ok(Handshake { params, connect, surplus: input.bytes })
}

fn connect(capsule: &Capsule) -> Result<Connect, Status> {
    let sqe = &capsule.sqe;
    // The first command of a queue is Connect (NVMe Base 2.0 §6.3).
    if sqe.opcode != FABRICS || fabrics::fctype(sqe) != Ok(FabricsType::Connect) {
        return Err(Status::COMMAND_SEQUENCE_ERROR);
    }
    fabrics::connect_data_pointer(sqe, capsule.data_len())?;
    let data =
        ConnectData::read_from(capsule.in_capsule_data()?).map_err(|_| Status::DATA_SGL_LENGTH_INVALID)?;
    Ok(Connect { cid: sqe.command_id(), command: *ConnectCommand::of(sqe), data: Box::new(data) })
}

fn digest_at(bytes: &[u8], offset: usize) -> u32 {
    let digest = bytes.get(offset..offset + 4).and_then(|digest| digest.try_into().ok());
    u32::from_le_bytes(digest.unwrap_or_default())
}

async fn send(stream: &MaybeTlsStream, bytes: &[u8]) -> Result<(), HandshakeError> {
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

/// Sends a command's data, if any, and its completion.
pub(super) async fn respond(
    stream: &MaybeTlsStream,
    framing: Framing,
    data: &[u8],
    cqe: Cqe,
) -> Result<(), HandshakeError> {
    let mut pdus = Vec::new();
    let mut append = |bytes: &[u8], digest: DigestUse, padding: u8| {
        pdus.extend_from_slice(bytes);
        if digest.is_on() {
            pdus.extend(crc32c(bytes).to_le_bytes());
        }
        pdus.resize(pdus.len() + usize::from(padding), 0);
    };
    if !data.is_empty() {
        let len = data.len() as u32;
        let header = C2hData::new(framing, cqe.command_id(), 0, len, Last::Yes);
        append(header.bytes(), framing.header_digest, framing.padding(PduKind::C2hData, len));
        append(data, framing.data_digest, 0);
    }
    append(CapsuleResp::new(framing, cqe).bytes(), framing.header_digest, 0);
    send(stream, &pdus).await
}

/// Sends the termination request or error completion, if any, and closes the connection.
pub(crate) async fn reject(stream: &MaybeTlsStream, failure: HandshakeError) {
    let send_and_linger = async {
        let sent = match failure {
            HandshakeError::Disconnected => return,
            HandshakeError::Violation(error, offending) => {
                tracing::debug!(%error, "protocol violation during the handshake");
                let mut pdu = [0; TermReq::PLEN_MAX];
                let len = TermReq::put_with(Direction::ControllerToHost, error, &offending, &mut pdu);
                send(stream, &pdu[..len.unwrap_or(0)]).await
            }
            HandshakeError::Rejected(framing, cqe) => respond(stream, framing, &[], cqe).await,
            HandshakeError::Answered => Ok(()),
        };
        if sent.is_ok() {
            linger(stream).await;
        }
    };
    // Best effort: close even if the host has not read the PDU in time.
    let _ = timeout(LINGER, send_and_linger).await;
    stream.shut_down();
}

/// Shuts down the sending side and discards input until the peer closes. Closing with unread input would reset the
/// connection, and the peer could lose data already sent.
pub(crate) async fn linger(stream: &MaybeTlsStream) {
    stream.shut_down_write();
    while let Ok(Some(received)) = stream.receive().await {
        drop(received);
    }
}
