//! Table tests of the reservation state machine and its encodings.

use super::NotificationType::{RegistrationPreempted, ReservationPreempted, ReservationReleased};
use super::*;
use crate::{HostId, Status};

const WE: ReservationType = ReservationType::WriteExclusive;
const EA: ReservationType = ReservationType::ExclusiveAccess;
const WE_RO: ReservationType = ReservationType::WriteExclusiveRegistrantsOnly;
const EA_RO: ReservationType = ReservationType::ExclusiveAccessRegistrantsOnly;
const WE_AR: ReservationType = ReservationType::WriteExclusiveAllRegistrants;
const EA_AR: ReservationType = ReservationType::ExclusiveAccessAllRegistrants;

fn host(name: char) -> HostId {
    HostId([name as u8; 16])
}

fn registration(action: Registration) -> Change {
    Change::Register { action, ptpl: None }
}

fn register(new: Key) -> Change {
    registration(Registration::Register { new })
}

fn unregister(current: Option<Key>) -> Change {
    registration(Registration::Unregister { current })
}

fn replace(current: Option<Key>, new: Key) -> Change {
    registration(Registration::Replace { current, new })
}

fn preempt(key: Key, preempted: Key, rtype: ReservationType) -> Change {
    Change::Preempt { key, preempted, rtype, commands: OutstandingCommands::Keep }
}

fn changed(state: &Reservations, name: char, change: Change) -> Reservations {
    state.apply(host(name), change).expect("apply change").0
}

/// Host a has key 1 and acquires `rtype`, b and c share key 2, d has key 4, and x is not registered.
fn initial(rtype: Option<ReservationType>) -> Reservations {
    let mut state = Reservations::default();
    for (name, key) in [('a', 1), ('b', 2), ('c', 2), ('d', 4)] {
        state = changed(&state, name, register(key));
    }
    if let Some(rtype) = rtype {
        state = changed(&state, 'a', Change::Acquire { key: 1, rtype });
    }
    state
}

/// Formats the outcome of a change: the registrants with their keys (holders in uppercase), RTYPE, the increase of the
/// generation, and the notifications.
fn outcome(rtype: Option<ReservationType>, name: char, change: Change) -> String {
    let before = initial(rtype);
    let (after, effects) = match before.apply(host(name), change) {
        Ok(outcome) => outcome,
        Err(Status::RESERVATION_CONFLICT) => return "conflict".to_owned(),
        Err(Status::INVALID_FIELD) => return "invalid".to_owned(),
        Err(status) => panic!("unexpected status {status}"),
    };
    assert_eq!(effects.aborted, []);
    let mut words = Vec::new();
    for (host, key) in after.registrants() {
        let name = char::from(host.0[0]);
        words.push(format!("{}{key}", if after.is_holder(*host) { name.to_ascii_uppercase() } else { name }));
    }
    if let Some(rtype) = after.rtype() {
        words.push(format!("type{}", rtype.code()));
    }
    words.push(format!("+{}", after.generation() - before.generation()));
    let labels = [
        (RegistrationPreempted, "preempted"),
        (ReservationReleased, "released"),
        (ReservationPreempted, "cleared"),
    ];
    for (kind, label) in labels {
        let hosts = effects.notifications.iter().filter(|(_, other)| **other == kind);
        let names: String = hosts.map(|(host, _)| char::from(host.0[0])).collect();
        if !names.is_empty() {
            words.push(format!("{label}:{names}"));
        }
    }
    words.join(" ")
}

fn assert_outcomes(table: &[(Option<ReservationType>, char, Change, &str)]) {
    for &(rtype, name, change, expected) in table {
        assert_eq!(outcome(rtype, name, change), expected, "{name} sends {change:?} under {rtype:?}");
    }
}

#[test]
fn register_unregister_and_replace() {
    assert_outcomes(&[
        (None, 'x', register(9), "a1 b2 c2 d4 x9 +1"),
        (Some(EA), 'x', register(9), "A1 b2 c2 d4 x9 type2 +1"),
        (Some(WE_AR), 'x', register(9), "A1 B2 C2 D4 X9 type5 +1"),
        (None, 'a', register(1), "a1 b2 c2 d4 +1"),
        (None, 'a', register(9), "conflict"),
        (None, 'a', unregister(Some(9)), "conflict"),
        (None, 'x', unregister(Some(1)), "conflict"),
        (None, 'x', unregister(None), "conflict"),
        (Some(WE), 'd', unregister(None), "A1 b2 c2 type1 +1"),
        (Some(WE), 'a', unregister(Some(1)), "b2 c2 d4 +1"),
        (Some(EA), 'a', unregister(Some(1)), "b2 c2 d4 +1"),
        (Some(WE_RO), 'a', unregister(Some(1)), "b2 c2 d4 +1 released:bcd"),
        (Some(EA_RO), 'a', unregister(Some(1)), "b2 c2 d4 +1 released:bcd"),
        (Some(EA_AR), 'a', unregister(Some(1)), "B2 C2 D4 type6 +1"),
        (Some(WE), 'a', replace(Some(1), 9), "A9 b2 c2 d4 type1 +1"),
        (Some(WE), 'a', replace(None, 9), "A9 b2 c2 d4 type1 +1"),
        (None, 'a', replace(Some(2), 9), "conflict"),
        (None, 'x', replace(Some(1), 9), "conflict"),
        (None, 'x', replace(None, 9), "a1 b2 c2 d4 x9 +1"),
    ]);
}

#[test]
fn acquire_release_and_clear() {
    let acquire = |key, rtype| Change::Acquire { key, rtype };
    let release = |key, rtype| Change::Release { key, rtype };
    assert_outcomes(&[
        (None, 'b', acquire(2, EA_RO), "a1 B2 c2 d4 type4 +0"),
        (None, 'b', acquire(1, WE), "conflict"),
        (None, 'x', acquire(1, WE), "conflict"),
        (Some(WE), 'a', acquire(1, WE), "A1 b2 c2 d4 type1 +0"),
        (Some(WE), 'a', acquire(1, EA), "conflict"),
        (Some(WE_RO), 'b', acquire(2, WE_RO), "conflict"),
        (Some(WE_AR), 'b', acquire(2, WE_AR), "A1 B2 C2 D4 type5 +0"),
        (Some(WE_AR), 'b', acquire(2, EA_AR), "conflict"),
        (None, 'a', release(1, WE), "a1 b2 c2 d4 +0"),
        (Some(WE), 'a', release(1, WE), "a1 b2 c2 d4 +0"),
        (Some(WE), 'a', release(1, EA), "invalid"),
        (Some(WE), 'a', release(2, WE), "conflict"),
        (Some(WE), 'b', release(2, EA), "A1 b2 c2 d4 type1 +0"),
        (Some(WE), 'x', release(1, WE), "conflict"),
        (Some(WE_RO), 'a', release(1, WE_RO), "a1 b2 c2 d4 +0 released:bcd"),
        (Some(EA_AR), 'd', release(4, EA_AR), "a1 b2 c2 d4 +0 released:abc"),
        (Some(EA), 'b', Change::Clear { key: 2 }, "+1 cleared:acd"),
        (Some(EA), 'b', Change::Clear { key: 1 }, "conflict"),
        (None, 'x', Change::Clear { key: 1 }, "conflict"),
    ]);
}

#[test]
fn preempt_by_reservation_type() {
    assert_outcomes(&[
        (None, 'a', preempt(1, 2, WE), "a1 d4 +1 preempted:bc"),
        (None, 'b', preempt(2, 2, WE), "a1 d4 +1 preempted:c"),
        (None, 'a', preempt(1, 9, WE), "conflict"),
        (Some(WE), 'x', preempt(2, 1, WE), "conflict"),
        (Some(WE), 'b', preempt(4, 1, WE), "conflict"),
        (Some(WE), 'b', preempt(2, 1, WE), "B2 c2 d4 type1 +1 preempted:a"),
        (Some(WE), 'b', preempt(2, 1, EA), "B2 c2 d4 type2 +1 preempted:a released:cd"),
        (Some(WE), 'a', preempt(1, 1, EA_AR), "A1 B2 C2 D4 type6 +1 released:bcd"),
        (Some(WE_RO), 'a', preempt(1, 2, EA), "A1 d4 type3 +1 preempted:bc"),
        (Some(WE_RO), 'd', preempt(4, 2, EA), "A1 d4 type3 +1 preempted:bc"),
        (Some(WE_RO), 'd', preempt(4, 9, EA), "conflict"),
        (Some(WE_RO), 'd', preempt(4, 0, EA), "invalid"),
        (Some(WE_AR), 'd', preempt(4, 0, EA), "D4 type2 +1 preempted:abc"),
        (Some(WE_AR), 'd', preempt(4, 1, EA), "B2 C2 D4 type5 +1 preempted:a"),
        (Some(WE_AR), 'd', preempt(4, 9, EA), "conflict"),
    ]);
}

#[test]
fn preempt_and_abort_names_the_other_preempted_hosts() {
    let abort = |key| Change::Preempt { key, preempted: 2, rtype: WE, commands: OutstandingCommands::Abort };
    let aborted = |name, key| initial(None).apply(host(name), abort(key)).expect("preempt").1.aborted;
    assert_eq!(aborted('a', 1), [host('b'), host('c')]);
    assert_eq!(aborted('b', 2), [host('c')]);
}

#[test]
fn all_registrants_reservation_ends_with_its_last_registrant() {
    let unregister = |state, name| changed(&state, name, unregister(None));
    let last = "abc".chars().fold(initial(Some(WE_AR)), unregister);
    assert_eq!(last.rtype(), Some(WE_AR));
    assert_eq!(unregister(last, 'd').rtype(), None);
}

#[test]
fn conflict_table() {
    // The access of the host that acquired the reservation, of another registrant, and of any other host.
    let table = [
        (None, ["rw", "rw", "rw"]),
        (Some(WE), ["rw", "r", "r"]),
        (Some(EA), ["rw", "", ""]),
        (Some(WE_RO), ["rw", "rw", "r"]),
        (Some(EA_RO), ["rw", "rw", ""]),
        (Some(WE_AR), ["rw", "rw", "r"]),
        (Some(EA_AR), ["rw", "rw", ""]),
    ];
    for (rtype, expected) in table {
        let access = ['a', 'b', 'x'].map(|name| {
            let groups = [(CommandGroup::Read, 'r'), (CommandGroup::Write, 'w')].into_iter();
            let permitted = groups.filter(|(group, _)| initial(rtype).permits(host(name), *group));
            permitted.map(|(_, letter)| letter).collect::<String>()
        });
        assert_eq!(access, expected, "{rtype:?}");
    }
}

#[test]
fn ptpl_changes_only_on_request() {
    let with_ptpl = |ptpl| Change::Register { action: Registration::Register { new: 1 }, ptpl: Some(ptpl) };
    let set = changed(&initial(None), 'a', with_ptpl(true));
    assert!(set.ptpl() && set.cleared().ptpl() && changed(&set, 'x', register(9)).ptpl());
    assert!(!changed(&set, 'a', with_ptpl(false)).ptpl());
    assert!(!changed(&set, 'x', Change::SetPersistence { ptpl: false }).ptpl());
}

#[test]
fn registrants_are_limited() {
    let add = |state: &Reservations, index: usize| state.apply(HostId([index as u8; 16]), register(1));
    let full =
        (0..REGISTRANTS_MAX).fold(Reservations::default(), |state, index| add(&state, index).expect("add").0);
    assert_eq!(add(&full, REGISTRANTS_MAX), Err(Status::INTERNAL_ERROR));
    assert!(add(&full, 0).is_ok(), "a registrant can repeat its registration");
}

#[test]
fn commands_are_decoded() {
    use ChangeOpcode::{Acquire, Register, Release};
    let data = [1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0];
    let with_ptpl = |ptpl| Some(Change::Register { action: Registration::Register { new: 2 }, ptpl });
    let abort = Change::Preempt { key: 1, preempted: 2, rtype: EA, commands: OutstandingCommands::Abort };
    let table = [
        (Register, 0, with_ptpl(None)),
        (Register, 0x4000_0000, None),
        (Register, 0x8000_0000, with_ptpl(Some(false))),
        (Register, 0xC000_0000, with_ptpl(Some(true))),
        (Register, 0x1, Some(unregister(Some(1)))),
        (Register, 0x9, Some(unregister(None))),
        (Register, 0x2, Some(replace(Some(1), 2))),
        (Register, 0xA, Some(replace(None, 2))),
        (Register, 0x3, None),
        (Acquire, 0x600, Some(Change::Acquire { key: 1, rtype: EA_AR })),
        (Acquire, 0x101, Some(preempt(1, 2, WE))),
        (Acquire, 0x202, Some(abort)),
        (Acquire, 0x103, None),
        (Acquire, 0x108, None),
        (Acquire, 0x000, None),
        (Acquire, 0x700, None),
        (Release, 0x300, Some(Change::Release { key: 1, rtype: WE_RO })),
        (Release, 0x001, Some(Change::Clear { key: 1 })),
        (Release, 0x009, None),
        (Release, 0x102, None),
    ];
    for (opcode, cdw10, expected) in table {
        assert_eq!(Change::decode(opcode, cdw10, &data), expected.ok_or(Status::INVALID_FIELD), "{cdw10:#x}");
    }
    assert_eq!(Change::decode(Register, 0, &data[..15]), Err(Status::DATA_SGL_LENGTH_INVALID));
}

#[test]
fn status_has_the_layout_of_the_specification() {
    let state = changed(&initial(Some(WE_RO)), 'a', Change::SetPersistence { ptpl: true });
    let bytes = state.encode_status();
    assert_eq!(bytes.len(), 5 * 64);
    assert_eq!(bytes[..10], [4, 0, 0, 0, 3, 4, 0, 0, 0, 1]);
    assert_eq!(bytes[64..80], [0xFF, 0xFF, 1, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(bytes[80..96], [b'a'; 16]);
    assert_eq!(bytes[128..137], [0xFF, 0xFF, 0, 0, 0, 0, 0, 0, 2]);
}

#[test]
fn registration_is_bound_to_an_nqn_until_it_ends() {
    let id = HostId([1; 16]);
    let rtype = ReservationType::ExclusiveAccess;
    let issuer = |name: &str| {
        Issuer::new(id, &crate::Nqn::parse(&format!("nqn.2014-08.org.example:{name}")).expect("parse NQN"))
    };
    let owner = issuer("owner");
    let other = issuer("other");
    let register = Change::decode(ChangeOpcode::Register, 0, &[[0; 8], 7_u64.to_le_bytes()].concat());
    let (mut state, _) = Reservations::default().apply(id, register.expect("decode")).expect("register");
    state.bind(&owner);
    state.bind(&other);
    let (state, _) = state.apply(id, Change::Acquire { key: 7, rtype }).expect("acquire");
    for group in [CommandGroup::Read, CommandGroup::Write] {
        assert!(state.admits(&owner, group));
        assert!(!state.admits(&other, group));
    }
    let unregister = Change::decode(ChangeOpcode::Register, 1, &[7_u64.to_le_bytes(), [0; 8]].concat());
    let (state, _) = state.apply(id, unregister.expect("decode")).expect("unregister");
    assert!(!state.is_impostor(&other));
}

#[test]
fn attachment_is_the_same_registrant_after_a_reboot() {
    let id = "a5b1a1d0-0000-8000-8000-000000000001";
    for (nqn, is_same) in [
        (format!("nqn.2026-01.io.ashlar:host.web.0123456789abcdef.{id}"), true),
        (format!("nqn.2026-01.io.ashlar:csi.worker.{id}"), true),
        (format!("nqn.2014-08.org.example:host.{id}"), false),
    ] {
        let nqn = crate::Nqn::parse(&nqn).expect("parse NQN");
        let [before, after] = [1, 2].map(|boot| Issuer::new(HostId([boot; 16]), &nqn));
        assert_eq!(before == after, is_same, "{nqn}");
    }
}
