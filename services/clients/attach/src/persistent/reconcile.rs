//! Keeps the paths and links of recorded attachments current. It never asks the cluster for access.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use ashlar_proto::names::Name;
use ashlar_proto::v1::{Attachment, GetAttachmentResponse};
use futures_util::{StreamExt, stream};
use tonic::Status;
use uuid::Uuid;

use super::holder::{AWAITING_TAKEOVER, Refusal, is_successor};
use super::{Attacher, Cluster, Keys, Lifetime, Record};
use crate::host::Host;
use crate::paths;

/// Number of volumes reconciled concurrently. Each takes seconds while nodes are down.
pub(super) const RECONCILE_CONCURRENCY: usize = 32;

/// How long to wait for the API before discovery is used instead.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// What the API says about a recorded attachment.
pub(super) enum Standing {
    Current(Box<GetAttachmentResponse>),
    /// Another system has a copy of the record, and holds the attachment.
    Refused(Refusal),
    /// The volume was deleted or taken from this host.
    Ended,
    /// The API is unreachable, has no quorum, or refuses the credential.
    Unknown(Status),
}

pub(super) fn ended_message(record: &Record) -> String {
    let cause = "it was deleted or taken from this host";
    match record.lifetime {
        Lifetime::UntilDetached => {
            format!("{cause}; run `ashlar volume detach {}`, or attach it again", record.name)
        }
        Lifetime::UntilReboot => cause.to_owned(),
    }
}

impl<H: Host, C: Cluster> Attacher<H, C> {
    pub(super) async fn standing(&self, api: &Path, record: &Record) -> Standing {
        let volume = record.volume.to_string();
        let query = self.query(api, &volume, &record.host_nqn, Some(&record.host_id));
        let response = tokio::time::timeout(QUERY_TIMEOUT, query).await;
        match response.unwrap_or_else(|_| Err(Status::unavailable("the API did not respond"))) {
            Ok(Some(response)) if response.stale => {
                Standing::Unknown(Status::unavailable("the cluster has no quorum"))
            }
            Ok(Some(response))
                if response.attachment.as_ref().is_some_and(|current| current.nqn == record.nqn) =>
            {
                match response.attachment.as_ref().and_then(Refusal::of) {
                    Some(refusal) => Standing::Refused(refusal),
                    None => Standing::Current(Box::new(response)),
                }
            }
            // An attachment with another NQN was made by another machine that identifies itself like this one.
            Ok(_) => Standing::Ended,
            Err(status) => Standing::Unknown(status),
        }
    }

    /// Returns `record` with the name, paths and keys that the cluster reports.
    pub(super) fn updated(&self, record: &Record, attachment: &Attachment) -> Result<Record, Status> {
        let volume = attachment.volume.clone().unwrap_or_default();
        // The name becomes part of a udev rule.
        Name::parse(&volume.display_name).map_err(|error| Status::internal(error.to_string()))?;
        let has_name = |other: &Record| {
            other.volume != record.volume && other.has_link && other.name == volume.display_name
        };
        let has_link = !self.store.records()?.iter().any(has_name);
        let keys =
            attachment.keys.clone().map(|keys| Keys { host: keys.host_key, controller: keys.controller_key });
        Ok(Record {
            name: volume.display_name.clone(),
            project: volume.project.clone(),
            has_link,
            // Nodes that knew a lost key still accept it.
            keys: keys.or_else(|| record.keys.clone()),
            uses_tls: paths::requires_tls(&volume),
            addresses: paths::addresses(&volume),
            discovered: BTreeSet::new(),
            ..record.clone()
        })
    }

    /// Saves what the cluster reports, and renames the link if necessary. The caller holds the volume's lock.
    pub(super) async fn follow(
        &self,
        record: &Record,
        response: &GetAttachmentResponse,
    ) -> Result<Record, Status> {
        let updated = self.updated(record, &response.attachment.clone().unwrap_or_default())?;
        // The record is saved last, so that an interrupted rename is repeated.
        if updated.device() != record.device() {
            self.apply_link(&updated).await?;
        }
        if updated != *record {
            self.store.save(&updated)?;
        }
        self.store.refresh_credential(&record.api, response)?;
        Ok(updated)
    }

    /// Reconciles all attachments once, and returns a message for each problem.
    pub async fn reconcile(&self) -> Result<BTreeSet<String>, Status> {
        let reconcile = |volume: Uuid| async move {
            let record = match self.store.load(volume) {
                Ok(Some(record)) if self.store.is_expired(&record) => {
                    let failure = self.expire(volume).await.err();
                    return Vec::from_iter(failure.map(|status| {
                        format!("volume {}: failed to end its attachment: {}", record.name, status.message())
                    }));
                }
                Ok(Some(record)) if !record.is_detaching => record,
                Ok(_) => return Vec::new(),
                Err(status) => return vec![status.message().to_owned()],
            };
            let problems = self.reconcile_volume(&record).await;
            let problems = problems.unwrap_or_else(|status| vec![status.message().to_owned()]);
            problems.iter().map(|problem| format!("volume {}: {problem}", record.name)).collect()
        };
        let all = stream::iter(self.store.volumes()?).map(reconcile).buffer_unordered(RECONCILE_CONCURRENCY);
        let problems: Vec<Vec<String>> = all.collect().await;
        Ok(problems.into_iter().flatten().collect())
    }

    async fn reconcile_volume(&self, record: &Record) -> Result<Vec<String>, Status> {
        // Query before locking, so that an unreachable cluster does not delay a detach.
        let standing = self.standing(&record.api, record).await;
        let known = &record.addresses | &record.discovered;
        let discovered = match standing {
            Standing::Unknown(_) => self.cluster.discover(record, known.clone()).await,
            _ => BTreeSet::new(),
        };
        let Some(_lock) = self.store.try_lock_volume(record.volume)? else { return Ok(Vec::new()) };
        if self.store.load(record.volume)?.as_ref() != Some(record) {
            return Ok(Vec::new());
        }

        let controllers = paths::of_attachment(&self.host, record.volume, &record.nqn)?;
        // Loading the driver again shows them. A volume that is in use needs its paths even if this fails.
        let exposure = paths::hide_controllers(&self.host).err();
        let mut problems = Vec::from_iter(exposure.map(|status| status.message().to_owned()));
        let mut params = record.connect_params(&self.host);
        let mut awaits_takeover = false;
        let desired;
        let mut obsolete;
        match standing {
            Standing::Ended => {
                paths::disconnect_revoked(&self.host, record.volume, &controllers).await?;
                if record.lifetime == Lifetime::UntilReboot {
                    self.store.mark_expired(record.volume)?;
                }
                return Ok(vec![ended_message(record)]);
            }
            Standing::Refused(refusal) => {
                if refusal.is_fenced {
                    paths::disconnect_revoked(&self.host, record.volume, &controllers).await?;
                } else {
                    // The attempts fail, but make the cluster report the conflict.
                    paths::connect(&self.host, &params, paths::missing(&controllers, &known)).await;
                }
                return Ok(vec![refusal.message]);
            }
            Standing::Current(response) => {
                let attachment = response.attachment.clone().unwrap_or_default();
                // A full system disk must not keep the host from following the volume.
                problems.extend(
                    self.follow(record, &response).await.err().map(|status| status.message().to_owned()),
                );
                if attachment.keys_lost {
                    problems
                        .push("the cluster has lost or revoked its keys; detach and attach it".to_owned());
                }
                let updated = self.updated(record, &attachment)?;
                awaits_takeover = is_successor(&attachment);
                params = updated.connect_params(&self.host);
                desired = updated.addresses;
                obsolete = paths::obsolete(&controllers, &desired);
            }
            Standing::Unknown(status) => {
                problems.push(format!("following its paths without the API: {}", status.message()));
                if !discovered.is_empty() && discovered != record.discovered {
                    let saved = self.store.save(&Record { discovered: discovered.clone(), ..record.clone() });
                    problems.extend(saved.err().map(|status| status.message().to_owned()));
                }
                desired = if discovered.is_empty() { known } else { discovered };
                // A discovery log may be out of date, so it never costs a working path.
                obsolete = paths::obsolete(&controllers, &desired);
                obsolete.retain(|controller| !controller.is_live);
            }
        }
        paths::disable_loss_timeouts(&self.host, &controllers)?;
        let errors = paths::connect(&self.host, &params, paths::missing(&controllers, &desired)).await;
        if awaits_takeover && !errors.is_empty() {
            problems.push(AWAITING_TAKEOVER.to_owned());
        } else {
            problems.extend(errors.iter().map(|error| format!("failed to connect to {error}")));
        }
        paths::disconnect(&self.host, &obsolete).await?;
        Ok(problems)
    }
}
