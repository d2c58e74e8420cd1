//! The path of a request through `ashlard`: from the NVMe-oF target to the storage engine, and on to other nodes.
//!
//! The target and the engine are generic, so their code is compiled in the crate that starts their tasks. This one
//! starts those that run for every request, and `ashlar-node` starts the others. A future must be boxed here to be
//! compiled here.
//!
//! | module | contents |
//! |---|---|
//! | [`volume_opener`], [`volume_backend`] | volumes as namespaces of the target |
//! | [`reactor_core`] | the storage engine on a reactor thread |
//! | [`peer_links`] | replication connections |

pub mod peer_links;
pub mod reactor_core;
pub mod volume_backend;
pub mod volume_opener;

use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use ashlar_target::Target;
use ashlar_target::inventory::Portal;
use ashlar_target::target::ChangeError;
use ashlar_tls::Session;
use futures_util::future::LocalBoxFuture;

use crate::volume_opener::VolumeOpener;

/// Starts serving hosts on a portal. See [`Target::add_portal`].
pub fn serve_hosts(
    target: &Target<VolumeOpener>,
    portal: Portal,
) -> LocalBoxFuture<'_, Result<SocketAddr, ChangeError>> {
    Box::pin(target.add_portal(portal))
}

/// Serves another node's replication connection on the calling data core, until either of them closes.
pub fn serve_peer(socket: OwnedFd, session: Option<Session>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        if let Some(core) = reactor_core::current_core()
            && let Ok(link) = peer_links::accept_link(socket, session)
        {
            core.serve(link).await;
        }
    })
}
