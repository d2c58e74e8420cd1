//! Detects a path that passes small packets and drops large ones, as after an MTU mismatch (CONTROL C19).
//!
//! A dropped message blocks everything behind it on its connection, so the check uses a session of its own.

use std::pin::pin;
use std::time::Duration;

use ashlar_io::{Buffer, CoreId, Dial, World};
use futures_util::future::{Either, select};

use super::calls::Recipient;
use super::message::Request;
use super::server::Identity;
use super::session::Session;

/// Payloads of the large messages: 4 KiB, which is a single jumbo frame, and 12 KiB, which is more than one holds.
/// Virtual switches drop only the first, because they do not check the size of packets that are yet to be segmented.
const LARGE_BLOCKS: [usize; 2] = [1, 3];

/// Time allowed for connecting and for the small message.
const SMALL_TIMEOUT: Duration = Duration::from_millis(500);

/// Time allowed for each large message. Longer, so that a link or node that is merely slow fails the small one first.
const LARGE_TIMEOUT: Duration = Duration::from_secs(1);

/// The messages that pass to another node and back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkState {
    /// Small and large ones.
    Open,
    /// Only small ones.
    Blocked,
    /// None.
    Silent,
}

/// Has a node return a small message and then large ones. Concurrent checks of a node must differ in `number`. Must be
/// polled to completion, or its session keeps reconnecting.
pub async fn check_mtu<W: World, D: Dial<Buffer = W::Buffer>>(
    world: &W,
    dial: D,
    identity: Identity,
    number: u8,
) -> LinkState {
    // The index of a real core would make the server end the session of that core.
    let core = CoreId(u16::MAX - u16::from(number));
    let session = Session::new(world.clone(), dial, identity, core);
    let responds = async |payload, timeout| {
        let call = session.call(Recipient::AnyInstance, Request::Echo, payload);
        matches!(select(call, pin!(world.sleep(timeout))).await, Either::Left(_))
    };
    let mut state = if responds(None, SMALL_TIMEOUT).await { LinkState::Open } else { LinkState::Silent };
    for blocks in LARGE_BLOCKS {
        if state != LinkState::Open {
            break;
        }
        let mut large = world.spare_buffer(blocks);
        large.fill(0);
        if !responds(Some(large.freeze()), LARGE_TIMEOUT).await {
            state = LinkState::Blocked;
        }
    }
    session.close();
    state
}
