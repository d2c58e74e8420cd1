//! Keeps a valid credential, with the current CA and member addresses, in each credential Secret, and a token in
//! that of the metrics.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_client::api::ApiArgs;
use ashlar_client::credentials::{self, Role};
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_proto::credential::Credential as CredentialFile;
use ashlar_proto::v1::project_service_client::ProjectServiceClient;
use ashlar_proto::v1::{Cluster, CreateProjectRequest, Credential};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use uuid::Uuid;

use super::client::{Client, Kind};

const LIFETIME: Duration = Duration::from_hours(365 * 24);

/// Age at which a credential is replaced.
const RENEWAL_AGE: Duration = Duration::from_hours(180 * 24);

/// Time for which a replaced credential stays valid, because kubelets update mounted Secrets with a delay.
const REVOCATION_DELAY: Duration = Duration::from_mins(10);

const CLUSTER_ANNOTATION: &str = "ashlar.io/cluster";
const CREDENTIAL_ANNOTATION: &str = "ashlar.io/credential";

/// A Secret that holds a credential.
#[derive(Debug, Clone, Copy)]
pub(super) struct CredentialSecret<'a> {
    pub(super) name: &'a str,
    pub(super) role: Role,
    /// The project to which the credential is limited, if any.
    pub(super) project: Option<&'a str>,
}

/// The next change to a Secret or its credentials.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// The Secret was not created for this cluster and must not be changed.
    Refuse,
    /// The credential is limited to this other project. After a replacement, the plugin would take the volumes there
    /// for deleted.
    KeepProject(String),
    /// Store a new credential.
    Issue,
    /// Extend the lifetime of this credential, because those of people would end with it.
    Renew(String),
    /// Store the same credential with other addresses or CA certificates.
    Refresh,
    /// Delete these credentials, which were replaced or never stored.
    Revoke(Vec<String>),
}

impl CredentialSecret<'_> {
    fn key(self) -> &'static str {
        match self.role {
            Role::Admin => "admin.json",
            Role::Console => "console.json",
            _ => "csi.json",
        }
    }

    /// Returns the prefix of the names of all credentials that are issued for this Secret.
    fn prefix(self) -> &'static str {
        match self.role {
            Role::Admin => "helm-managed-admin-",
            Role::Viewer => "helm-managed-viewer-",
            Role::CsiController => "helm-managed-controller-",
            Role::CsiNode => "helm-managed-node-",
            Role::Console => "helm-managed-console-",
        }
    }

    /// Returns the credential file in a Secret object, if it has a valid one.
    pub(super) fn file(self, secret: &Value) -> Option<CredentialFile> {
        let encoded = secret["data"][self.key()].as_str()?;
        let json = BASE64_STANDARD.decode(encoded).ok()?;
        serde_json::from_slice(&json).ok()
    }

    fn plan(self, secret: Option<&Value>, cluster: &Cluster, credentials: &[Credential], now_s: u64) -> Step {
        let Some(secret) = secret else { return Step::Issue };
        let annotation = |name| secret["metadata"]["annotations"].get(name).and_then(Value::as_str);
        if annotation(CLUSTER_ANNOTATION) != Some(&cluster.uid) {
            return Step::Refuse;
        }
        let is_stored = |item: &&Credential| annotation(CREDENTIAL_ANNOTATION) == Some(&item.display_name);
        let (Some(current), Some(file)) = (credentials.iter().find(is_stored), self.file(secret)) else {
            return Step::Issue;
        };
        if current.project != self.project.unwrap_or_default() {
            return Step::KeepProject(current.project.clone());
        }
        let expiry_s = current.expire_time.and_then(|time| u64::try_from(time.seconds).ok()).unwrap_or(0);
        let age = LIFETIME.saturating_sub(Duration::from_secs(expiry_s.saturating_sub(now_s)));
        if age >= RENEWAL_AGE {
            let name = &current.display_name;
            let is_dependent =
                |item: &Credential| item.creator == *name && item.ends_with_creator && item.login.is_none();
            return if credentials.iter().any(is_dependent) {
                Step::Renew(name.clone())
            } else {
                Step::Issue
            };
        }
        if file != credentials::refreshed(file.clone(), cluster) {
            return Step::Refresh;
        }
        if age < REVOCATION_DELAY {
            return Step::Revoke(Vec::new());
        }
        let obsolete = credentials
            .iter()
            .filter(|item| item.display_name.starts_with(self.prefix()) && !is_stored(item));
        Step::Revoke(obsolete.map(|item| item.display_name.clone()).collect())
    }

    /// Makes the next change. If two nodes do so at once, one write fails, or the next call repairs the Secret.
    pub(super) fn reconcile(self, kubernetes: &Client, api: &ApiArgs, cluster: &Cluster) -> Outcome {
        let action = format!("updating Secret {}", self.name);
        // Read the Secret first, so that the list includes the credential that it names.
        let secret = kubernetes.get(Kind::Secret, self.name)?;
        let credentials = credentials::fetch_all(api, &action)?;
        let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let step = self.plan(secret.as_ref(), cluster, &credentials, now_s);
        let mut secret = secret.unwrap_or_default();
        let save = |mut secret: Value, file: CredentialFile| {
            let text = serde_json::to_vec(&credentials::refreshed(file, cluster));
            let text = text.map_err(|error| Failure::new(Exit::Failed, &action, error))?;
            secret["data"][self.key()] = BASE64_STANDARD.encode(text).into();
            kubernetes.save(Kind::Secret, self.name, secret)
        };
        match step {
            Step::Refuse => {
                let reason = format!("it was not created for cluster {}", cluster.uid);
                Err(Failure::new(Exit::Conflict, &action, reason).hint("delete it if it is no longer needed"))
            }
            Step::KeepProject(project) => {
                let reason = format!("its credential is limited to project {project}");
                Err(Failure::new(Exit::Conflict, &action, reason).hint(
                    "set the chart's storage.project to that, or move the volumes of all claims to the new project \
                     and delete the Secret",
                ))
            }
            Step::Issue => {
                let (random, ..) = Uuid::new_v4().as_fields();
                let name = format!("{}{random:08x}", self.prefix());
                let permissions = credentials::Permissions::Role(self.role);
                // `plan` derives the age of a credential from its expiry, so each must get the full lifetime.
                let lifetime = credentials::Lifetime { ttl: Some(LIFETIME), may_outlive_creator: true };
                let registered = credentials::register(api, &name, permissions, self.project, lifetime);
                let (_, file) = match (registered, self.project) {
                    (Err(failure), Some(project)) if failure.exit() == Exit::NotFound => {
                        // The next call issues the credential.
                        return create_project(api, project);
                    }
                    (registered, _) => registered?,
                };
                secret["metadata"]["annotations"][CLUSTER_ANNOTATION] = cluster.uid.as_str().into();
                secret["metadata"]["annotations"][CREDENTIAL_ANNOTATION] = name.as_str().into();
                if let Err(failure) = save(secret, file) {
                    // Repeated failures must not exhaust the cluster's limit on credentials.
                    let _ = credentials::revoke(api, &name);
                    return Err(failure);
                }
                tracing::info!("stored credential {name} in Secret {}", self.name);
                Ok(())
            }
            Step::Renew(name) => credentials::renew(api, &name, Some(LIFETIME)).map(drop),
            Step::Refresh => match self.file(&secret) {
                Some(file) => save(secret, file),
                None => Ok(()),
            },
            Step::Revoke(names) => names.iter().try_for_each(|name| credentials::revoke(api, name).map(drop)),
        }
    }
}

/// Creates the Secret with the token for the metrics of the storage nodes, unless it exists.
pub(super) fn ensure_metrics_token(kubernetes: &Client, name: &str) -> Outcome {
    if kubernetes.get(Kind::Secret, name)?.is_some() {
        return Ok(());
    }
    let token = BASE64_STANDARD.encode(Uuid::new_v4().simple().to_string());
    kubernetes.save(Kind::Secret, name, json!({ "data": { "token": token } }))
}

fn create_project(api: &ApiArgs, project: &str) -> Outcome {
    let request = CreateProjectRequest { display_name: project.to_owned(), quota_bytes: None };
    api.call(&format!("creating project {project}"), async |channel| {
        ProjectServiceClient::new(channel).create_project(request).await.map(drop)
    })
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::Member;

    use super::*;

    const SECRET: CredentialSecret =
        CredentialSecret { name: "node", role: Role::CsiNode, project: Some("kubernetes") };
    const CURRENT: &str = "helm-managed-node-2";

    fn cluster(uid: &str, address: &str) -> Cluster {
        let members = vec![Member { address: address.to_owned(), ..Member::default() }];
        Cluster { uid: uid.to_owned(), members, ..Cluster::default() }
    }

    fn stored() -> Value {
        let file = json!({ "addresses": ["a:1"], "ca_certificate": "", "certificate": "", "key": "" });
        json!({
            "metadata": { "annotations": { CLUSTER_ANNOTATION: "uid", CREDENTIAL_ANNOTATION: CURRENT } },
            "data": { "csi.json": BASE64_STANDARD.encode(file.to_string()) },
        })
    }

    /// Plans for a cluster whose credentials all have the given age.
    fn plan(secret: Option<&Value>, cluster: &Cluster, names: &[&str], age: Duration) -> Step {
        let credentials = names.iter().map(|name| Credential {
            display_name: (*name).to_owned(),
            project: "kubernetes".to_owned(),
            expire_time: Some((UNIX_EPOCH + LIFETIME).into()),
            ..Credential::default()
        });
        SECRET.plan(secret, cluster, &Vec::from_iter(credentials), age.as_secs())
    }

    #[test]
    fn missing_damaged_revoked_or_old_credential_is_replaced() {
        let cluster = cluster("uid", "a:1");
        let mut damaged = stored();
        damaged["data"]["csi.json"] = "e30=".into();
        assert_eq!(plan(None, &cluster, &[CURRENT], Duration::ZERO), Step::Issue);
        assert_eq!(plan(Some(&damaged), &cluster, &[CURRENT], Duration::ZERO), Step::Issue);
        assert_eq!(plan(Some(&stored()), &cluster, &[], Duration::ZERO), Step::Issue);
        assert_eq!(plan(Some(&stored()), &cluster, &[CURRENT], RENEWAL_AGE), Step::Issue);
    }

    #[test]
    fn old_credential_is_renewed_if_others_would_end_with_it() {
        let current = Credential {
            display_name: CURRENT.to_owned(),
            project: "kubernetes".to_owned(),
            ..Credential::default()
        };
        for (ends_with_creator, step) in [(true, Step::Renew(CURRENT.to_owned())), (false, Step::Issue)] {
            let child =
                Credential { creator: CURRENT.to_owned(), ends_with_creator, ..Credential::default() };
            assert_eq!(
                SECRET.plan(Some(&stored()), &cluster("uid", "a:1"), &[current.clone(), child], 1),
                step
            );
        }
    }

    #[test]
    fn secret_of_another_cluster_or_of_the_operator_is_kept() {
        assert_eq!(plan(Some(&stored()), &cluster("other", "a:1"), &[], RENEWAL_AGE), Step::Refuse);
        let manual = json!({ "metadata": {}, "data": stored()["data"] });
        assert_eq!(plan(Some(&manual), &cluster("uid", "a:1"), &[], RENEWAL_AGE), Step::Refuse);
    }

    #[test]
    fn credential_of_another_project_is_not_replaced() {
        let step = |project: &str| {
            let expired = Credential {
                display_name: CURRENT.to_owned(),
                project: project.to_owned(),
                ..Credential::default()
            };
            SECRET.plan(Some(&stored()), &cluster("uid", "a:1"), &[expired], 1)
        };
        assert_eq!(step("shop"), Step::KeepProject("shop".to_owned()));
        assert_eq!(step("kubernetes"), Step::Issue);
    }

    #[test]
    fn addresses_and_ca_follow_the_cluster() {
        let rotated = Cluster { ca_certificate: "new".to_owned(), ..cluster("uid", "a:1") };
        for changed in [cluster("uid", "b:1"), rotated] {
            assert_eq!(plan(Some(&stored()), &changed, &[CURRENT], Duration::ZERO), Step::Refresh);
        }
    }

    #[test]
    fn only_replaced_credentials_are_revoked_and_only_after_a_delay() {
        let names = ["helm-managed-node-1", CURRENT, "helm-managed-admin-1", "laptop"];
        let step = |age| plan(Some(&stored()), &cluster("uid", "a:1"), &names, age);
        assert_eq!(step(REVOCATION_DELAY / 2), Step::Revoke(Vec::new()));
        assert_eq!(step(REVOCATION_DELAY), Step::Revoke(vec![names[0].to_owned()]));
    }
}
