//! The snapshot service, and the requests for layers that a volume's primary answers.

pub(crate) mod layers;
mod service;
