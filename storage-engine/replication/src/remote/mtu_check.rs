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

/// Identifies the check's session. The index of a real core would make the server end the session of that core.
const CHECK_CORE: CoreId = CoreId(u16::MAX);

/// Payload of the large message: 12 KiB, which is more than a jumbo frame holds.
const LARGE_BLOCKS: usize = 3;

/// Time allowed for connecting and for the small message.
const SMALL_TIMEOUT: Duration = Duration::from_millis(500);

/// Time allowed for the large message. Longer, so that a link or node that is merely slow fails the small one first.
const LARGE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns whether the remote node responds to a small message, but not to a large one. Must be polled to
/// completion, or its session keeps reconnecting.
pub async fn drops_large_messages<W: World, D: Dial<Buffer = W::Buffer>>(
    world: &W,
    dial: D,
    identity: Identity,
) -> bool {
    let session = Session::new(world.clone(), dial, identity, CHECK_CORE);
    let responds = async |payload, timeout| {
        let call = session.call(Recipient::AnyInstance, Request::Ping, payload);
        matches!(select(call, pin!(world.sleep(timeout))).await, Either::Left(_))
    };
    let mut large = world.spare_buffer(LARGE_BLOCKS);
    large.fill(0);
    let is_dropped =
        responds(None, SMALL_TIMEOUT).await && !responds(Some(large.freeze()), LARGE_TIMEOUT).await;
    session.close();
    is_dropped
}
