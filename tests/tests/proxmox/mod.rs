//! The storage plugin for Proxmox VE.

mod linux;
mod plugin;
mod storage;
