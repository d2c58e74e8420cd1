//! The records of impairments and dropouts.

pub(super) mod dropouts;
pub(super) mod impairment;
