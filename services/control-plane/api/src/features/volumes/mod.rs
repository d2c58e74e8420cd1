//! The volume and image services.
//!
//! `volume create` arrives in `service`, which validates the request and runs it as a workflow. The response is then
//! put together like that of `volume show`: `requests` reads the record from the control plane, and `status` adds
//! what the primary has produced in `report`.

mod images;
mod report;
pub(super) mod requests;
mod reservations;
mod service;
pub(super) mod status;
pub(super) mod usage;
