//! `/backups`: what is protected and what is not, the recent backups, and the policies and targets behind them.

mod page;
mod policies;
mod recent;
mod rows;
mod targets;

use axum::Router;
use axum::routing::get;

pub(crate) fn routes() -> Router {
    Router::new().route("/backups", get(page::show))
}
