//! How Raft voters are spread over failure domains (CONTROL C7).

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::MemberId;
use crate::state::State;

/// The failure domains of the members, by the topology labels of their nodes.
#[derive(Debug)]
pub(crate) struct VoterSpread<'a> {
    /// Each label that has several values, and the members' values. Those with the fewest values come first.
    labels: Vec<(&'a str, BTreeMap<MemberId, &'a str>)>,
}

/// A failure domain, such as the rack `r1`.
pub(crate) struct Domain<'a> {
    pub(crate) label: &'a str,
    pub(crate) value: &'a str,
}

impl<'a> VoterSpread<'a> {
    pub(crate) fn new(state: &'a State) -> Self {
        let mut labels = BTreeMap::<&str, BTreeMap<MemberId, &str>>::new();
        for node in state.nodes.values().filter(|node| state.members.contains_key(&node.member)) {
            for (label, value) in &node.topology {
                labels.entry(label).or_default().insert(node.member, value);
            }
        }
        let mut labels = Vec::from_iter(labels.into_iter().filter(|(_, values)| domain_count(values) > 1));
        labels.sort_by_key(|(_, values)| domain_count(values));
        Self { labels }
    }

    /// Returns whether all members are in the same domains, as far as the labels tell.
    pub(crate) fn is_uniform(&self) -> bool {
        self.labels.is_empty()
    }

    /// Returns, for each label, how many of `voters` share the domain of `member`. Members without a label share one.
    pub(crate) fn neighbors(&self, member: MemberId, voters: &BTreeSet<MemberId>) -> Vec<usize> {
        self.labels
            .iter()
            .map(|(_, values)| voters.iter().filter(|voter| values.get(voter) == values.get(&member)).count())
            .collect()
    }

    /// Returns, for each label, the number of ordered pairs of `voters` that share a domain. Lower is better.
    pub(crate) fn concentration(&self, voters: &BTreeSet<MemberId>) -> Vec<usize> {
        let each = Vec::from_iter(voters.iter().map(|voter| self.neighbors(*voter, voters)));
        (0..self.labels.len()).map(|label| each.iter().map(|counts| counts[label]).sum()).collect()
    }

    /// Returns each domain without which `voters` have no quorum.
    pub(crate) fn critical_domains(&self, voters: &BTreeSet<MemberId>) -> Vec<Domain<'a>> {
        let mut critical = Vec::new();
        for (label, values) in &self.labels {
            let domains: Vec<&'a str> =
                voters.iter().filter_map(|voter| values.get(voter)).copied().collect();
            let voters_in = |domain: &str| domains.iter().filter(|other| **other == domain).count();
            if let Some(domain) = domains.iter().find(|domain| voters_in(domain) * 2 >= voters.len()) {
                critical.push(Domain { label, value: domain });
            }
        }
        critical
    }
}

fn domain_count(values: &BTreeMap<MemberId, &str>) -> usize {
    BTreeSet::from_iter(values.values()).len()
}
