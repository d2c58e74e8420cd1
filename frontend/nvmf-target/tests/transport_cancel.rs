//! A command that is still waiting must not modify data after its host has disconnected (PROTOCOL R9).

use crate::fixture::backend::Disk;
use crate::fixture::wire::{Sgl, nvm, rw};
use crate::fixture::{Fixture, eventually};

/// Sends a command while `block` makes it wait, ends the controller, and then unblocks the command.
fn assert_canceled(block: fn(&Disk, bool), sqe: &[u8; 64], data: &[u8]) {
    let (fixture, host, mut io) = Fixture::with_io(2);
    let before = fixture.disk.read(0, 512);
    block(&fixture.disk, true);
    let capsule = io.capsule(sqe, data);
    io.send(&capsule);
    eventually("command waits", || fixture.disk.waiting() == 1);
    drop(host);
    io.drain();
    block(&fixture.disk, false);
    drop(io);
    eventually("all connections close", || fixture.target.metrics().connections == 0);
    let disk = fixture.disk.clone();
    fixture.stop();
    assert!(disk.read(0, 512) == before, "the command executed after its controller had ended");
}

#[test]
fn write_waiting_for_rate_limit_is_canceled() {
    assert_canceled(Disk::throttle, &rw(nvm::WRITE, 1, 0, 1, Sgl::Capsule(512)), &[2; 512]);
}

#[test]
fn write_waiting_in_backend_is_canceled() {
    assert_canceled(Disk::suspend, &rw(nvm::WRITE, 1, 0, 1, Sgl::Capsule(512)), &[2; 512]);
}

#[test]
fn write_zeroes_waiting_in_backend_is_canceled() {
    assert_canceled(Disk::suspend, &rw(nvm::WRITE_ZEROES, 1, 0, 1, Sgl::Transport(0)), &[]);
}
