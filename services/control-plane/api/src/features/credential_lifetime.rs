//! When credentials expire, and how they are renewed (CONTROL C80).

use ashlar_control::credentials::{Credential, CredentialCommand, DEFAULT_TTL_S};
use ashlar_control::state::State;
use ashlar_control::{Command, FeatureLevel, recovery};
use ashlar_control_server::clock::now_ms;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::CreateCredentialRequest;
use ashlar_workflows::scope::Scope;
use ashlar_workflows::submit;
use prost_types::Duration;
use tonic::Status;

use crate::authorization::Issuer;
use crate::context::Api;
use crate::convert::timestamp;

const TTL_S_MAX: u64 = 10 * DEFAULT_TTL_S;

/// Returns the end of a lifetime that starts at `now_ms`.
fn parse_ttl(ttl: Option<Duration>, default_s: u64, now_ms: u64) -> Result<u64, Status> {
    let seconds = match ttl {
        None => default_s,
        Some(Duration { seconds, .. }) => {
            u64::try_from(seconds).ok().filter(|valid| (1..=TTL_S_MAX).contains(valid)).ok_or_else(|| {
                Reason::InvalidField
                    .status(format!("ttl: must be between 1 and {TTL_S_MAX} s, got {seconds} s"))
            })?
        }
    };
    Ok(now_ms.saturating_add(seconds.saturating_mul(1000)))
}

/// Returns when a new credential expires. Without the bound of its creator, the holder of a credential could extend
/// its access for ever.
pub(super) fn parse_expiry(
    scope: &Scope,
    request: &CreateCredentialRequest,
    now_ms: u64,
    creator: Option<&Issuer>,
) -> Result<u64, Status> {
    let wanted_ms = parse_ttl(request.ttl, DEFAULT_TTL_S, now_ms)?;
    let Some(&Issuer { expires_at_ms: creator_ms, .. }) = creator else { return Ok(wanted_ms) };
    if !request.outlive_creator && (request.ttl.is_none() || wanted_ms <= creator_ms) {
        return Ok(wanted_ms.min(creator_ms));
    }
    let action = format!(
        "create a credential that outlives its creator, which expires {}",
        timestamp(creator_ms / 1000)
    );
    scope.check_unlimited(&action)?;
    if request.outlive_creator {
        return Ok(wanted_ms);
    }
    Err(Reason::NotAllowed.status(format!("cannot {action}; omit --ttl, or pass --outlive-creator")))
}

/// Returns the renewal that an administrator asks for. That of a project cannot extend anything beyond its own access.
pub(super) fn renewal(
    scope: &Scope,
    name: &str,
    credential: &Credential,
    ttl: Option<Duration>,
    caller: Option<&Issuer>,
) -> Result<CredentialCommand, Status> {
    let wanted_ms = parse_ttl(ttl, credential.renewal_ttl_s(), now_ms())?;
    let limit_ms = scope.limit().and(caller).map_or(u64::MAX, |caller| caller.expires_at_ms);
    if wanted_ms > limit_ms && (ttl.is_some() || limit_ms <= credential.expires_at_ms) {
        let limit = timestamp(limit_ms / 1000);
        scope.check_unlimited(&format!("renew credential {name} beyond your own, which expires {limit}"))?;
    }
    Ok(CredentialCommand::Renew {
        name: name.to_owned(),
        certificate: credential.certificate.clone(),
        expires_at_ms: wanted_ms.min(limit_ms),
        has_chosen_ttl: ttl.is_some() || !credential.has_default_ttl(),
    })
}

/// Renews the credential with which a host is calling, if that is due. The host calls every few seconds, so a failure
/// is only logged.
pub(crate) async fn renew_if_due(api: &Api, state: &State, name: &str) {
    let Some(credential) = state.credentials.get(name).filter(|found| found.is_due_for_renewal(now_ms()))
    else {
        return;
    };
    // A recovery of a state from before the upgrade tells its credentials by their age.
    if state.feature_level < FeatureLevel::V0_7 || recovery::lacks_ledger(state) {
        return;
    }
    let renew = async {
        submit(api, Command::Credential(renewal(&Scope::Cluster, name, credential, None, None)?)).await
    };
    match renew.await {
        Ok(()) => tracing::info!(credential = name, "renewed the credential of a host"),
        Err(status) => {
            tracing::warn!(credential = name, error = status.message(), "failed to renew a credential");
        }
    }
}
