//! The first exchange on a connection: ICReq, ICResp (NVMe-TCP 1.0 §3.6.2.2, §3.6.2.3).

use std::net::SocketAddr;

use ashlar_nvme::Qid;
use ashlar_nvme::pdu::header::Framing;
use ashlar_nvme::pdu::{DigestGrant, FatalErrorStatus, IcReq, Pda};
use ashlar_nvme::wire::Wire;
use ashlar_reactor::net::{Gather, MaybeTlsStream};

use crate::config::HostConfig;
use crate::error::{DisconnectReason, HostError, ProtocolError};
use crate::pdu_header::{C2H_TERM_REQ, HEADER_BYTES};
use crate::queue_state::NegotiatedParams;

/// Size of an ICResp PDU.
const IC_RESP_BYTES: usize = 128;
const IC_RESP_TYPE: u8 = 0x01;
/// Minimum valid MAXH2CDATA.
const MAXH2CDATA_MIN: u32 = 4096;

/// Exchanges ICReq and ICResp. Also returns any bytes received after ICResp, although a controller should send none.
pub(crate) async fn negotiate(
    stream: &MaybeTlsStream,
    address: SocketAddr,
    qid: Qid,
    config: &HostConfig,
) -> Result<(NegotiatedParams, Vec<u8>), HostError> {
    let lost = |cause| HostError::ConnectionLost { address, qid, cause };
    let digests = DigestGrant { header: config.header_digest, data: config.data_digest };
    let request = IcReq::new(Pda::NONE, digests, config.r2t_max);
    let mut gather = Box::<Gather>::default();
    if let Some(space) = gather.header(IcReq::SIZE) {
        space.copy_from_slice(request.bytes());
    }
    while !gather.is_empty() {
        let (result, rest) = stream.send(gather).await;
        result.map_err(|error| lost(DisconnectReason::Io(error.kind())))?;
        gather = rest;
    }
    let mut bytes = Vec::with_capacity(IC_RESP_BYTES);
    while bytes.len() < expected_len(&bytes) {
        match stream.receive().await {
            Ok(Some(received)) => bytes.extend_from_slice(&received),
            Ok(None) => return Err(lost(DisconnectReason::ClosedByPeer)),
            Err(error) => return Err(lost(DisconnectReason::Io(error.kind()))),
        }
    }
    let negotiated = parse_response(&bytes, config).map_err(lost)?;
    Ok((negotiated, bytes.split_off(IC_RESP_BYTES)))
}

fn expected_len(bytes: &[u8]) -> usize {
    match bytes.first() {
        // A termination request can be shorter than ICResp, and only its header is needed.
        Some(&C2H_TERM_REQ) => HEADER_BYTES,
        _ => IC_RESP_BYTES,
    }
}

fn parse_response(bytes: &[u8], config: &HostConfig) -> Result<NegotiatedParams, DisconnectReason> {
    let byte = |offset: usize| bytes.get(offset).copied().unwrap_or_default();
    let read_le = |offset: usize, len: usize| {
        (0..len).fold(0, |value, i| value | u32::from(byte(offset + i)) << (8 * i))
    };
    let kind = byte(0);
    if kind == C2H_TERM_REQ {
        let reason = FatalErrorStatus::try_from(read_le(8, 2) as u16).ok();
        return Err(DisconnectReason::Terminated { reason, information: read_le(10, 4) });
    }
    let hlen = byte(2);
    let plen = read_le(4, 4);
    let pfv = read_le(8, 2);
    let cpda = byte(10);
    let dgst = read_le(11, 1);
    let data_max = read_le(12, 4);
    let invalid = |field, value, expected| {
        Err(DisconnectReason::Protocol(ProtocolError::IcResp { field, value, expected }))
    };
    if kind != IC_RESP_TYPE {
        return invalid("PDU-Type", kind.into(), "01h");
    }
    if hlen as usize != IC_RESP_BYTES || plen as usize != IC_RESP_BYTES {
        return invalid("PLEN", plen, "128, with HLEN 128");
    }
    if pfv != 0 {
        return invalid("PFV", pfv, "0");
    }
    let Some(alignment) = Pda::new(cpda) else { return invalid("CPDA", cpda.into(), "0 to 31") };
    let requested = u32::from(config.header_digest.is_on()) | u32::from(config.data_digest.is_on()) << 1;
    if dgst != requested {
        return invalid("DGST", dgst, "the requested digests");
    }
    if data_max < MAXH2CDATA_MIN || !data_max.is_multiple_of(4) {
        return invalid("MAXH2CDATA", data_max, "at least 4096 and a multiple of 4");
    }
    let framing = Framing { header_digest: config.header_digest, data_digest: config.data_digest, alignment };
    Ok(NegotiatedParams { framing, data_max, r2t_max: config.r2t_max.max(1) })
}
