//! An association: a controller and its I/O queues, which share one lifetime (NVME N6).

use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::Poll;

use ashlar_auth::DhchapKeys;
use ashlar_nvme::Nqn;

use crate::config::HostConfig;
use crate::controller::Controller;
use crate::error::HostError;
use crate::queue::IoQueue;

/// One association: the controller and its connected queues.
#[derive(Debug)]
pub struct Association {
    pub controller: Controller,
    /// The I/O queues, all on the current core.
    pub queues: Vec<IoQueue>,
}

impl Association {
    /// Connects the controller and all its queues, without retrying.
    ///
    /// # Errors
    /// See [`Controller::connect`] and [`IoQueue::connect`].
    pub async fn connect(
        address: SocketAddr,
        subsystem: &Nqn,
        config: &HostConfig,
    ) -> Result<Self, HostError> {
        let controller = Controller::connect(address, subsystem, config).await?;
        let queues = controller.connect_queues().await?;
        Ok(Self { controller, queues })
    }

    /// Authenticates again on every queue, for example with a new key. Other commands keep running.
    ///
    /// # Errors
    /// If a transaction fails. The controller may then close the association.
    pub async fn reauthenticate(&self, keys: &DhchapKeys) -> Result<(), HostError> {
        self.controller.reauthenticate(keys).await?;
        let connector = self.controller.connector();
        for queue in &self.queues {
            connector.authenticate(queue.connection(), keys).await?;
        }
        Ok(())
    }

    /// Returns whether any connection is lost, which ends the whole association.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.controller.is_lost() || self.queues.iter().any(IoQueue::is_lost)
    }

    /// Waits until any connection is lost and returns the cause.
    pub async fn lost(&self) -> HostError {
        let mut waits: Vec<Pin<Box<dyn Future<Output = HostError> + '_>>> =
            vec![Box::pin(self.controller.lost())];
        for queue in &self.queues {
            waits.push(Box::pin(queue.lost()));
        }
        poll_fn(|context| {
            for wait in &mut waits {
                if let Poll::Ready(error) = wait.as_mut().poll(context) {
                    return Poll::Ready(error);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Aborts all remaining connections so that their outstanding commands fail and can be retried on another path.
    pub(crate) fn tear_down(&self) {
        self.controller.tear_down();
        for queue in &self.queues {
            queue.tear_down();
        }
    }
}
