//! The storage plugin for Proxmox VE.

mod plugin;
mod storage;
