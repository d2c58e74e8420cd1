//! Creating, joining and leaving a cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use ashlar_control::FeatureLevel;
use ashlar_control::cluster::UnsupportedFeatureLevel;
use ashlar_control::ids::{DiskId, MemberId};
use ashlar_control::pki::CaGeneration;
use ashlar_control::raft::Identity;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::{AddMemberRequest, AddMemberResponse, Member};
use ashlar_proto::{CLUSTER_ADDRESSES_MAX, root_cause};
use tokio::task::JoinSet;
use tonic::Status;
use tonic::transport::Channel;
use uuid::Uuid;

use crate::control_directory::{archive_path, check_not_interrupted, rename_durably, staging_path};
use crate::dialer::connect_to_join;
use crate::error::ControlPlaneError;
use crate::member_record::{ClusterMembership, MemberRecord};
use crate::pki::{self, Keyring, PublicKey};
use crate::plane::ControlPlane;
use crate::split_brain::first_reachable;
use crate::{identity_files, join_check};

/// How a node joins a cluster.
#[derive(Debug, Clone)]
pub struct JoinOptions {
    /// Whether the node leaves its current cluster once the new one has accepted it.
    pub leave_current: bool,
    /// The node's portals, or `None` to check neither those nor the portals of the members.
    pub checked_portals: Option<Vec<SocketAddr>>,
}

impl ControlPlane {
    /// Loads or creates the member record. Fails if the node already belongs to a cluster.
    pub(crate) fn unjoined_record(&self) -> Result<MemberRecord, ControlPlaneError> {
        let directory = &self.settings.directory;
        check_not_interrupted(directory)?;
        let record = match MemberRecord::load(directory)? {
            Some(record) => record,
            None if MemberRecord::has_other_files(directory) => {
                return Err(ControlPlaneError::OrphanedDatabases(directory.clone()));
            }
            None => MemberRecord::new(),
        };
        match &record.membership {
            Some(membership) => Err(ControlPlaneError::AlreadyInCluster(membership.identity.cluster)),
            None => Ok(record),
        }
    }

    /// Creates a cluster with this node as its only member.
    ///
    /// # Errors
    /// Fails if the node is already in a cluster or on a storage error.
    pub async fn bootstrap(self: &Arc<Self>) -> Result<(), ControlPlaneError> {
        let _guard = self.membership_lock.lock().await;
        let mut record = self.unjoined_record()?;
        let identity =
            Identity { cluster: Uuid::new_v4(), incarnation: 1, id: MemberId(1), disk: record.disk };
        record.membership = Some(ClusterMembership {
            identity,
            is_first_member: true,
            is_initialized: false,
            addresses: BTreeMap::new(),
        });
        record.save(&self.settings.directory)?;
        self.start_member(record).await
    }

    /// Joins a cluster and returns the new member ID.
    ///
    /// # Errors
    /// Fails if the node is already in a cluster, a member is unreachable, cannot reach this node or rejects the
    /// request, or storage fails. The call can be retried with the same token.
    pub async fn join(
        self: &Arc<Self>,
        token: &str,
        options: &JoinOptions,
    ) -> Result<MemberId, ControlPlaneError> {
        let _guard = self.membership_lock.lock().await;
        let previous_disk = if options.leave_current { self.disk_to_abandon() } else { None };
        let TokenParts { addresses, secret } = parse_token(token).ok_or(ControlPlaneError::InvalidToken)?;
        let mut record = match previous_disk {
            Some(previous_disk) => MemberRecord::for_rejoin(previous_disk, &self.address(), secret),
            None => {
                let record = self.unjoined_record()?;
                // Persist the disk ID first, so that a retry after a lost response is recognized.
                record.save(&self.settings.directory)?;
                record
            }
        };
        let fingerprint = pki::ca_fingerprint_in(secret).ok_or(ControlPlaneError::InvalidToken)?;
        let (address, channel) = connect_to_any(&addresses, fingerprint).await?;
        // Until the node has left its current cluster, the control directory belongs to that one.
        let key_file = self.settings.directory.with_extension("key");
        let node_key = pki::join_key(&key_file, record.disk)?;
        let request = AddMemberRequest {
            public_key: PublicKey::of(&node_key)?.to_bytes(),
            secret: secret.to_owned(),
            disk: record.disk.to_string(),
            address: self.address(),
            fallback_addresses: self.fallback_addresses(),
            node_name: self.settings.name.clone(),
            node_uid: self.settings.node.unwrap_or(record.disk.0).to_string(),
            feature_level: FeatureLevel::NEWEST.0,
        };
        let response = async {
            let portals = options.checked_portals.as_deref();
            join_check::check_members(address, channel.clone(), fingerprint, &request, portals).await?;
            let added = ClusterServiceClient::new(channel).add_member(request).await;
            added.map_err(|status| join_error(address, status))
        };
        let response = response.await;
        if let Err(ControlPlaneError::Rejected { status, .. }) = &response
            && Reason::from_status(status) == Some(Reason::MemberRemoved)
            && previous_disk.is_none()
        {
            // The disk ID is revoked, so the next attempt needs another.
            MemberRecord::new().save(&self.settings.directory)?;
        }
        let response = response?.into_inner();
        let mut membership = parse_membership(record.disk, &response)
            .ok_or_else(|| ControlPlaneError::InvalidResponse(address.to_owned()))?;
        prefer_reachable(&mut membership.addresses, &response.members).await;
        let Identity { id, cluster, disk, .. } = membership.identity;
        let mut keyring = Keyring::new(cluster, disk, node_key);
        keyring.enroll(
            &response.ca_certificate,
            CaGeneration(response.ca_generation),
            response.certificate_chain,
        );
        if previous_disk.is_some() {
            self.archive_membership().await?;
            record.save(&self.settings.directory)?;
        }
        keyring.save(&self.settings.directory)?;
        record.membership = Some(membership);
        record.save(&self.settings.directory)?;
        std::fs::remove_file(key_file)?;
        self.start_member(record).await?;
        Ok(id)
    }

    /// Returns the disk ID of the current membership, if there is one. An unreadable one is abandoned too.
    fn disk_to_abandon(&self) -> Option<DiskId> {
        if self.unjoined_record().is_ok() {
            return None;
        }
        let known = MemberRecord::load(&self.settings.directory).ok().flatten();
        Some(known.map_or(DiskId(Uuid::nil()), |known| known.disk))
    }

    /// Leaves the current cluster without contacting it and archives the control directory. Volumes keep serving I/O.
    ///
    /// # Errors
    /// Fails if the directory cannot be renamed.
    pub async fn leave_current(&self) -> Result<(), ControlPlaneError> {
        let _guard = self.membership_lock.lock().await;
        self.archive_membership().await
    }

    /// Like [`Self::leave_current`], for callers that hold the membership lock.
    async fn archive_membership(&self) -> Result<(), ControlPlaneError> {
        self.stop_for_leave().await;
        self.pki.close();
        let directory = &self.settings.directory;
        identity_files::remove_copies(directory)?;
        // After an interrupted recovery, only the staging directory exists.
        let previous =
            [directory.clone(), staging_path(directory)].into_iter().find(|previous| previous.exists());
        if let Some(previous) = previous {
            let old = archive_path(directory);
            rename_durably(&previous, &old)?;
            tracing::warn!(archive = %old.display(), "left the cluster");
        }
        Ok(())
    }
}

/// Converts the failure of a join request to the member at `address`.
pub(crate) fn join_error(address: &str, status: Status) -> ControlPlaneError {
    let address = address.to_owned();
    match Reason::from_status(&status) {
        // The peer does not speak the member protocol.
        None => {
            let reason = format!("{}; check that this is a node's [cluster] address", status.message());
            ControlPlaneError::Unreachable { address, reason }
        }
        Some(Reason::AddressUnusable) => {
            ControlPlaneError::JoinCheck(format!("the node at {address} {}", status.message()))
        }
        // Only a member that is too old to know `CheckJoin` demands a certificate for it.
        Some(Reason::OtherCluster) => join_check::unsupported(&address, UnsupportedFeatureLevel::TooOld),
        Some(_) => ControlPlaneError::Rejected { address, status: Box::new(status) },
    }
}

/// Connects to the first address of a token that works, and returns that address too.
async fn connect_to_any<'a>(
    addresses: &[&'a str],
    ca_fingerprint: &str,
) -> Result<(&'a str, Channel), ControlPlaneError> {
    let mut reasons = Vec::new();
    for &address in addresses {
        match connect_to_join(address, ca_fingerprint).await {
            Ok(channel) => return Ok((address, channel)),
            Err(error) => reasons.push(root_cause(&*error)),
        }
    }
    reasons.dedup();
    let remedy = if addresses.iter().all(|address| join_check::is_loopback(address)) {
        "a loopback address works only on the cluster's own machine; to open the cluster, run `ashlar cluster \
         listen --address IP` there and create a new token"
    } else {
        "check that ashlard is running there and that no firewall blocks the port, then use the same token again"
    };
    let reason = format!("{}; {remedy}", reasons.join(", "));
    Err(ControlPlaneError::Unreachable { address: addresses.join(" or "), reason })
}

/// Gives a new member an address that works for each peer. It selects routes only once it has received the state.
async fn prefer_reachable(peers: &mut BTreeMap<MemberId, Vec<String>>, members: &[Member]) {
    let mut checks = JoinSet::new();
    for member in members.iter().filter(|member| !member.fallback_addresses.is_empty()) {
        let id = MemberId(member.id);
        let addresses =
            Vec::from_iter(std::iter::once(&member.address).chain(&member.fallback_addresses).cloned());
        checks.spawn(async move { Some((id, first_reachable(addresses).await?)) });
    }
    for (id, address) in checks.join_all().await.into_iter().flatten() {
        if let Some(known) = peers.get_mut(&id) {
            *known = vec![address];
        }
    }
}

/// A join token, which has the form `HOST:PORT/SECRET`. A member with several addresses separates them with commas.
struct TokenParts<'a> {
    addresses: Vec<&'a str>,
    secret: &'a str,
}

fn parse_token(token: &str) -> Option<TokenParts<'_>> {
    let (addresses, secret) = token.trim().split_once('/')?;
    let addresses = Vec::from_iter(addresses.split(','));
    let has_port =
        |address: &&str| address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    if !addresses.iter().all(has_port) || addresses.len() > CLUSTER_ADDRESSES_MAX || secret.is_empty() {
        return None;
    }
    Some(TokenParts { addresses, secret })
}

/// Returns the addresses of the member that a join token names, or nothing if it is malformed.
pub fn token_addresses(token: &str) -> Vec<&str> {
    parse_token(token).map(|parts| parts.addresses).unwrap_or_default()
}

/// Parses the membership from a join response.
fn parse_membership(disk: DiskId, response: &AddMemberResponse) -> Option<ClusterMembership> {
    let AddMemberResponse { cluster, incarnation, member_id, members, certificate_chain, .. } = response;
    if certificate_chain.is_empty() || *member_id == 0 {
        return None;
    }
    let identity = Identity {
        cluster: Uuid::parse_str(cluster).ok()?,
        incarnation: *incarnation,
        id: MemberId(*member_id),
        disk,
    };
    let others = members.iter().map(|member| (MemberId(member.id), vec![member.address.clone()]));
    let others = others.filter(|(id, _)| *id != identity.id).collect();
    Some(ClusterMembership { identity, is_first_member: false, is_initialized: false, addresses: others })
}
