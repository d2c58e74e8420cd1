//! The storage plugin for Proxmox VE.

mod plugin;
