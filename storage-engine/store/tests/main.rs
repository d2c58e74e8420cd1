//! Integration tests of the store.

mod device;
mod format;
mod lane;
