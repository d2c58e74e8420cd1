//! The web console: a client of the management API that renders HTML.
