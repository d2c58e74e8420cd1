//! Carries reservation commands from the data cores to the agent.
//!
//! They do not share the queue of [`crate::AgentHandle`], so that hosts cannot delay a takeover or the management API.

use std::rc::Rc;
use std::sync::Arc;

use ashlar_control::ids::VolumeId;
use ashlar_nvme::Status;
use ashlar_nvme::reservation::{Change, Issuer, Reservations};
use futures_util::{StreamExt as _, stream};
use tokio::sync::{mpsc, oneshot};

use crate::agent::Agent;
use crate::environment::Environment;

/// Maximum number of queued commands of all volumes, and of commands in progress.
const REQUESTS_MAX: usize = 4096;

type Reply<T> = oneshot::Sender<Result<T, Status>>;

#[derive(Debug)]
enum Request {
    Get(VolumeId, Reply<Arc<Reservations>>),
    Change(VolumeId, Issuer, Change, Reply<()>),
}

/// Calls the [`Agent`] methods of the same names from any thread. In addition to their errors, a call fails with
/// Namespace Not Ready if the queue is full or the node is stopping.
#[derive(Debug, Clone)]
pub struct ReservationClient(mpsc::Sender<Request>);

/// The receiving end of a [`ReservationClient`].
#[derive(Debug)]
pub struct ReservationServer(mpsc::Receiver<Request>);

impl ReservationClient {
    /// Creates both ends.
    pub fn new() -> (Self, ReservationServer) {
        let (sender, receiver) = mpsc::channel(REQUESTS_MAX);
        (Self(sender), ReservationServer(receiver))
    }

    async fn call<T>(&self, request: impl FnOnce(Reply<T>) -> Request) -> Result<T, Status> {
        let (reply, response) = oneshot::channel();
        self.0.try_send(request(reply)).map_err(|_| Status::NAMESPACE_NOT_READY)?;
        response.await.unwrap_or(Err(Status::NAMESPACE_NOT_READY))
    }

    /// See [`Agent::reservations`].
    pub async fn reservations(&self, volume: VolumeId) -> Result<Arc<Reservations>, Status> {
        self.call(|reply| Request::Get(volume, reply)).await
    }

    /// See [`Agent::change_reservations`].
    pub async fn change_reservations(
        &self,
        volume: VolumeId,
        host: Issuer,
        change: Change,
    ) -> Result<(), Status> {
        self.call(|reply| Request::Change(volume, host, change, reply)).await
    }
}

impl ReservationServer {
    /// Starts serving requests on the agent's thread.
    pub fn start<E: Environment>(mut self, agent: &Rc<Agent<E>>) {
        let engine = agent.engine();
        let agent = Rc::clone(agent);
        engine.spawn(async move {
            let serve = async |request| match request {
                Request::Get(volume, reply) => {
                    let _ = reply.send(agent.reservations(volume).await);
                }
                Request::Change(volume, host, change, reply) => {
                    let _ = reply.send(agent.change_reservations(volume, host, change).await);
                }
            };
            stream::poll_fn(|context| self.0.poll_recv(context))
                .for_each_concurrent(REQUESTS_MAX, serve)
                .await;
        });
    }
}
