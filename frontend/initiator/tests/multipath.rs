//! Multipath tests with two targets that export the same backend, one of which is optimized at a time.

use std::cell::Cell;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_initiator::{Fua, HostConfig, HostError, MissingNamespace, Payload, ReconnectPolicy, Session};
use ashlar_nvme::ids::Nguid;
use ashlar_nvme::{HostId, Lba, Nqn, Nsid, Status};
use ashlar_reactor::{CoreId, Cores, CoresConfig, CoresHandle, sleep, spawn_join, timeout};
use ashlar_target::Target;
use ashlar_target::inventory::{AnaState, HostAccess, LbaSize, Portal};
use ashlar_target::target::{NewNamespace, NewSubsystem};
use ashlar_test_backends::Memory;
use uuid::Uuid;

const NSID: Nsid = Nsid(1);
const BLOCK: usize = 4096;
/// Upper bound that only a hang exceeds.
const TIMEOUT: Duration = Duration::from_secs(60);

fn subsystem() -> Nqn {
    Nqn::parse("nqn.2014-08.org.example:paths").expect("parse NQN")
}

fn config() -> HostConfig {
    let host_nqn = Nqn::parse("nqn.2014-08.org.example:host").expect("parse NQN");
    let reconnect = ReconnectPolicy { initial_backoff: Duration::from_millis(5), ..Default::default() };
    HostConfig { reconnect, ..HostConfig::new(host_nqn, HostId([7; 16])) }
}

/// One of the targets.
#[derive(Clone)]
struct TargetFixture {
    target: Target<Memory>,
    address: SocketAddr,
    backend: Memory,
}

impl TargetFixture {
    /// Starts target `number` with a namespace whose identifiers are derived from `id`.
    async fn start(cores: CoresHandle, number: u16, id: u8, backend: Memory, ana_state: AnaState) -> Self {
        let target = Target::start(cores).await.expect("start target");
        target.set_controller_ids(&(number * 1000..number * 1000 + 1000));
        let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let portal = Portal {
            listen,
            advertise: None,
            port_id: number,
            discovery_only: false,
            tls: Default::default(),
        };
        let address = target.add_portal(portal).await.expect("add portal");
        let fixture = Self { target, address, backend };
        fixture.serve(id, ana_state).await;
        fixture
    }

    /// Exports a namespace whose identifiers are derived from `id`.
    async fn serve(&self, id: u8, ana_state: AnaState) {
        let serial = "1".to_owned();
        let model = "Ashlar".to_owned();
        let hosts = HostAccess::any_read_write();
        let new = NewSubsystem {
            nqn: subsystem(),
            serial,
            model,
            project: String::new(),
            hosts,
            security: Arc::default(),
        };
        self.target.add_subsystem(new).await.expect("add subsystem");
        let namespace = NewNamespace {
            nsid: NSID,
            uuid: Uuid::from_u128(u128::from(id)),
            nguid: Nguid([id; 16]),
            lba: LbaSize::B4096,
            blocks: None,
            ana_state,
        };
        self.target
            .add_namespace(&subsystem(), namespace, self.backend.clone())
            .await
            .expect("add namespace");
    }

    async fn set_ana_state(&self, state: AnaState) {
        self.target.set_ana_state(&subsystem(), NSID, state).await.expect("set ANA state");
    }
}

/// Runs `host` on its own core against two targets. The first is optimized and exports namespace identity 1; the second
/// is inaccessible and exports identity `second`.
fn with_two_targets<F, Fut>(second: u8, host: F)
where
    F: FnOnce([TargetFixture; 2]) -> Fut + Send + 'static,
    Fut: Future<Output = ()> + 'static,
{
    let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
    let handle = cores.handle();
    let serve = move || async move {
        let backend = Memory::new(64 << 20);
        let first = TargetFixture::start(handle.clone(), 1, 1, backend.clone(), AnaState::Optimized).await;
        [first, TargetFixture::start(handle, 2, second, backend, AnaState::Inaccessible).await]
    };
    let targets = cores.handle().run_on(CoreId(0), serve).wait().expect("run on core");
    let hosts = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
    let host_targets = targets.clone();
    let with_timeout = move || async move { timeout(TIMEOUT, host(host_targets)).await };
    hosts
        .handle()
        .run_on(CoreId(0), with_timeout)
        .wait()
        .expect("run on core")
        .expect("host finishes before the timeout");
    hosts.stop(TIMEOUT).expect("stop host cores without leaks");
    let stop = move || async move {
        for fixture in targets {
            fixture.target.stop().await.expect("stop target");
        }
    };
    cores.handle().run_on(CoreId(0), stop).wait().expect("run on core");
    cores.stop(TIMEOUT).expect("stop target cores without leaks");
}

async fn open(addresses: &[SocketAddr], config: &HostConfig, limit: Duration) -> Session {
    loop {
        match Session::open(addresses, subsystem(), NSID, config.clone(), limit).await {
            Ok(session) => return session,
            // A target disconnects its hosts after a CPU stall (PROTOCOL R9).
            Err(error) if error.is_lost() => {}
            Err(error) => panic!("{error}"),
        }
    }
}

fn pattern(seed: u32) -> Vec<u8> {
    let word = |i: u32| (i ^ seed.rotate_left(16)).wrapping_mul(2_654_435_761).rotate_left(11);
    (0..BLOCK as u32 / 4).flat_map(|i| word(i).to_le_bytes()).collect()
}

/// Writes continuously from several tasks before, during and after `fault`, then verifies that every block holds its
/// last acknowledged write.
async fn write_during(session: Rc<Session>, fault: impl Future<Output = ()>) {
    const TASKS: u32 = 8;
    const BLOCKS: u32 = 16;
    let fault_done = Rc::new(Cell::new(false));
    let written = Rc::new(Cell::new(0));
    let write = |task: u32| {
        let session = Rc::clone(&session);
        let fault_done = Rc::clone(&fault_done);
        let written = Rc::clone(&written);
        spawn_join(async move {
            let mut round = 0;
            let mut remaining = 2 * BLOCKS;
            while remaining > 0 {
                if fault_done.get() {
                    remaining -= 1;
                }
                let lba = Lba(u64::from(task * BLOCKS + round % BLOCKS));
                let data = Payload::copy_of(&pattern(task << 24 | round));
                session.write(lba, data, Fua::No).await.expect("write with retries");
                written.set(written.get() + 1);
                round += 1;
            }
            round
        })
    };
    let tasks: Vec<_> = (0..TASKS).map(write).collect();
    wait_until("writes have started", || written.get() > 2 * TASKS).await;
    fault.await;
    fault_done.set(true);
    for (number, task) in tasks.into_iter().enumerate() {
        let number = number as u32;
        let rounds = task.await.expect("join task");
        for round in rounds - BLOCKS..rounds {
            let lba = Lba(u64::from(number * BLOCKS + round % BLOCKS));
            let read_back = session.read(lba, BLOCK as u32).await.expect("read with retries");
            assert!(read_back[..] == pattern(number << 24 | round), "task {number}, round {round}");
        }
    }
}

async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let waiting = async {
        while !condition() {
            sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(TIMEOUT, waiting).await.unwrap_or_else(|_| panic!("timed out waiting until {description}"));
}

#[test]
fn writes_follow_the_optimized_path() {
    with_two_targets(1, |[first, second]| async move {
        let session = Rc::new(open(&[first.address, second.address], &config(), TIMEOUT).await);
        wait_until("both paths are connected", || {
            session.paths().iter().all(|(_, ana_state)| ana_state.is_some())
        })
        .await;
        write_during(Rc::clone(&session), async {
            for switch in 1..=6 {
                let (from, to) = if switch % 2 == 1 { (&first, &second) } else { (&second, &first) };
                from.set_ana_state(AnaState::Transition).await;
                from.set_ana_state(AnaState::Inaccessible).await;
                to.set_ana_state(AnaState::Optimized).await;
                wait_until("I/O has switched paths", || session.path_changes() >= switch).await;
            }
        })
        .await;
        let session = Rc::into_inner(session).expect("session has no other references");
        drop(session.close().await);
    });
}

#[test]
fn target_failure_during_writes_loses_no_data() {
    with_two_targets(1, |[first, second]| async move {
        let session = Rc::new(open(&[second.address, first.address], &config(), TIMEOUT).await);
        write_during(Rc::clone(&session), async {
            first.target.stop().await.expect("stop target");
            second.set_ana_state(AnaState::Optimized).await;
            wait_until("I/O has switched paths", || session.path_changes() >= 1).await;
        })
        .await;
        drop(session);
    });
}

#[test]
fn unresponsive_path_fails_over() {
    with_two_targets(1, |[first, second]| async move {
        let proxy = crate::proxy::Proxy::start(first.address);
        // Disable the I/O timeout so that only Keep Alive can detect the failure.
        let config =
            HostConfig { keep_alive: Duration::from_secs(1), io_timeout: Duration::ZERO, ..config() };
        let session = Rc::new(open(&[proxy.address(), second.address], &config, TIMEOUT).await);
        write_during(Rc::clone(&session), async {
            proxy.fault_injector().blackhole();
            first.set_ana_state(AnaState::Inaccessible).await;
            second.set_ana_state(AnaState::Optimized).await;
            wait_until("I/O has switched paths", || session.path_changes() >= 1).await;
        })
        .await;
    });
}

#[test]
fn command_waits_for_path_until_deadline() {
    with_two_targets(1, |[first, second]| async move {
        let addresses = [first.address, second.address];
        let session = Rc::new(open(&addresses, &config(), TIMEOUT).await);
        let short_timeout = open(&addresses, &config(), Duration::from_millis(300)).await;
        first.set_ana_state(AnaState::Inaccessible).await;
        let write = |session: Rc<Session>| async move {
            session.write(Lba(0), Payload::copy_of(&pattern(1)), Fua::No).await
        };
        let waiting = spawn_join(write(Rc::clone(&session)));
        match write(Rc::new(short_timeout)).await.expect_err("write without a path should time out") {
            error @ HostError::NoPath { .. } => {
                let text = error.to_string();
                assert!(addresses.iter().all(|address| text.contains(&address.to_string())), "{text}");
            }
            error => assert!(error.is_lost() || error.status() == Some(Status::ANA_INACCESSIBLE), "{error}"),
        }
        second.set_ana_state(AnaState::Optimized).await;
        waiting.await.expect("join task").expect("write once a path is usable");
    });
}

#[test]
fn session_waits_for_missing_namespace() {
    with_two_targets(1, |[first, second]| async move {
        let remove_subsystems = async || {
            for fixture in [&first, &second] {
                fixture.target.remove_subsystem(&subsystem()).await.expect("remove subsystem");
            }
        };
        let addresses = [first.address, second.address];
        let session = Rc::new(open(&addresses, &config(), TIMEOUT).await);
        remove_subsystems().await;
        let write =
            async |session: &Session| session.write(Lba(0), Payload::copy_of(&pattern(1)), Fua::No).await;
        // Simulates a restart of all nodes.
        let mut writing = spawn_join({
            let session = Rc::clone(&session);
            async move { write(&session).await }
        });
        let result = Session::open(&addresses, subsystem(), NSID, config(), TIMEOUT).await;
        result.expect_err("open should fail by default if the namespace is missing");
        let reconnect = ReconnectPolicy { missing_namespace: MissingNamespace::Wait, ..config().reconnect };
        let new = HostConfig { reconnect, ..config() };
        let mut opening =
            spawn_join(async move { Session::open(&addresses, subsystem(), NSID, new, TIMEOUT).await });
        // Long enough for many attempts.
        assert!(timeout(Duration::from_millis(200), &mut writing).await.is_err(), "should still be waiting");
        assert!(timeout(Duration::from_millis(1), &mut opening).await.is_err(), "should still be waiting");
        second.serve(1, AnaState::Optimized).await;
        writing.await.expect("join task").expect("write once a path is usable");
        let opened = opening.await.expect("join task").expect("open session");
        write(&opened).await.expect("write");
    });
}

#[test]
fn path_to_different_namespace_is_not_used() {
    with_two_targets(2, |[first, second]| async move {
        second.set_ana_state(AnaState::Optimized).await;
        let session = open(&[first.address, second.address], &config(), TIMEOUT).await;
        let nguid = session.namespace().identify.nguid;
        let (right, wrong) = if nguid == [1; 16] { (first, second) } else { (second, first) };
        right.set_ana_state(AnaState::Inaccessible).await;
        wrong.set_ana_state(AnaState::Optimized).await;
        let session = Rc::new(session);
        let mut writing = spawn_join({
            let session = Rc::clone(&session);
            async move { session.write(Lba(0), Payload::copy_of(&pattern(1)), Fua::No).await }
        });
        // Long enough for many attempts to connect there.
        assert!(
            timeout(Duration::from_millis(200), &mut writing).await.is_err(),
            "write was sent to a different namespace"
        );
        right.set_ana_state(AnaState::Optimized).await;
        writing.await.expect("join task").expect("write");
    });
}
