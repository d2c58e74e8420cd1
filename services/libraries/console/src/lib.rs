//! The web console: a client of the management API that renders HTML.
//!
//! Imports point one way: `http` -> `pages`, `actions`, `login` -> `view`, `context` -> `cluster`.

mod actions;
mod cluster;
mod context;
mod http;
mod login;
mod pages;
mod view;
