//! The console's URLs.

use axum::Router;

use crate::{actions, login, pages};

pub(super) fn router() -> Router {
    Router::new()
        .merge(pages::overview::routes())
        .merge(pages::activity::routes())
        .merge(pages::volumes::routes())
        .merge(pages::nodes::routes())
        .merge(pages::backups::routes())
        .merge(actions::routes())
        .merge(login::routes())
}
