//! Runs the PKI's decisions on a model of the members' stored keys and certificates.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::*;
use crate::apply::execute;
use crate::cluster::ControlMember;
use crate::fixture::{apply_ok, id, start};
use crate::ids::{IdGenerator, NodeId};
use crate::nodes::NodeCommand;
use crate::pki::health::check_health;
use crate::pki::queries;
use crate::state::ClusterChange;
use crate::{Command, Rejection, recovery};

#[derive(Debug, Default)]
struct Files {
    certificate: CaGeneration,
    keys: BTreeSet<CaGeneration>,
}

struct Model {
    state: State,
    voters: BTreeSet<MemberId>,
    leader: MemberId,
    /// The files of all members, including removed ones.
    files: BTreeMap<MemberId, Files>,
    /// Members that take no steps although their nodes count as up.
    stuck: BTreeSet<MemberId>,
    /// Whether every CA so far was made by a member that could cross-sign it.
    clients_can_follow: bool,
}

fn disk(member: MemberId) -> DiskId {
    DiskId(id(member.0.into()))
}

impl Model {
    fn new(members: u64, voters: u64) -> Self {
        let mut model = Self {
            state: State::new(Uuid::nil()),
            voters: (1..=voters).map(MemberId).collect(),
            leader: MemberId(1),
            files: BTreeMap::new(),
            stuck: BTreeSet::new(),
            clients_can_follow: true,
        };
        for member in 1..=members {
            model.add(member);
        }
        model
    }

    fn settled(members: u64, voters: u64) -> Self {
        let mut model = Self::new(members, voters);
        model.settle();
        model
    }

    fn add(&mut self, number: u64) {
        let member = MemberId(number);
        self.state.members.insert(member, ControlMember::new(disk(member), String::new()));
        start(&mut self.state, number.into(), 0);
        self.files.insert(member, Files::default());
    }

    fn remove(&mut self, member: u64) {
        self.state.members.remove(&MemberId(member));
        self.voters.remove(&MemberId(member));
    }

    fn set_down(&mut self, member: u64, is_down: bool) {
        apply_ok(
            &mut self.state,
            Command::Node(NodeCommand::SetDown { node: NodeId(id(member.into())), is_down }),
        );
    }

    fn view(&self) -> PkiView<'_> {
        PkiView { state: &self.state, voters: &self.voters }
    }

    fn trusted(&self) -> Vec<u32> {
        self.state.certificate_authorities.keys().map(|generation| generation.0).collect()
    }

    fn newest(&self) -> CaGeneration {
        queries::current_ca(&self.state).map_or(CaGeneration::NONE, |(newest, _)| newest)
    }

    fn holders(&self) -> Vec<u64> {
        let holders = self.files.iter().filter(|(_, files)| files.keys.contains(&self.newest()));
        holders.map(|(member, _)| member.0).collect()
    }

    fn conditions(&self, after_ms: u64) -> Vec<String> {
        let mut found = Vec::new();
        check_health(self.view(), self.state.now_ms + after_ms, &mut found);
        found.into_iter().map(|condition| format!("{}: {}", condition.kind.name(), condition.cause)).collect()
    }

    fn commit(&mut self, change: PkiCommand) -> Result<(), Rejection> {
        execute(&mut self.state, &Command::Pki(change)).map(drop)
    }

    fn request_rotation(&mut self) {
        self.commit(PkiCommand::RequestRotation { generation: self.newest() }).expect("request rotation");
    }

    fn is_running(&self, member: MemberId) -> bool {
        self.state.members.contains_key(&member) && self.view().is_up(member) && !self.stuck.contains(&member)
    }

    /// Lets a member take one step. Returns false if none is due or possible.
    fn step(&mut self, member: MemberId) -> bool {
        if !self.is_running(member) {
            return false;
        }
        let Files { certificate, keys } = &self.files[&member];
        let trusted = keys.iter().rfind(|key| self.state.certificate_authorities.contains_key(*key));
        let holdings = Holdings { certificate: *certificate, ca_key: trusted.copied().unwrap_or_default() };
        let is_leader = member == self.leader;
        let has_ca_keys = !keys.is_empty();
        let local = LocalStatus { id: member, is_leader, holdings, has_ca_keys, is_renewal_due: false };
        self.view().due_steps(local).into_iter().any(|step| self.take(member, holdings, step))
    }

    fn files(&mut self, member: MemberId) -> &mut Files {
        self.files.get_mut(&member).expect("member exists")
    }

    fn take(&mut self, member: MemberId, holdings: Holdings, step: Step) -> bool {
        let disk = disk(member);
        let newest = self.newest();
        let change = match step {
            Step::RegisterKey => PkiCommand::RegisterKey { disk, fingerprint: member.to_string() },
            Step::ReportHoldings => PkiCommand::ReportHoldings { disk, holdings },
            Step::RetireCas(keep) => PkiCommand::RetireCas { keep },
            Step::FetchCaKeys(sources) => {
                let Some(source) = sources.into_iter().find(|source| self.is_running(*source)) else {
                    return false;
                };
                let keys = self.files[&source].keys.clone();
                self.files(member).keys.extend(keys);
                PkiCommand::GrantCaKey { disk }
            }
            Step::CreateCa(cause) => {
                self.clients_can_follow &= cause.is_none() || holdings.ca_key != CaGeneration::NONE;
                let generation = newest.next();
                self.files(member).keys.insert(generation);
                PkiCommand::AddCa { previous: newest, generation, certificate: String::new(), creator: disk }
            }
            Step::RenewCertificate => {
                let can_sign = self.holders().into_iter().any(|holder| self.is_running(MemberId(holder)));
                if can_sign {
                    self.files(member).certificate = newest;
                }
                return can_sign;
            }
            Step::DropCaKeys => {
                self.files(member).keys.clear();
                return true;
            }
        };
        self.commit(change).expect("a planned change is accepted");
        true
    }

    fn settle(&mut self) {
        for _ in 0..100 {
            let mut has_stepped = false;
            for member in Vec::from_iter(self.files.keys().copied()) {
                has_stepped |= self.step(member);
            }
            if !has_stepped {
                return;
            }
        }
        panic!("the members never stop taking steps");
    }
}

#[test]
fn only_voters_and_both_nodes_of_a_pair_hold_the_key() {
    assert_eq!(Model::settled(4, 3).holders(), [1, 2, 3]);
    let mut pair = Model::settled(2, 1);
    assert_eq!(pair.holders(), [1, 2]);
    for member in [3, 4] {
        pair.add(member);
    }
    pair.settle();
    assert_eq!(pair.holders(), [1, 2], "the second copy stays until there are more voters");
    pair.voters.extend([3, 4].map(MemberId));
    pair.settle();
    assert_eq!(pair.holders(), [1, 3, 4]);
    assert_eq!(pair.trusted(), [1]);
    pair.remove(2);
    assert_eq!(pair.view().rotation_cause(), Some(RotationCause::HolderRemoved), "it once had the key");
}

#[test]
fn only_the_removal_of_a_holder_rotates_the_ca() {
    let mut model = Model::settled(5, 3);
    model.remove(5);
    model.settle();
    assert_eq!(model.trusted(), [1]);
    model.remove(3);
    model.voters.insert(MemberId(4));
    model.settle();
    assert_eq!(model.trusted(), [2]);
    assert_eq!(model.holders(), [1, 2, 4]);
    assert!(model.commit(PkiCommand::GrantCaKey { disk: disk(MemberId(3)) }).is_err());
}

#[test]
fn rotation_waits_for_members_that_are_up_but_not_for_those_that_are_down() {
    let mut model = Model::settled(4, 3);
    model.stuck.insert(MemberId(4));
    model.set_down(3, true);
    model.request_rotation();
    model.settle();
    assert_eq!(model.view().blocker(), Some(Blocker::Members(vec![MemberId(4)])));
    assert_eq!(model.trusted(), [1, 2]);
    assert!(model.conditions(0).is_empty());
    assert!(model.conditions(60_000)[0].starts_with("CaRotationStalled"));
    model.stuck.clear();
    model.settle();
    assert_eq!(model.trusted(), [2]);
    assert!(model.conditions(60_000).is_empty());
    model.set_down(3, false);
    model.settle();
    assert_eq!(model.files[&MemberId(3)].certificate, CaGeneration(2));
    assert_eq!(model.holders(), [1, 2, 3]);
}

#[test]
fn new_leader_replaces_a_ca_whose_key_went_down_with_its_creator() {
    let mut model = Model::settled(3, 3);
    model.request_rotation();
    assert!(model.step(MemberId(1)));
    model.set_down(1, true);
    model.leader = MemberId(2);
    model.settle();
    assert_eq!(model.trusted(), [3]);
    assert!(model.clients_can_follow);
}

#[test]
fn rotation_waits_for_the_only_holder_unless_it_is_removed() {
    let mut model = Model::settled(3, 1);
    model.voters.extend([2, 3].map(MemberId));
    model.set_down(1, true);
    model.leader = MemberId(2);
    model.request_rotation();
    model.settle();
    assert_eq!(model.trusted(), [1]);
    assert!(model.conditions(0)[0].starts_with("CaKeyUnavailable"));
    model.remove(1);
    model.settle();
    assert_eq!(model.trusted(), [2]);
    assert!(!model.clients_can_follow);
}

#[test]
fn rotation_waits_for_a_member_that_has_not_registered_its_key() {
    let mut model = Model::settled(3, 3);
    model.add(4);
    model.set_down(4, true);
    model.request_rotation();
    model.settle();
    assert_eq!(model.trusted(), [1, 2], "the member would be locked out");
    model.set_down(4, false);
    model.settle();
    assert_eq!(model.trusted(), [2]);
    assert_eq!(model.holders(), [1, 2, 3]);
    assert!(model.files[&MemberId(4)].keys.is_empty());
    assert!(model.clients_can_follow);
}

#[test]
fn key_is_bound_to_one_member_even_after_removal_and_recovery() {
    let mut model = Model::settled(3, 3);
    model.remove(3);
    model.add(4);
    for (member, key) in [(1, "other"), (3, "3"), (4, "3"), (4, "1")] {
        let change = PkiCommand::RegisterKey { disk: disk(MemberId(member)), fingerprint: key.to_owned() };
        assert!(model.commit(change).is_err(), "member {member} registered key {key}");
    }
    let survivor = ControlMember::new(disk(MemberId(9)), String::new());
    recovery::reset_for_recovery(&mut model.state, 1, MemberId(9), survivor, ClusterChange::Recovered);
    assert_eq!(Vec::from_iter(model.state.member_keys.keys().copied()), [disk(MemberId(3))]);
    assert_eq!(model.view().rotation_cause(), Some(RotationCause::HolderRemoved));
}

#[test]
fn random_faults_end_with_one_ca_that_no_removed_member_has() {
    for seed in 0..200 {
        let mut model = Model::settled(7, 5);
        let mut ids = IdGenerator::new(seed);
        let mut random = |bound: u64| ids.generate().as_u64_pair().1 % bound;
        for _ in 0..300 {
            let member = MemberId(random(7) + 1);
            let up = |id: &&MemberId| model.is_running(**id) && **id != member;
            let others = Vec::from_iter(model.voters.iter().filter(up).copied());
            let can_fail = others.len() * 2 > model.voters.len();
            match random(40) {
                0 => model.request_rotation(),
                1 if can_fail && model.voters.len() > 3 => model.remove(member.0),
                2 | 3 if can_fail => model.set_down(member.0, true),
                4 | 5 => model.set_down(member.0, false),
                _ => {
                    model.step(member);
                }
            }
            if !model.is_running(model.leader) {
                model.leader = others[0];
            }
        }
        for member in 1..=7 {
            model.set_down(member, false);
        }
        model.settle();
        let voters = Vec::from_iter(model.voters.iter().map(|voter| voter.0));
        assert_eq!(model.trusted().len(), 1, "seed {seed}");
        assert_eq!(model.holders(), voters, "seed {seed}");
        assert!(model.clients_can_follow, "seed {seed}");
        assert!(model.view().rotation_cause().is_none(), "seed {seed}");
    }
}
