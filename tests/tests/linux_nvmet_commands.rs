//! Runs every initiator command against Linux nvmet with each combination of connection options. Testing only against
//! Ashlar's target would hide a misreading of the specification shared by both sides.

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use ashlar_initiator::{
    Association, Controller, Deac, FlowControl, Fua, HostConfig, HostError, IoQueue, Payload, Session,
    discover,
};
use ashlar_nvme::admin::GetLogPageCommand;
use ashlar_nvme::feature::{FeatureId, Select};
use ashlar_nvme::identify::controller::oncs;
use ashlar_nvme::log::{LogId, SmartLog};
use ashlar_nvme::nvm::DsmRange;
use ashlar_nvme::pdu::DigestUse;
use ashlar_nvme::wire::Wire;
use ashlar_nvme::{HostId, Lba, Nqn, Nsid, Status};
use ashlar_reactor::{CoreId, Cores, CoresConfig, IoBuf, spawn_join};
use ashlar_tests::guest::Kernel;
use ashlar_tests::nvmet::KernelTarget;

const NSID: Nsid = Nsid(1);
const BLOCK: usize = 4096;
/// The first namespace has 64 MiB.
const BLOCKS: u64 = 64 * 1024 * 1024 / BLOCK as u64;

/// Connection options for one run. The in-capsule data size always follows the controller, because nvmet never sends an
/// R2T for a write that would fit in the capsule.
#[derive(Debug, Clone, Copy)]
struct HostOptions {
    header_digest: DigestUse,
    data_digest: DigestUse,
    flow_control: FlowControl,
    io_queues: u16,
    queue_entries: u16,
}

const HOST_OPTIONS: [HostOptions; 4] = [
    HostOptions {
        header_digest: DigestUse::Off,
        data_digest: DigestUse::Off,
        flow_control: FlowControl::Enabled,
        io_queues: 1,
        queue_entries: 128,
    },
    HostOptions {
        header_digest: DigestUse::On,
        data_digest: DigestUse::On,
        flow_control: FlowControl::Disabled,
        io_queues: 3,
        queue_entries: 32,
    },
    // A queue that is nearly always full.
    HostOptions {
        header_digest: DigestUse::On,
        data_digest: DigestUse::Off,
        flow_control: FlowControl::Disabled,
        io_queues: 2,
        queue_entries: 4,
    },
    HostOptions {
        header_digest: DigestUse::Off,
        data_digest: DigestUse::On,
        flow_control: FlowControl::Enabled,
        io_queues: 2,
        queue_entries: 1024,
    },
];

fn config(options: HostOptions) -> Result<HostConfig, Box<dyn Error>> {
    let host_nqn = Nqn::parse("nqn.2014-08.org.nvmexpress:uuid:6a1c0c4e-5a9e-4b7e-9d1a-0f0e0d0c0b0a")?;
    Ok(HostConfig {
        header_digest: options.header_digest,
        data_digest: options.data_digest,
        flow_control: options.flow_control,
        io_queues: options.io_queues,
        queue_entries: options.queue_entries,
        // The emulated guest can be slow, and this test does not rely on failure detection.
        io_timeout: Duration::from_mins(2),
        ..HostConfig::new(host_nqn, HostId([0x5a; 16]))
    })
}

/// Returns data that varies with the seed and offset.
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

/// Writes various sizes and reads them back, on a different queue where possible.
async fn check_transfer_sizes(queues: &[IoQueue], seed: u32) -> Result<(), HostError> {
    let mut lba = 4096;
    for (i, blocks) in [1, 2, 3, 4, 5, 16, 31, 32, 33, 128, 256].into_iter().enumerate() {
        let data = pattern(seed ^ blocks, blocks as usize * BLOCK);
        let fua = if i % 2 == 0 { Fua::Yes } else { Fua::No };
        queues[i % queues.len()].write(NSID, Lba(lba), blocks, payload(&data), fua).await?;
        let back = read(&queues[(i + 1) % queues.len()], lba, blocks).await?;
        assert!(back == data, "data mismatch in a transfer of {blocks} blocks");
        lba += u64::from(blocks);
    }
    queues[0].flush(NSID).await
}

/// Runs many commands concurrently, more than the small queues can hold.
async fn check_concurrent_io(queues: &[IoQueue], seed: u32) -> Result<(), HostError> {
    let mut tasks = Vec::new();
    for number in 0..96_u32 {
        let queue = queues[number as usize % queues.len()].clone();
        tasks.push(spawn_join(async move {
            let blocks = 1 + number % 9;
            let lba = 8192 + u64::from(number) * 16;
            let data = pattern(seed ^ number, blocks as usize * BLOCK);
            queue.write(NSID, Lba(lba), blocks, payload(&data), Fua::No).await?;
            assert!(read(&queue, lba, blocks).await? == data, "task {number}");
            Ok::<_, HostError>(())
        }));
    }
    for task in tasks {
        task.await.expect("join task")?;
    }
    Ok(())
}

/// Checks Write Zeroes, Dataset Management, and reads of an invalid LBA or namespace.
async fn check_zeroing_and_invalid_reads(queue: &IoQueue) -> Result<(), HostError> {
    let data = pattern(9, 8 * BLOCK);
    queue.write(NSID, Lba(64), 8, payload(&data), Fua::No).await?;
    queue.write_zeroes(NSID, Lba(66), 2, Deac::No).await?;
    let mut expected = data.clone();
    expected[2 * BLOCK..4 * BLOCK].fill(0);
    assert!(read(queue, 64, 8).await? == expected, "exactly two blocks are zero");
    queue.deallocate(NSID, &[DsmRange::new(Lba(65), 1), DsmRange::new(Lba(70), 2)]).await?;
    let back = read(queue, 64, 8).await?;
    for kept in [0, 4, 5] {
        assert!(back[kept * BLOCK..][..BLOCK] == expected[kept * BLOCK..][..BLOCK], "block {kept} is kept");
    }
    // Linux leaves the check to the block layer, whose error has one status for many reasons.
    let beyond = queue.read(NSID, Lba(BLOCKS), 1, IoBuf::heap(BLOCK)).await;
    assert!(status(beyond).is_some(), "a read beyond the end is refused");
    let nowhere = queue.read(Nsid(77), Lba(0), 1, IoBuf::heap(BLOCK)).await;
    assert!(status(nowhere).is_some(), "a namespace that is not there is refused");
    // The queue must remain usable after errors.
    assert!(read(queue, 64, 8).await? == back);
    Ok(())
}

/// Checks optional commands that nvmet may not support.
async fn check_optional_commands(queue: &IoQueue, controller: &Controller) -> Result<(), HostError> {
    let back = read(queue, 64, 1).await?;
    let oncs = controller.info().identify.oncs.get();
    let compare = queue.compare(NSID, Lba(64), 1, payload(&back)).await;
    if oncs & oncs::COMPARE == 0 {
        assert_eq!(status(compare), Some(Status::INVALID_OPCODE));
    } else {
        compare?;
    }
    let verify = queue.verify(NSID, Lba(64), 1).await;
    if oncs & oncs::VERIFY == 0 {
        assert_eq!(status(verify), Some(Status::INVALID_OPCODE));
    } else {
        verify?;
    }
    if controller.info().identify.fuses.get() == 0 {
        let pair = queue.compare_and_write(NSID, Lba(64), 1, payload(&back), payload(&back));
        assert!(status(pair.await).is_some(), "fused commands are refused");
    }
    assert!(read(queue, 64, 1).await? == back);
    Ok(())
}

async fn check_admin_commands(controller: &Controller) -> Result<(), HostError> {
    let info = controller.info();
    assert_eq!(
        info.identify.subsystem().map(|nqn| nqn.as_str().to_owned()),
        Ok(KernelTarget::NQN.to_owned())
    );
    assert_eq!(controller.active_namespaces().await?, [NSID, Nsid(2)]);
    let namespace = controller.namespace(NSID).await?;
    assert_eq!(namespace.blocks, BLOCKS);
    assert_eq!(namespace.block_bytes, BLOCK as u32);
    let missing = controller.namespace(Nsid(3)).await;
    assert!(matches!(missing, Err(HostError::NoNamespace(_)) | Err(HostError::Command(_))));
    let smart = GetLogPageCommand::new(LogId::Smart, 0, SmartLog::SIZE as u32);
    assert_eq!(controller.log_page(smart, Nsid::BROADCAST).await?.len(), SmartLog::SIZE);
    let (kato_ms, _) =
        controller.get_feature(FeatureId::KeepAliveTimer, Select::Current, Nsid::NONE, 0).await?;
    assert!(kato_ms >= 5000, "KATO is at least the requested value: {kato_ms}");
    controller.keep_alive().await?;
    let unknown =
        controller.get_feature(FeatureId::HostBehaviorSupport, Select::Current, Nsid::NONE, 512).await;
    // Success or failure are both valid, as long as the queue remains usable.
    drop(unknown);
    controller.keep_alive().await
}

async fn run(address: SocketAddr, options: HostOptions, seed: u32) -> Result<(), HostError> {
    let config = config(options).expect("valid host NQN");
    let subsystem = Nqn::parse(KernelTarget::NQN).expect("valid subsystem NQN");
    let Association { controller, queues } = Association::connect(address, &subsystem, &config).await?;
    // nvmet grants the requested number of queues, up to its own limit.
    assert_eq!(queues.len(), usize::from(options.io_queues));
    for queue in &queues {
        let disabled = options.flow_control == FlowControl::Disabled;
        assert_eq!(queue.flow_control_is_disabled(), disabled, "nvmet honors the flow control setting");
    }
    check_admin_commands(&controller).await?;
    check_transfer_sizes(&queues, seed).await?;
    check_concurrent_io(&queues, seed).await?;
    check_zeroing_and_invalid_reads(&queues[0]).await?;
    check_optional_commands(&queues[0], &controller).await?;
    drop(queues);
    controller.shut_down().await
}

/// Writes and reads through a `Session`.
async fn session(address: SocketAddr) -> Result<(), HostError> {
    let config = config(HOST_OPTIONS[1]).expect("valid host NQN");
    let subsystem = Nqn::parse(KernelTarget::NQN).expect("valid subsystem NQN");
    let session = Session::open(&[address], subsystem, NSID, config, Duration::from_mins(1)).await?;
    for number in 0..8_u32 {
        let data = pattern(number, 64 * 1024);
        let lba = Lba(12_000 + u64::from(number) * 16);
        session.write(lba, payload(&data), Fua::No).await?;
        assert!(session.read(lba, 64 * 1024).await?[..] == data[..]);
    }
    session.flush().await?;
    session.close().await
}

async fn check_discovery(address: SocketAddr) -> Result<(), HostError> {
    let config = config(HOST_OPTIONS[0]).expect("valid host NQN");
    let log = discover(address, &config).await?;
    let names: Vec<_> = log.entries.iter().filter_map(|entry| entry.subsystem().ok()).collect();
    assert!(names.iter().any(|name| name.as_str() == KernelTarget::NQN), "{names:?}");
    Ok(())
}

fn every_command_works_against(kernel: Kernel) -> Result<(), Box<dyn Error>> {
    let target = KernelTarget::start(kernel, "commands")?;
    let address = target.address();
    let cores = Cores::start(&CoresConfig::unpinned(1))?;
    let core = CoreId(0);
    cores.handle().run_on(core, move || check_discovery(address)).wait()??;
    for (number, options) in HOST_OPTIONS.into_iter().enumerate() {
        let seed = 0x5eed_0000 + ((number as u32) << 8);
        let outcome = cores.handle().run_on(core, move || run(address, options, seed)).wait()?;
        outcome.map_err(|error| format!("{options:?}: {error}"))?;
    }
    cores.handle().run_on(core, move || session(address)).wait()??;
    cores.stop(Duration::from_secs(30))?;
    let report = target.finish()?;
    assert!(report.passed("kernel log has no errors"), "{report:?}");
    Ok(())
}

#[test]
#[ignore = "make test-long: boots a guest"]
fn every_command_works_against_the_target_of_linux_6_1() -> Result<(), Box<dyn Error>> {
    every_command_works_against(Kernel::V6_1)
}

#[test]
#[ignore = "make test-long: boots a guest"]
fn every_command_works_against_the_target_of_linux_6_12() -> Result<(), Box<dyn Error>> {
    every_command_works_against(Kernel::V6_12)
}
