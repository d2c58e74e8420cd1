//! Requests for node certificates and CA keys, their handlers, and the PKI's part in API calls (CONTROL C26).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use ashlar_control::ids::{DiskId, MemberId};
use ashlar_control::pki::{self, CaGeneration, PkiCommand, PkiView};
use ashlar_control::{Command, State};
use ashlar_proto::control::v1::member_service_client::MemberServiceClient;
use ashlar_proto::control::v1::{FetchCaKeysRequest, IssueCertificateRequest};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::AddMemberResponse;
use tokio::time::{Instant, timeout};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tonic::{Response, Status};
use uuid::Uuid;

use super::authority::{CaKey, host_of};
use super::{Active, Peer, PeerError, PkiError, PublicKey, fingerprint};
use crate::leader::{LEADER_WAIT_MAX, raft_error_status};
use crate::plane::ControlPlane;
use crate::raft_driver::LocalMember;

/// Time after which the next holder of the CA key is tried.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Polling interval while a new cluster creates its CA.
const CERTIFICATE_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl From<PkiError> for Status {
    fn from(error: PkiError) -> Self {
        Self::internal(error.to_string())
    }
}

impl From<PeerError> for Status {
    fn from(error: PeerError) -> Self {
        let reason = match error {
            PeerError::Removed => Reason::MemberRemoved,
            // The report may be false, and `MemberRemoved` would stop the caller's member.
            PeerError::Disputed => Reason::NotReady,
            PeerError::Untrusted | PeerError::WrongMember => Reason::OtherCluster,
        };
        reason.status(error.to_string())
    }
}

/// Returns the owned parts of a [`PkiView`].
pub(crate) fn state_and_voters(member: &LocalMember) -> (State, BTreeSet<MemberId>) {
    (member.state().clone(), member.voters())
}

impl ControlPlane {
    pub(super) fn active_pki(&self) -> Result<Arc<Active>, PkiError> {
        self.pki.active().ok_or(PkiError::Closed)
    }

    pub(super) async fn change_pki(&self, change: PkiCommand) -> Result<(), Status> {
        let result = self.propose(Command::Pki(change)).await?;
        result.map(drop).map_err(|rejection| Reason::Changed.status(rejection.to_string()))
    }

    /// Authenticates a caller that has proved possession of the key in `chain`.
    ///
    /// # Errors
    /// Fails if the caller is not a member.
    pub fn authenticate_peer(&self, chain: &[CertificateDer<'_>]) -> Result<Peer, Status> {
        Ok(self.active_pki()?.keyring.trust.authenticate(chain)?)
    }

    /// Checks that `peer` is still trusted, and may act as the member with this disk ID.
    ///
    /// # Errors
    /// Fails if its member was removed, its CA was retired or the disk belongs to another key.
    pub fn check_peer(&self, peer: &Peer, disk: DiskId) -> Result<(), Status> {
        Ok(self.active_pki()?.keyring.trust.check_claim(peer, disk)?)
    }

    /// Waits until this node has a certificate, and returns the fingerprint of the CA that signed it.
    ///
    /// # Errors
    /// Fails if the node is not in a cluster, or a new cluster does not create its CA in time.
    pub async fn wait_for_certificate(&self) -> Result<String, Status> {
        let deadline = Instant::now() + LEADER_WAIT_MAX;
        while Instant::now() < deadline {
            self.member()?;
            if let Some(certificate) = &self.active_pki()?.keyring.certificate
                && let Some(ca) = CertificateDer::pem_slice_iter(certificate.chain.as_bytes()).nth(1)
            {
                return Ok(fingerprint(&ca.map_err(PkiError::from)?));
            }
            tokio::time::sleep(CERTIFICATE_POLL_INTERVAL).await;
        }
        Err(Reason::NotReady.status("this node has no certificate yet; see its log"))
    }

    /// Generates a join secret. It ends with a CA fingerprint, with which the joining node authenticates this one.
    ///
    /// # Errors
    /// See [`Self::wait_for_certificate`].
    pub async fn generate_join_secret(&self) -> Result<String, Status> {
        let ca = self.wait_for_certificate().await?;
        Ok(format!("{}{}.{ca}", Uuid::new_v4().simple(), Uuid::new_v4().simple()))
    }

    /// Registers the key of a member that has just been added, and puts its certificate in `response`.
    ///
    /// # Errors
    /// Fails if the member has another key, there is no quorum, or no holder of a CA key is reachable.
    pub async fn enroll(
        &self,
        disk: DiskId,
        address: &str,
        key: Option<&PublicKey>,
        response: &mut AddMemberResponse,
    ) -> Result<(), Status> {
        let (state, voters) = self.member()?.read(state_and_voters).await.map_err(raft_error_status)?;
        response.ca_certificate = pki::ca_bundle(&state);
        let key =
            key.ok_or_else(|| Reason::InvalidField.status("public_key: expected an ECDSA P-256 key"))?;
        self.change_pki(PkiCommand::RegisterKey { disk, fingerprint: key.fingerprint() }).await?;
        let mut outcome = Err(Reason::NotReady.status("the cluster has no CA yet"));
        // The creator of the newest CA may have gone down before it could pass the key on.
        for generation in state.certificate_authorities.keys().rev() {
            let view = PkiView { state: &state, voters: &voters };
            outcome = self.obtain_certificate(view, *generation, key, &[host_of(address)]).await;
            if outcome.is_ok() {
                response.ca_generation = generation.0;
                break;
            }
        }
        response.certificate_chain = outcome?;
        Ok(())
    }

    /// Asks for the newest CA to be replaced, and returns its generation.
    ///
    /// # Errors
    /// Fails if there is no quorum.
    pub async fn request_ca_rotation(&self) -> Result<CaGeneration, Status> {
        let generation =
            self.read(|state| pki::current_ca(state).map(|(newest, _)| newest)).await?.unwrap_or_default();
        self.change_pki(PkiCommand::RequestRotation { generation }).await?;
        Ok(generation)
    }

    /// Calls the members in order until one succeeds.
    async fn call_holders<T, Call: Future<Output = Result<Response<T>, Status>>>(
        &self,
        state: &State,
        holders: &[MemberId],
        call: impl Fn(MemberServiceClient) -> Call,
    ) -> Result<T, Status> {
        let mut error = "there is none".to_owned();
        for id in holders {
            let channel = state.members.get(id).and_then(|member| self.channel(&member.address));
            let Some(channel) = channel else { continue };
            error = match timeout(CALL_TIMEOUT, call(MemberServiceClient::new(channel))).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) => format!("node number {id}: {}", status.message()),
                Err(_) => format!("node number {id} did not respond"),
            };
        }
        let text = format!("failed to call a holder of the CA key: {error}; run `ashlar cluster check`");
        Err(Reason::NotReady.status(text))
    }

    /// Signs a key and its names with the CA that has this certificate, if this node holds the CA's key.
    fn sign(
        &self,
        ca_certificate: &str,
        key: &PublicKey,
        names: &[String],
    ) -> Result<Option<String>, PkiError> {
        let keyring = &self.active_pki()?.keyring;
        let Some(ca) = keyring.ca_key(ca_certificate) else { return Ok(None) };
        ca.sign(key, names, &keyring.ca_keys, SystemTime::now()).map(Some)
    }

    /// Returns a certificate chain for `key`, signed here or by another holder. This needs no quorum.
    pub(super) async fn obtain_certificate(
        &self,
        view: PkiView<'_>,
        generation: CaGeneration,
        key: &PublicKey,
        names: &[String],
    ) -> Result<String, Status> {
        let ca = view.state.certificate_authorities.get(&generation);
        let ca_certificate = ca.map(|ca| ca.certificate.clone()).unwrap_or_default();
        if let Some(chain) = self.sign(&ca_certificate, key, names)? {
            return Ok(chain);
        }
        let request =
            IssueCertificateRequest { public_key: key.to_bytes(), ca_certificate, names: names.to_vec() };
        let call = |mut client: MemberServiceClient| {
            let request = self.peer_request(request.clone());
            async move { client.issue_certificate(request).await }
        };
        Ok(self.call_holders(view.state, &view.key_holders(generation), call).await?.certificate_chain)
    }

    /// Signs a certificate for another member.
    ///
    /// # Errors
    /// Fails if the key is not registered for a current member, or this node does not hold the CA's key.
    pub async fn issue_certificate(&self, request: IssueCertificateRequest) -> Result<String, Status> {
        let key = PublicKey::parse(&request.public_key);
        let key =
            key.ok_or_else(|| Reason::InvalidField.status("public_key: expected an ECDSA P-256 key"))?;
        // Signing any other key would let a holder of the old CA obtain a certificate from the new one.
        let is_registered = |fingerprint: String| {
            move |state: &State| {
                let mut keys =
                    state.members.values().filter_map(|member| state.member_keys.get(&member.disk));
                keys.any(|key| key.fingerprint == fingerprint)
            }
        };
        if !self.read_local(is_registered(key.fingerprint())).await?
            && !self.read(is_registered(key.fingerprint())).await?
        {
            return Err(Reason::NotAllowed.status("the key is not registered for a member of this cluster"));
        }
        let chain = self.sign(&request.ca_certificate, &key, &request.names)?;
        chain.ok_or_else(|| Reason::NotReady.status("this node does not hold the key of that CA"))
    }

    /// Copies the CA keys of the first source that responds.
    pub(super) async fn fetch_ca_keys(
        &self,
        state: &State,
        sources: &[MemberId],
    ) -> Result<Vec<CaKey>, Status> {
        let call = |mut client: MemberServiceClient| {
            let request = self.peer_request(FetchCaKeysRequest {});
            async move { client.fetch_ca_keys(request).await }
        };
        let keys = self.call_holders(state, sources, call).await?.keys;
        serde_json::from_slice(&keys).map_err(|_| Status::internal("failed to decode the CA keys"))
    }

    /// Returns this node's encoded CA keys, after recording `peer` as a holder.
    ///
    /// # Errors
    /// Fails if the peer may not hold the key, or there is no quorum.
    pub async fn release_ca_keys(&self, peer: &Peer) -> Result<Vec<u8>, Status> {
        // Take the keys first: the grant covers only the CAs that exist when it commits.
        let keyring = &self.active_pki()?.keyring;
        let (state, voters) = self.member()?.read(state_and_voters).await.map_err(raft_error_status)?;
        let view = PkiView { state: &state, voters: &voters };
        let may_hold =
            |disk: &DiskId| pki::member_of_disk(&state, *disk).is_some_and(|id| view.may_hold_key(id));
        let disk = keyring.trust.check(peer)?.filter(may_hold);
        let disk = disk.ok_or_else(|| Reason::NotAllowed.status("only voters may hold the CA key"))?;
        self.change_pki(PkiCommand::GrantCaKey { disk }).await?;
        serde_json::to_vec(&keyring.ca_keys).map_err(|error| Status::internal(error.to_string()))
    }
}
