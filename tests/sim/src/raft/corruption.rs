//! Corrupts Raft messages, both at the byte level and with well-formed but wrong fields.

use ashlar_control::raft::{Body, Envelope};
use ashlar_sim::Random;
use protobuf::Message as _;
use raft::eraftpb::Message;

const BOUNDARY_VALUES: [u64; 8] = [0, 1, 2, 7, 60, 1 << 40, u64::MAX - 1, u64::MAX];

pub(crate) fn corrupt(envelope: &mut Envelope, random: &mut Random) {
    let Body::Raft(bytes) = &mut envelope.body else { return };
    match random.below(4) {
        0 => bytes.truncate(random.index(bytes.len() + 1)),
        1 => {
            let offset = random.index(bytes.len());
            bytes[offset] ^= 1 << random.below(8);
        }
        _ => {
            let mut message = Message::default();
            message.merge_from_bytes(bytes).expect("decode original message");
            for _ in 0..=random.below(3) {
                mutate_field(&mut message, random);
            }
            *bytes = message.write_to_bytes().expect("serialize value");
        }
    }
}

/// Changes one field of a message.
fn mutate_field(message: &mut Message, random: &mut Random) {
    let near = [
        message.index,
        message.commit,
        message.term,
        message.index.wrapping_add(1),
        message.term.wrapping_add(1),
    ];
    let number = if random.one_in(2) { *random.pick(&BOUNDARY_VALUES) } else { *random.pick(&near) };
    let small = i32::try_from(number % 25).expect("value fits in i32");
    let last = message.entries.last_mut();
    match (random.below(16), last) {
        (0, _) => message.term = number,
        (1, _) => message.log_term = number,
        (2, _) => message.index = number,
        (3, _) => message.commit = number,
        (4, _) => message.commit_term = number,
        (5, _) => message.reject_hint = number,
        (6, _) => message.reject = !message.reject,
        (7, _) => message.msg_type = small,
        (8, _) => message.context = number.to_be_bytes().to_vec(),
        (9, _) => message.request_snapshot = number,
        (10, Some(entry)) => entry.index = number,
        (11, Some(entry)) => entry.term = number,
        (12, Some(entry)) => entry.entry_type = small % 4,
        (13, Some(entry)) => entry.data.truncate(2),
        (14, Some(_)) => {
            message.entries.remove(0);
        }
        _ => {
            let mut snapshot = message.take_snapshot();
            let metadata = snapshot.mut_metadata();
            match random.below(4) {
                0 => metadata.index = number,
                1 => metadata.term = number,
                2 => metadata.mut_conf_state().voters.push(number),
                _ => metadata.mut_conf_state().learners.push(number),
            }
            message.set_snapshot(snapshot);
        }
    }
}
