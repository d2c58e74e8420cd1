//! Conversion between Raft envelopes and their protobuf representation.

use ashlar_control::ids::{DiskId, MemberId};
use ashlar_control::raft::{Body, Envelope, Position};
use ashlar_control::state::Row;
use ashlar_proto::control::v1 as wire;
use uuid::Uuid;

/// Maximum size of a message between members, which must fit the largest command or chunk of the state.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;

pub(crate) fn encode_rows(rows: Vec<Row>) -> Vec<wire::Row> {
    rows.into_iter().map(|Row { key, value }| wire::Row { key, value }).collect()
}

pub(crate) fn decode_rows(rows: Vec<wire::Row>) -> Vec<Row> {
    rows.into_iter().map(|wire::Row { key, value }| Row { key, value }).collect()
}

fn encode_position(position: Position) -> Option<wire::Position> {
    Some(wire::Position { index: position.index, term: position.term })
}

fn decode_position(position: wire::Position) -> Position {
    Position { index: position.index, term: position.term }
}

/// Converts an envelope to protobuf.
pub(crate) fn encode(envelope: Envelope) -> wire::DeliverRequest {
    let Envelope { cluster, incarnation, from, disk, to, body } = envelope;
    let body = match body {
        Body::Report(bytes) => wire::deliver_request::Body::Report(bytes),
        Body::VotePending { term } => wire::deliver_request::Body::VotePending(term),
        Body::Raft(bytes) => wire::deliver_request::Body::Raft(bytes),
        Body::ChunkRequest { position, chunk } => {
            wire::deliver_request::Body::ChunkRequest(wire::ChunkRequest {
                position: encode_position(position),
                chunk,
            })
        }
        Body::Chunk { position, chunk, rows } => {
            let rows = encode_rows(rows);
            wire::deliver_request::Body::Chunk(wire::Chunk {
                position: encode_position(position),
                chunk,
                rows,
            })
        }
        Body::Digest { position, checksum } => wire::deliver_request::Body::Digest(wire::Digest {
            position: encode_position(position),
            checksum,
        }),
    };
    wire::DeliverRequest {
        cluster: cluster.as_bytes().to_vec(),
        incarnation,
        from: from.0,
        disk: disk.0.as_bytes().to_vec(),
        to: to.0,
        body: Some(body),
    }
}

/// Converts a received message. Returns `None` if a field is missing or malformed.
pub fn decode(request: wire::DeliverRequest) -> Option<Envelope> {
    let body = match request.body? {
        wire::deliver_request::Body::Raft(bytes) => Body::Raft(bytes),
        wire::deliver_request::Body::Report(bytes) => Body::Report(bytes),
        wire::deliver_request::Body::VotePending(term) => Body::VotePending { term },
        wire::deliver_request::Body::ChunkRequest(wire::ChunkRequest { position, chunk }) => {
            Body::ChunkRequest { position: decode_position(position?), chunk }
        }
        wire::deliver_request::Body::Chunk(wire::Chunk { position, chunk, rows }) => {
            let rows = decode_rows(rows);
            Body::Chunk { position: decode_position(position?), chunk, rows }
        }
        wire::deliver_request::Body::Digest(wire::Digest { position, checksum }) => {
            Body::Digest { position: decode_position(position?), checksum }
        }
    };
    Some(Envelope {
        cluster: Uuid::from_slice(&request.cluster).ok()?,
        incarnation: request.incarnation,
        from: MemberId(request.from),
        disk: DiskId(Uuid::from_slice(&request.disk).ok()?),
        to: MemberId(request.to),
        body,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn envelopes_round_trip() {
        let position = Position { index: 7, term: 3 };
        let rows = vec![Row { key: vec![1], value: vec![2, 3] }];
        for body in [
            Body::ChunkRequest { position, chunk: 2 },
            Body::Chunk { position, chunk: 1, rows },
            Body::Raft(vec![5; 9]),
            Body::Report(vec![6]),
            Body::VotePending { term: 8 },
            Body::Digest { position, checksum: u64::MAX },
        ] {
            let envelope = Envelope {
                cluster: Uuid::from_u128(1),
                incarnation: 2,
                from: MemberId(3),
                disk: DiskId(Uuid::from_u128(4)),
                to: MemberId(5),
                body,
            };
            assert_eq!(decode(encode(envelope.clone())), Some(envelope.clone()));
            let broken = wire::DeliverRequest { disk: vec![1; 15], ..encode(envelope) };
            assert_eq!(decode(broken), None);
        }
    }
}
