//! Management work cannot delay the Raft thread or fill its queue (CONTROL C78).

use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Waker};
use std::thread;

use ashlar_control::cluster::ClusterCommand;
use ashlar_control::raft::storage::{LogWrite, StorageContents};
use ashlar_control::raft::{Storage, StorageFailure};
use ashlar_control::state::{Changes, Row};
use ashlar_control::{Command, Entry};
use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;

use crate::leader::LEADER_WAIT_MAX;
use crate::{ControlPlane, DynStorage, Settings};

/// More requests than the driver's queue holds.
const FLOOD: usize = 10_000;

/// Stores only what the first start reads.
#[derive(Default)]
struct FakeStorage(StorageContents);

impl Storage for FakeStorage {
    fn load(&mut self) -> Result<StorageContents, StorageFailure> {
        Ok(self.0.clone())
    }

    fn write_log(&mut self, write: &LogWrite) -> Result<(), StorageFailure> {
        self.0.header = Some(write.header.clone());
        Ok(())
    }

    fn write_state(&mut self, _: &Changes) -> Result<(), StorageFailure> {
        Ok(())
    }

    fn sync_state(&mut self) -> Result<(), StorageFailure> {
        Ok(())
    }

    fn replace_state(&mut self, rows: &[Row]) -> Result<(), StorageFailure> {
        self.0.rows = rows.to_vec();
        Ok(())
    }
}

fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("build runtime")
}

/// Returns the leader of a new cluster of one. The current runtime becomes its failover runtime.
async fn start_leader(directory: &Path) -> Arc<ControlPlane> {
    let plane = ControlPlane::start(Settings {
        directory: directory.join("control"),
        address: "127.0.0.1:1".to_owned(),
        fallback_addresses: Vec::new(),
        seeds: Vec::new(),
        name: "a".to_owned(),
        node: None,
        rebuild_after: None,
        open: |_| Ok(Box::new(FakeStorage::default()) as DynStorage),
    });
    let plane = plane.await;
    plane.bootstrap().await.expect("create cluster");
    let raft = plane.member().expect("member runs");
    while raft.leader(Instant::now() + LEADER_WAIT_MAX).await.expect("member runs").is_none() {}
    plane
}

/// Polls `call` once in the context of `runtime`, and returns it.
fn begin<F: Future>(runtime: &Runtime, call: F) -> Pin<Box<F>> {
    let _context = runtime.enter();
    let mut call = Box::pin(call);
    let poll = call.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    assert!(poll.is_pending(), "the request was refused");
    call
}

#[test]
fn queries_run_on_the_thread_of_the_caller() {
    let directory = tempfile::tempdir().expect("create directory");
    runtime().block_on(async {
        let plane = start_leader(directory.path()).await;
        let caller = thread::current().id();
        assert_eq!(plane.read(|_| thread::current().id()).await.expect("read state"), caller);
        assert_eq!(plane.read_local(|_| thread::current().id()).await.expect("read state"), caller);
    });
}

#[test]
fn failover_proposal_overtakes_a_flood_of_management_requests() {
    let directory = tempfile::tempdir().expect("create directory");
    let failover = runtime();
    let management = runtime();
    let plane = failover.block_on(start_leader(directory.path()));
    let raft = plane.member().expect("member runs");
    let level = failover.block_on(plane.read(|state| state.feature_level)).expect("read state");
    let command = Command::Cluster(ClusterCommand::SetFeatureLevel { level });
    let entry = Entry { now_ms: 0, request: None, command };
    let last_index = || failover.block_on(raft.read_local(|member| member.last_index())).expect("read log");
    let before = last_index();

    let (resume, paused) = mpsc::channel::<()>();
    let _pause = begin(&failover, raft.read_local(move |_| paused.recv()));
    let _reads = Vec::from_iter((0..FLOOD).map(|_| begin(&management, raft.read_local(|_| ()))));
    let _proposals = Vec::from_iter((0..FLOOD).map(|_| begin(&management, raft.propose(entry.clone()))));
    let urgent = begin(&failover, raft.propose(entry.clone()));
    drop(resume);

    // The management requests are never polled again, as if their thread had stopped.
    assert!(failover.block_on(urgent).is_ok());
    let appended = last_index() - before;
    assert!(appended < 100, "{appended} entries were appended");
}
