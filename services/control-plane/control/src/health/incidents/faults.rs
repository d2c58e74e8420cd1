//! The kinds of conditions that can cause others.

use crate::health::condition::Condition;
use crate::health::incident_record::IncidentKey;
use crate::health::key::Object;
use crate::health::kind::Kind;

/// Which conditions of a fault's kind form one incident.
#[derive(Debug, Clone, Copy)]
enum Grouping {
    /// Those of one node or device.
    Object,
    /// All of the kind.
    Kind,
    Network,
    Space,
}

/// A kind of condition that can be the cause of an incident.
#[derive(Debug)]
pub(super) struct Fault {
    kind: Kind,
    grouping: Grouping,
    /// Whether replicas are rebuilt elsewhere because of it.
    pub(super) loses_replicas: bool,
    /// Follows the name of the object in a summary.
    pub(super) predicate: &'static str,
    /// What Ashlar does about it, if anything.
    pub(super) activity: &'static str,
}

impl Fault {
    const fn new(kind: Kind, predicate: &'static str, activity: &'static str) -> Self {
        Self { kind, grouping: Grouping::Object, loses_replicas: false, predicate, activity }
    }

    const fn grouped(self, grouping: Grouping) -> Self {
        Self { grouping, ..self }
    }

    const fn losing_replicas(self) -> Self {
        Self { loses_replicas: true, ..self }
    }
}

const USES_OTHER_REPLICAS: &str =
    "uses the other replicas, and restores the missing ones when it returns, or elsewhere if they fit";
const SKIPS_SNAPSHOTS: &str =
    "keeps the reservations of volumes, and skips scheduled snapshots while unreserved space is low";

/// Of several faults that could explain a condition, the first does.
const FAULTS: &[Fault] = &[
    Fault::new(Kind::NodeDown, "is down", USES_OTHER_REPLICAS).losing_replicas(),
    Fault::new(Kind::DeviceMissing, "has failed or is missing", USES_OTHER_REPLICAS).losing_replicas(),
    Fault::new(Kind::DeviceFailing, "is failing", "moves its data to other devices, if it fits")
        .losing_replicas(),
    Fault::new(Kind::DeviceMetadataLost, "has lost metadata", "repairs its blocks from other replicas"),
    Fault::new(Kind::PoolFull, "is full", SKIPS_SNAPSHOTS).grouped(Grouping::Space),
    Fault::new(Kind::DeviceSlow, "is slow", "avoids its replicas, and later replaces them").losing_replicas(),
    Fault::new(Kind::MasterKeyMissing, "lacks a master key", ""),
    // One job, such as an image pull, often loads the system disks of all nodes.
    Fault::new(Kind::StateDiskDegraded, "has a slow or full system disk", "").grouped(Grouping::Kind),
    Fault::new(Kind::NodeResourcesLow, "is short of resources", ""),
    Fault::new(Kind::AddressMissing, "lacks a network address", "").grouped(Grouping::Network),
    Fault::new(Kind::NetworkPathDown, "has lost a network link", "uses the remaining links")
        .grouped(Grouping::Network),
    Fault::new(Kind::NetworkSlow, "has slow or lossy links", "avoids them if others are faster")
        .grouped(Grouping::Network),
    Fault::new(Kind::NodeSlow, "is starved of CPU time", "avoids it as primary").losing_replicas(),
    Fault::new(Kind::NodeUnstable, "is unstable", "moves nothing onto it until it is stable")
        .losing_replicas(),
    Fault::new(Kind::NodeCordoned, "is out of service", "places nothing new on it"),
    Fault::new(Kind::NodeStatusUnknown, "is not reporting", ""),
    Fault::new(Kind::MemberLagging, "is behind the control plane", ""),
    Fault::new(Kind::PoolNearFull, "is nearly full", SKIPS_SNAPSHOTS).grouped(Grouping::Space),
];

/// Returns the description of a kind that is a fault.
pub(super) fn fault_of(kind: Kind) -> Option<&'static Fault> {
    FAULTS.iter().find(|fault| fault.kind == kind)
}

/// Orders the kinds, given by name, by how much they explain. Less is more, and all but the faults are equal.
pub(super) fn rank(kind: &str) -> usize {
    FAULTS.iter().position(|fault| fault.kind.name() == kind).unwrap_or(FAULTS.len())
}

/// Returns whether an incident has worsened if its cause was of the kind named `before`, and is now of this `kind`.
/// Repeated failures are worse than any one of them, although an outage explains more while it lasts.
pub(super) fn is_more_serious(kind: Kind, before: &str) -> bool {
    let unstable = Kind::NodeUnstable.name();
    before != unstable && (kind == Kind::NodeUnstable || rank(kind.name()) < rank(before))
}

/// Returns whether the incidents with a cause of this kind, given by name, lead to rebuilds.
pub(super) fn loses_replicas(kind: &str) -> bool {
    FAULTS.get(rank(kind)).is_some_and(|fault| fault.loses_replicas)
}

/// Returns the incident that a fault is part of, or `None` if the condition is no fault.
pub(super) fn incident_of(condition: &Condition) -> Option<IncidentKey> {
    match (fault_of(condition.kind)?.grouping, &condition.object) {
        (Grouping::Kind, _) => Some(IncidentKey::Kind(condition.kind.name().to_owned())),
        (Grouping::Network, _) => Some(IncidentKey::Network),
        (Grouping::Space, _) => Some(IncidentKey::Space),
        (Grouping::Object, Object::Node(node)) => Some(IncidentKey::Node(*node)),
        (Grouping::Object, Object::Device(device)) => Some(IncidentKey::Device(*device)),
        (Grouping::Object, _) => None,
    }
}
