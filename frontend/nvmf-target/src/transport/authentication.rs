//! The first DH-HMAC-CHAP transaction of a connection (NVME N19, N20).
//!
//! It runs on the accepting core, after Connect has been answered and before the connection becomes a queue. Until it
//! succeeds there is no controller, no queue ID is taken, and no code that executes other commands is reachable.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ashlar_auth::dhchap::{Authenticated, Authenticator, Event, Failure, Parties};
use ashlar_nvme::fabrics::{self, AuthenticationCommand, ConnectResponse};
use ashlar_nvme::opcode::{FABRICS, FabricsType};
use ashlar_nvme::{Cntlid, Cqe, Status};
use ashlar_reactor::{Elapsed, first, timeout};

use crate::backend::OpenBackend;
use crate::limits::{ADMIN_IN_CAPSULE_BYTES, UNAUTHENTICATED_COMMANDS_MAX};
use crate::target::core_context::CoreContext;
use crate::target::core_state::CoreState;
use crate::transport::handshake::{self, Capsule, Connect, ConnectionParams, HandshakeError, Input};
use crate::transport::pending_connection::PendingConnection;

/// What the response to Connect demands of the host (AUTHREQ).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuthenticationRequest {
    /// ATR.
    Transaction,
    /// ASCR: a transaction that generates a PSK, with which the host connects again (NVME N23).
    Concatenation,
}

/// The response to the Connect of a host that must authenticate.
pub(super) struct Challenge {
    pub(super) parties: Parties,
    pub(super) cntlid: Cntlid,
    pub(super) request: AuthenticationRequest,
}

/// A transaction after which the connection may become a queue.
pub(super) struct Success {
    pub(super) authenticated: Authenticated,
    /// Commands completed, including Connect.
    pub(super) commands: u16,
}

/// Answers Connect with `challenge` and runs the transaction. Returns `None` if it has closed the connection: after a
/// failure, which it records, or because the connection has served its purpose by generating a PSK.
pub(super) async fn authenticate<F: OpenBackend>(
    state: &CoreState<F>,
    pending: &mut PendingConnection<F>,
    challenge: Challenge,
) -> Option<Success> {
    let Challenge { parties, cntlid, request } = challenge;
    let PendingConnection { stream, params, connect, surplus, peer, .. } = pending;
    let input = Input { stream, bytes: std::mem::take(surplus) };
    let mut exchange = Exchange::new(&state.context, input, *params, connect, *peer);
    let transaction =
        timeout(state.shared.limits.authentication_timeout, exchange.run(parties.clone(), cntlid, request));
    // An idle peer must not prevent the core from stopping.
    let Ok(result) = first(transaction, ashlar_reactor::stop_requested()).await else {
        stream.shut_down();
        return None;
    };
    let (failure, error) = match result {
        Ok(Ok(authenticated)) => {
            state.shared.authentication.record_success();
            if let Some(key) = authenticated.generated.clone() {
                state.acceptors.generated_keys.borrow_mut().insert(parties, key, ashlar_reactor::now());
                if stream.as_plaintext().is_some() {
                    let closed = timeout(
                        state.shared.limits.connect_timeout,
                        exchange.wait_for_close(Status::AUTHENTICATION_REQUIRED),
                    );
                    let _ = first(closed, ashlar_reactor::stop_requested()).await;
                    stream.shut_down();
                    return None;
                }
            }
            *surplus = exchange.input.bytes;
            return Some(Success { authenticated, commands: exchange.commands });
        }
        Ok(Err(error @ HandshakeError::Violation(..))) => (Failure::InvalidMessage, error),
        Ok(Err(error)) if request == AuthenticationRequest::Concatenation => (Failure::TlsRequired, error),
        Ok(Err(error)) => (Failure::Abandoned, error),
        Err(Elapsed) => (Failure::Timeout, HandshakeError::Disconnected),
    };
    state.context.record_authentication_failure(&parties, *peer, exchange.failure.unwrap_or(failure));
    handshake::reject(stream, error).await;
    None
}

/// The commands of a connection that is not a queue.
pub(super) struct Exchange<'a> {
    core: &'a CoreContext,
    input: Input<'a>,
    params: ConnectionParams,
    connect: &'a Connect,
    peer: SocketAddr,
    commands: u16,
    /// Set as soon as the failure is known, because the host need not stay to fetch Failure1.
    failure: Option<Failure>,
}

impl<'a> Exchange<'a> {
    pub(super) fn new(
        core: &'a CoreContext,
        input: Input<'a>,
        params: ConnectionParams,
        connect: &'a Connect,
        peer: SocketAddr,
    ) -> Self {
        Self { core, input, params, connect, peer, commands: 0, failure: None }
    }

    /// Refuses a host that has authenticated with `commands` commands, by failing its next ones for up to `limit`. If
    /// the connection were only closed, Linux would wait a minute for the response to the first, and connect no other
    /// controller meanwhile.
    pub(super) async fn refuse(mut self, commands: u16, limit: Duration) {
        self.commands = commands;
        let refusals = self.wait_for_close(Status::CONNECT_CONTROLLER_BUSY);
        let _ = first(timeout(limit, refusals), ashlar_reactor::stop_requested()).await;
    }

    async fn run(
        &mut self,
        parties: Parties,
        cntlid: Cntlid,
        request: AuthenticationRequest,
    ) -> Result<Authenticated, HandshakeError> {
        let must_concatenate = request == AuthenticationRequest::Concatenation;
        let granted = ConnectResponse::default()
            .with_cntlid(cntlid.0)
            .with_atr(!must_concatenate)
            .with_ascr(must_concatenate);
        let cqe = Cqe::new(self.connect.cid, self.advance_sqhd(), Status::SUCCESS).with_dw0(granted.0);
        handshake::respond(self.input.stream, self.params.framing, &[], cqe).await?;
        let mut authenticator = Authenticator::new(parties);
        if must_concatenate {
            authenticator.require_concatenation();
        }
        loop {
            let capsule = self.input.capsule(&self.params.rules).await?;
            let mut status = Status::SUCCESS;
            let mut data = Vec::new();
            let mut event = None;
            match Request::parse(&capsule) {
                Ok(Request::Send(message)) => {
                    let sent = self.core.process_message(self.peer, authenticator, message.to_vec()).await;
                    (authenticator, event) = match sent {
                        Ok(processed) => processed,
                        Err(failure) => {
                            self.failure = Some(failure);
                            return Err(HandshakeError::Disconnected);
                        }
                    };
                }
                Ok(Request::Receive(length)) => (data, event) = next_message(&mut authenticator, length),
                Err(invalid) => status = invalid,
            }
            if let Some(Event::Failed(failure)) = event {
                self.failure = Some(failure);
            }
            let cqe = Cqe::new(capsule.sqe.command_id(), self.advance_sqhd(), status);
            handshake::respond(self.input.stream, self.params.framing, &data, cqe).await?;
            if let Some(Event::Authenticated(authenticated)) = event {
                return Ok(authenticated);
            }
            let has_ended = authenticator.is_closed() || self.failure == Some(Failure::RejectedByHost);
            if has_ended || self.commands >= UNAUTHENTICATED_COMMANDS_MAX {
                return Err(HandshakeError::Answered);
            }
        }
    }

    /// Refuses commands until the host disconnects. Closing first would make Linux start its error recovery.
    async fn wait_for_close(&mut self, status: Status) -> Result<(), HandshakeError> {
        while self.commands < UNAUTHENTICATED_COMMANDS_MAX {
            let cid = self.input.capsule(&self.params.rules).await?.sqe.command_id();
            let cqe = Cqe::new(cid, self.advance_sqhd(), status);
            handshake::respond(self.input.stream, self.params.framing, &[], cqe).await?;
        }
        Ok(())
    }

    /// Consumes a submission queue entry and returns the new SQHD.
    fn advance_sqhd(&mut self) -> u16 {
        self.commands += 1;
        let command = &self.connect.command;
        if command.attributes().disable_flow_control() {
            Cqe::SQHD_DISABLED
        } else {
            self.commands % command.sqsize.get().saturating_add(1)
        }
    }
}

/// A command that is allowed before authentication.
enum Request<'a> {
    Send(&'a [u8]),
    /// The allocation length.
    Receive(u32),
}

impl<'a> Request<'a> {
    fn parse(capsule: &'a Capsule) -> Result<Self, Status> {
        let length =
            || AuthenticationCommand::of(&capsule.sqe).length(capsule.data_len(), ADMIN_IN_CAPSULE_BYTES);
        match (capsule.sqe.opcode, fabrics::fctype(&capsule.sqe)) {
            (FABRICS, Ok(FabricsType::AuthenticationSend)) => {
                length()?;
                capsule.in_capsule_data().map(Self::Send)
            }
            (FABRICS, Ok(FabricsType::AuthenticationReceive)) => length().map(Self::Receive),
            _ => Err(Status::AUTHENTICATION_REQUIRED),
        }
    }
}

/// Returns the data for an Authentication Receive, padded to the allocation length as Linux's target does.
pub(super) fn next_message(authenticator: &mut Authenticator, length: u32) -> (Vec<u8>, Option<Event>) {
    let (mut message, event) = authenticator.receive(length as usize);
    message.resize(length as usize, 0);
    (message, event)
}

impl CoreContext {
    /// Processes the data of an Authentication Send on a worker thread, with the keys that are valid now.
    pub(super) async fn process_message(
        &self,
        peer: SocketAddr,
        mut authenticator: Authenticator,
        message: Vec<u8>,
    ) -> Result<(Authenticator, Option<Event>), Failure> {
        let (policy, algorithms) = {
            let inventory = self.inventory();
            let policy = inventory.security(&authenticator.parties().subsystem).cloned().unwrap_or_default();
            (policy, Arc::clone(&inventory.dhchap_algorithms))
        };
        let job = move || {
            let keys = policy.dhchap_keys(&authenticator.parties().host);
            let event = authenticator.send(&message, keys, &algorithms);
            (authenticator, event)
        };
        self.shared.workers.run(peer.ip(), job).await.map_err(|_| Failure::Overloaded)
    }
}
