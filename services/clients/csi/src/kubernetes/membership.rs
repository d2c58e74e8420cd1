//! Decides whether a node creates the cluster, joins it or waits (design decision 41). No I/O.
//!
//! The pods coordinate through one ConfigMap, which they change only with compare-and-swap. A cluster is created only
//! on positive evidence that there is none: every labeled node has reported that it is blank. A missing ConfigMap or an
//! unreachable node therefore delays the bootstrap, but never causes one.

use std::collections::BTreeSet;

use ashlar_proto::v1::ListDevicesResponse;
use serde_json::{Value, json};

/// Name of the ConfigMap that holds the [`Record`].
pub(super) const CONFIG_MAP: &str = "ashlar-cluster";

/// The contents of the ConfigMap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Record {
    /// The cluster's UUID, written by any of its members. The other fields are unused from then on.
    pub(super) cluster: Option<String>,
    /// Nodes that have reported that they are [`Local::Blank`].
    blank_nodes: BTreeSet<String>,
    /// The only node that may create the cluster.
    creator: Option<String>,
}

impl Record {
    /// Parses the `data` of the ConfigMap.
    pub(super) fn from_data(data: &Value) -> Self {
        let text = |key: &str| data[key].as_str().filter(|text| !text.is_empty()).map(str::to_owned);
        let blank_nodes = text("blank-nodes").unwrap_or_default();
        let blank_nodes = blank_nodes.split_whitespace().map(str::to_owned).collect();
        Self { cluster: text("cluster"), blank_nodes, creator: text("creator") }
    }

    /// Returns the `data` of the ConfigMap.
    pub(super) fn to_data(&self) -> Value {
        if let Some(cluster) = &self.cluster {
            return json!({ "cluster": cluster });
        }
        let blank_nodes = Vec::from_iter(self.blank_nodes.iter().map(String::as_str)).join(" ");
        json!({ "blank-nodes": blank_nodes, "creator": self.creator.as_deref().unwrap_or_default() })
    }
}

/// The state of the local storage node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Local {
    /// Not a member, and without Ashlar devices.
    Blank,
    /// Not a member, and `ashlard` could not read these listed devices when it started. They may hold a cluster.
    Unreadable(Vec<String>),
    /// Not a member, but with Ashlar devices that have been in these clusters. Devices are added after joining, so the
    /// state directory was lost.
    HasDevices(Vec<String>),
    /// A member of the cluster with this UUID.
    Member(String),
}

impl Local {
    /// Classifies a node that is not a member. `readable` are the paths that could be read when `ashlard` started,
    /// which is the only time that it restores a lost state directory.
    pub(super) fn unjoined(response: ListDevicesResponse, listed: &[String], readable: &str) -> Self {
        let unreadable = listed.iter().filter(|path| readable.lines().all(|line| line != path.as_str()));
        let unreadable = Vec::from_iter(unreadable.cloned());
        if !response.devices.is_empty() {
            Self::HasDevices(response.stored_clusters)
        } else if unreadable.is_empty() {
            Self::Blank
        } else {
            Self::Unreadable(unreadable)
        }
    }
}

/// Everything that the decision depends on.
#[derive(Debug, Clone)]
pub(super) struct ObservedState {
    pub(super) node: String,
    pub(super) local: Local,
    pub(super) record: Record,
    /// The nodes that should run a storage pod. Needed only while no cluster is recorded.
    pub(super) labeled_nodes: Vec<String>,
    /// The credential Secrets that exist. Needed only while no cluster is recorded.
    pub(super) secrets: Vec<String>,
}

/// The next step of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    /// Replace the record, unless it has changed since it was read.
    Save(Record),
    /// Create the cluster.
    Create,
    /// Join the cluster with this UUID.
    Join(String),
    /// Do nothing, for this reason.
    Wait(String),
    /// The node is a member of the recorded cluster.
    Done,
}

/// Returns the node's next step.
pub(super) fn plan(observed: &ObservedState) -> Step {
    match (&observed.local, &observed.record.cluster) {
        (Local::Member(own), Some(recorded)) if own == recorded => Step::Done,
        (Local::Member(own), Some(recorded)) => Step::Wait(format!(
            "this node is in cluster {own}, but ConfigMap {CONFIG_MAP} names cluster {recorded}; remove \
             the storage label from the nodes of one cluster and, if that is the named one, delete the ConfigMap \
             and the credential Secrets"
        )),
        (Local::Member(own), None) => Step::Save(Record { cluster: Some(own.clone()), ..Record::default() }),
        (Local::HasDevices(own), Some(recorded)) if !own.is_empty() && !own.contains(recorded) => {
            Step::Wait(format!(
                "this node's devices belong to cluster {}, so it does not join cluster {recorded}; list other \
                 devices in the chart's `storage` values, then delete the node's state directory and this pod",
                own.join(", ")
            ))
        }
        (Local::Blank | Local::HasDevices(_), Some(recorded)) => Step::Join(recorded.clone()),
        (Local::Unreadable(_) | Local::HasDevices(_), None)
            if observed.record.blank_nodes.contains(&observed.node) =>
        {
            let mut record = observed.record.clone();
            record.blank_nodes.remove(&observed.node);
            Step::Save(record)
        }
        (Local::Unreadable(paths), _) => Step::Wait(format!(
            "these devices were missing or unreadable when ashlard started, and may hold an existing cluster: {}; \
             correct the chart's `storage` values, or attach the devices and delete this pod",
            paths.join(", ")
        )),
        (Local::HasDevices(_), None) => Step::Wait(
            "this node has Ashlar devices but no cluster, so no new cluster is created; start a node that is \
             still in the cluster or, if there is none, run `ashlar cluster recover` on one node"
                .to_owned(),
        ),
        (Local::Blank, None) => plan_creation(observed),
    }
}

fn plan_creation(observed: &ObservedState) -> Step {
    let ObservedState { node, record, labeled_nodes, secrets, .. } = observed;
    if !secrets.is_empty() {
        return Step::Wait(format!(
            "these Secrets belong to an existing cluster, so no new one is created: {}; start one of its nodes or, \
             if it is no longer needed, delete the Secrets",
            secrets.join(", ")
        ));
    }
    if !labeled_nodes.contains(node) {
        return Step::Wait(format!("node {node} does not have the storage label"));
    }
    let mut next = record.clone();
    if next.blank_nodes.insert(node.clone()) {
        return Step::Save(next);
    }
    let pending = labeled_nodes.iter().filter(|name| !record.blank_nodes.contains(*name));
    let pending = Vec::from_iter(pending.map(String::as_str));
    if !pending.is_empty() {
        return Step::Wait(format!(
            "these labeled nodes may hold an existing cluster, so no new one is created yet: {}; check their \
             storage pods",
            pending.join(", ")
        ));
    }
    match &record.creator {
        None => Step::Save(Record { creator: Some(node.clone()), ..next }),
        Some(creator) if creator == node => Step::Create,
        Some(creator) => Step::Wait(format!(
            "node {creator} is creating the cluster; if it is permanently lost, remove its storage label and \
             delete ConfigMap {CONFIG_MAP}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::Device;
    use proptest::prelude::*;

    use super::*;

    const NODES: [&str; 3] = ["a", "b", "c"];

    /// Three pods whose steps take effect some time after they were planned.
    #[derive(Debug)]
    struct Model {
        nodes: Vec<Local>,
        /// Each pod's planned step, and the version of the record that it is based on.
        planned: [Option<(Step, u32)>; 3],
        data: Value,
        version: u32,
        created: u32,
    }

    impl Model {
        fn new(nodes: Vec<Local>) -> Self {
            Self { nodes, planned: Default::default(), data: Value::Null, version: 0, created: 0 }
        }

        fn observe(&self, index: usize) -> ObservedState {
            ObservedState {
                node: NODES[index].to_owned(),
                local: self.nodes[index].clone(),
                record: Record::from_data(&self.data),
                labeled_nodes: NODES.map(str::to_owned).into(),
                secrets: Vec::new(),
            }
        }

        fn advance(&mut self, index: usize) {
            match self.planned[index].take() {
                None => self.planned[index] = Some((plan(&self.observe(index)), self.version)),
                Some((Step::Save(record), version)) if version == self.version => {
                    self.data = record.to_data();
                    self.version = version + 1;
                }
                Some((Step::Create, _)) => {
                    self.created += 1;
                    self.nodes[index] = Local::Member(format!("new-{}", self.created));
                }
                Some((Step::Join(cluster), _)) => self.nodes[index] = Local::Member(cluster),
                Some(_) => {}
            }
        }

        /// Runs a schedule, then all pods in turn. An event is a pod's index, or the deletion of the ConfigMap.
        fn run(&mut self, schedule: &[Option<usize>]) {
            for event in schedule {
                match event {
                    Some(index) => self.advance(*index),
                    None => {
                        self.data = Value::Null;
                        self.version += 1;
                    }
                }
            }
            for turn in 0..100 {
                self.advance(turn % NODES.len());
            }
        }
    }

    fn devices_of(cluster: &str) -> Local {
        Local::HasDevices(vec![cluster.to_owned()])
    }

    fn unreadable() -> Local {
        Local::Unreadable(vec!["/dev/b".to_owned()])
    }

    fn schedule() -> impl Strategy<Value = Vec<Option<usize>>> {
        prop::collection::vec(prop::option::weighted(0.97, 0..NODES.len()), 0..150)
    }

    proptest! {
        #[test]
        fn blank_nodes_form_exactly_one_cluster(schedule in schedule()) {
            let mut model = Model::new(vec![Local::Blank; 3]);
            model.run(&schedule);
            prop_assert_eq!(model.nodes, vec![Local::Member("new-1".to_owned()); 3]);
        }

        #[test]
        fn nodes_join_a_member_that_starts_late(schedule in schedule()) {
            let member = Local::Member("old".to_owned());
            let mut model = Model::new(vec![Local::Blank, Local::Blank, member.clone()]);
            model.run(&schedule);
            prop_assert_eq!(model.nodes, vec![member; 3]);
        }

        #[test]
        fn used_or_unreadable_devices_prevent_a_new_cluster(schedule in schedule()) {
            for local in [devices_of("old"), unreadable()] {
                let mut model = Model::new(vec![Local::Blank, Local::Blank, local]);
                model.run(&schedule);
                prop_assert_eq!(model.created, 0);
            }
        }
    }

    /// Returns the state in which node `a` creates the cluster.
    fn about_to_create() -> ObservedState {
        let data = json!({ "blank-nodes": "a b c", "creator": "a" });
        let observed = Model { data, ..Model::new(vec![Local::Blank; 3]) }.observe(0);
        assert_eq!(plan(&observed), Step::Create);
        observed
    }

    #[test]
    fn existing_secret_or_missing_label_prevents_creation() {
        let with_secret = ObservedState { secrets: vec!["ashlar-csi-node".to_owned()], ..about_to_create() };
        assert!(matches!(plan(&with_secret), Step::Wait(reason) if reason.contains("ashlar-csi-node")));
        let unlabeled = ObservedState { labeled_nodes: Vec::new(), ..about_to_create() };
        assert!(matches!(plan(&unlabeled), Step::Wait(_)));
    }

    #[test]
    fn node_withdraws_its_report_when_it_is_no_longer_blank() {
        for local in [devices_of("old"), unreadable()] {
            let step = plan(&ObservedState { local, ..about_to_create() });
            assert!(matches!(step, Step::Save(record) if !record.blank_nodes.contains("a")));
        }
    }

    #[test]
    fn node_is_blank_only_if_all_listed_devices_were_readable() {
        let listed = ["/dev/a", "/dev/b"].map(str::to_owned);
        let local = |readable| Local::unjoined(ListDevicesResponse::default(), &listed, readable);
        assert_eq!(local("/dev/a\n/dev/b\n"), Local::Blank);
        assert_eq!(local("/dev/a\n/dev/b1\n"), unreadable());
        let restored =
            ListDevicesResponse { devices: vec![Device::default()], stored_clusters: vec!["old".to_owned()] };
        assert_eq!(Local::unjoined(restored, &listed, "/dev/a\n"), devices_of("old"));
    }

    #[test]
    fn recorded_cluster_is_never_replaced() {
        let record = Record::from_data(&json!({ "cluster": "old" }));
        let step = |local| plan(&ObservedState { local, record: record.clone(), ..about_to_create() });
        assert_eq!(step(Local::Blank), Step::Join("old".to_owned()));
        assert_eq!(step(devices_of("old")), Step::Join("old".to_owned()));
        assert!(matches!(step(devices_of("other")), Step::Wait(reason) if reason.contains("cluster other")));
        assert!(matches!(step(unreadable()), Step::Wait(reason) if reason.contains("/dev/b")));
        assert_eq!(step(Local::Member("old".to_owned())), Step::Done);
        assert!(matches!(step(Local::Member("other".to_owned())), Step::Wait(_)));
    }
}
