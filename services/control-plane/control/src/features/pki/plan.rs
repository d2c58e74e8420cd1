//! Decisions of the cluster PKI: who holds the CA key, and when a CA is added and retired (CONTROL C26).
//!
//! Private keys never enter the replicated state, so this work cannot be left to the leader alone. Every member runs
//! [`PkiView::due_steps`] on its own copy of the state and on what it has stored, and carries out the result. All
//! progress is in those two places, so a restart or a new leader resumes a rotation.
//!
//! | phase | state | ends when |
//! |---|---|---|
//! | due | the newest CA has a [`RotationCause`] | the leader has stored a new key and committed its certificate |
//! | reissue | several CAs are trusted | there is no [`Blocker`], and the leader retires the older CAs |
//!
//! A rotation does not wait for a member that is down. Its registered key still authenticates it after the CA of its
//! certificate has been retired, and it then obtains a new certificate like any other member.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{CaGeneration, Holdings, queries};
use crate::ids::{DiskId, MemberId};
use crate::{State, recovery};

/// Maximum number of CAs that are trusted at once. More than two means that rotations have overtaken each other.
pub const TRUSTED_CAS_MAX: usize = 8;

/// A change to the trusted CAs or the members' keys. Repeating one has no further effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum PkiCommand {
    /// Permanently binds a public key to a member.
    RegisterKey {
        /// The member's disk ID.
        disk: DiskId,
        /// Hash of the public key.
        fingerprint: String,
    },
    /// Records what a member has stored.
    ReportHoldings {
        /// The member's disk ID.
        disk: DiskId,
        /// Its certificate and CA key.
        holdings: Holdings,
    },
    /// Records a holder of the newest CA. It must commit before the key is sent, so that no removal can miss it.
    GrantCaKey {
        /// The member's disk ID.
        disk: DiskId,
    },
    /// Asks for a CA to be replaced.
    RequestRotation {
        /// The newest CA at the time of the request.
        generation: CaGeneration,
    },
    /// Trusts a new CA in addition to the others.
    AddCa {
        /// The expected newest CA (compare-and-set).
        previous: CaGeneration,
        /// The generation of the new CA.
        generation: CaGeneration,
        /// Its certificate in PEM format.
        certificate: String,
        /// The disk ID of the member that has stored its key.
        creator: DiskId,
    },
    /// Stops trusting older CAs.
    RetireCas {
        /// The oldest CA that remains.
        keep: CaGeneration,
    },
}

/// The reason that the newest CA must be replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RotationCause {
    /// A member that may have its key was removed, or was left behind by a recovery.
    HolderRemoved,
    /// An operator asked for it.
    Requested,
    /// No member has its key, or the only ones that do went down during its rotation.
    KeyLost,
}

impl fmt::Display for RotationCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::HolderRemoved => "a holder of its key has left the cluster",
            Self::Requested => "an operator requested it",
            Self::KeyLost => "no reachable node has its key",
        })
    }
}

/// The reason that the older CAs cannot be retired yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Blocker {
    /// These nodes have not rejoined after a recovery. Their replication connections depend on the old CA.
    Recovery(BTreeSet<String>),
    /// These members are up but lack the new certificate or key, or have never registered their own key.
    Members(Vec<MemberId>),
    /// A majority of the voters must have the new key, so that every quorum includes a holder.
    TooFewHolders,
}

impl Blocker {
    /// Describes what the rotation is waiting for.
    pub fn cause(&self, state: &State) -> String {
        match self {
            Self::Recovery(nodes) => {
                format!("these nodes have not rejoined: {}", Vec::from_iter(nodes.iter().cloned()).join(", "))
            }
            Self::Members(members) => {
                format!("waiting for the new certificate or key to reach {}", describe(state, members))
            }
            Self::TooFewHolders => "fewer than a majority of the voters have the new key".to_owned(),
        }
    }

    /// Returns what the operator should do, in the imperative.
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Recovery(_) => {
                "rejoin them, or run `ashlar node mark-lost` for any that are permanently lost"
            }
            Self::Members(_) => {
                "check their logs, state disks and links to the voters, or run `ashlar cluster remove` for them"
            }
            Self::TooFewHolders => "start or reconnect the voters",
        }
    }
}

/// Lists members by the names of their nodes.
pub(super) fn describe(state: &State, members: &[MemberId]) -> String {
    Vec::from_iter(members.iter().map(|id| member_name(state, *id))).join(", ")
}

fn member_name(state: &State, id: MemberId) -> String {
    match state.node_of_member(id) {
        Some((_, node)) => format!("node {}", node.name),
        None => format!("node number {id}"),
    }
}

/// What a member knows about itself.
#[derive(Debug, Clone, Copy)]
pub struct LocalStatus {
    pub id: MemberId,
    /// Whether it is the Raft leader.
    pub is_leader: bool,
    /// What it has stored.
    pub holdings: Holdings,
    /// Whether it has any CA key, including retired ones.
    pub has_ca_keys: bool,
    /// Whether its certificate is old enough to be renewed.
    pub is_renewal_due: bool,
}

/// An action of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Commit [`PkiCommand::RegisterKey`].
    RegisterKey,
    /// Copy the CA keys from the first of these members that responds.
    FetchCaKeys(Vec<MemberId>),
    /// Store a new CA key, then commit [`PkiCommand::AddCa`]. The cause is `None` for the cluster's first CA.
    CreateCa(Option<RotationCause>),
    /// Obtain a certificate from the newest CA.
    RenewCertificate,
    /// Delete all CA keys.
    DropCaKeys,
    /// Commit [`PkiCommand::ReportHoldings`].
    ReportHoldings,
    /// Commit [`PkiCommand::RetireCas`], keeping this CA.
    RetireCas(CaGeneration),
}

/// The replicated inputs of the PKI's decisions.
#[derive(Debug, Clone, Copy)]
pub struct PkiView<'a> {
    pub state: &'a State,
    /// The Raft voters.
    pub voters: &'a BTreeSet<MemberId>,
}

impl PkiView<'_> {
    /// Returns whether a member may be given the CA key: a voter, or either node of a pair, which take turns to vote.
    pub fn may_hold_key(self, member: MemberId) -> bool {
        let members = &self.state.members;
        members.contains_key(&member) && (self.voters.contains(&member) || members.len() == 2)
    }

    fn is_up(self, member: MemberId) -> bool {
        self.state.node_of_member(member).is_some_and(|(_, node)| !node.is_down)
    }

    fn ca_key(self, member: MemberId) -> CaGeneration {
        let reported = queries::holdings_of(self.state, member).map(|holdings| holdings.ca_key);
        reported.filter(|key| self.state.certificate_authorities.contains_key(key)).unwrap_or_default()
    }

    /// Returns the members that have the key of a trusted CA from `oldest` on: those that are up first, then by the
    /// newest key.
    pub fn key_holders(self, oldest: CaGeneration) -> Vec<MemberId> {
        let members = self.state.members.keys().copied();
        let mut holders = Vec::from_iter(members.filter(|id| self.ca_key(*id) >= oldest));
        holders.sort_by_key(|id| Reverse((self.is_up(*id), self.ca_key(*id))));
        holders
    }

    /// Returns whether older CAs are still trusted.
    pub fn is_reissuing(self) -> bool {
        self.state.certificate_authorities.len() > 1
    }

    /// Returns why the newest CA must be replaced, if it must.
    pub fn rotation_cause(self) -> Option<RotationCause> {
        let (newest, ca) = queries::current_ca(self.state)?;
        // Outside a rotation, wait for a holder that is down: a CA made without its key would cut off all clients.
        let can_provide = |holder: &MemberId| !self.is_reissuing() || !self.is_down(*holder);
        if ca.holders.iter().any(|disk| queries::member_of_disk(self.state, *disk).is_none()) {
            Some(RotationCause::HolderRemoved)
        } else if ca.is_obsolete {
            Some(RotationCause::Requested)
        } else if self.key_holders(newest).iter().any(can_provide) {
            None
        } else {
            Some(RotationCause::KeyLost)
        }
    }

    /// Unlike `!is_up`, this is false for a member whose node has yet to register.
    pub(crate) fn is_down(self, member: MemberId) -> bool {
        self.state.node_of_member(member).is_some_and(|(_, node)| node.is_down)
    }

    /// Returns what keeps the older CAs from being retired.
    pub fn blocker(self) -> Option<Blocker> {
        let (newest, _) = queries::current_ca(self.state)?;
        let members =
            Vec::from_iter(self.state.members.keys().copied().filter(|id| self.is_awaited(*id, newest)));
        let pending = recovery::pending_nodes(self.state);
        let holders = self.key_holders(newest);
        if !pending.is_empty() {
            Some(Blocker::Recovery(pending))
        } else if !members.is_empty() {
            Some(Blocker::Members(members))
        } else {
            let voting = holders.iter().filter(|id| self.voters.contains(id)).count();
            (voting * 2 <= self.voters.len()).then_some(Blocker::TooFewHolders)
        }
    }

    /// Whether a rotation to the CA `newest` has to wait for a member.
    fn is_awaited(self, id: MemberId, newest: CaGeneration) -> bool {
        queries::holdings_of(self.state, id).is_none_or(|Holdings { certificate, ca_key }| {
            self.is_up(id) && (certificate < newest || (self.may_hold_key(id) && ca_key < newest))
        })
    }

    /// Returns the steps that a member should try, in order. After one has succeeded, the member must plan again.
    pub fn due_steps(self, local: LocalStatus) -> Vec<Step> {
        let LocalStatus { id, holdings, .. } = local;
        let newest = queries::current_ca(self.state).map_or(CaGeneration::NONE, |(newest, _)| newest);
        // A state that is older than the certificate must not bring back an earlier CA.
        let renews = holdings.certificate < newest
            || (local.is_renewal_due && holdings.certificate == newest && newest != CaGeneration::NONE);
        let Some(reported) = queries::holdings_of(self.state, id) else {
            return if renews {
                vec![Step::RegisterKey, Step::RenewCertificate]
            } else {
                vec![Step::RegisterKey]
            };
        };
        let mut sources = Vec::new();
        if self.may_hold_key(id) {
            sources = self.key_holders(holdings.ca_key.next());
            sources.retain(|source| *source != id);
        }

        let mut steps = Vec::new();
        if !sources.is_empty() {
            steps.push(Step::FetchCaKeys(sources.clone()));
        }
        if renews {
            steps.push(Step::RenewCertificate);
        }
        // With fewer than three voters, the second node of a former pair is about to vote, or is the only other copy.
        let is_surplus = !self.may_hold_key(id) && self.voters.len() >= 3;
        if local.has_ca_keys && is_surplus {
            steps.push(Step::DropCaKeys);
        }
        if reported != holdings {
            steps.push(Step::ReportHoldings);
        }
        if local.is_leader
            && let Some(step) = self.leader_step(holdings, &sources)
        {
            steps.push(step);
        }
        steps
    }

    /// Returns the leader's next step. `sources` are the members that have a newer key than the leader.
    fn leader_step(self, holdings: Holdings, sources: &[MemberId]) -> Option<Step> {
        let Some((newest, _)) = queries::current_ca(self.state) else { return Some(Step::CreateCa(None)) };
        // Clients follow a rotation only if an earlier key cross-signs the new CA, so obtain one unless none is left.
        let awaits_key = sources.iter().any(|source| self.is_up(*source))
            || (holdings.ca_key == CaGeneration::NONE && !sources.is_empty());
        // The state may still record the leader's own node as down.
        let cause = self
            .rotation_cause()
            .filter(|cause| *cause != RotationCause::KeyLost || holdings.ca_key < newest);
        let can_add_ca = self.state.certificate_authorities.len() < TRUSTED_CAS_MAX;
        match cause {
            Some(cause) if can_add_ca => (!awaits_key).then_some(Step::CreateCa(Some(cause))),
            _ => (self.is_reissuing() && self.blocker().is_none()).then_some(Step::RetireCas(newest)),
        }
    }
}

#[cfg(test)]
mod tests;
