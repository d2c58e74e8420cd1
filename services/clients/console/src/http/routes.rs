//! The console's URLs, and the middleware that applies to each.

use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::middleware::from_fn_with_state;
use axum::response::Response;
use axum::routing::get;

use super::checks::{BODY_BYTES_MAX, Site, check_request, check_session};
use crate::context::Context;
use crate::login::{self, Logins};
use crate::view::{self, Section};
use crate::{actions, assets, pages};

pub(super) fn router(site: Site, logins: Logins) -> Router {
    // A layer applies to the routes above it.
    Router::new()
        .merge(pages::overview::routes())
        .merge(pages::activity::routes())
        .merge(pages::volumes::routes())
        .merge(pages::nodes::routes())
        .merge(pages::backups::routes())
        .merge(pages::notifications::routes())
        .merge(actions::routes())
        .merge(login::routes())
        .fallback(not_found)
        .layer(from_fn_with_state(logins, check_session))
        .merge(assets::routes())
        // Says nothing about the cluster: the console must stay reachable during an outage.
        .route("/healthz", get(|| async { "ok\n" }))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(from_fn_with_state(Arc::new(site), check_request))
}

async fn not_found(cx: Context) -> Response {
    view::not_found(Section::Overview, "The console has no page at this address.").render(&cx).await
}
