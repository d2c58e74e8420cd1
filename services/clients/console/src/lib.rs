//! The web console: a client of the management API that renders HTML.
//!
//! Imports point one way: `http` -> `pages`, `actions`, `login` -> `view`, `context` -> `cluster`.

mod actions;
mod assets;
mod cluster;
mod context;
#[cfg(test)]
mod fake_api;
mod http;
mod login;
mod names;
mod pages;
mod view;

pub use self::http::{
    Access, Config, Console, PORT_DEFAULT, PublicUrl, StartError, Tls, TlsError, TlsFiles, UrlError,
};
