//! Chunked snapshot transfer, for members that need entries that have been compacted (CONTROL C4).
//!
//! The Raft snapshot message carries only a manifest. The receiver fetches the chunks one at a time and passes the
//! message to Raft once all have arrived.

use raft::eraftpb::{Message, MessageType, Snapshot, SnapshotMetadata};
use raft::{ProgressState, SnapshotStatus};

use super::envelope::{Body, Priority};
use super::error::FatalError;
use super::log::Position;
use super::member::Member;
use super::snapshot_transfers::{IncomingSnapshot, Manifest, OutgoingSnapshot, ReceivedSnapshot};
use super::storage::Storage;
use super::validation::MessageError;
use crate::ids::MemberId;
use crate::state::{Row, State};

pub(super) fn checksum(rows: &[Row]) -> u32 {
    rows.iter().fold(0, |crc, row| crc32c::crc32c_append(crc32c::crc32c_append(crc, &row.key), &row.value))
}

fn snapshot_position(message: &Message) -> Position {
    let metadata = message.get_snapshot().get_metadata();
    Position { index: metadata.index, term: metadata.term }
}

/// Splits rows into chunks of about `chunk_bytes`.
pub(super) fn split_into_chunks(rows: Vec<Row>, chunk_bytes: usize) -> Vec<Vec<Row>> {
    let mut chunks = vec![Vec::new()];
    let mut bytes = 0;
    for row in rows {
        if bytes >= chunk_bytes {
            chunks.push(Vec::new());
            bytes = 0;
        }
        bytes += row.key.len() + row.value.len();
        if let Some(chunk) = chunks.last_mut() {
            chunk.push(row);
        }
    }
    chunks
}

impl<S: Storage> Member<S> {
    /// Builds a snapshot if Raft requested one. Raft picks it up on the next heartbeat.
    pub(super) fn build_snapshot(&mut self) -> Result<(), FatalError> {
        if !self.node.store().take_snapshot_request() {
            return Ok(());
        }
        let position = self.applied.position;
        let rows = self.state.rows()?;
        let checksum = checksum(&rows);
        let chunks = split_into_chunks(rows, self.settings.chunk_bytes);
        let manifest = Manifest { chunks: u32::try_from(chunks.len()).unwrap_or(u32::MAX), checksum };
        let metadata = SnapshotMetadata {
            conf_state: Some(self.applied.conf()),
            index: position.index,
            term: position.term,
        };
        let snapshot = Snapshot { data: serde_json::to_vec(&manifest)?, metadata: Some(metadata) };
        self.node.mut_store().snapshot = Some(snapshot);
        self.snapshots.outgoing = Some(OutgoingSnapshot { position, chunks, idle_ticks: 0 });
        Ok(())
    }

    /// Steps a validated Raft message. Snapshot messages are held back until their rows have been fetched.
    pub(super) fn receive_raft(&mut self, message: Message) {
        let log = &self.node.raft.raft_log;
        let position = snapshot_position(&message);
        let is_redundant = position.index < log.committed || log.match_term(position.index, position.term);
        if message.get_msg_type() != MessageType::MsgSnapshot
            || is_redundant
            || message.term < self.node.raft.term
        {
            return self.step(message);
        }
        let Ok(manifest) = serde_json::from_slice(&message.get_snapshot().data) else { return };
        match &mut self.snapshots.incoming {
            // The same snapshot was resent, possibly by a new leader. Keep the chunks received so far.
            Some(incoming) if incoming.position == position && incoming.manifest == manifest => {
                incoming.message = message
            }
            incoming => {
                *incoming = Some(IncomingSnapshot {
                    message,
                    position,
                    manifest,
                    rows: Vec::new(),
                    chunk: 0,
                    idle_ticks: 0,
                })
            }
        }
        self.request_chunk();
    }

    fn request_chunk(&mut self) {
        if let Some(IncomingSnapshot { message, position, chunk, .. }) = &self.snapshots.incoming {
            let from = MemberId(message.from);
            let body = Body::ChunkRequest { position: *position, chunk: *chunk };
            self.send(from, Priority::Bulk, body);
        }
    }

    /// Sends one chunk of the outgoing snapshot.
    pub(super) fn send_chunk(
        &mut self,
        to: MemberId,
        position: Position,
        chunk: u32,
    ) -> Result<(), MessageError> {
        let outgoing = self.snapshots.outgoing.as_mut().filter(|outgoing| outgoing.position == position);
        let rows = outgoing.and_then(|outgoing| {
            outgoing.idle_ticks = 0;
            outgoing.chunks.get(chunk as usize).cloned()
        });
        let Some(rows) = rows else {
            // Reporting the failure makes Raft send a newer snapshot.
            self.node.report_snapshot(to.0, SnapshotStatus::Failure);
            return Err(MessageError::SnapshotUnavailable);
        };
        let chunks = self.snapshots.outgoing.as_ref().map_or(0, |outgoing| outgoing.chunks.len());
        if chunk as usize + 1 == chunks {
            self.snapshots.counts.sent += 1;
        }
        self.snapshots.idle_ticks.entry(to.0).and_modify(|ticks| *ticks = 0);
        self.send(to, Priority::Bulk, Body::Chunk { position, chunk, rows });
        Ok(())
    }

    /// Stores a chunk, then requests the next one or passes the completed snapshot to Raft.
    pub(super) fn receive_chunk(
        &mut self,
        position: Position,
        chunk: u32,
        rows: Vec<Row>,
    ) -> Result<(), MessageError> {
        let incoming = self
            .snapshots
            .incoming
            .as_mut()
            .filter(|incoming| incoming.position == position && incoming.chunk == chunk);
        let incoming = incoming.ok_or(MessageError::UnexpectedChunk)?;
        incoming.rows.extend(rows);
        incoming.chunk += 1;
        incoming.idle_ticks = 0;
        if incoming.chunk < incoming.manifest.chunks {
            self.request_chunk();
            return Ok(());
        }
        let Some(IncomingSnapshot { message, manifest, rows, .. }) = self.snapshots.incoming.take() else {
            return Ok(());
        };
        // After a failure here, the leader times out and resends the snapshot.
        if checksum(&rows) != manifest.checksum {
            return Err(MessageError::Invalid("snapshot checksum mismatch"));
        }
        let state =
            State::from_rows(&rows).map_err(|_| MessageError::Invalid("snapshot contains invalid rows"))?;
        self.snapshots.received = Some(ReceivedSnapshot { position, rows, state });
        self.step(message);
        Ok(())
    }

    /// Retries chunk requests and reports stalled transfers to Raft (CONTROL C4).
    pub(super) fn tick_snapshots(&mut self) {
        let retry_ticks = self.settings.election_ticks;
        if let Some(incoming) = &mut self.snapshots.incoming {
            incoming.idle_ticks += 1;
            match incoming.idle_ticks {
                ticks if ticks > retry_ticks * 4 => self.snapshots.incoming = None,
                ticks if ticks % retry_ticks == 0 => self.request_chunk(),
                _ => {}
            }
        }
        let progress = self.node.raft.prs().iter();
        let receivers = progress.filter(|(_, progress)| progress.state == ProgressState::Snapshot);
        let receivers: Vec<u64> = receivers.map(|(id, _)| *id).collect();
        self.snapshots.idle_ticks.retain(|id, _| receivers.contains(id));
        for id in receivers {
            let ticks = self.snapshots.idle_ticks.entry(id).or_default();
            *ticks += 1;
            if *ticks > retry_ticks * 4 {
                *ticks = 0;
                self.node.report_snapshot(id, SnapshotStatus::Failure);
            }
        }
        if let Some(outgoing) = &mut self.snapshots.outgoing {
            outgoing.idle_ticks += 1;
            // Drop an unused snapshot: it takes as much memory as the state.
            if outgoing.idle_ticks > retry_ticks * 20 {
                self.snapshots.outgoing = None;
                self.node.mut_store().snapshot = None;
            }
        }
    }
}
