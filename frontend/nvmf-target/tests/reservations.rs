//! Reservations as a host sees them, and the fencing of commands that are in progress (NVME N26).

use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;

use ashlar_backend::{
    Backend, BackendError, BackendInfo, ByteRange, CancelToken, Clear, Durability, ReadData, WriteData,
};
use ashlar_nvme::reservation::{Change, Issuer, Reservations};
use ashlar_nvme::{Nsid, Status};
use ashlar_reactor::{CoreId, Cores, CoresConfig};
use ashlar_target::Target;
use ashlar_target::backend::{OpenBackend, ReservationStore};
use ashlar_target::inventory::{HostAccess, Permission};
use parking_lot::Mutex;

use crate::fixture::backend::{Disk, DiskOpener};
use crate::fixture::wire::{
    CC_ENABLED, DYNAMIC_CNTLID, Pdu, ReadResult, Sgl, Wire, admin, flush, nvm, pdu_type, property, read, rw,
    status,
};
use crate::fixture::{BYTES, Digests, HOST, SUBSYSTEM, TIMEOUT, eventually, limits, nqn, start_target};

/// Log page identifiers.
const COMMAND_EFFECTS_LOG: u32 = 0x05;
const NOTIFICATION_LOG: u32 = 0x80;

/// Feature identifiers.
const NOTIFICATION_MASK: u32 = 0x82;
const PERSISTENCE: u32 = 0x83;

/// The type of the asynchronous event that announces a reservation notification.
const IO_COMMAND_SPECIFIC_EVENT: u32 = 6;

/// Dword 10 of Reservation Acquire.
const ACQUIRE_WRITE_EXCLUSIVE: u32 = 0x100;
const ACQUIRE_EXCLUSIVE_ACCESS: u32 = 0x200;
const PREEMPT: u32 = 0x101;
const PREEMPT_AND_ABORT: u32 = 0x102;

/// A disk that keeps its reservations in memory.
#[derive(Clone)]
struct Reservable {
    disk: Disk,
    shared: Arc<Mutex<Shared>>,
}

#[derive(Default)]
struct Shared {
    target: Option<Target<Reservable>>,
    state: Arc<Reservations>,
    /// The number of writes that had reached the disk when the last change was enforced.
    writes: usize,
}

impl OpenBackend for Reservable {
    type Backend = Self;

    fn info(&self) -> BackendInfo {
        DiskOpener(self.disk.clone()).info()
    }

    async fn open(&self, _: CoreId) -> Result<Self, BackendError> {
        Ok(self.clone())
    }
}

impl Backend for Reservable {
    fn try_admit(&self, bytes: u64) -> bool {
        self.disk.try_admit(bytes)
    }

    async fn admit(&self, bytes: u64) {
        self.disk.admit(bytes).await;
    }

    async fn read(&self, range: ByteRange, cancel: &CancelToken) -> Result<ReadData, BackendError> {
        Backend::read(&self.disk, range, cancel).await
    }

    async fn write(
        &self,
        range: ByteRange,
        data: WriteData<impl Deref<Target = [u8]>>,
        durability: Durability,
        cancel: &CancelToken,
    ) -> Result<(), BackendError> {
        self.disk.write(range, data, durability, cancel).await
    }

    async fn flush(&self) -> Result<(), BackendError> {
        self.disk.flush().await
    }

    async fn clear(
        &self,
        range: ByteRange,
        mode: Clear,
        durability: Durability,
        cancel: &CancelToken,
    ) -> Result<(), BackendError> {
        self.disk.clear(range, mode, durability, cancel).await
    }
}

impl ReservationStore for Reservable {
    async fn reservations(&self) -> Result<Arc<Reservations>, Status> {
        Ok(Arc::clone(&self.shared.lock().state))
    }

    async fn change_reservations(&self, issuer: Issuer, change: Change) -> Result<(), Status> {
        let (state, effects) = self.reservations().await?.apply(issuer.id, change)?;
        let state = Arc::new(state);
        let target = self.shared.lock().target.clone().expect("target has started");
        target.enforce_reservations(&nqn(), Nsid(1), &state, &effects).await.expect("enforce reservations");
        let mut shared = self.shared.lock();
        shared.state = state;
        shared.writes = self.disk.writes();
        Ok(())
    }
}

struct Fixture {
    cores: Cores,
    target: Target<Reservable>,
    address: SocketAddr,
    backend: Reservable,
}

impl Fixture {
    fn without_reservations() -> Self {
        let cores = Cores::start(&CoresConfig::unpinned(2)).expect("start cores");
        let backend = Reservable { disk: Disk::new(BYTES), shared: Arc::default() };
        let (target, address) = start_target(&cores, limits(), backend.clone());
        backend.shared.lock().target = Some(target.clone());
        Self { cores, target, address, backend }
    }

    /// Starts a target with two registered hosts, whose keys are 1 and 2.
    fn start() -> (Self, Host, Host) {
        let fixture = Self::without_reservations();
        fixture
            .run(|target| async move { target.enable_reservations(&nqn(), Nsid(1)).await.expect("enable") });
        let [first, second] = [1, 2].map(|id| {
            let mut host = Host::connect(fixture.address, id);
            assert_eq!(host.change(nvm::RESERVATION_REGISTER, 0, [0, id.into()]), 0);
            host
        });
        (fixture, first, second)
    }

    fn run<F: Future<Output = ()> + 'static>(
        &self,
        task: impl FnOnce(Target<Reservable>) -> F + Send + 'static,
    ) {
        let target = self.target.clone();
        self.cores.handle().run_on(CoreId(0), move || task(target)).wait().expect("run task on core");
    }

    /// Stops the target, and checks that nothing was written after the last reservation change.
    fn stop(self) {
        self.run(|target| async move { target.stop().await.expect("stop target") });
        let shared = std::mem::take(&mut *self.backend.shared.lock());
        assert_eq!(
            self.backend.disk.writes(),
            shared.writes,
            "a write landed after the change had completed"
        );
        self.cores.stop(TIMEOUT).expect("stop cores without leaks");
    }
}

/// Builds a command for namespace 1.
fn command(opcode: u8, [cdw10, cdw11]: [u32; 2], sgl: Sgl) -> [u8; 64] {
    rw(opcode, 1, u64::from(cdw11) << 32 | u64::from(cdw10), 1, sgl)
}

fn for_all_namespaces(mut sqe: [u8; 64]) -> [u8; 64] {
    sqe[4..8].fill(0xFF);
    sqe
}

fn send(wire: &mut Wire, sqe: &[u8; 64], data: &[u8]) {
    let capsule = wire.capsule(sqe, data);
    wire.send(&capsule);
}

#[derive(Debug, PartialEq, Eq)]
struct Received {
    data: Vec<u8>,
    status: u16,
}

/// Runs a command that returns data.
fn receive(wire: &mut Wire, sqe: &[u8; 64]) -> Received {
    send(wire, sqe, &[]);
    let ReadResult { data, response } = wire.collect(1);
    Received { data, status: response.expect("flow control is enabled").status() }
}

/// A controller with an I/O queue on each core.
struct Host {
    admin: Wire,
    io: [Wire; 2],
}

impl Host {
    fn connect(address: SocketAddr, id: u8) -> Self {
        let connect = |qid, cntlid| {
            let mut wire = Wire::connect(address);
            wire.initialize(Digests::OFF, 0, 0);
            let mut capsule = wire.connect_capsule(qid, 31, 0, cntlid, SUBSYSTEM, HOST);
            // The host identifier is the first field of the data.
            capsule[72..88].fill(id);
            wire.send(&capsule);
            let response = wire.pdu();
            assert_eq!(response.status(), 0, "Connect");
            (wire, response.dw0() as u16)
        };
        let (mut admin, cntlid) = connect(0, DYNAMIC_CNTLID);
        assert_eq!(admin.property_set(property::CC, CC_ENABLED).status(), 0, "enable");
        Self { admin, io: [1, 2].map(|qid| connect(qid, cntlid).0) }
    }

    fn start_change(&mut self, opcode: u8, cdw10: u32, keys: [u64; 2]) {
        let sqe = command(opcode, [cdw10, 0], Sgl::Capsule(16));
        send(&mut self.io[0], &sqe, keys.map(u64::to_le_bytes).as_flattened());
    }

    fn change(&mut self, opcode: u8, cdw10: u32, keys: [u64; 2]) -> u16 {
        self.start_change(opcode, cdw10, keys);
        self.io[0].pdu().status()
    }

    fn report(&mut self, bytes: u32, eds: u32) -> Received {
        receive(
            &mut self.io[0],
            &command(nvm::RESERVATION_REPORT, [bytes / 4 - 1, eds], Sgl::Transport(bytes)),
        )
    }

    fn log(&mut self, lid: u32, bytes: u32) -> Received {
        let sqe = command(admin::GET_LOG_PAGE, [(bytes / 4 - 1) << 16 | lid, 0], Sgl::Transport(bytes));
        receive(&mut self.admin, &for_all_namespaces(sqe))
    }

    fn feature(&mut self, opcode: u8, fid: u32, value: u32) -> Pdu {
        self.admin.command(&command(opcode, [fid, value], Sgl::Transport(0)), &[])
    }

    /// Returns ONCS bit 5, RESCAP of both Identify Namespace structures, and CSUPP of Reservation Acquire.
    fn capabilities(&mut self) -> [u8; 4] {
        let mut identify = |cns, nsid| {
            let mut sqe = command(admin::IDENTIFY, [cns, 0], Sgl::Transport(4096));
            sqe[4] = nsid;
            receive(&mut self.admin, &sqe).data
        };
        let oncs = identify(1, 0)[520];
        let rescap = identify(0, 1)[31];
        let independent = identify(8, 1)[2];
        [
            oncs >> 5 & 1,
            rescap,
            independent,
            self.log(COMMAND_EFFECTS_LOG, 4096).data[1024 + 4 * usize::from(nvm::RESERVATION_ACQUIRE)],
        ]
    }

    /// Returns the statuses of the commands of the read group, and of the write group.
    fn access(&mut self, disk: &Disk) -> ([u16; 3], [u16; 5]) {
        let io = &mut self.io[1];
        let block = disk.read(0, 512);
        let read = receive(io, &read(1, 0, 1)).status;
        let mut status = |sqe: [u8; 64], data: &[u8]| io.command(&sqe, data).status();
        let reads = [
            read,
            status(rw(nvm::COMPARE, 1, 0, 1, Sgl::Capsule(512)), &block),
            status(rw(nvm::VERIFY, 1, 0, 1, Sgl::Transport(0)), &[]),
        ];
        let writes = [
            status(rw(nvm::WRITE, 1, 0, 1, Sgl::Capsule(512)), &block),
            status(rw(nvm::WRITE_ZEROES, 1, 8, 1, Sgl::Transport(0)), &[]),
            status(command(nvm::DATASET_MANAGEMENT, [0, 4], Sgl::Capsule(16)), &[0; 16]),
            status(flush(1), &[]),
            status(for_all_namespaces(flush(1)), &[]),
        ];
        (reads, writes)
    }
}

/// Sends the data that an R2T requests, and returns the command's status.
fn supply(wire: &mut Wire, r2t: &Pdu, data: &[u8]) -> u16 {
    let pdu = wire.h2c_data(r2t.cccid(), r2t.ttag(), r2t.offset(), data, true);
    wire.send(&pdu);
    wire.pdu().status()
}

#[test]
fn reservations_are_advertised_only_when_enabled() {
    let fixture = Fixture::without_reservations();
    let mut host = Host::connect(fixture.address, 1);
    assert_eq!(host.capabilities(), [0; 4]);
    assert_eq!(host.change(nvm::RESERVATION_REGISTER, 0, [0, 1]), status::INVALID_OPCODE);
    assert_eq!(host.report(64, 1).status, status::INVALID_OPCODE);
    assert_eq!(host.feature(admin::GET_FEATURES, NOTIFICATION_MASK, 0).status(), status::INVALID_FIELD);
    assert_eq!(host.log(NOTIFICATION_LOG, 64).status, status::INVALID_LOG_PAGE);
    fixture.run(|target| async move { target.enable_reservations(&nqn(), Nsid(1)).await.expect("enable") });
    assert_eq!(host.capabilities(), [1, 0xFF, 0xFF, 1]);
    fixture.stop();
}

#[test]
fn every_command_conflicts_according_to_its_group() {
    let (fixture, mut holder, mut other) = Fixture::start();
    let disk = &fixture.backend.disk;
    for (cdw10, read_status) in
        [(ACQUIRE_WRITE_EXCLUSIVE, 0), (ACQUIRE_EXCLUSIVE_ACCESS, status::RESERVATION_CONFLICT)]
    {
        assert_eq!(other.access(disk), ([0; 3], [0; 5]));
        assert_eq!(holder.change(nvm::RESERVATION_ACQUIRE, cdw10, [1, 0]), 0);
        assert_eq!(holder.access(disk), ([0; 3], [0; 5]));
        assert_eq!(other.access(disk), ([read_status; 3], [status::RESERVATION_CONFLICT; 5]));
        assert_eq!(other.report(64, 1).data[4], (cdw10 >> 8) as u8, "a report never conflicts");
        assert_eq!(holder.change(nvm::RESERVATION_RELEASE, cdw10, [1, 0]), 0);
    }
    fixture.stop();
}

#[test]
fn report_is_truncated_or_zero_filled() {
    let (fixture, mut host, _other) = Fixture::start();
    assert_eq!(host.report(8, 1), Received { data: vec![2, 0, 0, 0, 0, 2, 0, 0], status: 0 });
    let Received { data, status } = host.report(256 << 10, 1);
    assert_eq!(status, 0);
    assert_eq!(data.len(), 256 << 10);
    assert_eq!(data[136], 2);
    assert_eq!(&data[144..160], &[2; 16][..]);
    assert!(data[160..].iter().all(|byte| *byte == 0));
    assert_eq!(host.report(64, 0).status, status::HOST_ID_INCONSISTENT_FORMAT);
    fixture.stop();
}

#[test]
fn preempt_waits_for_writes_in_the_backend_on_every_core() {
    let (fixture, mut victim, mut host) = Fixture::start();
    let disk = &fixture.backend.disk;
    assert_eq!(victim.change(nvm::RESERVATION_ACQUIRE, ACQUIRE_WRITE_EXCLUSIVE, [1, 0]), 0);
    disk.hold(true);
    for io in &mut victim.io {
        send(io, &rw(nvm::WRITE, 9, 0, 1, Sgl::Capsule(512)), &[1; 512]);
    }
    eventually("both writes are held", || disk.waiting() == 2);
    host.start_change(nvm::RESERVATION_ACQUIRE, PREEMPT, [2, 1]);
    // Without the AD attribute, the command does not reach the backend.
    let probe = command(nvm::DATASET_MANAGEMENT, [0, 0], Sgl::Capsule(16));
    for io in &mut victim.io {
        eventually("the victim is fenced", || {
            io.command(&probe, &[0; 16]).status() == status::RESERVATION_CONFLICT
        });
    }
    disk.hold(false);
    assert_eq!(host.io[0].pdu().status(), 0);
    assert_eq!(victim.io.each_mut().map(|io| io.pdu().status()), [0, 0]);
    fixture.stop();
}

#[test]
fn preempt_fails_commands_that_wait_for_a_rate_limit() {
    let (fixture, mut victim, mut host) = Fixture::start();
    let disk = &fixture.backend.disk;
    assert_eq!(victim.change(nvm::RESERVATION_ACQUIRE, ACQUIRE_WRITE_EXCLUSIVE, [1, 0]), 0);
    disk.throttle(true);
    send(&mut victim.io[0], &rw(nvm::WRITE, 1, 0, 1, Sgl::Capsule(512)), &[1; 512]);
    send(&mut victim.io[1], &read(1, 0, 1), &[]);
    eventually("both commands wait", || disk.waiting() == 2);
    assert_eq!(host.change(nvm::RESERVATION_ACQUIRE, ACQUIRE_EXCLUSIVE_ACCESS | 1, [2, 1]), 0);
    disk.throttle(false);
    assert_eq!(victim.io.each_mut().map(|io| io.pdu().status()), [status::RESERVATION_CONFLICT; 2]);
    fixture.stop();
}

#[test]
fn preempt_fails_commands_that_wait_for_their_data() {
    let range = [0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let commands: [([u8; 64], &[u8]); 3] = [
        (rw(nvm::WRITE, 1, 0, 1, Sgl::Transport(512)), &[1; 512]),
        (rw(nvm::WRITE, 1, 0, 257, Sgl::Transport(257 * 512)), &[1; 256 * 512]),
        (command(nvm::DATASET_MANAGEMENT, [0, 4], Sgl::Transport(16)), &range),
    ];
    for (sqe, data) in commands {
        let (fixture, mut victim, mut host) = Fixture::start();
        let before = fixture.backend.disk.read(0, 512);
        assert_eq!(victim.change(nvm::RESERVATION_ACQUIRE, ACQUIRE_WRITE_EXCLUSIVE, [1, 0]), 0);
        let io = &mut victim.io[1];
        send(io, &sqe, &[]);
        let r2t = io.pdu();
        assert_eq!(host.change(nvm::RESERVATION_ACQUIRE, PREEMPT, [2, 1]), 0);
        let pdu = io.h2c_data(1, r2t.ttag(), 0, data, true);
        io.send(&pdu);
        // The target may have requested the last slice ahead.
        let next = io.pdu();
        let status = if next.kind == pdu_type::R2T { supply(io, &next, &[1; 512]) } else { next.status() };
        assert_eq!(status, status::RESERVATION_CONFLICT);
        assert_eq!(fixture.backend.disk.read(0, 512), before);
        fixture.stop();
    }
}

#[test]
fn preempt_fails_a_fused_pair_that_waits_for_its_data() {
    let (fixture, mut victim, mut host) = Fixture::start();
    assert_eq!(victim.change(nvm::RESERVATION_ACQUIRE, ACQUIRE_WRITE_EXCLUSIVE, [1, 0]), 0);
    let mut compare = rw(nvm::COMPARE, 1, 0, 1, Sgl::Capsule(512));
    let mut write = rw(nvm::WRITE, 2, 0, 1, Sgl::Transport(512));
    // FUSE: the first and the second half.
    compare[1] |= 1;
    write[1] |= 2;
    let io = &mut victim.io[1];
    send(io, &compare, &fixture.backend.disk.read(0, 512));
    send(io, &write, &[]);
    let r2t = io.pdu();
    assert_eq!(host.change(nvm::RESERVATION_ACQUIRE, PREEMPT, [2, 1]), 0);
    assert_eq!(supply(io, &r2t, &[1; 512]), status::FAILED_FUSED);
    assert_eq!(io.pdu().status(), status::RESERVATION_CONFLICT);
    fixture.stop();
}

#[test]
fn preempt_and_abort_fails_only_earlier_commands_of_the_preempted_host() {
    // No reservation is held, so nothing conflicts.
    let (fixture, mut victim, mut host) = Fixture::start();
    let [aborted, unaffected] = [&mut victim, &mut host].map(|host| {
        send(&mut host.io[1], &rw(nvm::WRITE, 1, 0, 1, Sgl::Transport(512)), &[]);
        host.io[1].pdu()
    });
    assert_eq!(host.change(nvm::RESERVATION_ACQUIRE, PREEMPT_AND_ABORT, [2, 1]), 0);
    assert_eq!(supply(&mut victim.io[1], &aborted, &[1; 512]), status::ABORTED_PREEMPT);
    assert_eq!(supply(&mut host.io[1], &unaffected, &[2; 512]), 0);
    assert_eq!(victim.access(&fixture.backend.disk), ([0; 3], [0; 5]));
    assert_eq!(host.change(nvm::RESERVATION_RELEASE, 1, [2, 0]), 0);
    fixture.stop();
}

#[test]
fn preempted_host_is_notified_unless_it_masks_the_notification() {
    let (fixture, mut victim, mut host) = Fixture::start();
    let mut preempt = |victim: &mut Host| {
        assert_eq!(victim.change(nvm::RESERVATION_REGISTER, 0, [0, 1]), 0);
        assert_eq!(host.change(nvm::RESERVATION_ACQUIRE, PREEMPT, [2, 1]), 0);
    };
    preempt(&mut victim);
    preempt(&mut victim);
    assert_eq!(
        victim.admin.command(&command(admin::ASYNC_EVENT_REQUEST, [0, 0], Sgl::Transport(0)), &[]).dw0(),
        NOTIFICATION_LOG << 16 | IO_COMMAND_SPECIFIC_EVENT
    );
    assert_eq!(victim.log(NOTIFICATION_LOG, 16).data, [1, 0, 0, 0, 0, 0, 0, 0, 1, 1, 0, 0, 1, 0, 0, 0]);
    assert_eq!(victim.log(NOTIFICATION_LOG, 16).data, [2, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0]);
    assert_eq!(victim.feature(admin::SET_FEATURES, NOTIFICATION_MASK, 0b10).status(), 0);
    assert_eq!(victim.feature(admin::GET_FEATURES, NOTIFICATION_MASK, 0).dw0(), 0b10);
    preempt(&mut victim);
    assert_eq!(victim.log(NOTIFICATION_LOG, 64), Received { data: vec![0; 64], status: 0 });
    assert_eq!(host.log(NOTIFICATION_LOG, 64), Received { data: vec![0; 64], status: 0 });
    fixture.stop();
}

#[test]
fn persistence_feature_is_shared_with_cptpl() {
    let (fixture, mut first, mut second) = Fixture::start();
    assert_eq!(first.change(nvm::RESERVATION_REGISTER, 0b11 << 30, [0, 1]), 0);
    assert_eq!(second.feature(admin::GET_FEATURES, PERSISTENCE, 0).dw0(), 1);
    assert_eq!(second.feature(admin::SET_FEATURES, PERSISTENCE, 0).status(), 0);
    assert_eq!(first.report(64, 1).data[9], 0);
    fixture.stop();
}

#[test]
fn read_only_host_cannot_change_reservations() {
    let (fixture, ..) = Fixture::start();
    let hosts = HostAccess::Listed(
        [(ashlar_nvme::Nqn::parse(HOST).expect("parse NQN"), Permission::ReadOnly)].into(),
    );
    fixture.run(|target| async move { target.set_hosts(&nqn(), hosts).await.expect("set hosts") });
    let mut host = Host::connect(fixture.address, 1);
    assert_eq!(host.change(nvm::RESERVATION_RELEASE, 1, [1, 0]), status::WRITE_PROTECTED);
    assert_eq!(host.feature(admin::SET_FEATURES, PERSISTENCE, 1).status(), status::WRITE_PROTECTED);
    let status = host.report(64, 1).status;
    assert_eq!(status, 0);
    fixture.stop();
}
