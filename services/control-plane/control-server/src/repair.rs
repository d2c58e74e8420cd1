//! Replaces damaged databases with a copy of the state from another member (CONTROL C84).
//!
//! [`ashlar_control::raft::VerifiedCopy`] decides which copy is safe; this module makes the calls and moves the files.
//! The damaged files stay in place until their replacement is complete.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::Rejection;
use ashlar_control::ids::StartToken;
use ashlar_control::raft::{Identity, VerifiedCopy};
use ashlar_control::state::Row;
use ashlar_proto::control::v1::member_service_client::MemberServiceClient;
use ashlar_proto::control::v1::{FetchStateRequest, FetchStateResponse};
use tonic::Status;

use crate::address::{self, RegisterError};
use crate::control_directory::{keep_damaged, rename_durably};
use crate::error::ControlPlaneError;
use crate::leader::{peer_request, raft_error_status};
use crate::member_record::MemberRecord;
use crate::peer_discovery::resolve;
use crate::pki::Keyring;
use crate::plane::ControlPlane;
use crate::raft_driver::LocalMember;
use crate::rollback_guard::RollbackGuard;
use crate::storage::OpenStorage;
use crate::wire;

/// Time allowed for fetching the state from one member: enough for the largest one on a slow link.
const FETCH_TIMEOUT: Duration = Duration::from_secs(120);

/// The reason that a member has not been repaired. The text includes the remedy.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RepairError {
    #[error(
        "no other node has the state; put the missing files back, or run `ashlar cluster restore --leave-current` \
         with a backup of the control plane, or `ashlar cluster recover --leave-current` to rebuild it from the devices"
    )]
    OnlyMember,
    #[error(
        "this node will fetch the state as soon as the other nodes have a quorum without it; start them and check the \
         links, or, if they cannot form one, see `ashlard control recover --help` on one of them"
    )]
    NoQuorum,
    #[error("failed to fetch the state from another node, and retrying; the log has the causes")]
    Fetch,
    #[error(
        "failed to store the state from another node, and retrying: {0}; check the disk and its free space"
    )]
    Store(#[from] ControlPlaneError),
    #[error("the node was removed from the cluster")]
    Removed,
    /// Contains the evidence.
    #[error("duplicate node: {0}")]
    Duplicate(String),
}

impl ControlPlane {
    /// Returns the local state for another member, in chunks. It has every entry that was committed before the call.
    ///
    /// # Errors
    /// Fails if the node is not in a cluster or there is no quorum.
    pub async fn copy_state(&self) -> Result<Vec<FetchStateResponse>, Status> {
        let copy = self.member()?.read(LocalMember::copy_state).await.map_err(raft_error_status)?;
        let chunks = tokio::task::spawn_blocking(move || copy.chunks()).await;
        let chunks = chunks.map_err(|error| Status::internal(error.to_string()))?;
        let chunks = chunks.map_err(|error| Status::internal(error.to_string()))?;
        Ok(chunks.into_iter().map(|rows| FetchStateResponse { rows: wire::encode_rows(rows) }).collect())
    }

    /// Replaces the databases of the stopped member, unless `failure` has ceased to be the reason that it is stopped.
    pub(crate) async fn repair(&self, failure: &Arc<str>) -> Result<(), RepairError> {
        let Some(MemberRecord { membership: Some(membership), start_tokens, .. }) =
            self.load_record().await?
        else {
            return Ok(());
        };
        let identity = membership.identity;
        let mut peers = membership.peer_addresses();
        if peers.is_empty() {
            return Err(RepairError::OnlyMember);
        }
        peers.extend(resolve(&self.settings.seeds).await);
        if let Some(registered) = membership.addresses.get(&identity.id).and_then(|all| all.first())
            && let Some(evidence) = address::find_duplicate(self, identity, registered).await
        {
            return Err(RepairError::Duplicate(evidence));
        }
        let mut token = self.commit_token(identity, &peers).await?;
        // A token that was in doubt may have been committed before the damage, and then proves nothing.
        if start_tokens.proposed == Some(token) {
            token = self.commit_token(identity, &peers).await?;
        }
        let copy = self.fetch_from_any(identity, token, &peers).await.ok_or(RepairError::Fetch)?;
        let _guard = self.membership_lock.lock().await;
        if !self.has_failure(failure) {
            return Ok(());
        }
        let directory = self.settings.directory.clone();
        let open = self.settings.open;
        let replaced = tokio::task::spawn_blocking(move || replace_directory(&directory, open, &copy)).await;
        let kept = replaced.map_err(|error| ControlPlaneError::System(error.into()))??;
        tracing::warn!(
            damaged_files = %kept.display(),
            "replaced the damaged control plane databases with a copy from another node; check the system disk"
        );
        Ok(())
    }

    async fn commit_token(&self, identity: Identity, peers: &[String]) -> Result<StartToken, RepairError> {
        address::register(self, identity, peers).await.map_err(|error| match error {
            RegisterError::Rejected(Rejection::StaleInstance) => {
                RepairError::Duplicate(address::STALE_TOKEN_EVIDENCE.to_owned())
            }
            RegisterError::Rejected(_) | RegisterError::Removed => RepairError::Removed,
            RegisterError::Record(error) => RepairError::Store(error),
            RegisterError::NoLeader => RepairError::NoQuorum,
        })
    }

    async fn fetch_from_any(
        &self,
        identity: Identity,
        token: StartToken,
        peers: &[String],
    ) -> Option<VerifiedCopy> {
        for address in peers {
            let fetched = tokio::time::timeout(FETCH_TIMEOUT, self.fetch(identity, token, address)).await;
            match fetched.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out"))) {
                Ok(copy) => return Some(copy),
                Err(status) => tracing::warn!(address, error = status.message(), "failed to fetch the state"),
            }
        }
        None
    }

    async fn fetch(
        &self,
        identity: Identity,
        token: StartToken,
        address: &str,
    ) -> Result<VerifiedCopy, Status> {
        let channel = self.channel(address).ok_or_else(|| Status::invalid_argument("invalid address"))?;
        let request = peer_request(Some(identity), FetchStateRequest {});
        let mut client = MemberServiceClient::new(channel).max_decoding_message_size(wire::MESSAGE_BYTES_MAX);
        let mut chunks = client.fetch_state(request).await?.into_inner();
        let mut rows = Vec::<Row>::new();
        while let Some(chunk) = chunks.message().await? {
            rows.extend(wire::decode_rows(chunk.rows));
        }
        let verified = tokio::task::spawn_blocking(move || VerifiedCopy::new(identity, token, rows)).await;
        let verified = verified.map_err(|error| Status::internal(error.to_string()))?;
        verified.map_err(|error| Status::failed_precondition(error.to_string()))
    }
}

/// Builds a control directory from `copy`, and puts it in place of the damaged one. Returns where that is kept. After a
/// crash at any point, the member is either repaired or still found damaged.
fn replace_directory(
    directory: &Path,
    open: OpenStorage,
    copy: &VerifiedCopy,
) -> Result<PathBuf, ControlPlaneError> {
    let record =
        MemberRecord::load(directory)?.ok_or_else(|| ControlPlaneError::NoMember(directory.to_owned()))?;
    let staging = directory.with_extension("repair");
    if staging.exists() {
        fs::remove_dir_all(&staging)?;
    }
    copy.write(&mut open(&staging)?)?;
    if let Some(keyring) = Keyring::load(directory)? {
        keyring.save(&staging)?;
    }
    record.save(&staging)?;
    let kept = keep_damaged(directory)?;
    rename_durably(&staging, directory)?;
    RollbackGuard::new(directory, record.disk).clear()?;
    Ok(kept)
}
