//! The records of impairments and of recent faults.

pub(super) mod impairment;
pub(super) mod stability;
