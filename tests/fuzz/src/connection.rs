//! Drives the connections of a real target: an admin queue, an I/O queue, a discovery queue and an unbound connection.
//!
//! The input is a byte of connection options and a list of steps. Each step begins with a byte that selects its kind
//! and its connection. The target must reply to a command while it has no other work, send only valid PDUs, and release
//! the connections when the host closes them.

use std::collections::VecDeque;
use std::sync::LazyLock;

use ashlar_auth::SecurityPolicy;
use ashlar_nvme::Nqn;

use crate::host::{CAPSULE, Connection, H2C_DATA, Pdu, R2T, SUBSYSTEM, Server, Sgl, command};
use crate::input::{Input, overwrite, string};
use crate::outcome::Outcome;

const ADMIN: u8 = 0;
const IO: u8 = 1;
const DISCOVERY: u8 = 2;
const UNBOUND: u8 = 3;

/// A submission entry, and a string that starts its in-capsule data.
const COMMAND: u8 = 0;
/// H2CData for the oldest R2T: the sectors to leave out, and a patch of its header.
const DATA: u8 = 4;
/// A PDU with valid lengths and digests: the type, flags, and strings for the header and the data.
const PDU: u8 = 8;
/// A string of unframed bytes.
const RAW: u8 = 12;
/// Replaces the connection, which fails the commands in flight.
const RECONNECT: u8 = 16;
const KIND_MASK: u8 = 28;

/// Limits the run time of an input.
const STEPS_MAX: usize = 32;

/// Slightly more in-capsule data than the target accepts.
const CAPSULE_BYTES_MAX: u32 = 17 << 10;

static SERVER: LazyLock<Server> = LazyLock::new(|| Server::start(SecurityPolicy::default()));

struct Queue {
    connection: Connection,
    /// The R2Ts that have not been served.
    transfers: VecDeque<Pdu>,
}

struct Host {
    options: u8,
    cntlid: u16,
    queues: [Option<Queue>; 4],
    /// Whether all steps so far were completed commands, so that the target cannot be waiting for the host.
    is_idle: bool,
    successes: usize,
}

impl Host {
    fn connect(&mut self, index: u8) -> Option<Queue> {
        if index == IO && self.queues[usize::from(ADMIN)].is_none() {
            self.queues[usize::from(ADMIN)] = self.connect(ADMIN);
        }
        let mut connection = Connection::open(&SERVER, self.options)?;
        // Disables submission queue flow control for half of the options.
        let attributes = self.options >> 5 & 4;
        match index {
            ADMIN => self.cntlid = connection.connect(SUBSYSTEM, 0xFFFF, 0, attributes)?,
            IO => {
                connection.connect(SUBSYSTEM, self.cntlid, 1, attributes)?;
            }
            DISCOVERY => {
                connection.connect(Nqn::discovery().as_str(), 0xFFFF, 0, attributes)?;
            }
            _ => {}
        }
        if matches!(index, ADMIN | DISCOVERY) {
            connection.enable()?;
        }
        Some(Queue { connection, transfers: VecDeque::new() })
    }

    /// Returns `None` if the connection is to be closed.
    fn step(&mut self, kind: u8, queue: &mut Queue, input: &mut Input<'_>) -> Option<()> {
        let was_idle = std::mem::replace(&mut self.is_idle, false);
        let connection = &mut queue.connection;
        let mut expects_reply = false;
        let bytes = match kind {
            DATA => {
                let [omitted, offset] = input.array();
                let patch = input.string();
                let Some(r2t) = queue.transfers.pop_front() else { return Some(()) };
                let len = r2t.u32_at(16).saturating_sub(512 * u32::from(omitted));
                let mut header = [&r2t.header[8..16], &len.to_le_bytes(), &[0; 4]].concat();
                overwrite(&mut header, usize::from(offset % 16), patch);
                connection.frame(H2C_DATA, if omitted == 0 { 4 } else { 0 }, &header, &vec![1; len as usize])
            }
            PDU => connection.frame(input.u8(), input.u8(), input.string(), input.string()),
            RAW => input.string().to_vec(),
            RECONNECT => return None,
            _ => {
                let sqe: [u8; 64] = input.array();
                let len = if sqe[39] == 0x01 { u32::from_le_bytes(Input(&sqe[32..]).array()) } else { 0 };
                let mut data = vec![0; len.min(CAPSULE_BYTES_MAX) as usize];
                overwrite(&mut data, 0, input.string());
                // An Asynchronous Event Request waits for an event, and a fused command for its partner.
                expects_reply = was_idle && sqe[0] != 0x0C && sqe[1] & 3 == 0;
                connection.frame(CAPSULE, 0, &sqe, &data)
            }
        };
        connection.send(&bytes)?;
        if !expects_reply {
            SERVER.settle();
        }
        while expects_reply || connection.is_readable() {
            let pdu = connection.receive()?;
            if let Some((_, has_succeeded)) = pdu.completion() {
                self.is_idle |= expects_reply;
                expects_reply = false;
                self.successes += usize::from(has_succeeded);
            } else if pdu.kind() == R2T {
                queue.transfers.push_back(pdu);
                expects_reply = false;
            }
        }
        Some(())
    }
}

pub(crate) fn run(input: &[u8]) -> Outcome {
    let mut input = Input(input);
    let mut host =
        Host { options: input.u8(), cntlid: 0, queues: Default::default(), is_idle: true, successes: 0 };
    for _ in 0..STEPS_MAX {
        if input.is_empty() {
            break;
        }
        let step = input.u8();
        let index = step & UNBOUND;
        let Some(mut queue) = host.queues[usize::from(index)].take().or_else(|| host.connect(index)) else {
            break;
        };
        let stays_open = host.step(step & KIND_MASK, &mut queue, &mut input).is_some();
        if stays_open {
            host.queues[usize::from(index)] = Some(queue);
        }
    }
    let outcome = Outcome::accepted_if(host.successes > 0);
    drop(host);
    SERVER.wait_until_idle();
    outcome
}

/// Each seed starts with a command that succeeds.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let step = |queue: u8, mut sqe: [u8; 64], fuse: u8, id: u8, data: &[u8]| {
        overwrite(&mut sqe, 1, &[0x40 | fuse, id]);
        [&[COMMAND | queue], &sqe[..], &string(data)].concat()
    };
    let admin = |opcode, nsid, len, dwords: &[u8]| {
        step(ADMIN, command(opcode, nsid, Sgl::Transport(len), dwords), 0, 9, &[])
    };
    let io = |opcode, sgl, blocks: u8, fuse, id| {
        step(IO, command(opcode, 2, sgl, &[0, 0, 0, 0, 0, 0, 0, 0, blocks - 1]), fuse, id, &[])
    };
    let read = io(2, Sgl::Transport(4096), 1, 0, 1);
    let data = vec![DATA | IO, 0, 0, 0];
    let long_write = io(1, Sgl::Transport(40 * 4096), 40, 0, 2);
    let scripts = [
        vec![admin(6, 0, 4096, &[1]), admin(6, 1, 4096, &[0]), admin(2, 0, 512, &[2, 0, 127])],
        vec![
            admin(10, 0, 0, &[7]),
            admin(9, 0, 0, &[11, 0, 0, 0, 0, 1]),
            admin(12, 0, 0, &[]),
            admin(24, 0, 0, &[]),
        ],
        vec![step(DISCOVERY, command(2, 0, Sgl::Transport(1024), &[0x70, 0, 255]), 0, 1, &[])],
        vec![io(1, Sgl::Capsule(4096), 1, 0, 1), read.clone(), io(0, Sgl::Transport(0), 1, 0, 1)],
        vec![read.clone(), long_write.clone(), data.clone(), data.clone()],
        vec![read.clone(), long_write.clone(), admin(8, 0, 0, &[1, 0, 2]), data.clone()],
        vec![read.clone(), io(5, Sgl::Capsule(4096), 1, 1, 2), io(1, Sgl::Transport(4096), 1, 2, 3), data],
        vec![
            step(IO, command(9, 1, Sgl::Capsule(16), &[0, 0, 0, 0, 4]), 0, 1, &[0, 0, 0, 0, 9]),
            io(8, Sgl::Transport(0), 4, 0, 2),
        ],
        // A controller reset during a transfer.
        vec![
            read.clone(),
            long_write,
            admin(0x7F, 0, 0, &[0, 0, 0, 0, 0x14]),
            vec![RECONNECT | IO],
            read.clone(),
        ],
        vec![
            read,
            step(UNBOUND, command(0x7F, 1, Sgl::Capsule(1024), &[0, 0, 0, 0, 31]), 0, 1, &[]),
            [&[PDU | IO, 2, 0], &string(&[0; 16])[..], &[0]].concat(),
            [&[RAW | ADMIN], &string(&[4, 0, 72, 0, 72, 0, 0, 0])[..]].concat(),
        ],
    ];
    let options = [0x00, 0x83, 0x1D].into_iter().cycle();
    scripts
        .into_iter()
        .zip(options)
        .map(|(steps, options)| [vec![options], steps.concat()].concat())
        .collect()
}
