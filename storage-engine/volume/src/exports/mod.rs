//! The control thread's access to the volumes that this node exports, whose gates are on the data cores.

mod gates;
mod transfers;

pub use gates::Gates;
pub use transfers::{DataRange, Transfer, Transfers};
