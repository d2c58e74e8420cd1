//! The HTTP server, and the checks that each request passes before it reaches a page.

mod checks;
mod limits;
mod origin;
mod routes;
mod server;
#[cfg(test)]
mod tests;
mod tls;

pub use origin::{PublicUrl, UrlError};
pub use server::{Access, Config, Console, PORT_DEFAULT, StartError, Tls};
pub use tls::{TlsError, TlsFiles};
