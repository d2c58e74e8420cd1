//! Sends arbitrary requests of the peer protocol to a replica server.
//!
//! The input is a list of messages: a kind, a payload size in blocks and a string. Whatever a peer sends, each request
//! must get a response or close the connection, and the devices, which other volumes share, must remain usable.

use std::time::Duration;

use ashlar_io::{Buffer, Dial, Link, World};
use ashlar_sim::network::Network;
use ashlar_sim::{ProcessSettings, SimWorld, Simulation};
use ashlar_store::{Checksummer, ExtentId, ExtentIndex};

use crate::device::{SEGMENT, open_disk, open_shard, simulate, superblock};
use crate::input::{Input, string};
use crate::outcome::Outcome;
use crate::replica::{self, PRIMARY, REPLICAS};

/// The string is the whole header.
const RAW: u8 = 0;
/// The string is a request.
const REQUEST: u8 = 1;
/// The string is a request for a shard.
const SHARD_REQUEST: u8 = 2;
/// The string is a version.
const WATERMARK: u8 = 3;
const KIND_MASK: u8 = 3;
/// The message is for the replica on the other core.
const CROSS_CORE: u8 = 4;
/// The next message is sent without waiting for responses.
const PIPELINED: u8 = 8;
/// The request for a shard is an update.
const UPDATE: u8 = 16;

/// The encodings of an empty list of watermarks and of a call ID.
const REQUEST_PREFIX: [u8; 17] = [0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
const CALL_ID_BYTES: usize = 12;
const EPOCH: [u8; 4] = 1_u32.to_le_bytes();

fn hello() -> Vec<u8> {
    let ids = [PRIMARY.cluster, PRIMARY.node.0, PRIMARY.instance.0].map(|id| id.into_bytes());
    [&4_u32.to_le_bytes(), ids.as_flattened(), &[0; 2]].concat()
}

fn take_over() -> Vec<u8> {
    let shard = |core: u8| [&REPLICAS[usize::from(core)].0.as_bytes()[..], &[0, 0, 0, 0, core, 0]].concat();
    [&[1], &SEGMENT.volume.0.as_bytes()[..], &EPOCH, &[2, 0, 0, 0], &shard(0), &shard(1)].concat()
}

fn header(kind: u8, string: &[u8]) -> Vec<u8> {
    let replica = REPLICAS[usize::from(kind & CROSS_CORE != 0)];
    let address = [&SEGMENT.volume.0.as_bytes()[..], replica.0.as_bytes(), &[0; 4], &EPOCH].concat();
    match kind & KIND_MASK {
        RAW => string.to_vec(),
        REQUEST => [&REQUEST_PREFIX, string].concat(),
        SHARD_REQUEST if kind & UPDATE != 0 => [&REQUEST_PREFIX[..], &[5], &address, string].concat(),
        SHARD_REQUEST => [&REQUEST_PREFIX[..], &[3], &address, string].concat(),
        _ => [&[1, 0, 0, 0], &address[..], &Input(string).array::<12>(), &[0]].concat(),
    }
}

/// Sends the messages. Returns whether all requests succeeded, or `None` if the server closed the connection.
async fn converse(
    world: &SimWorld,
    link: impl Link<Buffer = <SimWorld as World>::Buffer>,
    input: &[u8],
) -> Option<bool> {
    let mut response = Vec::new();
    for message in [hello(), header(REQUEST, &take_over())] {
        link.send(&message, None).await.expect("send handshake");
        link.receive(&mut response).await.expect("receive handshake");
    }
    let mut input = Input(input);
    let mut outstanding = 0_usize;
    let mut has_succeeded = true;
    while !input.is_empty() {
        let kind = input.u8();
        let blocks = usize::from(input.u8()) % (SimWorld::MAX_BUFFER_BLOCKS + 1);
        let payload = if blocks > 0 {
            let mut buffer = world.spare_buffer(blocks);
            buffer.fill(1);
            Some(buffer.freeze())
        } else {
            None
        };
        link.send(&header(kind, input.string()), payload).await.ok()?;
        if matches!(kind & KIND_MASK, REQUEST | SHARD_REQUEST) {
            outstanding += 1;
        }
        while outstanding > 0 && (kind & PIPELINED == 0 || input.is_empty()) {
            link.receive(&mut response).await.ok()?;
            // A list of the calls that are done precedes an optional call ID and response.
            let done = u32::from_le_bytes(Input(&response).array()) as usize;
            let tag = response.get(4 + done * CALL_ID_BYTES + 1 + CALL_ID_BYTES);
            // A raw header may have contained a request that was not counted.
            outstanding = outstanding.saturating_sub(done + usize::from(tag.is_some()));
            has_succeeded &= tag != Some(&1);
        }
    }
    Some(has_succeeded)
}

async fn serve(simulation: Simulation, input: Vec<u8>) -> Outcome {
    let (world, replicas) = replica::start(&simulation).await;
    let network = Network::new(&simulation);
    let primary = simulation.world();
    let listener = network.listen(1, &world);
    let server = replicas[0].server.clone();
    world.spawn(async move { server.serve(listener.accept().await).await });
    let link = network.dialer(0, &primary, 1).dial().await.expect("connect");
    let has_succeeded = converse(&primary, link, &input).await;
    primary.sleep(Duration::from_secs(2)).await;
    simulation.kill(world.process());
    let world = simulation.start(ProcessSettings::named("restarted"));
    for replica in replicas {
        assert!(replica.peer.lane().stopped().is_none(), "a request stopped the lane");
        let device = replica.device.clone();
        drop(replica);
        let disk = open_disk(&world, &device).await;
        open_shard(&world, &disk, &superblock()).await.expect("recover lane");
    }
    Outcome::accepted_if(has_succeeded == Some(true))
}

pub(crate) fn run(input: &[u8]) -> Outcome {
    let input = input.to_vec();
    simulate(async |simulation| serve(simulation, input).await)
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let message = |kind: u8, blocks: u8, body: &[u8]| [&[kind, blocks], &string(body)[..]].concat();
    let version = |sequence: u64| [&EPOCH[..], &sequence.to_le_bytes()].concat();
    let apply = |sequence, change: &[u8]| [&[0; 5], &version(sequence)[..], &[0], change].concat();
    let checksum =
        Checksummer::new(ExtentId { segment: SEGMENT, index: ExtentIndex(0) }).checksum(0, &[1; 4096]);
    let write = [&[0, 0, 0, 1, 0, 1, 0, 0, 0], &checksum.0.to_le_bytes()[..]].concat();
    let read = |tag: u8| vec![tag, 0, 0, 0, 0, 0, 0, 2, 0];
    let requests = [
        vec![0],
        read(2),
        read(3),
        vec![4, 0, 0, 0, 0],
        read(5),
        [&[7, 1], &version(1)[..]].concat(),
        vec![9],
        vec![10],
        read(20),
        vec![21, 0, 16, 0, 0, 2],
    ];
    let updates = [apply(2, &[1, 0, 0, 1, 0]), apply(2, &[2]), apply(2, &[3])];
    let requests =
        requests.iter().map(|request| (0, request)).chain(updates.iter().map(|update| (UPDATE, update)));
    let mut seeds = Vec::new();
    for ((flags, request), core) in requests.zip([0, CROSS_CORE].into_iter().cycle()) {
        let kind = SHARD_REQUEST | core;
        let messages = [
            message(kind | UPDATE, 1, &apply(1, &write)),
            message(WATERMARK | core, 0, &version(1)),
            message(kind | flags, 0, request),
        ];
        seeds.push(messages.concat());
    }
    let release = [&[2], &SEGMENT.volume.0.as_bytes()[..], &EPOCH].concat();
    let others = [&[0], &[4], &take_over()[..], &release];
    seeds.push(others.map(|request| message(REQUEST | PIPELINED, 0, request)).concat());
    seeds
}
