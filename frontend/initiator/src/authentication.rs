//! Runs a DH-HMAC-CHAP transaction on a queue (NVME N19).
//!
//! The key exchange runs on the queue's core, for about a millisecond with ffdhe2048.

use std::rc::Rc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use ashlar_auth::dhchap::{HostFailure, HostTransaction, MESSAGE_BYTES_MAX, Parties};
use ashlar_auth::{DhchapKeys, TlsCredential};
use ashlar_nvme::CommandId;
use ashlar_nvme::fabrics::AuthenticationCommand;
use ashlar_reactor::IoBuf;

use crate::connection::{Connection, with_timeout};
use crate::data::{Data, Payload};
use crate::error::HostError;

/// Whether a transaction also generates a PSK for TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Authentication,
    Concatenation,
}

/// Authenticates the host, and the controller too if `keys` has its key. Returns the generated PSK, if any.
pub(crate) async fn authenticate(
    connection: &Rc<Connection>,
    parties: &Parties,
    keys: &DhchapKeys,
    purpose: Purpose,
    limit: Duration,
) -> Result<Option<TlsCredential>, HostError> {
    static NEXT_ID: AtomicU16 = AtomicU16::new(1);
    let host = HostTransaction::new(parties, keys, NEXT_ID.fetch_add(1, Ordering::Relaxed));
    let host = if purpose == Purpose::Concatenation { host.with_concatenation() } else { host };
    let transaction = async {
        let result = exchange(connection, host).await;
        if let Err(HostError::Authentication(HostFailure::Rejected(explanation))) = result {
            // Report the original error, even if the controller cannot be told.
            let _ = send(connection, &host.failure(explanation)).await;
        }
        result
    };
    with_timeout(connection, limit, "authentication", transaction).await
}

async fn exchange(
    connection: &Rc<Connection>,
    host: HostTransaction<'_>,
) -> Result<Option<TlsCredential>, HostError> {
    send(connection, &host.negotiate()).await?;
    let (reply, awaiting) = host.reply(&receive(connection).await?)?;
    send(connection, &reply).await?;
    let success = awaiting.finish(&receive(connection).await?)?;
    if let Some(success2) = success.success2 {
        send(connection, &success2).await?;
    }
    Ok(success.generated)
}

async fn send(connection: &Rc<Connection>, message: &[u8]) -> Result<(), HostError> {
    let command = AuthenticationCommand::send(CommandId(0), message.len() as u32);
    connection.submit(*command.as_sqe(), Data::Out(Payload::copy_of(message))).await?.await?;
    Ok(())
}

async fn receive(connection: &Rc<Connection>) -> Result<IoBuf, HostError> {
    let command = AuthenticationCommand::receive(CommandId(0), MESSAGE_BYTES_MAX);
    let data = Data::into_buffer(IoBuf::heap(MESSAGE_BYTES_MAX as usize));
    let completion = connection.submit(*command.as_sqe(), data).await?.await?;
    completion.buffer.ok_or_else(|| connection.lost_error())
}
