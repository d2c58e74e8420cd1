//! What the target contributes to reporting lost writes (PROTOCOL R37).

use crate::fixture::wire::{Wire, flush, read, status};
use crate::fixture::{Digests, Fixture, HOST, Host, SUBSYSTEM, eventually};

/// Connects I/O queue 1 with a chosen command ID.
fn connect_io(host: &Host, cid: u16) -> Wire {
    let mut io = Wire::connect(host.address);
    io.initialize(Digests::OFF, 0, 0);
    let mut capsule = io.connect_capsule(1, 31, 0, host.cntlid, SUBSYSTEM, HOST);
    capsule[10..12].copy_from_slice(&cid.to_le_bytes());
    io.send(&capsule);
    assert_eq!(io.pdu().status(), 0);
    io
}

fn read_blocks(io: &mut Wire, lba: u64, blocks: u32) {
    let capsule = io.capsule(&read(1, lba, blocks), &[]);
    io.send(&capsule);
    io.collect(1);
}

#[test]
fn only_the_first_read_of_a_new_controller_can_show_a_reboot() {
    let cases = [
        ("Linux boots", 0x1000, vec![(0, 8), (0, 8)], 1),
        ("another host boots", 1, vec![(0, 1)], 1),
        ("Linux reconnects", 0x2000, vec![(0, 8)], 0),
        ("Linux reconnects once more", 0xF000, vec![(0, 8)], 0),
        ("LVM scans", 0x1000, vec![(0, 256), (0, 8)], 0),
        ("other I/O comes first", 0x1000, vec![(504, 8), (0, 8)], 0),
    ];
    for (case, cid, reads, reboots) in cases {
        let fixture = Fixture::start(1);
        let host = fixture.host();
        let mut io = connect_io(&host, cid);
        for (lba, blocks) in reads {
            read_blocks(&mut io, lba, blocks);
        }
        assert_eq!(fixture.disk.reboots(), reboots, "{case}");
        drop((host, io));
        fixture.stop();
    }
}

#[test]
fn new_path_of_a_running_host_shows_no_reboot() {
    let (fixture, first, mut first_io) = Fixture::with_io(2);
    let second = fixture.host();
    let mut second_io = connect_io(&second, 0x1000);
    read_blocks(&mut first_io, 504, 8);
    read_blocks(&mut second_io, 0, 8);
    assert_eq!(fixture.disk.reboots(), 0);
    drop((first, first_io, second, second_io));
    fixture.stop();
}

#[test]
fn failed_flush_counts_only_once_the_host_has_received_it() {
    let (fixture, host, mut io) = Fixture::with_io(1);
    fixture.disk.report_loss();
    assert_eq!(io.command(&flush(1), &[]).status(), status::WRITE_FAULT);
    assert_eq!(io.command(&flush(2), &[]).status(), 0);

    let mut other = fixture.host();
    let mut broken = other.io(1, 31, 0);
    let mut crossing = other.io(2, 31, 0);
    broken.blackhole();
    let capsule = broken.capsule(&flush(1), &[]);
    broken.send(&capsule);
    eventually("the Flush fails", || fixture.disk.failed() == 2);
    crossing.send(&capsule);
    fixture.barrier(&mut other);
    drop(broken);
    assert_eq!(crossing.pdu().status(), status::WRITE_FAULT);
    drop((host, io, other, crossing));
    fixture.stop();
}
