//! Connects the library of persistent attachments to this machine and to the cluster, and runs their service.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use ashlar_attach::host::Linux;
use ashlar_attach::paths::RECONCILE_INTERVAL;
use ashlar_attach::persistent::{Attacher, Cluster, Record};
use ashlar_client::api::status_to_failure;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output;
use ashlar_client::project;
use ashlar_client::reconnecting::ReconnectingClient;
use ashlar_host_tools::attachment::{AttachmentIdentity, discover_paths};
use ashlar_proto::credential::Channel;
use ashlar_proto::v1::attachment_service_client::AttachmentServiceClient;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{
    AttachVolumeRequest, AttachVolumeResponse, DetachVolumeRequest, GetAttachmentRequest,
    GetAttachmentResponse, RecordFormatRequest,
};
use tokio::time::MissedTickBehavior;
use tonic::{Code, Response, Status};

/// The number of API connections above which all are closed, so that those of replaced credentials do not accumulate.
const CLIENTS_MAX: usize = 256;

/// The API and the portals, with one connection per socket or credential file.
#[derive(Debug, Default)]
pub(crate) struct Remote {
    clients: RefCell<BTreeMap<PathBuf, Rc<ReconnectingClient>>>,
}

impl Remote {
    fn client(&self, api: &Path) -> Rc<ReconnectingClient> {
        let mut clients = self.clients.borrow_mut();
        if clients.len() > CLIENTS_MAX {
            clients.clear();
        }
        let client =
            clients.entry(api.to_owned()).or_insert_with(|| Rc::new(ReconnectingClient::new(api.to_owned())));
        Rc::clone(client)
    }

    /// Makes an idempotent call, and repeats it once if the connection is lost. A node may have closed it while the
    /// command was busy with the device.
    async fn call<T>(
        &self,
        api: &Path,
        rpc: impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        let client = self.client(api);
        let is_lost = |status: &Status| matches!(status.code(), Code::Unknown | Code::Cancelled);
        let mut result = client.call(&rpc).await;
        if result.as_ref().is_err_and(is_lost) {
            result = client.call(&rpc).await;
        }
        result.map_err(|status| if is_lost(&status) { Status::unavailable(status.message()) } else { status })
    }
}

impl Cluster for Remote {
    async fn attach(&self, api: &Path, request: AttachVolumeRequest) -> Result<AttachVolumeResponse, Status> {
        self.call(api, async |channel| {
            AttachmentServiceClient::new(channel).attach_volume(request.clone()).await
        })
        .await
    }

    async fn get(&self, api: &Path, request: GetAttachmentRequest) -> Result<GetAttachmentResponse, Status> {
        let response = self
            .call(api, async |channel| {
                AttachmentServiceClient::new(channel).get_attachment(request.clone()).await
            })
            .await?;
        // A member that is cut off keeps responding, while the others may have a quorum.
        if response.stale {
            self.client(api).leave_member();
        }
        Ok(response)
    }

    async fn detach(&self, api: &Path, request: DetachVolumeRequest) -> Result<(), Status> {
        self.call(api, async |channel| {
            AttachmentServiceClient::new(channel).detach_volume(request.clone()).await
        })
        .await
        .map(drop)
    }

    async fn record_format(&self, api: &Path, request: RecordFormatRequest) -> Result<(), Status> {
        self.call(api, async |channel| VolumeServiceClient::new(channel).record_format(request.clone()).await)
            .await
            .map(drop)
    }

    async fn discover(&self, record: &Record, portals: BTreeSet<SocketAddr>) -> BTreeSet<SocketAddr> {
        let record = record.clone();
        let discovered = tokio::task::spawn_blocking(move || {
            let host_key = record.keys.as_ref().map(|keys| keys.host.as_str());
            let identity = AttachmentIdentity { nqn: &record.nqn, host_id: &record.host_id, host_key };
            discover_paths(identity, record.volume.to_string(), portals)
        });
        // Without a result, for example on a host that has disabled io_uring, the known paths are used.
        discovered.await.ok().and_then(Result::ok).unwrap_or_default()
    }
}

/// Returns the name under which administrators see the attachments of this host.
pub(crate) fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Runs `work` on the attachments of this host. `action` labels errors; see [`Failure::new`].
pub(crate) fn run<T>(
    action: &str,
    work: impl AsyncFnOnce(&Attacher<Linux, Remote>) -> Result<T, Status>,
) -> Outcome<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Failure::new(Exit::Failed, action, error))?;
    let project = project::selected().map(ToString::to_string);
    let attacher = Attacher::new(Linux::default(), Remote::default(), PathBuf::from("/")).in_project(project);
    let result = runtime.block_on(work(&attacher));
    // Do not wait for threads blocked on an unreachable volume; they may never finish.
    runtime.shutdown_background();
    result.map_err(|status| status_to_failure(action, "the cluster", &status))
}

/// Runs `ashlar host reconcile`. Logs each problem when it appears and when it ends.
pub(crate) fn reconcile() -> Outcome {
    run("connecting the attached volumes", async |attacher| {
        attacher.load_driver().await?;
        let mut reported = BTreeSet::new();
        let mut passes = tokio::time::interval(RECONCILE_INTERVAL);
        passes.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            passes.tick().await;
            let problems = attacher.reconcile().await?;
            for problem in reported.difference(&problems) {
                output::note(&format!("resolved: {problem}"));
            }
            for problem in problems.difference(&reported) {
                output::note(problem);
            }
            reported = problems;
        }
    })
}

/// Runs `ashlar host shutdown`.
pub(crate) fn shut_down() -> Outcome {
    run("disconnecting the attached volumes", async |attacher| attacher.shut_down(&output::note).await)
}
