//! Test fixture: data cores with one open namespace, and an in-memory data port.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use ashlar_backend::{Backend, BackendInfo, CancelToken, ReadData, WriteData};
use ashlar_nvme::command::Sqe;
use ashlar_nvme::ids::Nguid;
use ashlar_nvme::nvm::{DsmAttributes, DsmCommand, DsmRange, RwCommand, RwControl};
use ashlar_nvme::opcode::NvmOpcode;
use ashlar_nvme::reservation::Issuer;
use ashlar_nvme::sgl::DataPointer;
use ashlar_nvme::{CommandId, Lba, Nsid, Status, Wire};
use ashlar_reactor::{BufferCounts, CoreId, Cores, CoresConfig, IoBuf, core_local, yield_now};
use ashlar_target::WriteCache;
use ashlar_target::backend::{OpenBackend, ReservationStore};
use ashlar_target::inventory::{AnaState, LbaSize, Namespace};
use ashlar_target::io::{
    DataPort, FusedRequest, FusedStatus, NamespaceCore, SharedNamespace, Ticket, Transfer, check,
    check_fused, execute, execute_fused,
};
use ashlar_test_backends::Memory;

/// Generous timeout for stopping the cores.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) const NSID: Nsid = Nsid(3);

#[derive(Default)]
struct OpenNamespace(RefCell<Option<NamespaceCore<Memory>>>);

/// A fake data port that supplies `data` and records delivered bytes.
pub(crate) struct FakePort {
    data: Vec<u8>,
    received: RefCell<Vec<u8>>,
    fetched: Cell<usize>,
    /// Transfers at or beyond this offset fail.
    fails_at: Option<u32>,
    pub(crate) cancel: CancelToken,
}

impl FakePort {
    pub(crate) fn new(data: Vec<u8>) -> Self {
        Self {
            data,
            received: RefCell::default(),
            fetched: Cell::new(0),
            fails_at: None,
            cancel: CancelToken::default(),
        }
    }

    pub(crate) fn failing_at(data: Vec<u8>, offset: u32) -> Self {
        Self { fails_at: Some(offset), ..Self::new(data) }
    }

    pub(crate) fn received(self) -> Vec<u8> {
        self.received.into_inner()
    }

    fn check(&self, offset: u32) -> Result<(), Status> {
        if self.fails_at.is_some_and(|fails| offset >= fails) {
            return Err(Status::TRANSIENT_TRANSPORT_ERROR);
        }
        Ok(())
    }
}

impl DataPort for FakePort {
    type Lent = &'static [u8];

    fn issuer(&self) -> &Issuer {
        static HOST: std::sync::LazyLock<Issuer> = std::sync::LazyLock::new(|| {
            Issuer::new(
                ashlar_nvme::HostId([7; 16]),
                &ashlar_nvme::Nqn::parse("nqn.2014-08.org.example:host").expect("parse NQN"),
            )
        });
        &HOST
    }

    fn sender(&self) -> ashlar_backend::Sender {
        ashlar_backend::Sender { host: 7, controller: 1, failures_received: 0 }
    }

    fn ticket(&self) -> Ticket {
        Ticket::default()
    }

    fn cancel_token(&self) -> &CancelToken {
        &self.cancel
    }

    async fn fetch(&self, offset: u32, len: u32) -> Result<WriteData<Self::Lent>, Status> {
        self.check(offset)?;
        yield_now().await;
        let offset = offset as usize;
        let len = len as usize;
        assert_eq!(offset, self.fetched.get(), "slices must be contiguous");
        assert!(len > 0 && len <= 128 * 1024, "invalid slice length {len}");
        self.fetched.set(offset + len);
        let mut buffer = IoBuf::heap(len);
        buffer.copy_from_slice(&self.data[offset..offset + len]);
        Ok(WriteData::Buffer(buffer))
    }

    async fn deliver(&self, offset: u32, len: u32, data: ReadData) -> Result<(), Status> {
        self.check(offset)?;
        let mut received = self.received.borrow_mut();
        assert_eq!(offset as usize, received.len(), "slices must be contiguous");
        assert!(len > 0 && len <= 128 * 1024, "invalid slice length {len}");
        match data {
            ReadData::Buffer(buffer) => {
                assert_eq!(buffer.len(), len as usize);
                received.extend_from_slice(&buffer);
            }
            ReadData::Zeroes => received.resize((offset + len) as usize, 0),
        }
        Ok(())
    }
}

/// Checks and executes a command on the current core.
pub(crate) async fn perform<B: Backend + ReservationStore>(
    namespace: &NamespaceCore<B>,
    sqe: &Sqe,
    data: Vec<u8>,
    cache: WriteCache,
) -> (Status, Vec<u8>) {
    let request = match namespace.with_namespace(|description| check(sqe, description, sqe.dptr.length.get()))
    {
        Ok(request) => request,
        Err(status) => return (status, Vec::new()),
    };
    let to_host = match request.transfer() {
        Transfer::FromHost(bytes) => {
            assert_eq!(bytes as usize, data.len());
            0
        }
        Transfer::ToHost(bytes) => bytes as usize,
        Transfer::None => 0,
    };
    let port = FakePort::new(data);
    let status = execute(namespace, &request, &port, cache).await;
    let received = port.received();
    if status.is_success() {
        assert_eq!(received.len(), to_host);
    }
    (status, received)
}

/// Checks and executes a pair on the current core.
pub(crate) async fn perform_fused<B: Backend>(
    namespace: &NamespaceCore<B>,
    request: &FusedRequest,
    expected: Vec<u8>,
    new: Vec<u8>,
) -> FusedStatus {
    let compare = FakePort::new(expected);
    let write = FakePort::new(new);
    execute_fused(namespace, request, &compare, &write, WriteCache::Enabled).await
}

/// Builds and validates a fused Compare and Write of the same blocks.
pub(crate) fn pair<B: Backend>(
    namespace: &NamespaceCore<B>,
    slba: u64,
    nlb: u32,
) -> Result<FusedRequest, FusedStatus> {
    namespace.with_namespace(|description| {
        let bytes = nlb << description.lba.shift();
        let compare = ranged(NvmOpcode::Compare, slba, nlb, bytes);
        let write = ranged(NvmOpcode::Write, slba, nlb, bytes);
        check_fused(&compare, bytes, &write, bytes, description)
    })
}

pub(crate) fn ranged(opcode: NvmOpcode, slba: u64, nlb: u32, bytes: u32) -> Sqe {
    with_control(opcode, slba, nlb, bytes, RwControl(0))
}

pub(crate) fn with_control(opcode: NvmOpcode, slba: u64, nlb: u32, bytes: u32, control: RwControl) -> Sqe {
    let data = if bytes == 0 { DataPointer::None } else { DataPointer::Transport { len: bytes } };
    RwCommand { slba: Lba(slba), nlb, control }.to_sqe(opcode, CommandId(1), NSID, data)
}

/// Builds a Dataset Management command with Deallocate, and its range list from (LBA, block count) pairs.
pub(crate) fn discard(ranges: &[(u64, u32)]) -> (Sqe, Vec<u8>) {
    let list: Vec<u8> =
        ranges.iter().flat_map(|&(slba, nlb)| DsmRange::new(Lba(slba), nlb).bytes().to_vec()).collect();
    let command =
        DsmCommand { nr: ranges.len() as u16, attributes: DsmAttributes(0).with_ad(true).with_idw(true) };
    (command.to_sqe(CommandId(1), NSID, DataPointer::Transport { len: list.len() as u32 }), list)
}

pub(crate) struct Fixture {
    cores: Option<Cores>,
    pub(crate) info: BackendInfo,
    shared: Arc<SharedNamespace<Memory>>,
    lba: LbaSize,
}

impl Fixture {
    pub(crate) fn start(cores: u16, backend: Memory, lba: LbaSize) -> Self {
        let mut config = CoresConfig::unpinned(usize::from(cores));
        config.buffers = BufferCounts { blocks: 64, capsules: 8, slices: 4 };
        config.spin = Duration::ZERO;
        let running = Cores::start(&config).expect("start cores");
        let info = backend.info();
        assert!(lba.bytes() >= info.access_bytes, "backend must support the block size");
        let shared = SharedNamespace::new(backend, usize::from(cores));
        let fixture = Self { cores: Some(running), info, shared, lba };
        let description = Arc::new(fixture.describe(info.bytes >> lba.shift()));
        fixture.open(&description);
        fixture
    }

    fn open(&self, description: &Arc<Namespace>) {
        for core in 0..self.count() {
            let shared = Arc::clone(&self.shared);
            let description = Arc::clone(description);
            self.on_core(core, move || async move {
                let namespace = shared.open(CoreId(core), description).await.expect("open backend");
                core_local::<OpenNamespace>().0.replace(Some(namespace));
            });
        }
    }

    fn close(&self) {
        for core in 0..self.count() {
            self.on_core(core, || async { drop(core_local::<OpenNamespace>().0.take()) });
        }
    }

    fn count(&self) -> u16 {
        self.cores.as_ref().expect("cores are running").handle().count() as u16
    }

    pub(crate) fn describe(&self, blocks: u64) -> Namespace {
        Namespace {
            name: None,
            nsid: NSID,
            uuid: uuid::Uuid::from_u128(7),
            nguid: Nguid([1; 16]),
            lba: self.lba,
            blocks,
            backend: self.info,
            ana_group: 1,
            supports_reservations: false,
            ana_state: AnaState::Optimized,
        }
    }

    fn on_core<T: Send + 'static, Fut: Future<Output = T> + 'static>(
        &self,
        core: u16,
        function: impl FnOnce() -> Fut + Send + 'static,
    ) -> T {
        self.start_on(core, function).wait().expect("run task on core")
    }

    fn start_on<T: Send + 'static, Fut: Future<Output = T> + 'static>(
        &self,
        core: u16,
        function: impl FnOnce() -> Fut + Send + 'static,
    ) -> ashlar_reactor::Reply<T> {
        self.cores.as_ref().expect("cores are running").handle().run_on(CoreId(core), function)
    }

    /// Starts `function` on a core with that core's namespace handle.
    pub(crate) fn spawn<T: Send + 'static, Fut: Future<Output = T> + 'static>(
        &self,
        core: u16,
        function: impl FnOnce(NamespaceCore<Memory>) -> Fut + Send + 'static,
    ) -> ashlar_reactor::Reply<T> {
        self.start_on(core, move || {
            let namespace = core_local::<OpenNamespace>().0.borrow().clone().expect("namespace is open");
            function(namespace)
        })
    }

    pub(crate) fn run<T: Send + 'static, Fut: Future<Output = T> + 'static>(
        &self,
        core: u16,
        function: impl FnOnce(NamespaceCore<Memory>) -> Fut + Send + 'static,
    ) -> T {
        self.spawn(core, function).wait().expect("run task on core")
    }

    pub(crate) fn command(&self, core: u16, sqe: Sqe, data: Vec<u8>) -> (Status, Vec<u8>) {
        self.run(
            core,
            move |namespace| async move { perform(&namespace, &sqe, data, WriteCache::Enabled).await },
        )
    }

    pub(crate) fn status(&self, core: u16, sqe: Sqe, data: Vec<u8>) -> Status {
        self.command(core, sqe, data).0
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        self.close();
        if let Some(cores) = self.cores.take() {
            cores.stop(STOP_TIMEOUT).expect("stop cores without leaks");
        }
    }
}
