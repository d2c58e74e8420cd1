//! The HTTP server, and the checks that each request passes before it reaches a page.

mod routes;
