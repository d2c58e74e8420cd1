//! Discovery log contents and per-host visibility (NVME N13).

use ashlar_auth::{HostKeys, Requirement, SecurityPolicy, TlsKey};
use ashlar_nvme::Wire;
use ashlar_nvme::admin::{RetainEvent, async_event_request};
use ashlar_nvme::event::AsyncEvent;
use ashlar_nvme::log::discovery::{DiscoveryEntry, DiscoveryHeader, SecureChannel, TREQ_DISABLE_SQ_FLOW};

use super::*;
use crate::controller::discovery::entries as entries_for;
use crate::inventory::Permission;
use crate::inventory::RemoteSubsystem;

const TWO: &str = "nqn.2026-01.example:two";

fn with_portals(
    subsystems: impl IntoIterator<Item = Subsystem>,
    portals: Vec<Portal>,
    revision: u64,
) -> Arc<Inventory> {
    let inventory = inventory(subsystems, revision);
    Arc::new(Inventory { portals, ..Inventory::clone(&inventory) })
}

struct Log {
    generation: u64,
    /// Subtype, name, address, port.
    entries: Vec<(u8, String, String, String)>,
}

fn read(fixture: &Fixture) -> Log {
    let data = fixture.log(LogId::Discovery, 0, 64 * 1024).data.expect("response has data");
    let (header, rest) = DiscoveryHeader::split_from(&data).expect("parse log header");
    let entries = rest
        .chunks(DiscoveryEntry::SIZE)
        .take(header.numrec.get() as usize)
        .map(|bytes| {
            let entry = DiscoveryEntry::read_from(bytes).expect("read log entry");
            let nqn = entry.subsystem().expect("parse NQN").as_str().to_owned();
            let address = entry.address().expect("decode ASCII field").to_owned();
            (entry.subtype, nqn, address, entry.service().expect("decode ASCII field").to_owned())
        })
        .collect();
    Log { generation: header.genctr.get(), entries }
}

fn line(subtype: u8, nqn: &str, address: &str, port: &str) -> (u8, String, String, String) {
    (subtype, nqn.to_owned(), address.to_owned(), port.to_owned())
}

const DISCOVERY: &str = "nqn.2014-08.org.nvmexpress.discovery";

#[test]
fn tls_is_advertised_where_the_portal_or_the_subsystem_requires_it() {
    let security = Arc::new(SecurityPolicy { tls: Requirement::Required, ..SecurityPolicy::default() });
    let subsystems = [subsystem(SUBSYSTEM, []), Subsystem { security, ..subsystem(TWO, []) }];
    let portals =
        vec![portal("192.0.2.7:4420"), Portal { tls: Requirement::Required, ..portal("192.0.2.7:4421") }];
    let local = portals[0].listen;
    let entries = entries_for(&with_portals(subsystems, portals, 1), &nqn(HOST), TCP_BINDING, local);
    let advertised: Vec<_> = entries.iter().map(|entry| (entry.treq & 3, entry.tsas[0])).collect();
    let plaintext = (0, 0);
    let tls = (1, 2);
    assert_eq!(advertised, [plaintext, plaintext, tls, tls, tls]);
}

#[test]
fn loopback_portal_is_listed_only_for_local_hosts() {
    let portals = vec![portal("192.0.2.7:4420"), portal("127.0.0.1:4420")];
    let inventory = with_portals([subsystem(SUBSYSTEM, [])], portals.clone(), 1);
    let listed = |portal: &Portal| {
        let entries = entries_for(&inventory, &nqn(HOST), TCP_BINDING, portal.listen);
        Vec::from_iter(entries.iter().map(|entry| entry.address().expect("decode ASCII field").to_owned()))
    };
    assert_eq!(listed(&portals[0]), ["192.0.2.7", "192.0.2.7"]);
    assert_eq!(listed(&portals[1]), ["127.0.0.1", "192.0.2.7", "127.0.0.1"]);
}

#[test]
fn log_lists_accessible_subsystems_on_every_portal() {
    let denied = Subsystem { hosts: HostAccess::default(), ..subsystem(TWO, []) };
    let mut advertised = portal("[::]:4421");
    advertised.advertise = Some("[2001:db8::5]:9999".parse().expect("parse address"));
    let mut discovery_port = portal("0.0.0.0:8009");
    discovery_port.discovery_only = true;
    let portals = vec![portal("0.0.0.0:4420"), portal("198.51.100.1:4420"), advertised, discovery_port];
    let fixture = Fixture::discovery(with_portals([subsystem(SUBSYSTEM, []), denied], portals, 5));
    let log = read(&fixture);
    assert_eq!(log.generation, 5);
    let expected = [
        line(3, DISCOVERY, "192.0.2.7", "4420"),
        // A wildcard is reported as the address that this host connected to.
        line(2, SUBSYSTEM, "192.0.2.7", "4420"),
        line(2, SUBSYSTEM, "198.51.100.1", "4420"),
        line(2, SUBSYSTEM, "2001:db8::5", "9999"),
    ];
    assert_eq!(log.entries, expected);
}

fn listed() -> HostAccess {
    HostAccess::Listed([(nqn(HOST), Permission::ReadWrite)].into())
}

fn remote_subsystem(hosts: HostAccess, tls: Requirement) -> RemoteSubsystem {
    RemoteSubsystem { hosts, portals: vec![("198.51.100.2:4420".parse().expect("parse address"), 1)], tls }
}

#[test]
fn remote_entry_requires_tls_only_if_the_remote_target_does() {
    use Requirement::{Optional, Required};

    let keys = HostKeys { tls: vec![TlsKey::generate().expect("generate key")], ..HostKeys::default() };
    let with_key =
        SecurityPolicy { hosts: [(nqn(HOST), Arc::new(keys))].into(), ..SecurityPolicy::default() };
    for (policy, hosts, tls, expected) in [
        (SecurityPolicy::default(), listed(), Optional, SecureChannel::NotSpecified),
        (SecurityPolicy::default(), listed(), Required, SecureChannel::Required),
        (with_key.clone(), listed(), Optional, SecureChannel::Required),
        (with_key, HostAccess::any_read_write(), Optional, SecureChannel::NotSpecified),
    ] {
        let inventory = Inventory {
            remote_subsystems: Arc::new([(nqn(SUBSYSTEM), remote_subsystem(hosts, tls))].into()),
            discovery_security: Arc::new(policy),
            ..Inventory::default()
        };
        let local = "192.0.2.7:4420".parse().expect("parse address");
        let entries = entries_for(&inventory, &nqn(HOST), TCP_BINDING, local);
        assert_eq!(entries[0].treq & !TREQ_DISABLE_SQ_FLOW, expected.code(), "{inventory:?}");
    }
}

#[test]
fn log_lists_accessible_remote_subsystems() {
    let allowed = remote_subsystem(listed(), Requirement::Optional);
    let denied = RemoteSubsystem { hosts: HostAccess::default(), ..allowed.clone() };
    let with_remote = |remote: Vec<(&str, &RemoteSubsystem)>, revision| {
        let remote = remote.into_iter().map(|(name, entry)| (nqn(name), entry.clone())).collect();
        let inventory = inventory([subsystem(SUBSYSTEM, [])], revision);
        Arc::new(Inventory { remote_subsystems: Arc::new(remote), ..Inventory::clone(&inventory) })
    };
    let fixture = Fixture::discovery(with_remote(vec![(SUBSYSTEM, &allowed), (TWO, &denied)], 1));
    let local_entries = [line(3, DISCOVERY, "192.0.2.7", "4420"), line(2, SUBSYSTEM, "192.0.2.7", "4420")];
    let remote = |name| line(2, name, "198.51.100.2", "4420");
    assert_eq!(read(&fixture).entries, [&local_entries[..], &[remote(SUBSYSTEM)]].concat());
    fixture.set_inventory(&with_remote(vec![(SUBSYSTEM, &allowed), (TWO, &allowed)], 2));
    let log = read(&fixture);
    assert_eq!(log.generation, 2, "granting access must update the log");
    assert_eq!(log.entries.len(), 4, "granting access must update the log");
    assert_eq!(log.entries[2..], [remote(SUBSYSTEM), remote(TWO)]);
}

#[test]
fn entry_matches_golden_bytes() {
    let fixture = Fixture::discovery(inventory([subsystem(SUBSYSTEM, [])], 1));
    let data = fixture.log(LogId::Discovery, 2048, 1024).data.expect("response has data");
    // TCP, IPv4, NVM subsystem, secure channel not specified, flow control can be disabled, port 1, dynamic
    // controllers, 256 admin entries.
    assert_eq!(data[..12], [3, 1, 2, 4, 1, 0, 0xFF, 0xFF, 0, 1, 0, 0]);
    assert!(data[12..32].iter().all(|byte| *byte == 0));
    assert_eq!(data[32..64], *format!("{:32}", "4420").as_bytes());
    assert!(data[64..256].iter().all(|byte| *byte == 0));
    assert_eq!(data[256..256 + SUBSYSTEM.len()], *SUBSYSTEM.as_bytes());
    assert!(data[256 + SUBSYSTEM.len()..512].iter().all(|byte| *byte == 0));
    assert_eq!(data[512..768], *format!("{:256}", "192.0.2.7").as_bytes());
    assert!(data[768..].iter().all(|byte| *byte == 0));
    // The discovery subsystem's own entry has EPCSD and DUPRETINFO set.
    let discovery_entry = fixture.log(LogId::Discovery, 1024, 1024).data.expect("response has data");
    assert_eq!(discovery_entry[..12], [3, 1, 3, 4, 1, 0, 0xFF, 0xFF, 0, 1, 3, 0]);
}

#[test]
fn wildcard_address_is_never_advertised() {
    let mut misconfigured = portal("[::]:4421");
    misconfigured.advertise = Some("0.0.0.0:4421".parse().expect("parse address"));
    let portals = vec![portal("0.0.0.0:4420"), misconfigured];
    let exported = with_portals([subsystem(SUBSYSTEM, [])], portals, 1);
    for (local, expected) in [
        // A wildcard of the other family cannot be reached.
        ("192.0.2.7:4420", vec!["192.0.2.7", "192.0.2.7"]),
        ("[::ffff:192.0.2.7]:4420", vec!["192.0.2.7", "192.0.2.7"]),
        ("[2001:db8::7]:4421", vec!["2001:db8::7", "2001:db8::7"]),
        ("0.0.0.0:4420", vec![]),
    ] {
        let local = local.parse().expect("parse address");
        let entries = entries_for(&exported, &nqn(HOST), TCP_BINDING, local);
        let advertised: Vec<_> =
            entries.iter().map(|entry| entry.address().expect("decode ASCII field")).collect();
        assert_eq!(advertised, expected, "{local}");
    }
}

#[test]
fn generation_changes_only_with_visible_entries() {
    let first = || subsystem(SUBSYSTEM, [namespace(1)]);
    let denied = || Subsystem { hosts: HostAccess::default(), ..subsystem(TWO, []) };
    let fixture = Fixture::discovery(inventory([first()], 1));
    let steps = [
        (inventory([first(), denied()], 2), 1),
        (inventory([subsystem(SUBSYSTEM, [namespace(1), namespace(2)])], 3), 1),
        (inventory([first(), subsystem(TWO, [])], 4), 4),
        (inventory([first(), denied()], 5), 5),
        (inventory([], 6), 6),
        (inventory([], 7), 6),
    ];
    for (exported, expected) in steps {
        fixture.set_inventory(&exported);
        assert_eq!(read(&fixture).generation, expected);
    }
}

#[test]
fn generation_increases_even_if_revision_does_not() {
    let fixture = Fixture::discovery(inventory([subsystem(SUBSYSTEM, [])], 7));
    fixture.set_inventory(&inventory([], 7));
    assert_eq!(read(&fixture).generation, 8);
    fixture.set_inventory(&inventory([subsystem(SUBSYSTEM, [])], 3));
    assert_eq!(read(&fixture).generation, 9);
}

#[test]
fn change_during_multipart_read_is_visible_in_header() {
    let fixture = Fixture::discovery(inventory([subsystem(SUBSYSTEM, [])], 1));
    let piece = |offset, len, rae| {
        let command = GetLogPageCommand { rae, ..GetLogPageCommand::new(LogId::Discovery, offset, len) };
        fixture.data(&command.to_sqe(CommandId(1), Nsid::NONE))
    };
    let before = piece(0, 16, RetainEvent::Retain);
    piece(1024, 1024, RetainEvent::Retain);
    fixture.set_inventory(&inventory([subsystem(SUBSYSTEM, []), subsystem(TWO, [])], 2));
    piece(2048, 1024, RetainEvent::Retain);
    assert_ne!(piece(0, 16, RetainEvent::Clear), before);
}

#[test]
fn read_past_end_of_shrunk_log_returns_zeroes() {
    let fixture = Fixture::discovery(inventory([subsystem(SUBSYSTEM, []), subsystem(TWO, [])], 1));
    let before = fixture.log(LogId::Discovery, 0, 16).data;
    fixture.set_inventory(&inventory([], 2));
    assert_eq!(fixture.log(LogId::Discovery, 2048, 16).data, Some(vec![0; 16]));
    assert_ne!(fixture.log(LogId::Discovery, 0, 16).data, before);
}

#[test]
fn only_visible_changes_raise_discovery_event() {
    let fixture = Fixture::discovery(inventory([subsystem(SUBSYSTEM, [])], 1));
    assert_eq!(fixture.set(FeatureId::AsyncEventConfiguration, 1 << 31).status, Status::SUCCESS);
    let sqe = async_event_request(CommandId(1));
    let mut waiting = pin!(fixture.controller.execute(&sqe, &[]));
    assert!(poll_once(waiting.as_mut()).is_pending());
    let denied = Subsystem { hosts: HostAccess::default(), ..subsystem(TWO, []) };
    fixture.set_inventory(&inventory([subsystem(SUBSYSTEM, []), denied], 2));
    assert!(poll_once(waiting.as_mut()).is_pending());
    fixture.set_inventory(&inventory([subsystem(SUBSYSTEM, []), subsystem(TWO, [])], 3));
    let Poll::Ready(reply) = poll_once(waiting.as_mut()) else { panic!("the change was not reported") };
    assert_eq!(reply.dw0, AsyncEvent::DiscoveryLogChange.dw0());
    assert_eq!(reply.dw0, 0x0070_F002);
}
