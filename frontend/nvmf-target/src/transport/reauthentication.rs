//! Re-authentication: DH-HMAC-CHAP transactions on an established queue, whose other commands keep running (NVME N21).

use std::rc::Rc;

use ashlar_auth::dhchap::{Authenticator, Event};
use ashlar_nvme::fabrics::{self, AuthenticationCommand};
use ashlar_nvme::opcode::FabricsType;
use ashlar_nvme::sgl::DataPointer;
use ashlar_nvme::{CommandId, Cqe, Sqe, Status};
use ashlar_reactor::first;

use crate::backend::OpenBackend;
use crate::io::DataPort;
use crate::limits::ADMIN_IN_CAPSULE_BYTES;
use crate::target::core_state::CoreState;
use crate::target::shared::ACCEPT_CORE;
use crate::transport::admin::deliver_all;
use crate::transport::authentication::next_message;
use crate::transport::capsule::CapsuleData;
use crate::transport::host_data::{Completion, HostData};
use crate::transport::queue::{CloseReason, IncomingCommand, Queue, Reauthentication};
use crate::transport::transfers::DigestCheck;

impl<F: OpenBackend> Queue<F> {
    /// Starts an Authentication Send or Authentication Receive.
    pub(super) fn start_authentication(self: &Rc<Self>, incoming: IncomingCommand<F>) {
        let IncomingCommand { running, sqe, capsule } = incoming;
        // The host has no key. If it is given one, this queue is closed.
        if self.credentials.borrow().dhchap.is_none() {
            return running.complete(Status::INVALID_FIELD);
        }
        let authenticator = match self.reauthentication.replace(Reauthentication::Busy) {
            Reauthentication::NotStarted => Authenticator::new(self.parties()),
            Reauthentication::Waiting(authenticator) => *authenticator,
            Reauthentication::Busy => return running.complete(Status::COMMAND_SEQUENCE_ERROR),
        };
        let queue = Rc::clone(self);
        ashlar_reactor::spawn_now(async move {
            let mut authenticator = Some(authenticator);
            let result = queue.authentication_command(&mut authenticator, running.cid, &sqe, capsule).await;
            let must_close = match authenticator {
                Some(authenticator) if !authenticator.is_closed() => {
                    queue.reauthentication.set(Reauthentication::Waiting(Box::new(authenticator)));
                    false
                }
                _ => true,
            };
            match result {
                Ok(Completion::ByData) => running.completed_by_data(),
                result => {
                    let status = result.err().unwrap_or(Status::SUCCESS);
                    running.respond(move |cid, sqhd| Cqe::new(cid, sqhd, status)).await;
                }
            }
            if must_close {
                queue.finish_sending(CloseReason::Disconnected);
            }
        });
    }

    /// Executes the command. Leaves `slot` empty if the queue closes while a worker has the state machine.
    async fn authentication_command(
        &self,
        slot: &mut Option<Authenticator>,
        cid: CommandId,
        sqe: &Sqe,
        capsule: CapsuleData,
    ) -> Result<Completion, Status> {
        if capsule.digest == DigestCheck::Failed {
            return Err(Status::TRANSIENT_TRANSPORT_ERROR);
        }
        let length = AuthenticationCommand::of(sqe).length(capsule.bytes.len(), ADMIN_IN_CAPSULE_BYTES)?;
        let pointer = DataPointer::parse(sqe, capsule.bytes.len())?;
        if fabrics::fctype(sqe) == Ok(FabricsType::AuthenticationReceive) {
            let (message, event) = next_message(slot.as_mut().ok_or(Status::INTERNAL_ERROR)?, length);
            self.record_event(event);
            return deliver_all(self, cid, pointer, message, 0).await;
        }
        let port = HostData::new(self, cid, pointer, capsule.bytes, 0);
        let message = port.fetch(0, length).await.map(|data| data.to_vec());
        port.drain_transfers().await;
        let message = message?;
        let authenticator = slot.take().ok_or(Status::INTERNAL_ERROR)?;
        let processed =
            first(self.core.process_message(self.peer, authenticator, message), self.wait_closed());
        match processed.await.map_err(|()| Status::ABORTED_SQ_DELETION)? {
            Ok((authenticator, event)) => {
                *slot = Some(authenticator);
                self.record_event(event);
                Ok(Completion::NeedsResponse)
            }
            // Overload must not disconnect an established host, which can start another transaction.
            Err(failure) => {
                *slot = Some(Authenticator::new(self.parties()));
                self.record_event(Some(Event::Failed(failure)));
                Err(Status::COMMAND_INTERRUPTED)
            }
        }
    }

    fn record_event(&self, event: Option<Event>) {
        match event {
            Some(Event::Authenticated(authenticated)) => {
                self.core.shared.authentication.record_success();
                self.credentials.borrow_mut().dhchap = Some(authenticated.key);
                if let Some(key) = authenticated.generated {
                    let parties = self.parties();
                    let insert = move |state: Rc<CoreState<F>>| async move {
                        state.acceptors.generated_keys.borrow_mut().insert(
                            parties,
                            key,
                            ashlar_reactor::now(),
                        );
                    };
                    drop(self.core.shared.run_on(ACCEPT_CORE, insert));
                }
                // The key may have been removed during the transaction.
                self.enforce_policy();
            }
            Some(Event::Failed(failure)) => {
                self.core.record_authentication_failure(&self.parties(), self.peer, failure);
            }
            None => {}
        }
    }
}
