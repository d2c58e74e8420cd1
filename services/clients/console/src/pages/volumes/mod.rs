//! The list of volumes, the page of one volume, and the trash.

mod attach;
mod detail;
mod history;
mod hosts;
mod latency;
mod list;
mod selection;
mod status;
#[cfg(test)]
mod tests;
mod topology;
mod topology_graph;
mod trash;

use axum::Router;
use axum::routing::get;

pub(crate) use self::status::health_tone;

pub(crate) fn routes() -> Router {
    Router::new()
        .route("/volumes", get(list::page))
        .route("/volumes/{uid}", get(detail::page))
        .route("/trash", get(trash::page))
}
