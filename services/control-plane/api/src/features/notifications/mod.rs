//! Notifications of incidents by mail and webhooks (CONTROL C85).

pub(crate) mod delivery;
mod service;
mod wording;
