//! Tests of the whole system.

mod bench_devices;
mod cluster;
mod compatibility;
mod console;
mod csi;
mod documents;
mod faults;
mod linux_authentication;
mod linux_fixture;
mod linux_guest;
mod linux_host;
mod linux_nvmet;
mod linux_nvmet_commands;
mod linux_reactor;
mod linux_tls;
mod monitoring;
mod packaging;
mod proxmox;
mod scripts;
mod traces;
mod upgrade;
mod volumes;
