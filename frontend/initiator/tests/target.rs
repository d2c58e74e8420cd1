//! Tests of the host against the real target: all commands, each framing option, and dropped connections.

mod tls;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ashlar_auth::dhchap::HostFailure;
use ashlar_auth::{DhchapKey, DhchapKeys, HostKeys, SecurityPolicy};
use ashlar_initiator::{
    Aborted, Association, CompletedCommand, Controller, Data, Deac, DisconnectReason, FlowControl, Fua,
    Handler, HostConfig, HostError, IoQueue, Payload, ReconnectPolicy, Session, Sink, SubmitError, Submitter,
    Token, discover,
};
use ashlar_nvme::admin::GetLogPageCommand;
use ashlar_nvme::event::AsyncEvent;
use ashlar_nvme::ids::Nguid;
use ashlar_nvme::log::LogId;
use ashlar_nvme::nvm::DsmRange;
use ashlar_nvme::pdu::DigestUse;
use ashlar_nvme::{CommandId, HostId, Lba, Nqn, Nsid, Qid, Status};
use ashlar_reactor::{CoreId, Cores, CoresConfig, IoBuf, spawn_join, timeout};
use ashlar_target::Target;
use ashlar_target::inventory::{AnaState, HostAccess, LbaSize, Portal};
use ashlar_target::target::{NewNamespace, NewSubsystem};
use ashlar_test_backends::Memory;
use uuid::Uuid;

const NSID: Nsid = Nsid(1);
const BLOCK: usize = 4096;
const BLOCKS: u64 = 16 * 1024;
/// Upper bound that only a hang exceeds.
const TIMEOUT: Duration = Duration::from_secs(60);

fn subsystem() -> Nqn {
    Nqn::parse("nqn.2014-08.org.example:both").expect("parse NQN")
}

fn config() -> HostConfig {
    let host_nqn = Nqn::parse("nqn.2014-08.org.example:host").expect("parse NQN");
    HostConfig::new(host_nqn, HostId([7; 16]))
}

fn namespace(nsid: u32) -> NewNamespace {
    NewNamespace {
        nsid: Nsid(nsid),
        uuid: Uuid::from_u128(u128::from(nsid)),
        nguid: Nguid([nsid as u8; 16]),
        lba: LbaSize::B4096,
        blocks: None,
        ana_state: AnaState::Optimized,
    }
}

/// A running target with one namespace of 64 MiB of memory.
struct TargetFixture {
    cores: Cores,
    target: Arc<Target<Memory>>,
    address: SocketAddr,
}

impl TargetFixture {
    fn start() -> Self {
        let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
        let handle = cores.handle();
        let serve = move || async move {
            let target = Target::start(handle).await.expect("start target");
            let serial = "1".to_owned();
            let model = "Ashlar".to_owned();
            let hosts = HostAccess::any_read_write();
            target
                .add_subsystem(NewSubsystem {
                    nqn: subsystem(),
                    serial,
                    model,
                    project: String::new(),
                    hosts,
                    security: Arc::default(),
                })
                .await
                .expect("add subsystem");
            let opener = Memory::new(BLOCKS * BLOCK as u64);
            target.add_namespace(&subsystem(), namespace(1), opener).await.expect("add namespace");
            let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
            let portal = Portal {
                listen,
                advertise: None,
                port_id: 1,
                discovery_only: false,
                tls: Default::default(),
            };
            let address = target.add_portal(portal).await.expect("add portal");
            (Arc::new(target), address)
        };
        let (target, address) = cores.handle().run_on(CoreId(0), serve).wait().expect("run on core");
        Self { cores, target, address }
    }

    /// Runs `host` on its own core, then stops both sides and checks for leaks.
    fn with_host<F, Fut>(self, host: F)
    where
        F: FnOnce(SocketAddr, Arc<Target<Memory>>) -> Fut + Send + 'static,
        Fut: Future<Output = ()> + 'static,
    {
        let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
        let address = self.address;
        let target = Arc::clone(&self.target);
        let with_timeout = move || async move { timeout(TIMEOUT, host(address, target)).await };
        let result = cores.handle().run_on(CoreId(0), with_timeout).wait().expect("run on core");
        result.expect("host finishes before the timeout");
        cores.stop(TIMEOUT).expect("stop host cores without leaks");
        let target = self.target;
        let stop = move || async move { target.stop().await.expect("stop target") };
        self.cores.handle().run_on(CoreId(0), stop).wait().expect("run on core");
        self.cores.stop(TIMEOUT).expect("stop target cores without leaks");
    }
}

/// Retries `attempt` if the target closes the connection, which it does after a CPU stall on a loaded machine (PROTOCOL
/// R9). Panics on any other error.
async fn retry_on_disconnect<T>(mut attempt: impl AsyncFnMut() -> Result<T, HostError>) -> T {
    loop {
        match attempt().await {
            Ok(result) => return result,
            Err(HostError::ConnectionLost {
                cause: DisconnectReason::ClosedByPeer | DisconnectReason::Io(_),
                ..
            }) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

fn pattern(seed: u32, len: usize) -> Vec<u8> {
    let word = |i: u32| (i ^ seed.rotate_left(16)).wrapping_mul(2_654_435_761).rotate_left(11);
    (0..len.div_ceil(4) as u32).flat_map(|i| word(i).to_le_bytes()).take(len).collect()
}

fn payload(bytes: &[u8]) -> Payload {
    Payload::copy_of(bytes)
}

async fn read(queue: &IoQueue, lba: u64, blocks: u32) -> Result<Vec<u8>, HostError> {
    let buffer = IoBuf::heap(blocks as usize * BLOCK);
    Ok(queue.read(NSID, Lba(lba), blocks, buffer).await?.to_vec())
}

fn status<T>(result: Result<T, HostError>) -> Option<Status> {
    result.err().as_ref().and_then(HostError::status)
}

async fn all_commands(queue: &IoQueue) -> Result<(), HostError> {
    let mut lba = 0;
    for blocks in [1, 2, 4, 5, 8, 31, 32, 33, 255, 256] {
        let data = pattern(blocks, blocks as usize * BLOCK);
        queue.write(NSID, Lba(lba), blocks, payload(&data), Fua::No).await?;
        assert!(read(queue, lba, blocks).await? == data, "read back {blocks} blocks");
        queue.compare(NSID, Lba(lba), blocks, payload(&data)).await?;
        lba += u64::from(blocks);
    }
    queue.flush(NSID).await?;
    queue.verify(NSID, Lba(0), 256).await?;
    let old = pattern(1, BLOCK);
    let new = pattern(1000, BLOCK);
    queue.compare_and_write(NSID, Lba(0), 1, payload(&old), payload(&new)).await?;
    assert!(read(queue, 0, 1).await? == new);
    let mismatch = queue.compare_and_write(NSID, Lba(0), 1, payload(&old), payload(&old)).await;
    assert_eq!(status(mismatch), Some(Status::COMPARE_FAILURE));
    assert!(read(queue, 0, 1).await? == new, "a failed comparison writes nothing");
    let other = queue.compare(NSID, Lba(0), 1, payload(&old)).await;
    assert_eq!(status(other), Some(Status::COMPARE_FAILURE));
    queue.write_zeroes(NSID, Lba(1), 2, Deac::Yes).await?;
    assert!(read(queue, 1, 2).await?.iter().all(|byte| *byte == 0));
    queue.deallocate(NSID, &[DsmRange::new(Lba(0), 1), DsmRange::new(Lba(9), 3)]).await?;
    assert!(read(queue, 0, 1).await?.iter().all(|byte| *byte == 0), "deallocated blocks read as zeroes");
    let beyond = read(queue, BLOCKS - 1, 2).await;
    assert_eq!(status(beyond), Some(Status::LBA_OUT_OF_RANGE));
    Ok(())
}

fn all_commands_work(config: HostConfig) {
    TargetFixture::start().with_host(|address, _| async move {
        retry_on_disconnect(async || {
            let host = Association::connect(address, &subsystem(), &config).await?;
            let Association { controller, queues } = host;
            assert_eq!(queues.len(), usize::from(config.io_queues));
            for queue in &queues {
                let disabled = config.flow_control == FlowControl::Disabled;
                assert_eq!(queue.flow_control_is_disabled(), disabled);
                all_commands(queue).await?;
            }
            drop(queues);
            controller.shut_down().await
        })
        .await;
    });
}

#[test]
fn all_commands_work_plain() {
    all_commands_work(config());
}

#[test]
fn all_commands_work_with_digests_and_without_flow_control() {
    all_commands_work(HostConfig {
        header_digest: DigestUse::On,
        data_digest: DigestUse::On,
        flow_control: FlowControl::Disabled,
        io_queues: 2,
        ..config()
    });
}

#[test]
fn all_commands_work_without_in_capsule_data_on_a_tiny_queue() {
    all_commands_work(HostConfig {
        header_digest: DigestUse::On,
        flow_control: FlowControl::Disabled,
        queue_entries: 3,
        in_capsule_max: 0,
        r2t_max: 1,
        ..config()
    });
}

#[test]
fn admin_commands_and_discovery_succeed() {
    TargetFixture::start().with_host(|address, _| async move {
        let log = retry_on_disconnect(async || discover(address, &config()).await).await;
        assert!(log.entries.iter().any(|entry| entry.subsystem() == Ok(subsystem())), "{log:?}");
        retry_on_disconnect(async || {
            let controller = Controller::connect(address, &subsystem(), &config()).await?;
            assert_eq!(controller.active_namespaces().await?, [NSID]);
            let namespace = controller.namespace(NSID).await?;
            assert_eq!(namespace.blocks, BLOCKS);
            assert_eq!(namespace.block_bytes, BLOCK as u32);
            match controller.namespace(Nsid(9)).await {
                Err(HostError::NoNamespace(Nsid(9))) => {}
                Err(error) => return Err(error),
                Ok(namespace) => panic!("{namespace:?}"),
            }
            let log = GetLogPageCommand::new(LogId::ErrorInformation, 0, 64 * 64);
            assert_eq!(controller.log_page(log, Nsid::BROADCAST).await?.len(), 64 * 64);
            controller.keep_alive().await?;
            assert_eq!(
                controller.abort(Qid(1), CommandId(5)).await?,
                Aborted::No,
                "the command does not exist"
            );
            controller.shut_down().await
        })
        .await;
    });
}

#[test]
fn added_namespace_is_announced_by_an_event() {
    TargetFixture::start().with_host(|address, target| async move {
        // Each attempt adds another namespace.
        let mut newest = NSID.0;
        retry_on_disconnect(async || {
            let controller = Controller::connect(address, &subsystem(), &config()).await?;
            // The request is outstanding before anything changes, and is kept when its future is dropped.
            let early = timeout(Duration::from_millis(20), controller.next_event()).await;
            assert!(!matches!(early, Ok(Ok(_))), "nothing has happened yet");
            let opener = Memory::new(1 << 20);
            newest += 1;
            target.add_namespace(&subsystem(), namespace(newest), opener).await.expect("add namespace");
            let event = controller.next_event().await?;
            assert_eq!(event.decoded, Some(AsyncEvent::NamespaceAttributeChanged));
            let expected = Vec::from_iter((NSID.0..=newest).map(Nsid));
            assert_eq!(controller.active_namespaces().await?, expected);
            Ok(())
        })
        .await;
    });
}

/// Writes `payload` to 4096 blocks, or reads and verifies them, keeping the queue full.
struct Sweep {
    next: u64,
    succeeded: u64,
    payload: Option<Payload>,
}

impl Sweep {
    fn submit(&mut self, queue: &mut Submitter<'_>) {
        while queue.free_slots() > 0 && self.next < 4096 {
            let token = Token(self.next);
            let lba = Lba(self.next);
            let submitted = match &self.payload {
                Some(payload) => queue.write(token, NSID, lba, 1, payload),
                None => queue.read(token, NSID, lba, 1, BLOCK as u32, Sink::Handler),
            };
            match submitted {
                Ok(()) => self.next += 1,
                Err(SubmitError::Lost) => return,
                Err(full) => panic!("{full}"),
            }
        }
    }
}

impl Handler for Sweep {
    fn begin(&mut self, queue: &mut Submitter<'_>) {
        self.submit(queue);
    }

    fn data(&mut self, _: Token, offset: u32, bytes: &[u8]) {
        let expected = pattern(77, BLOCK);
        assert!(expected[offset as usize..offset as usize + bytes.len()] == *bytes);
    }

    fn complete(&mut self, queue: &mut Submitter<'_>, done: CompletedCommand) {
        self.succeeded += u64::from(done.is_success());
        self.submit(queue);
    }
}

#[test]
fn handler_keeps_a_full_queue_busy_until_everything_is_done() {
    let config = HostConfig { flow_control: FlowControl::Disabled, ..config() };
    TargetFixture::start().with_host(|address, _| async move {
        retry_on_disconnect(async || {
            let host = Association::connect(address, &subsystem(), &config).await?;
            for payload in [Some(payload(&pattern(77, BLOCK))), None] {
                let (result, sweep) = host.queues[0].run(Sweep { next: 0, succeeded: 0, payload }).await;
                result?;
                assert_eq!(sweep.succeeded, 4096);
            }
            Ok(())
        })
        .await;
    });
}

#[test]
fn queues_of_one_controller_work_on_several_cores() {
    let fixture = TargetFixture::start();
    let address = fixture.address;
    let cores = Cores::start(&CoresConfig::unpinned(2)).expect("start cores");
    let handle = cores.handle();
    let host = move || async move {
        retry_on_disconnect(async || {
            let config = HostConfig { io_queues: 2, ..config() };
            let controller = Controller::connect(address, &subsystem(), &config).await?;
            let mut others = Vec::new();
            for core in handle.ids() {
                let connector = controller.connector();
                let qid = Qid(core.0 + 1);
                others.push(handle.run_on(core, move || async move {
                    let queue = IoQueue::connect(&connector, qid).await?;
                    let lba = u64::from(qid.0) * 100;
                    let data = pattern(u32::from(qid.0), BLOCK);
                    queue.write(NSID, Lba(lba), 1, payload(&data), Fua::No).await?;
                    assert!(read(&queue, lba, 1).await? == data);
                    Ok::<_, HostError>(())
                }));
            }
            for other in others {
                other.await.expect("join task")?;
            }
            Ok(())
        })
        .await;
    };
    cores.handle().run_on(CoreId(0), host).wait().expect("run on core");
    cores.stop(TIMEOUT).expect("stop cores without leaks");
    fixture.with_host(|_, _| async {});
}

#[test]
fn session_preserves_data_across_disconnects() {
    let fixture = TargetFixture::start();
    let proxy = crate::proxy::Proxy::start(fixture.address);
    let address = proxy.address();
    let faults = proxy.fault_injector();
    fixture.with_host(move |_, _| async move {
        let reconnect = ReconnectPolicy { initial_backoff: Duration::from_millis(5), ..Default::default() };
        let config = HostConfig { io_queues: 2, reconnect, ..config() };
        let open = async || Session::open(&[address], subsystem(), NSID, config.clone(), TIMEOUT).await;
        let session = retry_on_disconnect(open).await;
        let session = std::rc::Rc::new(session);
        let mut tasks = Vec::new();
        for task in 0..4_u32 {
            let session = std::rc::Rc::clone(&session);
            tasks.push(spawn_join(async move {
                for round in 0..50_u32 {
                    let lba = Lba(u64::from(task * 1000 + round * 8));
                    let data = pattern(task << 16 | round, 8 * BLOCK);
                    session.write(lba, payload(&data), Fua::No).await.expect("write with retries");
                    let read_back = session.read(lba, 8 * BLOCK as u32).await.expect("read with retries");
                    assert!(read_back[..] == data[..], "task {task}, round {round}");
                }
            }));
        }
        let done = std::rc::Rc::new(std::cell::Cell::new(false));
        let fault_task = spawn_join({
            let done = std::rc::Rc::clone(&done);
            async move {
                let mut interval = Duration::from_millis(40);
                // Disconnect before sleeping, so that it happens at least once.
                while !done.get() {
                    faults.disconnect_all();
                    ashlar_reactor::sleep(interval).await;
                    // On a slow machine, a fixed interval could interrupt every reconnect.
                    interval += interval / 16;
                }
            }
        });
        for task in tasks {
            task.await.expect("join task");
        }
        done.set(true);
        fault_task.await.expect("join task");
        for task in 0..4_u32 {
            for round in 0..50_u32 {
                let lba = Lba(u64::from(task * 1000 + round * 8));
                let read_back = session.read(lba, 8 * BLOCK as u32).await.expect("read");
                assert!(read_back[..] == pattern(task << 16 | round, 8 * BLOCK)[..]);
            }
        }
        assert!(session.reconnects() > 0, "expected at least one reconnect");
        let session = std::rc::Rc::into_inner(session).expect("session has no other references");
        session.flush().await.expect("run command");
        drop(session.close().await);
    });
    drop(proxy);
}

#[test]
fn abort_finds_a_command_by_its_identifier() {
    TargetFixture::start().with_host(|address, _| async move {
        retry_on_disconnect(async || {
            let host = Association::connect(address, &subsystem(), &config()).await?;
            let flush = ashlar_nvme::nvm::flush(CommandId(0), NSID);
            let pending = host.queues[0].submit(flush, Data::None).await?;
            let aborted = host.controller.abort(Qid(1), pending.command_id()).await?;
            // Abort races with completion. Either result is valid as long as the command's status agrees.
            match (aborted, pending.await) {
                (Aborted::Yes, Err(error)) if error.status() == Some(Status::ABORT_REQUESTED) => Ok(()),
                (Aborted::No, Ok(_)) => Ok(()),
                (_, Err(error)) => Err(error),
                (Aborted::Yes, Ok(_)) => panic!("an aborted command succeeded"),
            }
        })
        .await;
    });
}

#[test]
fn host_authenticates_and_verifies_the_controller() {
    TargetFixture::start().with_host(|address, target| async move {
        let new_keys = || DhchapKeys {
            host: DhchapKey::generate().expect("generate key"),
            controller: Some(DhchapKey::generate().expect("generate key")),
        };
        let old = new_keys();
        let new = new_keys();
        let wrong = new_keys();
        let connect = async |keys: Option<&DhchapKeys>| {
            let config = HostConfig { dhchap: keys.cloned(), io_queues: 2, ..config() };
            Association::connect(address, &subsystem(), &config).await
        };
        let accept = async |dhchap: Vec<DhchapKeys>| {
            let hosts = [(config().host_nqn, Arc::new(HostKeys { dhchap, ..HostKeys::default() }))].into();
            let policy = SecurityPolicy { hosts, ..SecurityPolicy::default() };
            target.set_security(&subsystem(), policy).await.expect("set policy");
        };
        assert!(matches!(connect(Some(&old)).await, Err(HostError::ControllerNotAuthenticated)));

        accept(vec![old.clone()]).await;
        assert!(matches!(connect(None).await, Err(HostError::AuthenticationRequired)));
        let refused = connect(Some(&wrong)).await;
        assert!(matches!(refused, Err(HostError::Authentication(HostFailure::Refused(_)))), "{refused:?}");
        let rejected = connect(Some(&DhchapKeys { host: old.host.clone(), ..wrong })).await;
        assert!(matches!(rejected, Err(HostError::Authentication(HostFailure::Rejected(_)))), "{rejected:?}");

        retry_on_disconnect(async || {
            accept(vec![new.clone(), old.clone()]).await;
            let association = connect(Some(&old)).await?;
            association.reauthenticate(&new).await?;
            accept(vec![new.clone()]).await;
            for queue in &association.queues {
                let data = pattern(queue.qid().0.into(), BLOCK);
                queue.write(NSID, Lba(0), 1, payload(&data), Fua::No).await?;
                assert_eq!(read(queue, 0, 1).await?, data);
            }
            Ok(())
        })
        .await;
    });
}
