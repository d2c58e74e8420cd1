//! The temporary credential with which a console on a node's socket reaches the other members when that node fails.
//!
//! Its key exists only in memory. It is replaced halfway through its lifetime or if someone deletes it, and deleted at
//! exit. A console that crashes leaves it behind, so each console deletes such leftovers when it creates its own.

use std::time::{Duration, SystemTime};

use ashlar_client::credentials::{generate_key, refreshed};
use ashlar_proto::credential::Credential as CredentialFile;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::credential_service_client::CredentialServiceClient;
use ashlar_proto::v1::{
    Cluster, CreateCredentialRequest, Credential, CredentialRole, DeleteCredentialRequest, GetClusterRequest,
    ListCredentialsRequest,
};
use ring::rand::{SystemRandom, generate};
use tonic::{Code, Status};

use super::answer::Basis;
use super::identity::Identity;
use super::members::{Alternatives, Members};

pub(super) const NAME_PREFIX: &str = "temporary-console-";

/// Half of this is how long the cluster may lack a quorum before the credential expires. The cluster does not warn
/// about the expiry of a credential that is this short-lived.
const LIFETIME: Duration = Duration::from_hours(2);

/// Maximum number of credentials of other consoles that are kept. Bounds what a crash loop leaves behind.
const OTHERS_MAX: usize = 15;

struct Registered {
    /// The resource name.
    name: String,
    file: CredentialFile,
    /// By the wall clock, which unlike the monotonic clock advances while the machine is suspended.
    renew_at: SystemTime,
}

#[derive(Default)]
pub(super) struct Standby {
    registered: Option<Registered>,
    /// The resource name of a credential that may exist, but is not in use: it has been replaced, or its creation has
    /// failed or was interrupted by the console's exit.
    unused: Option<String>,
}

impl Standby {
    pub(super) fn is_registered(&self) -> bool {
        self.registered.is_some()
    }

    /// Creates or renews the credential if the cluster has other members, and tracks their addresses and the CA.
    pub(super) async fn maintain(&mut self, members: &Members, now: SystemTime) -> Result<(), Status> {
        let Some(cluster) = fetch_cluster(members).await? else { return Ok(()) };
        if let Some(registered) = &mut self.registered {
            registered.file = refreshed(registered.file.clone(), &cluster);
            members.set_alternatives(Alternatives::Standby(registered.file.clone()));
        }
        if cluster.members.len() < 2 || cluster.leader_id == 0 {
            return Ok(());
        }
        self.delete_unused(members).await?;
        let credentials = list(members).await?;
        match &self.registered {
            Some(registered) if now < registered.renew_at => {
                if credentials.iter().any(|credential| credential.name == registered.name) {
                    return Ok(());
                }
                // Leftovers stay, or consoles in excess of the limit would keep deleting each other's credentials.
                tracing::info!(
                    credential = registered.name,
                    "temporary credential was deleted; replacing it"
                );
            }
            _ => {
                for name in leftovers(credentials, now) {
                    delete(members, name).await?;
                }
            }
        }
        self.replace(members, &cluster, now).await
    }

    async fn replace(&mut self, members: &Members, cluster: &Cluster, now: SystemTime) -> Result<(), Status> {
        let random =
            generate(&SystemRandom::new()).map_err(|_| Status::internal("failed to generate a name"))?;
        let display_name = format!("{NAME_PREFIX}{:08x}", u32::from_le_bytes(random.expose()));
        let name = format!("credentials/{display_name}");
        // The credential exists before the response arrives, and this future can be dropped in between.
        self.unused = Some(name.clone());
        let file = refreshed(create(members, display_name).await?, cluster);
        members.set_alternatives(Alternatives::Standby(file.clone()));
        let previous = self.registered.replace(Registered { name, file, renew_at: now + LIFETIME / 2 });
        self.unused = previous.map(|previous| previous.name);
        self.delete_unused(members).await
    }

    async fn delete_unused(&mut self, members: &Members) -> Result<(), Status> {
        if let Some(name) = self.unused.clone() {
            delete(members, name).await?;
            self.unused = None;
        }
        Ok(())
    }

    /// Deletes every credential that this console may have created.
    pub(super) async fn delete(&mut self, members: &Members) -> Result<(), Status> {
        // The registered one goes last, because the calls may need it.
        self.delete_unused(members).await?;
        match self.registered.take() {
            Some(registered) => delete(members, registered.name).await,
            None => Ok(()),
        }
    }
}

/// Returns `None` if the node is not in a cluster.
async fn fetch_cluster(members: &Members) -> Result<Option<Cluster>, Status> {
    let fetched = members.read(&Identity::Local, |channel| async move {
        let response = ClusterServiceClient::new(channel).get_cluster(GetClusterRequest {}).await?;
        Ok(Basis::Observation.of(response.into_inner().cluster))
    });
    match fetched.await {
        Ok(answer) => Ok(answer.value),
        Err(status) if status.code() == Code::FailedPrecondition => Ok(None),
        Err(status) => Err(status),
    }
}

async fn list(members: &Members) -> Result<Vec<Credential>, Status> {
    let listed = members.read(&Identity::Local, |channel| async move {
        let response =
            CredentialServiceClient::new(channel).list_credentials(ListCredentialsRequest {}).await?;
        Ok(Basis::Quorum.of(response.into_inner().credentials))
    });
    Ok(listed.await?.value)
}

/// Returns the resource names of the consoles' credentials that have expired or exceed [`OTHERS_MAX`].
fn leftovers(mut credentials: Vec<Credential>, now: SystemTime) -> Vec<String> {
    let expiry =
        |credential: &Credential| credential.expire_time.and_then(|time| SystemTime::try_from(time).ok());
    credentials.retain(|credential| credential.display_name.starts_with(NAME_PREFIX));
    credentials.sort_by_key(|credential| std::cmp::Reverse(expiry(credential)));
    let unexpired = credentials.iter().filter(|credential| expiry(credential) > Some(now)).count();
    credentials.into_iter().skip(unexpired.min(OTHERS_MAX)).map(|credential| credential.name).collect()
}

/// Returns the file of a new credential, without addresses and CA.
async fn create(members: &Members, display_name: String) -> Result<CredentialFile, Status> {
    let (key, certificate) = generate_key(&display_name)
        .map_err(|error| Status::internal(format!("failed to generate a key: {error}")))?;
    let request = CreateCredentialRequest {
        display_name,
        role: CredentialRole::Admin.into(),
        certificate: certificate.der().to_vec(),
        ttl: LIFETIME.try_into().ok(),
        // After a failover, the call is made with the credential that this one replaces.
        outlive_creator: true,
        ..Default::default()
    };
    let file = CredentialFile {
        addresses: Vec::new(),
        ca_certificate: String::new(),
        certificate: certificate.pem(),
        key: key.serialize_pem(),
    };
    let created = members.change(&Identity::Local, |channel| async move {
        CredentialServiceClient::new(channel).create_credential(request).await
    });
    created.await?;
    Ok(file)
}

async fn delete(members: &Members, name: String) -> Result<(), Status> {
    let deleted = members.change(&Identity::Local, |channel| async move {
        CredentialServiceClient::new(channel).delete_credential(DeleteCredentialRequest { name }).await
    });
    match deleted.await {
        Err(status) if status.code() != Code::NotFound => Err(status),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_api::FakeApi;

    fn time(seconds: usize) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds as u64)
    }

    fn credential(prefix: &str, expires_at_s: usize) -> Credential {
        Credential {
            name: expires_at_s.to_string(),
            display_name: format!("{prefix}{expires_at_s}"),
            expire_time: Some(time(expires_at_s).into()),
            ..Default::default()
        }
    }

    #[test]
    fn only_expired_credentials_of_consoles_are_deleted() {
        let credentials =
            vec![credential(NAME_PREFIX, 10), credential("user-", 11), credential(NAME_PREFIX, 30)];
        assert_eq!(leftovers(credentials, time(20)), ["10"]);
    }

    #[tokio::test]
    async fn exit_deletes_a_credential_whose_creation_is_unconfirmed() {
        let directory = tempfile::tempdir().expect("create directory");
        let api = FakeApi::new(CredentialRole::Admin);
        let mut credentials = api.credentials.subscribe();
        let members = Members::new(api.serve(directory.path()));
        let cluster = Cluster::default();
        let mut standby = Standby::default();
        tokio::select! {
            result = standby.replace(&members, &cluster, time(0)) => panic!("the creation has ended: {result:?}"),
            _ = credentials.wait_for(|names| names.len() == 1) => {}
        }
        standby.delete(&members).await.expect("delete credential");
        assert!(credentials.borrow().is_empty());
    }

    #[test]
    fn crash_loop_leaves_a_bounded_number_of_credentials() {
        let credentials = (1..=OTHERS_MAX + 2).map(|expires_at_s| credential(NAME_PREFIX, expires_at_s));
        assert_eq!(leftovers(credentials.collect(), time(0)), ["2", "1"]);
    }
}
