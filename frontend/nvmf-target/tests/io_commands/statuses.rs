//! Statuses and side effects of commands that fail during execution.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_nvme::Status;
use ashlar_nvme::nvm::{DsmAttributes, DsmCommand, RwControl};
use ashlar_nvme::opcode::NvmOpcode;
use ashlar_nvme::sgl::DataPointer;
use ashlar_reactor::{spawn_join, yield_now};
use ashlar_target::WriteCache;
use ashlar_target::inventory::LbaSize;
use ashlar_target::io::{FusedStatus, check, execute, execute_fused};
use ashlar_test_backends::Memory;

use crate::io_commands::fixture::{
    FakePort, Fixture, NSID, discard, pair, perform, perform_fused, ranged, with_control,
};

const BLOCK: u32 = 4096;

fn filled(byte: u8, blocks: u32) -> Vec<u8> {
    vec![byte; (blocks * BLOCK) as usize]
}

#[test]
fn one_invalid_range_prevents_the_whole_discard() {
    let fixture = Fixture::start(1, Memory::new(1 << 20), LbaSize::B4096);
    let write = ranged(NvmOpcode::Write, 0, 4, 4 * BLOCK);
    assert_eq!(fixture.status(0, write, filled(9, 4)), Status::SUCCESS);
    for bad in [(256, 1), (255, 2), (u64::MAX, 1), (0, u32::MAX)] {
        let (sqe, list) = discard(&[(0, 4), bad]);
        assert_eq!(fixture.status(0, sqe, list), Status::LBA_OUT_OF_RANGE);
    }
    let (_, data) = fixture.command(0, ranged(NvmOpcode::Read, 0, 4, 4 * BLOCK), Vec::new());
    assert_eq!(data, filled(9, 4));
}

#[test]
fn attributes_other_than_deallocate_change_nothing() {
    let fixture = Fixture::start(1, Memory::new(1 << 20), LbaSize::B4096);
    assert_eq!(fixture.status(0, ranged(NvmOpcode::Write, 0, 1, BLOCK), filled(9, 1)), Status::SUCCESS);
    let (mut sqe, list) = discard(&[(0, 1)]);
    let attributes = DsmAttributes(0).with_idr(true).with_idw(true);
    sqe.cdw11 = attributes.0.into();
    assert_eq!(fixture.status(0, sqe, list), Status::SUCCESS);
    let (_, data) = fixture.command(0, ranged(NvmOpcode::Read, 0, 1, BLOCK), Vec::new());
    assert_eq!(data, filled(9, 1));
}

#[test]
fn dsm_list_padding_is_ignored() {
    // Linux sends 4 KiB regardless of NR.
    let fixture = Fixture::start(1, Memory::new(1 << 20), LbaSize::B4096);
    assert_eq!(fixture.status(0, ranged(NvmOpcode::Write, 0, 2, 2 * BLOCK), filled(9, 2)), Status::SUCCESS);
    let (_, mut list) = discard(&[(1, 1)]);
    list.resize(4096, 0xFF);
    let command = DsmCommand { nr: 1, attributes: DsmAttributes(0).with_ad(true) };
    let sqe = command.to_sqe(ashlar_nvme::CommandId(1), NSID, DataPointer::Transport { len: 4096 });
    assert_eq!(fixture.status(0, sqe, list), Status::SUCCESS);
    let (_, data) = fixture.command(0, ranged(NvmOpcode::Read, 0, 2, 2 * BLOCK), Vec::new());
    assert_eq!(data, [filled(9, 1), filled(0, 1)].concat());
}

#[test]
fn a_write_beyond_the_capacity_is_capacity_exceeded() {
    let fixture = Fixture::start(2, Memory::new(1 << 40).with_capacity(4), LbaSize::B4096);
    let mut rejected = 0;
    for number in 0..8u64 {
        let sqe = ranged(NvmOpcode::Write, number * 256, 1, BLOCK);
        match fixture.status(number as u16 % 2, sqe, filled(1, 1)) {
            Status::SUCCESS => {}
            Status::CAPACITY_EXCEEDED => rejected += 1,
            other => panic!("{other}"),
        }
    }
    assert_eq!(rejected, 4, "four blocks fit");
    let (sqe, list) = discard(&[(0, u32::MAX >> 8)]);
    assert_eq!(fixture.status(1, sqe, list), Status::SUCCESS);
    assert_eq!(fixture.status(0, ranged(NvmOpcode::Write, 7 * 256, 1, BLOCK), filled(1, 1)), Status::SUCCESS);
}

#[test]
fn a_command_that_was_checked_before_its_namespace_shrank_is_out_of_range() {
    let fixture = Fixture::start(1, Memory::new(1 << 20), LbaSize::B4096);
    let smaller = Arc::new(fixture.describe(8));
    let (single, fused) = fixture.run(0, move |namespace| async move {
        let sqe = ranged(NvmOpcode::Write, 8, 1, BLOCK);
        let request = namespace
            .with_namespace(|description| check(&sqe, description, BLOCK))
            .expect("validate command");
        let fused_request = pair(&namespace, 8, 1).expect("validate command");
        namespace.set_namespace(smaller);
        let port = FakePort::new(filled(1, 1));
        (
            execute(&namespace, &request, &port, WriteCache::Enabled).await,
            perform_fused(&namespace, &fused_request, filled(0, 1), filled(1, 1)).await,
        )
    });
    assert_eq!(single, Status::LBA_OUT_OF_RANGE);
    assert_eq!(fused, FusedStatus::first_failed(Status::LBA_OUT_OF_RANGE));
}

#[test]
fn data_is_not_written_after_transport_error() {
    let fixture = Fixture::start(1, Memory::new(1 << 20), LbaSize::B4096);
    let (write, fused) = fixture.run(0, |namespace| async move {
        // 64 blocks are two slices; fetching the second one fails.
        let sqe = ranged(NvmOpcode::Write, 0, 64, 64 * BLOCK);
        let request = namespace
            .with_namespace(|description| check(&sqe, description, 64 * BLOCK))
            .expect("validate command");
        let port = FakePort::failing_at(filled(1, 64), 128 * 1024);
        let write = execute(&namespace, &request, &port, WriteCache::Enabled).await;
        let fused_request = pair(&namespace, 100, 1).expect("validate command");
        let compare = FakePort::new(filled(0, 1));
        let new = FakePort::failing_at(filled(1, 1), 0);
        (write, execute_fused(&namespace, &fused_request, &compare, &new, WriteCache::Enabled).await)
    });
    assert_eq!(write, Status::TRANSIENT_TRANSPORT_ERROR);
    assert_eq!(fused, FusedStatus::second_failed(Status::TRANSIENT_TRANSPORT_ERROR));
    let (_, data) = fixture.command(0, ranged(NvmOpcode::Read, 32, 32, 32 * BLOCK), Vec::new());
    assert_eq!(data, filled(0, 32));
    let (_, data) = fixture.command(0, ranged(NvmOpcode::Read, 100, 1, BLOCK), Vec::new());
    assert_eq!(data, filled(0, 1));
}

#[test]
fn reads_make_progress_during_large_discards() {
    let fixture = Fixture::start(1, Memory::new(1 << 40), LbaSize::B4096);
    assert_eq!(fixture.status(0, ranged(NvmOpcode::Write, 7, 1, BLOCK), filled(5, 1)), Status::SUCCESS);
    let reads = fixture.run(0, |namespace| async move {
        let ended = Rc::new(Cell::new(false));
        let flag = Rc::clone(&ended);
        let discard_namespace = namespace.clone();
        let discards = spawn_join(async move {
            let ranges = vec![(8, (1 << 28) - 8); 8];
            let (sqe, list) = discard(&ranges);
            let outcome = perform(&discard_namespace, &sqe, list, WriteCache::Enabled).await;
            flag.set(true);
            outcome.0
        });
        let mut reads = 0;
        while !ended.get() {
            let sqe = ranged(NvmOpcode::Read, 7, 1, BLOCK);
            let (status, data) = perform(&namespace, &sqe, Vec::new(), WriteCache::Enabled).await;
            assert_eq!(status, Status::SUCCESS);
            assert_eq!(data[0], 5);
            reads += 1;
            yield_now().await;
        }
        assert_eq!(discards.await, Ok(Status::SUCCESS));
        reads
    });
    assert!(reads > 1000, "only {reads} reads completed during the discard");
}

#[test]
fn fua_and_write_through_commands_reach_a_backend_with_a_write_cache() {
    let backend = Memory::new(1 << 20).with_volatile_cache();
    let fixture = Fixture::start(2, backend.clone(), LbaSize::B4096);
    let fua = RwControl(0).with_fua(true);
    let write = with_control(NvmOpcode::Write, 1, 1, BLOCK, fua);
    assert_eq!(fixture.status(0, write, filled(1, 1)), Status::SUCCESS);
    let status = fixture.run(1, |namespace| async move {
        let write = ranged(NvmOpcode::Write, 2, 1, BLOCK);
        perform(&namespace, &write, filled(2, 1), WriteCache::Disabled).await.0
    });
    assert_eq!(status, Status::SUCCESS);
    let read = with_control(NvmOpcode::Read, 2, 1, BLOCK, fua);
    assert_eq!(fixture.command(0, read, Vec::new()), (Status::SUCCESS, filled(2, 1)));
    let zeroes = with_control(NvmOpcode::WriteZeroes, 1, 1, 0, fua);
    assert_eq!(fixture.status(1, zeroes, Vec::new()), Status::SUCCESS);
    assert!(backend.contents().starts_with(&[filled(0, 2), filled(2, 1)].concat()));
}

#[test]
fn grown_namespace_is_usable_to_its_new_size() {
    let fixture = Fixture::start(1, Memory::new(8192), LbaSize::B4096);
    let write = ranged(NvmOpcode::Write, 255, 1, BLOCK);
    assert_eq!(fixture.status(0, write, filled(4, 1)), Status::LBA_OUT_OF_RANGE);
    let grown = Arc::new(fixture.describe(256));
    fixture.run(0, move |namespace| async move { namespace.set_namespace(grown) });
    assert_eq!(fixture.status(0, write, filled(4, 1)), Status::SUCCESS);
    let read = ranged(NvmOpcode::Read, 255, 1, BLOCK);
    assert_eq!(fixture.command(0, read, Vec::new()), (Status::SUCCESS, filled(4, 1)));
}

#[test]
fn the_future_of_a_command_stays_small() {
    let fixture = Fixture::start(1, Memory::new(1 << 20), LbaSize::B4096);
    let bytes = fixture.run(0, |namespace| async move {
        let sqe = ranged(NvmOpcode::Read, 0, 1, BLOCK);
        let request = namespace
            .with_namespace(|description| check(&sqe, description, BLOCK))
            .expect("validate command");
        let port = FakePort::new(Vec::new());
        let future = execute(&namespace, &request, &port, WriteCache::Enabled);
        let bytes = size_of_val(&future);
        future.await;
        bytes
    });
    assert!(bytes <= 640, "{bytes} bytes");
}

#[test]
fn canceled_commands_change_nothing_on_any_core() {
    let fixture = Fixture::start(2, Memory::new(1 << 20), LbaSize::B4096);
    assert_eq!(fixture.status(0, ranged(NvmOpcode::Write, 0, 1, BLOCK), filled(9, 1)), Status::SUCCESS);
    for core in [0, 1] {
        let statuses = fixture.run(core, |namespace| async move {
            let canceled = |data| {
                let port = FakePort::new(data);
                port.cancel.cancel();
                port
            };
            let fused = pair(&namespace, 0, 1).expect("validate fused pair");
            let compare = canceled(filled(9, 1));
            let write = canceled(filled(1, 1));
            let mut statuses =
                vec![execute_fused(&namespace, &fused, &compare, &write, WriteCache::Enabled).await.second];
            for (sqe, data) in [(ranged(NvmOpcode::WriteZeroes, 0, 1, 0), Vec::new()), discard(&[(0, 1)])] {
                let request =
                    check(&sqe, &namespace.namespace(), data.len() as u32).expect("validate command");
                statuses.push(execute(&namespace, &request, &canceled(data), WriteCache::Enabled).await);
            }
            statuses
        });
        assert_eq!(statuses, [Status::ABORTED_SQ_DELETION; 3]);
    }
    assert_eq!(fixture.command(0, ranged(NvmOpcode::Read, 0, 1, BLOCK), Vec::new()).1, filled(9, 1));
}
