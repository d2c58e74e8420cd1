//! The style sheet, the script and the icon, which are compiled into the program.

use std::sync::LazyLock;

use axum::Router;
use axum::http::Uri;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest};

/// Length of the hash in a URL. It only has to tell versions apart.
const VERSION_BYTES: usize = 9;

static STYLESHEET: LazyLock<Asset> = LazyLock::new(|| {
    let content = concat!(
        include_str!("../assets/console.css"),
        include_str!("../assets/actions.css"),
        include_str!("../assets/volumes.css"),
        include_str!("../assets/nodes.css"),
    );
    Asset::new("/assets/console.css", "text/css; charset=utf-8", content)
});

static SCRIPT: LazyLock<Asset> = LazyLock::new(|| {
    Asset::new("/assets/console.js", "text/javascript; charset=utf-8", include_str!("../assets/console.js"))
});

static ICON: LazyLock<Asset> =
    LazyLock::new(|| Asset::new("/assets/icon.svg", "image/svg+xml", include_str!("../assets/icon.svg")));

struct Asset {
    path: &'static str,
    /// The path with a hash of the content, so that browsers never use the file of another version.
    url: String,
    content_type: &'static str,
    content: &'static str,
}

impl Asset {
    fn new(path: &'static str, content_type: &'static str, content: &'static str) -> Self {
        let hash = digest(&SHA256, content.as_bytes());
        let version = BASE64_URL_SAFE_NO_PAD.encode(&hash.as_ref()[..VERSION_BYTES]);
        Self { path, url: format!("{path}?v={version}"), content_type, content }
    }

    fn response(&self, uri: &Uri) -> Response {
        let is_current = uri.path_and_query().is_some_and(|requested| requested.as_str() == self.url);
        let caching = if is_current { "public, max-age=31536000, immutable" } else { "no-store" };
        ([(CONTENT_TYPE, self.content_type), (CACHE_CONTROL, caching)], self.content).into_response()
    }
}

pub(crate) fn stylesheet_url() -> &'static str {
    &STYLESHEET.url
}

pub(crate) fn script_url() -> &'static str {
    &SCRIPT.url
}

pub(crate) fn icon_url() -> &'static str {
    &ICON.url
}

pub(crate) fn routes() -> Router {
    let mut router = Router::new();
    for asset in [&*STYLESHEET, &*SCRIPT, &*ICON] {
        router = router.route(asset.path, get(move |uri: Uri| async move { asset.response(&uri) }));
    }
    router
}
