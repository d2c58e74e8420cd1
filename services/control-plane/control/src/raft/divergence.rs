//! Sends each member's digest to the leader, which compares it with its own (CONTROL C8).

use super::envelope::{Body, Envelope, Priority};
use super::log::Position;
use super::member::{Member, Role};
use super::settings::Identity;
use super::storage::Storage;
use crate::ids::MemberId;

impl<S: Storage> Member<S> {
    /// Returns a message that counts as contact with this member but does not affect Raft. The caller sets the
    /// recipient.
    pub fn keepalive(&self) -> Envelope {
        let Identity { cluster, incarnation, id, disk } = self.identity;
        let body = Body::Digest { position: self.applied.position, checksum: self.digest.checksum };
        Envelope { cluster, incarnation, from: id, disk, to: id, body }
    }

    /// Sends the checksum to the leader if the leader or the applied position has changed.
    pub(super) fn send_digest(&mut self) {
        let status = self.status();
        let Some(leader) = status.leader else { return };
        let report = Some((leader, self.applied.position));
        if status.role == Role::Follower && self.digest.last_report != report {
            self.digest.last_report = report;
            let position = self.applied.position;
            let checksum = self.digest.checksum;
            self.send(leader, Priority::Urgent, Body::Digest { position, checksum });
        }
    }

    pub(super) fn compare_digest(&mut self, from: MemberId, position: Position, checksum: u64) {
        if let Some((_, local)) = self.digest.history.iter().find(|(past, _)| *past == position) {
            if *local == checksum {
                self.digest.diverged.remove(&from);
            } else {
                self.digest.diverged.insert(from);
            }
        }
    }
}
