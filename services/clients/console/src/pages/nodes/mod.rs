//! `/nodes` and `/nodes/{uid}`: the machines of the cluster, with their devices, load and links.

mod detail;
mod devices;
mod list;
mod load;
mod summary;

use axum::Router;
use axum::routing::get;

pub(crate) use self::summary::state_badge;

pub(crate) fn routes() -> Router {
    Router::new().route("/nodes", get(list::show)).route("/nodes/{uid}", get(detail::show))
}
