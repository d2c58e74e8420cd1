//! A control plane that was restored knows nothing better than its nodes (PROTOCOL R10, CONTROL C13).

use std::collections::{BTreeMap, BTreeSet};

use ashlar_control::backup::{Backup, BadBackup};
use ashlar_control::command::Recollection;
use ashlar_control::ids::DiskId;
use ashlar_control::level::Level;
use ashlar_control::state::{
    ClusterChange, ControlMember, List, Memory, Moment, Node, Pool, Replica, Segment, Volume,
};

use super::*;

/// What the nodes remember.
#[derive(Debug, Default)]
struct Nodes {
    memories: BTreeMap<(NodeId, VolumeId), Memory>,
    held: BTreeMap<(NodeId, VolumeId), BTreeSet<ReplicaId>>,
    /// Ids of volumes that were deleted. Here they are used again, which no cluster does.
    deleted: BTreeSet<VolumeId>,
}

/// A rule that is left out on purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    None,
    /// A restored control plane does not ask its nodes for anything newer.
    LowerEpochAtRestore,
}

impl Nodes {
    /// They see what a command has done.
    fn see(&mut self, before: &State, state: &State, command: &Command) {
        if let Command::Freed { pool, replicas } = command
            && let Some(left) = before.leftovers.get(pool)
        {
            let freed = |id: &ReplicaId| replicas.contains(id) && left.contains_key(id);
            self.held.values_mut().for_each(|held| held.retain(|id| !freed(id)));
        }
        self.deleted.extend(before.volumes.keys().filter(|id| !state.volumes.contains_key(*id)));
        let at = Moment { incarnation: 1, revision: state.revision };
        for (id, volume) in &state.volumes {
            for (replica, of) in volume.segments.iter().flat_map(|segment| &segment.replicas) {
                let node = state.node_of(of.pool).expect("its pool is there");
                self.held.entry((node, *id)).or_default().insert(*replica);
            }
            let concerned = self.held.iter().filter(|((_, of), held)| of == id && !held.is_empty());
            let concerned: Vec<NodeId> = concerned.map(|((node, _), _)| *node).collect();
            for node in concerned {
                self.memories.insert((node, *id), Memory { at, volume: volume.clone() });
            }
        }
    }

    fn of(&self, node: NodeId, bug: Bug) -> Vec<Recollection> {
        let own = self.held.iter().filter(|((of, _), _)| *of == node);
        let recollection = |((_, volume), held): (&(NodeId, VolumeId), &BTreeSet<ReplicaId>)| {
            let memory = self.memories.get(&(node, *volume)).filter(|_| bug == Bug::None).cloned();
            let epoch = memory.as_ref().map_or(0, |memory| memory.volume.target_epoch);
            Recollection { volume: *volume, epoch, memory, held: held.clone() }
        };
        own.map(recollection).collect()
    }
}

/// The control plane is lost, and goes on from a backup. The nodes live on, and join it.
fn restored(backup: &State, last: &State, nodes: &Nodes, bug: Bug) -> State {
    let bytes = Backup { incarnation: 1, state: backup.clone() }.encode().expect("it has a form");
    let Backup { incarnation, mut state } = Backup::decode(&bytes).expect("it is whole");
    let founder = ControlMember { disk: DiskId(uuid(6, 0)), address: "a:1".to_owned() };
    state.begin_again(incarnation, (MemberId(9), founder), ClusterChange::Restored);
    let mut done = |command| {
        let answer = apply(&mut state, &entry(command));
        assert_eq!((answer, state.check()), (Ok(Outcome::Done), Ok(())));
    };
    for (&node, Node { name, instance, .. }) in &last.nodes {
        let (name, instance, member) = (name.clone(), *instance, MemberId(10));
        let (addresses, topology) = (Vec::new(), BTreeMap::new());
        done(Command::RegisterNode { node, name, instance, member, addresses, topology });
    }
    for (&pool, Pool { node, name, class, capacity_bytes, .. }) in &last.pools {
        let (name, class) = (name.clone(), class.clone());
        done(Command::SetPool {
            pool,
            node: *node,
            name,
            class,
            capacity_bytes: *capacity_bytes,
            is_volatile: false,
        });
    }
    for &node in last.nodes.keys() {
        done(Command::Recall { node, volumes: nodes.of(node, bug), is_all: true });
    }
    state
}

/// Nothing is lost that any node knew, and no epoch is used twice.
fn check(last: &State, restored: &State, but: &BTreeSet<VolumeId>) -> Result<(), String> {
    let (before, after) = (epochs(last), epochs(restored));
    for (what, epoch) in before.iter().filter(|((id, _), _)| !but.contains(id)) {
        match after.get(what) {
            None => return Err(format!("{what:?} is lost")),
            Some(now) if now < epoch => {
                return Err(format!("the epoch of {what:?} fell from {epoch} to {now}"));
            }
            Some(_) => {}
        }
    }
    for (id, old) in last.volumes.iter().filter(|(id, _)| !but.contains(id)) {
        let new = &restored.volumes[id];
        if old.target_epoch == new.target_epoch && old.target != new.target {
            return Err(format!("volume {id} has two targets in epoch {}", old.target_epoch));
        }
        for (old, new) in old.segments.iter().zip(&new.segments) {
            if !old.in_sync().eq(new.in_sync()) {
                return Err(format!("volume {id} counts others in sync than before"));
            }
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn a_restored_control_plane_adopts_what_its_nodes_know(
        commands in prop::collection::vec(command(), 1..120), backed_up in 0..120usize,
    ) {
        let (mut state, mut nodes) = (State::new(Uuid::nil()), Nodes::default());
        let mut backup = state.clone();
        for (number, command) in commands.into_iter().enumerate() {
            let before = state.clone();
            // Refused or not: what it did counts.
            let _ = apply(&mut state, &entry(command.clone()));
            nodes.see(&before, &state, &command);
            if number == backed_up {
                backup = state.clone();
            }
        }
        // A pool's devices name its node. Here one may go to another, which no cluster sees.
        let stays = |(id, old): (&PoolId, &Pool)| state.pools.get(id).is_none_or(|new| new.node == old.node);
        prop_assume!(backup.pools.iter().all(stays));
        let restored = restored(&backup, &state, &nodes, Bug::None);
        prop_assert_eq!(check(&state, &restored, &nodes.deleted), Ok(()));
    }
}

/// A volume that has moved since the backup, and a copy that has missed writes since.
fn aged() -> (State, State, Nodes, VolumeId) {
    let (mut state, volume, [_, second], target) = served();
    let (backup, mut nodes) = (state.clone(), Nodes::default());
    assert_eq!(change(&mut state, target, (volume, 1), second, None), Ok(2));
    let moves = vec![Move { volume, epoch: 1, target: Some(target), cause: Cause::Asked }];
    let command = Command::MoveTargets { moves };
    apply(&mut state, &entry(command.clone())).expect("it is known");
    nodes.see(&backup, &state, &command);
    (backup, state, nodes, volume)
}

#[test]
fn one_that_asks_nobody_is_found_out() {
    let (backup, last, nodes, _) = aged();
    let none = BTreeSet::new();
    assert_eq!(check(&last, &restored(&backup, &last, &nodes, Bug::None), &none), Ok(()));
    let found = check(&last, &restored(&backup, &last, &nodes, Bug::LowerEpochAtRestore), &none);
    println!("{found:?}");
    assert!(found.is_err());
}

#[test]
fn nothing_is_decided_before_all_nodes_have_spoken_or_are_given_up() {
    let (backup, last, nodes, volume) = aged();
    let mut state = backup;
    let founder = ControlMember { disk: DiskId(uuid(6, 0)), address: "a:1".to_owned() };
    state.begin_again(1, (MemberId(9), founder), ClusterChange::Recovered);
    let [first, second] = [0, 1].map(|number| NodeId(uuid(1, number)));
    assert_eq!(state.awaited(), ["n0".to_owned(), "n1".to_owned()].into());
    let tell = |node| Command::Recall { node, volumes: nodes.of(node, Bug::None), is_all: true };
    assert_eq!(apply(&mut state, &entry(tell(first))), Ok(Outcome::Done));
    assert!(state.volumes.is_empty() && state.adopting.contains_key(&volume));
    let delete = apply(&mut state, &entry(Command::DeleteVolume { volume }));
    assert!(matches!(delete, Err(Refusal::InUse(_))), "{delete:?}");
    assert_eq!(apply(&mut state, &entry(Command::GiveUpNode { node: second })), Ok(Outcome::Done));
    assert_eq!(state.check(), Ok(()));
    let (old, new) = (&last.volumes[&volume], &state.volumes[&volume]);
    assert!(new.target_epoch > old.target_epoch && new.target.is_none(), "its process has yet to register");
    assert_eq!(new.segments[0].replicas.len(), 1, "what the lost node has is of no use any more");
    assert_eq!(state.leftovers.len(), 1, "and is freed should it return");
    let late = apply(&mut state, &entry(tell(second)));
    assert!(matches!(late, Err(Refusal::Invalid(_))), "{late:?}");
}

/// One copy went from a node that was drained, the other from a dead one, which returns with it: of those who have the
/// volume now only the drained node can tell.
#[test]
fn an_old_copy_is_not_taken_for_the_newest_as_long_as_somebody_may_know_better() {
    let (old, volume, [first, second], _) = served();
    let mut state = State { level: Level::NEWEST, ..State::new(Uuid::nil()) };
    let founder = ControlMember { disk: DiskId(uuid(6, 0)), address: "a:1".to_owned() };
    state.begin_again(1, (MemberId(9), founder), ClusterChange::Restored);
    let [drained, dead, third, fourth] = [0, 1, 2, 3].map(|number| NodeId(uuid(1, number)));
    let register = |state: &mut State, node, number| {
        let (name, instance, member) = (format!("n{number}"), Instance(uuid(5, number)), MemberId(10));
        let (addresses, topology) = (Vec::new(), BTreeMap::new());
        let register = Command::RegisterNode { node, name, instance, member, addresses, topology };
        let (pool, capacity_bytes) = (PoolId(uuid(2, number)), 4 * SEGMENT);
        let (name, class) = ("fast".to_owned(), "nvme".to_owned());
        let pool = Command::SetPool { pool, node, name, class, capacity_bytes, is_volatile: false };
        for command in [register, pool] {
            assert_eq!(apply(state, &entry(command)), Ok(Outcome::Done));
        }
    };
    let older = old.volumes[&volume].clone();
    let mut newer = Volume { segments: List::default(), ..older.clone() };
    let [newest, other] = [2, 3].map(|number| ReplicaId(uuid(4, number)));
    for segment in &older.segments {
        let one = &segment.replicas[&first];
        let of = |id, number| (id, Replica { pool: PoolId(uuid(2, number)), ..*one });
        let replicas = [of(newest, 2), of(other, 3)].into();
        newer.segments.push(Segment { membership_epoch: segment.membership_epoch + 4, replicas });
    }
    let tell = |state: &mut State, node, (revision, known): (u64, &Volume), held: Option<ReplicaId>| {
        let memory = Memory { at: Moment { incarnation: 0, revision }, volume: known.clone() };
        let (epoch, held) = (known.target_epoch, held.into_iter().collect());
        let volumes = vec![Recollection { volume, epoch, memory: Some(memory), held }];
        assert_eq!(apply(state, &entry(Command::Recall { node, volumes, is_all: true })), Ok(Outcome::Done));
    };
    register(&mut state, drained, 0);
    register(&mut state, dead, 1);
    let mut without = state.clone();
    tell(&mut state, drained, (20, &newer), None);
    tell(&mut state, dead, (10, &older), Some(second));
    assert!(state.volumes.is_empty(), "{:?}", state.volumes);
    register(&mut state, third, 2);
    register(&mut state, fourth, 3);
    tell(&mut state, third, (20, &newer), Some(newest));
    tell(&mut state, fourth, (20, &newer), Some(other));
    assert!(state.volumes[&volume].segments[0].replicas.keys().eq([&newest, &other]));

    // The drained one is lost, too.
    register(&mut without, third, 2);
    tell(&mut without, dead, (10, &older), Some(second));
    assert_eq!(apply(&mut without, &entry(Command::GiveUpNode { node: drained })), Ok(Outcome::Done));
    assert_eq!((without.volumes.len(), without.awaited()), (0, ["n2".to_owned()].into()));
}

#[test]
fn a_node_that_the_backup_does_not_know_is_given_up_by_its_pool() {
    let (_, last, nodes, volume) = aged();
    let mut state = State::new(Uuid::nil());
    state.level = Level::NEWEST;
    let founder = ControlMember { disk: DiskId(uuid(6, 0)), address: "a:1".to_owned() };
    state.begin_again(1, (MemberId(9), founder), ClusterChange::Restored);
    let [here, lost] = [0, 1].map(|number| NodeId(uuid(1, number)));
    let pool_of = |node| last.pools.iter().find(|(_, pool)| pool.node == node).expect("it has one");
    let Node { name, instance, .. } = last.nodes[&here].clone();
    let (addresses, topology, member) = (Vec::new(), BTreeMap::new(), MemberId(10));
    let (pool, Pool { name: called, class, capacity_bytes, .. }) = pool_of(here);
    let (called, class, capacity_bytes) = (called.clone(), class.clone(), *capacity_bytes);
    let set_pool =
        Command::SetPool { pool: *pool, node: here, name: called, class, capacity_bytes, is_volatile: false };
    for command in [
        Command::RegisterNode { node: here, name, instance, member, addresses, topology },
        set_pool,
        Command::Recall { node: here, volumes: nodes.of(here, Bug::None), is_all: true },
    ] {
        assert_eq!(apply(&mut state, &entry(command)), Ok(Outcome::Done));
    }
    let lost_pool = pool_of(lost).0.0;
    assert_eq!((state.volumes.len(), state.awaited()), (0, [lost_pool.to_string()].into()));
    let unknown = apply(&mut state, &entry(Command::GiveUpNode { node: lost }));
    assert!(matches!(unknown, Err(Refusal::Unknown(_))), "{unknown:?}");
    let given_up = apply(&mut state, &entry(Command::GiveUpNode { node: NodeId(lost_pool) }));
    assert_eq!((given_up, state.check()), (Ok(Outcome::Done), Ok(())));
    assert_eq!(state.volumes[&volume].segments[0].replicas.len(), 1, "the other one is of no use any more");
}

#[test]
fn a_volume_that_no_node_has_any_more_is_not_made_anew() {
    let (backup, last, _, volume) = aged();
    let mut state = restored(&backup, &last, &Nodes::default(), Bug::None);
    assert!(state.volumes.is_empty() && state.awaited().is_empty());
    assert_eq!(apply(&mut state, &entry(Command::DeleteVolume { volume })), Ok(Outcome::Done));
    assert_eq!((state.adopting.len(), state.check()), (0, Ok(())));
}

#[test]
fn a_damaged_backup_is_refused() {
    let (state, ..) = served();
    let bytes = Backup { incarnation: 3, state: state.clone() }.encode().expect("it has a form");
    assert_eq!(Backup::decode(&bytes).expect("it is whole"), Backup { incarnation: 3, state });
    let end = bytes.iter().position(|byte| *byte == b'\n').expect("it has lines");
    for at in [end + 1, bytes.len() / 2, bytes.len() - 2] {
        let mut damaged = bytes.clone();
        damaged[at] ^= 1;
        assert!(matches!(Backup::decode(&damaged), Err(BadBackup::Damaged)), "byte {at}");
    }
    assert!(matches!(Backup::decode(&bytes[..bytes.len() - 9]), Err(BadBackup::Damaged)));
    assert!(matches!(Backup::decode(b"hello\n"), Err(BadBackup::Format)));
    let text = String::from_utf8(bytes).expect("backup is UTF-8");
    let decode =
        |version| Backup::decode(text.replace("\"version\":2", &format!("\"version\":{version}")).as_bytes());
    assert!(matches!(decode(3), Err(BadBackup::Version(3))));
    assert!(matches!(decode(1), Err(BadBackup::Obsolete)));
}
