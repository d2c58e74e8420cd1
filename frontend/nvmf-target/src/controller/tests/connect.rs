//! Connect validation (NVME N6, NVMe Base 2.0 §6.3).

use ashlar_nvme::fabrics::InvalidParameter;
use ashlar_nvme::status::Retry;
use proptest::prelude::*;

use super::*;
use crate::controller::connect::{
    AdminAdmission, ConnectRejection, FlowControl, IoQueueAdmission, check_admin,
};
use crate::inventory::Permission;
use crate::limits;

fn admin_connect() -> (ConnectCommand, ConnectData) {
    (
        ConnectCommand::new(CommandId(0), Qid::ADMIN, 31, ConnectAttributes(0), 5000),
        ConnectData::new(HOST_ID, Cntlid::DYNAMIC, &nqn(SUBSYSTEM), &nqn(HOST)),
    )
}

fn exported() -> Arc<Inventory> {
    inventory([subsystem(SUBSYSTEM, [namespace(1)])], 1)
}

fn check(
    change: impl FnOnce(&mut ConnectCommand, &mut ConnectData),
) -> Result<AdminAdmission, ConnectRejection> {
    let (mut command, mut data) = admin_connect();
    change(&mut command, &mut data);
    check_admin(&command, &data, &exported(), &portal("0.0.0.0:4420"))
}

fn admit(
    fixture: &Fixture,
    change: impl FnOnce(&mut ConnectCommand, &mut ConnectData),
) -> Result<IoQueueAdmission, ConnectRejection> {
    let (mut command, mut data) = io_connect(1);
    change(&mut command, &mut data);
    fixture.controller.admit_io_queue(&command, &data)
}

const fn invalid(parameter: InvalidParameter) -> ConnectRejection {
    ConnectRejection::invalid(parameter)
}

#[test]
fn valid_admin_connect_is_admitted() {
    let expected = AdminAdmission {
        kind: ControllerKind::Io,
        host_nqn: nqn(HOST),
        host_id: HOST_ID,
        permission: Permission::ReadWrite,
        subsystem: nqn(SUBSYSTEM),
        kato_ms: 5000,
        entries: 32,
        flow_control: FlowControl::Enabled,
    };
    assert_eq!(check(|_, _| ()), Ok(expected.clone()));
    let without = AdminAdmission { flow_control: FlowControl::Disabled, ..expected };
    assert_eq!(check(|command, _| command.cattr = 1 << 2), Ok(without));
}

#[test]
fn admin_connect_rejection_identifies_invalid_field() {
    assert_eq!(
        check(|command, _| command.recfmt = 1.into()),
        Err(ConnectRejection::status(Status::CONNECT_INCOMPATIBLE_FORMAT))
    );
    assert_eq!(check(|command, _| command.qid = 1.into()), Err(invalid(InvalidParameter::QID)));
    for size in [0, limits::ADMIN_QUEUE_ENTRIES_MAX, 0xFFFF] {
        assert_eq!(check(|command, _| command.sqsize = size.into()), Err(invalid(InvalidParameter::SQSIZE)));
    }
    for cntlid in [0, 5, 0xFFFE] {
        assert_eq!(check(|_, data| data.cntlid = cntlid.into()), Err(invalid(InvalidParameter::CNTLID)));
    }
    assert_eq!(check(|_, data| data.hostid = [0; 16]), Err(invalid(InvalidParameter::HOSTID)));
    assert_eq!(check(|_, data| data.hostnqn = [0; 256]), Err(invalid(InvalidParameter::HOSTNQN)));
    assert_eq!(check(|_, data| data.hostnqn = [b'a'; 256]), Err(invalid(InvalidParameter::HOSTNQN)));
    assert_eq!(check(|_, data| data.subnqn = [b'n'; 256]), Err(invalid(InvalidParameter::SUBNQN)));
    let unknown = nqn("nqn.2026-01.example:unknown").to_field();
    let rejection = check(|_, data| data.subnqn = unknown);
    // IPO 256 in the data (IATTR 1).
    assert_eq!(
        rejection,
        Err(ConnectRejection { status: Status::CONNECT_INVALID_PARAMETERS, dw0: 0x0001_0100 })
    );
}

#[test]
fn unknown_subsystem_is_retryable_while_inventory_is_incomplete() {
    let (command, mut data) = admin_connect();
    data.subnqn = nqn("nqn.2026-01.example:unknown").to_field();
    let inventory = Inventory { is_incomplete: true, ..Inventory::clone(&exported()) };
    let rejection = check_admin(&command, &data, &inventory, &portal("0.0.0.0:4420"))
        .expect_err("reject unknown subsystem");
    assert_eq!(rejection.retry(), Retry::MaySucceed);
}

#[test]
fn unlisted_host_is_denied() {
    let denied = Err(ConnectRejection::status(Status::CONNECT_INVALID_HOST));
    let unknown_host = nqn("nqn.2026-01.example:stranger").to_field();
    assert_eq!(check(|_, data| data.hostnqn = unknown_host), denied);
    let (command, data) = admin_connect();
    for (hosts, admitted) in [(HostAccess::default(), false), (HostAccess::any_read_write(), true)] {
        let restricted = Subsystem { hosts, ..subsystem(SUBSYSTEM, []) };
        let result = check_admin(&command, &data, &inventory([restricted], 1), &portal("0.0.0.0:4420"));
        assert_eq!(result.is_ok(), admitted);
    }
}

#[test]
fn discovery_admits_any_host_and_discovery_port_rejects_io() {
    let (command, mut data) = admin_connect();
    let mut port = portal("0.0.0.0:8009");
    port.discovery_only = true;
    assert_eq!(check_admin(&command, &data, &exported(), &port), Err(invalid(InvalidParameter::SUBNQN)));
    data.subnqn = Nqn::discovery().to_field();
    data.hostnqn = nqn("nqn.2026-01.example:stranger").to_field();
    for port in [port, portal("0.0.0.0:4420")] {
        let admitted = check_admin(&command, &data, &exported(), &port).expect("admit queue");
        assert_eq!(admitted.kind, ControllerKind::Discovery);
    }
}

#[test]
fn an_io_connect_must_match_its_controller() {
    let fixture = Fixture::io();
    let other = nqn("nqn.2026-01.example:other").to_field();
    assert_eq!(
        admit(&fixture, |command, _| command.recfmt = 1.into()),
        Err(ConnectRejection::status(Status::CONNECT_INCOMPATIBLE_FORMAT))
    );
    for cntlid in [0, 0xFFFF] {
        let rejection = admit(&fixture, |_, data| data.cntlid = cntlid.into());
        assert_eq!(rejection, Err(ConnectRejection::UNKNOWN_CONTROLLER));
    }
    assert_eq!(admit(&fixture, |_, data| data.subnqn = other), Err(invalid(InvalidParameter::SUBNQN)));
    assert_eq!(admit(&fixture, |_, data| data.hostnqn = other), Err(invalid(InvalidParameter::HOSTNQN)));
    assert_eq!(admit(&fixture, |_, data| data.hostid = [8; 16]), Err(invalid(InvalidParameter::HOSTID)));
    assert_eq!(fixture.controller.io_queue_count(), 0);
}

#[test]
fn io_connect_requires_unused_qid_and_size_within_mqes() {
    let fixture = Fixture::io();
    for qid in [0, limits::IO_QUEUES_MAX + 1, 0xFFFF] {
        assert_eq!(
            admit(&fixture, |command, _| command.qid = qid.into()),
            Err(invalid(InvalidParameter::QID))
        );
    }
    for size in [0, limits::QUEUE_ENTRIES_MAX, 0xFFFF] {
        assert_eq!(
            admit(&fixture, |command, _| command.sqsize = size.into()),
            Err(invalid(InvalidParameter::SQSIZE))
        );
    }
    let admitted = admit(&fixture, |command, _| command.sqsize = (limits::QUEUE_ENTRIES_MAX - 1).into());
    let expected = IoQueueAdmission {
        qid: Qid(1),
        entries: limits::QUEUE_ENTRIES_MAX,
        flow_control: FlowControl::Enabled,
    };
    assert_eq!(admitted, Ok(expected));
    let again = fixture.connect_queue(1);
    assert_eq!(again, Err(ConnectRejection::status(Status::COMMAND_SEQUENCE_ERROR)));
    fixture.controller.release_io_queue(Qid(1));
    fixture.connect_queue(1).expect("reuse released QID");
    fixture.connect_queue(limits::IO_QUEUES_MAX).expect("connect highest QID");
    assert_eq!(fixture.controller.io_queue_count(), 2);
}

#[test]
fn an_io_connect_needs_an_enabled_controller_with_the_right_entry_sizes() {
    let fixture = Fixture::new(ControllerKind::Io, exported(), 0);
    let out_of_sequence = Err(ConnectRejection::status(Status::COMMAND_SEQUENCE_ERROR));
    assert_eq!(fixture.connect_queue(1), out_of_sequence);
    for cc in [1, 0x0040_0001, 0x0006_0001, 0x0064_0001] {
        fixture.set_cc(cc).expect("enable controller");
        assert_eq!(fixture.connect_queue(1), Err(invalid(InvalidParameter::QID)), "CC {cc:#x}");
        fixture.set_cc(0).expect("disable controller");
    }
    fixture.enable();
    fixture.connect_queue(1).expect("admit queue");
    fixture.set_cc(CC_ENABLE | 1 << 14).expect("shut down");
    assert_eq!(fixture.connect_queue(2), out_of_sequence);
}

#[test]
fn io_connect_to_ended_controller_is_rejected() {
    let fixture = Fixture::io();
    fixture.controller.end();
    assert_eq!(fixture.connect_queue(1), Err(ConnectRejection::UNKNOWN_CONTROLLER));
}

#[test]
fn revoked_host_cannot_connect_more_queues() {
    let fixture = Fixture::io();
    let mut denied = subsystem(SUBSYSTEM, [namespace(1)]);
    denied.hosts = HostAccess::default();
    assert_eq!(fixture.controller.inventory_changed(&inventory([denied], 2)), Access::Revoked);
    assert_eq!(fixture.connect_queue(1), Err(ConnectRejection::status(Status::CONNECT_INVALID_HOST)));
}

#[test]
fn host_revoked_during_connect_cannot_enable_controller() {
    let denied = Subsystem { hosts: HostAccess::default(), ..subsystem(SUBSYSTEM, [namespace(1)]) };
    for exported in [inventory([denied], 2), inventory([], 2)] {
        let fixture = Fixture::new(ControllerKind::Io, exported, 0);
        assert_eq!(fixture.controller.access(), Access::Revoked);
        assert_eq!(fixture.set_cc(CC_ENABLE), Err(Status::OPERATION_DENIED));
    }
}

#[test]
fn a_discovery_controller_has_no_io_queues() {
    let fixture = Fixture::discovery(exported());
    let rejection = admit(&fixture, |_, data| data.subnqn = Nqn::discovery().to_field());
    assert_eq!(rejection, Err(invalid(InvalidParameter::QID)));
}

proptest! {
    #[test]
    fn arbitrary_connect_is_rejected(
        command in prop::collection::vec(any::<u8>(), 64),
        data in prop::collection::vec(any::<u8>(), 1024),
    ) {
        use ashlar_nvme::Wire;
        let command = ConnectCommand::read_from(&command).expect("parse command");
        let data = ConnectData::read_from(&data).expect("parse Connect data");
        prop_assert!(check_admin(&command, &data, &exported(), &portal("0.0.0.0:4420")).is_err());
        prop_assert!(Fixture::io().controller.admit_io_queue(&command, &data).is_err());
    }
}
