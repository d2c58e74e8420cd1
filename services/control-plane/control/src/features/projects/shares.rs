//! Divides the tables that all projects share, so that none of them can exhaust one (CONTROL C67).
//!
//! A project may have half of the rows that the others leave. One project thus gets half of a table, and whatever it
//! does, the next gets at least a quarter. Unlike a fixed share, this needs no setting and wastes nothing on idle
//! projects.

use std::collections::BTreeMap;

use super::{DEFAULT_PROJECT, ProjectUsage, queries};
use crate::hosts;
use crate::state::{Rejection, State};

/// A table whose rows a credential that is limited to a project can create.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SharedTable {
    Volumes,
    Segments,
    Snapshots,
    /// The entries of all volumes' lists of hosts.
    Grants,
    /// Hosts with keys, including those of attachments.
    Hosts,
    /// The registrations of CSI node plugins.
    CsiNodes,
    Credentials,
}

impl SharedTable {
    pub const ALL: [Self; 7] = [
        Self::Volumes,
        Self::Segments,
        Self::Snapshots,
        Self::Grants,
        Self::Hosts,
        Self::CsiNodes,
        Self::Credentials,
    ];

    /// Returns the number of rows that all projects together never reach.
    pub const fn rows_max(self) -> u64 {
        match self {
            Self::Volumes | Self::Hosts => 1 << 16,
            Self::Segments | Self::Snapshots => 1 << 20,
            Self::Grants => 1 << 18,
            // Half of it is more than the largest Kubernetes cluster has.
            Self::CsiNodes => 1 << 14,
            Self::Credentials => 1000,
        }
    }

    /// Returns what the rows are called in messages.
    pub fn noun(self) -> &'static str {
        match self {
            Self::Volumes => "volumes",
            Self::Segments => "segments",
            Self::Snapshots => "snapshots",
            Self::Grants => "host grants",
            Self::Hosts => "hosts with keys",
            Self::CsiNodes => "CSI node registrations",
            Self::Credentials => "credentials",
        }
    }
}

/// A project's part of a table, in rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Share {
    /// Can exceed the limit, which falls when other projects grow.
    pub used: u64,
    pub limit: u64,
}

impl Share {
    /// Returns the share of a project that has `used` of the `total` rows in a table with room for `rows_max`.
    pub fn new(used: u64, total: u64, rows_max: u64) -> Self {
        Self { used, limit: rows_max.saturating_sub(total.saturating_sub(used)) / 2 }
    }

    /// Returns whether the project may add no further row.
    pub fn is_full(self) -> bool {
        self.used >= self.limit
    }

    /// Returns the rejection of a command that would exceed the share.
    pub fn rejection(self, project: &str, noun: &str) -> Rejection {
        Rejection::QuotaExceeded(format!(
            "project {project} can have at most {} {noun}; delete those that are unused",
            self.limit
        ))
    }
}

/// How the rows of one table are divided.
#[derive(Debug, Clone)]
pub struct Shares {
    rows_max: u64,
    /// Includes the rows of no project.
    total: u64,
    used: BTreeMap<String, u64>,
}

impl Shares {
    /// Returns the share of a project.
    pub fn of(&self, project: &str) -> Share {
        Share::new(self.used.get(project).copied().unwrap_or(0), self.total, self.rows_max)
    }

    fn add(&mut self, project: &str, rows: u64) {
        self.total += rows;
        match self.used.get_mut(project) {
            Some(used) => *used += rows,
            None => {
                self.used.insert(project.to_owned(), rows);
            }
        }
    }
}

/// Counts the rows of a table. Only the tables of hosts and credentials have to be scanned.
pub(crate) fn table_shares(state: &State, table: SharedTable) -> Shares {
    let mut shares = Shares { rows_max: table.rows_max(), total: 0, used: BTreeMap::new() };
    match table {
        SharedTable::Volumes => add_usages(state, &mut shares, |usage| usage.volumes),
        SharedTable::Segments => add_usages(state, &mut shares, |usage| usage.segments),
        SharedTable::Snapshots => add_usages(state, &mut shares, |usage| usage.snapshots),
        SharedTable::Grants => add_usages(state, &mut shares, |usage| usage.grants),
        SharedTable::Hosts => {
            for (_, host) in hosts::all_hosts(state) {
                shares.add(&host.project, 1);
            }
        }
        SharedTable::CsiNodes => {
            // Counting by range parses no name, which matters while a worker floods the registry.
            for project in state.projects.keys() {
                let names = format!("{project}/")..format!("{project}/{}", char::MAX);
                shares.add(project, state.registered_hosts.range(names).count() as u64);
            }
            let csi_nodes = (state.registered_hosts.len() - hosts::all_hosts(state).count()) as u64;
            shares.add(DEFAULT_PROJECT, csi_nodes.saturating_sub(shares.total));
        }
        SharedTable::Credentials => {
            for credential in state.credentials.values() {
                match &credential.project {
                    Some(project) => shares.add(project, 1),
                    None => shares.total += 1,
                }
            }
        }
    }
    shares
}

fn add_usages(state: &State, shares: &mut Shares, rows: fn(ProjectUsage) -> u64) {
    for (project, usage) in queries::usage_by_project(state) {
        shares.add(&project, rows(usage));
    }
}
