//! Selects the member that the console calls.
//!
//! All reads go to the current member. If one fails, is slow, or finds no quorum, the members are probed, the current
//! one first. The first to prove a quorum becomes current. If none does, the first that responds at all becomes
//! current, so that the console can still show what that member knows. A read that was waiting continues on the new
//! member. A change is sent only once, so its member is probed beforehand.
//!
//! A member without a quorum may have missed the deletion of a credential, so it never overrules one that refuses it.

use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ashlar_client::api::is_outcome_unknown;
use ashlar_client::reconnecting::{Endpoint, ReconnectingClient};
use ashlar_proto::credential::{Channel, Credential};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::credential_service_client::CredentialServiceClient;
use ashlar_proto::v1::event_service_client::EventServiceClient;
use ashlar_proto::v1::{GetCallerRequest, ListEventsRequest};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::answer::{Answer, Basis};
use super::identity::Identity;

/// Timeout for a read. A disk scan waits 30 s for each node.
const READ_TIMEOUT: Duration = Duration::from_secs(40);

/// Timeout for a change. A snapshot waits 50 s for its replicas.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a read may take before its member is probed.
const SLOW_READ: Duration = Duration::from_millis(500);

/// How long the current member is probed alone. If it works, the others are not contacted.
const HEAD_START: Duration = Duration::from_millis(250);

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for probing the socket. Generous, because a change that bypasses it is audited under another name.
const SOCKET_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of addresses that are probed at once. More than a cluster has voters.
const ALTERNATIVES_MAX: usize = 16;

/// How the console reaches the members other than through the endpoint that it was started with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Alternatives {
    None,
    /// The endpoint is this credential's file.
    SameCredential(Credential),
    /// The endpoint is a socket, which is preferred whenever it works.
    Standby(Credential),
}

/// The result of a probe, from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    Unreachable,
    Responsive,
    /// It does not accept the credential, so whether it has a quorum is unknown.
    Refusing,
    HasQuorum,
}

struct Member {
    client: ReconnectingClient,
    /// According to its latest answer that said so.
    lacks_quorum: AtomicBool,
}

struct Roster {
    alternatives: Alternatives,
    /// One for each address of the alternatives.
    others: Vec<Arc<Member>>,
    current: Arc<Member>,
}

pub(super) struct Members {
    /// The socket or credential file that the console was started with.
    endpoint: Arc<Member>,
    roster: Mutex<Roster>,
    /// When the last selection ended. Locked during a selection.
    selected_at: tokio::sync::Mutex<Instant>,
}

impl Member {
    fn new(endpoint: Endpoint) -> Arc<Self> {
        let client = ReconnectingClient::for_all_projects(endpoint);
        Arc::new(Self { client, lacks_quorum: AtomicBool::new(false) })
    }

    async fn probe(&self, identity: &Identity, limit: Duration) -> Standing {
        let mut standing = Standing::Unreachable;
        let reached = &mut standing;
        let probe = self.client.call_as(identity.login(), limit, |channel| async move {
            CredentialServiceClient::new(channel.clone()).get_caller(GetCallerRequest {}).await?;
            *reached = Standing::Responsive;
            // The cheapest read that needs a quorum and that every user may make.
            let request = ListEventsRequest { page_size: 1, ..Default::default() };
            EventServiceClient::new(channel).list_events(request).await
        });
        // This limit includes connecting.
        let outcome = timeout(limit, probe).await;
        match outcome {
            Ok(Ok(_)) => Standing::HasQuorum,
            Ok(Err(status)) if status.code() == Code::Unauthenticated => Standing::Refusing,
            _ => standing,
        }
    }

    async fn read<T, F: Future<Output = Result<Answer<T>, Status>>>(
        &self,
        identity: &Identity,
        rpc: impl FnOnce(Channel) -> F,
    ) -> Result<Answer<T>, Status> {
        let mut answer = self.client.call_as(identity.login(), READ_TIMEOUT, rpc).await?;
        match answer.basis {
            Basis::Quorum => self.lacks_quorum.store(false, Ordering::Relaxed),
            Basis::NoQuorum => self.lacks_quorum.store(true, Ordering::Relaxed),
            Basis::LocalState if self.lacks_quorum.load(Ordering::Relaxed) => answer.basis = Basis::NoQuorum,
            Basis::LocalState | Basis::Observation => {}
        }
        Ok(answer)
    }
}

/// Returns whether no other member would give a better result.
fn is_conclusive<T>(result: &Result<Answer<T>, Status>) -> bool {
    match result {
        Ok(answer) => answer.basis != Basis::NoQuorum,
        Err(status) => matches!(status.code(), Code::NotFound | Code::InvalidArgument),
    }
}

/// Returns the index of the member to use, given a probe of each, or `None` if none responds. The first is preferred.
async fn choose(probes: Vec<impl Future<Output = Standing>>, head_start: Duration) -> Option<usize> {
    let mut probes =
        FuturesUnordered::from_iter(probes.into_iter().enumerate().map(|(index, probe)| async move {
            if index > 0 {
                sleep(head_start).await;
            }
            (index, probe.await)
        }));
    let mut refusing = Vec::new();
    let mut responsive = Vec::new();
    while let Some((index, standing)) = probes.next().await {
        match standing {
            Standing::HasQuorum => return Some(index),
            Standing::Refusing => refusing.push(index),
            Standing::Responsive => responsive.push(index),
            Standing::Unreachable => {}
        }
    }
    refusing.into_iter().min().or(responsive.into_iter().min())
}

impl Members {
    pub(super) fn new(api: PathBuf) -> Self {
        let endpoint = Member::new(Endpoint::Path(api));
        let roster =
            Roster { alternatives: Alternatives::None, others: Vec::new(), current: Arc::clone(&endpoint) };
        Self { endpoint, roster: Mutex::new(roster), selected_at: tokio::sync::Mutex::new(Instant::now()) }
    }

    pub(super) fn set_alternatives(&self, alternatives: Alternatives) {
        let mut roster = self.roster.lock();
        if roster.alternatives == alternatives {
            return;
        }
        let mut others = Vec::new();
        if let Alternatives::SameCredential(credential) | Alternatives::Standby(credential) = &alternatives {
            for address in credential.addresses.iter().take(ALTERNATIVES_MAX) {
                let pinned = Credential { addresses: vec![address.clone()], ..credential.clone() };
                others.push(Member::new(Endpoint::Credential(pinned)));
            }
        }
        // A file leads to another member with each connection. A probe could then succeed on one member, while a read
        // still waits for another that is frozen.
        let preferred = match (&alternatives, others.first()) {
            (Alternatives::SameCredential(_), Some(first)) => first,
            _ => &self.endpoint,
        };
        *roster = Roster { current: Arc::clone(preferred), alternatives, others };
    }

    fn current(&self) -> Arc<Member> {
        Arc::clone(&self.roster.lock().current)
    }

    fn has_standby(&self) -> bool {
        matches!(self.roster.lock().alternatives, Alternatives::Standby(_))
    }

    /// Probes the members, `preferred` first. Returns `None` if there is no choice, or if none responds.
    async fn best(&self, preferred: &Arc<Member>, identity: &Identity) -> Option<Arc<Member>> {
        let others = self.roster.lock().others.clone();
        if others.is_empty() {
            return None;
        }
        let socket = self.has_standby().then(|| Arc::clone(&self.endpoint));
        let mut candidates = vec![Arc::clone(preferred)];
        for member in socket.into_iter().chain(others) {
            if !Arc::ptr_eq(&member, preferred) {
                candidates.push(member);
            }
        }
        let mut probes = Vec::new();
        for member in &candidates {
            probes.push(async move {
                match member.probe(identity, PROBE_TIMEOUT).await {
                    // The refusal of the standby credential says nothing about the user of the socket.
                    Standing::Refusing if self.has_standby() => Standing::Unreachable,
                    standing => standing,
                }
            });
        }
        let chosen = choose(probes, HEAD_START).await?;
        Some(Arc::clone(&candidates[chosen]))
    }

    /// Returns the member to use instead of `suspect`, if there is a better one.
    async fn replacement(&self, suspect: &Arc<Member>, identity: &Identity) -> Option<Arc<Member>> {
        let asked_at = Instant::now();
        let mut selected_at = self.selected_at.lock().await;
        // Readers that have waited for another's selection use its result.
        if *selected_at < asked_at && Arc::ptr_eq(&self.current(), suspect) {
            if let Some(chosen) = self.best(suspect, identity).await {
                self.roster.lock().current = chosen;
            }
            *selected_at = Instant::now();
        }
        let current = self.current();
        (!Arc::ptr_eq(&current, suspect)).then_some(current)
    }

    /// Waits until a member that is slow to answer has been replaced.
    async fn replacement_of_slow(&self, suspect: &Arc<Member>, identity: &Identity) -> Arc<Member> {
        loop {
            sleep(SLOW_READ).await;
            if let Some(member) = self.replacement(suspect, identity).await {
                return member;
            }
        }
    }

    /// Returns to the socket if a standby credential is in use and the socket works again.
    pub(super) async fn fail_back(&self) {
        if self.has_standby() && !Arc::ptr_eq(&self.current(), &self.endpoint) && self.socket_works().await {
            self.roster.lock().current = Arc::clone(&self.endpoint);
        }
    }

    async fn socket_works(&self) -> bool {
        self.endpoint.probe(&Identity::Local, SOCKET_PROBE_TIMEOUT).await == Standing::HasQuorum
    }

    /// Makes a call that changes nothing, on at most two members.
    pub(super) async fn read<T, F: Future<Output = Result<Answer<T>, Status>>>(
        &self,
        identity: &Identity,
        rpc: impl Fn(Channel) -> F,
    ) -> Result<Answer<T>, Status> {
        self.read_with_failover(identity, rpc).await.map_err(|status| {
            // The user's access does not depend on the standby credential.
            if status.code() == Code::Unauthenticated && self.has_standby() {
                return Status::unavailable(
                    "the console's node is unreachable, and its temporary credential has expired or was deleted",
                );
            }
            status
        })
    }

    async fn read_with_failover<T, F: Future<Output = Result<Answer<T>, Status>>>(
        &self,
        identity: &Identity,
        rpc: impl Fn(Channel) -> F,
    ) -> Result<Answer<T>, Status> {
        let first = self.current();
        let mut attempt = pin!(first.read(identity, &rpc));
        let result = tokio::select! {
            result = &mut attempt => result,
            second = self.replacement_of_slow(&first, identity) => {
                // The first member may only be busy, and its answer nearly complete.
                return tokio::select! {
                    result = second.read(identity, &rpc) => result,
                    Ok(answer @ Answer { basis: Basis::Quorum | Basis::Observation, .. }) = &mut attempt => Ok(answer),
                };
            }
        };
        if is_conclusive(&result) {
            return result;
        }
        match self.replacement(&first, identity).await {
            Some(second) => second.read(identity, &rpc).await,
            None => result,
        }
    }

    /// Makes a read for a login that may be forged. It neither changes the current member nor delays its selection.
    pub(super) async fn read_unverified<T, F: Future<Output = Result<Answer<T>, Status>>>(
        &self,
        identity: &Identity,
        rpc: impl FnOnce(Channel) -> F,
    ) -> Result<Answer<T>, Status> {
        let best = self.best(&self.current(), identity).await;
        // The endpoint tries all addresses, for longer than a probe does.
        let member = best.unwrap_or_else(|| Arc::clone(&self.endpoint));
        member.read(identity, rpc).await
    }

    /// Makes a call as the console itself on one member after another, until one of them is available. The probes
    /// cannot choose, because a console's credential may not make the call that proves a quorum.
    pub(super) async fn try_each<T, F: Future<Output = Result<T, Status>>>(
        &self,
        limit: Duration,
        rpc: impl Fn(Channel) -> F,
    ) -> Result<T, Status> {
        let current = self.current();
        let mut others = self.roster.lock().others.clone();
        others.retain(|member| !Arc::ptr_eq(member, &current));
        let mut result = current.client.call_as(None, limit, &rpc).await;
        for member in others {
            let Some(failure) = result.as_ref().err().filter(|status| is_outcome_unknown(status)) else {
                break;
            };
            // The lack of a quorum explains more than a member that is down.
            let lacks_quorum = Reason::from_status(failure) == Some(Reason::NoLeader);
            let next = member.client.call_as(None, limit, &rpc).await;
            if !(lacks_quorum && next.as_ref().is_err_and(is_outcome_unknown)) {
                result = next;
            }
        }
        result
    }

    /// Makes a call exactly once.
    pub(super) async fn change<T, F: Future<Output = Result<T, Status>>>(
        &self,
        identity: &Identity,
        rpc: impl FnOnce(Channel) -> F,
    ) -> Result<T, Status> {
        let member = if self.has_standby() && self.socket_works().await {
            Arc::clone(&self.endpoint)
        } else {
            let current = self.current();
            self.replacement(&current, identity).await.unwrap_or(current)
        };
        member.client.call_as(identity.login(), CHANGE_TIMEOUT, rpc).await
    }
}

#[cfg(test)]
mod tests {
    use super::Standing::{HasQuorum, Refusing, Responsive, Unreachable};
    use super::*;

    /// `None` is a probe that never ends.
    async fn chosen(standings: [Option<Standing>; 3], head_start: Duration) -> Option<usize> {
        let probes = standings.map(|standing| async move {
            match standing {
                Some(standing) => standing,
                None => std::future::pending().await,
            }
        });
        choose(probes.into(), head_start).await
    }

    #[test]
    fn reads_with_a_credential_go_to_a_member_with_a_single_address() {
        let members = Members::new("console.json".into());
        let credential = Credential {
            addresses: vec!["a:4421".to_owned(), "b:4421".to_owned()],
            ca_certificate: String::new(),
            certificate: String::new(),
            key: String::new(),
        };
        members.set_alternatives(Alternatives::SameCredential(credential.clone()));
        assert!(Arc::ptr_eq(&members.current(), &members.roster.lock().others[0]));
        members.set_alternatives(Alternatives::Standby(credential));
        assert!(Arc::ptr_eq(&members.current(), &members.endpoint));
    }

    #[tokio::test]
    async fn working_member_is_kept_without_waiting_for_the_others() {
        assert_eq!(chosen([Some(HasQuorum); 3], Duration::from_hours(1)).await, Some(0));
    }

    #[tokio::test]
    async fn member_with_a_quorum_replaces_a_dead_frozen_or_partitioned_one() {
        for current in [Some(Unreachable), None, Some(Responsive)] {
            assert_eq!(chosen([current, None, Some(HasQuorum)], Duration::ZERO).await, Some(2));
        }
    }

    #[tokio::test]
    async fn only_a_member_with_a_quorum_overrules_a_refusal() {
        assert_eq!(chosen([Refusing, Responsive, Refusing].map(Some), Duration::ZERO).await, Some(0));
        assert_eq!(chosen([Responsive, Unreachable, Refusing].map(Some), Duration::ZERO).await, Some(2));
        assert_eq!(chosen([Refusing, Responsive, HasQuorum].map(Some), Duration::ZERO).await, Some(2));
    }

    #[tokio::test]
    async fn without_a_quorum_the_first_responsive_member_is_used() {
        assert_eq!(chosen([Some(Responsive); 3], Duration::ZERO).await, Some(0));
        assert_eq!(chosen([Unreachable, Unreachable, Responsive].map(Some), Duration::ZERO).await, Some(2));
        assert_eq!(chosen([Some(Unreachable); 3], Duration::ZERO).await, None);
    }
}
