//! Tests of persistent attachments on a fake host, including an interruption after every side effect.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ashlar_proto::credential::Credential;
use ashlar_proto::v1::{
    AttachVolumeRequest, AttachVolumeResponse, Attachment, AttachmentHolder, BootRole, DetachVolumeRequest,
    GetAttachmentRequest, GetAttachmentResponse, RecordFormatRequest, RequiredSecurity, Volume,
};
use parking_lot::Mutex;
use tempfile::TempDir;
use tonic::{Code, Status};
use uuid::Uuid;

use super::{AttachRequest, Attacher, Cluster, DetachRequest, Detached, Endpoint, Lifetime, Mkfs, Record};
use crate::filesystem::FormatProgress;
use crate::host::Mount;
use crate::host::fake::{FakeHost, UNKNOWN, addresses, keys_of};

const ID: Uuid = Uuid::from_u128(9);

/// Serves the volume of a [`FakeHost`].
#[derive(Debug, Clone)]
struct FakeCluster {
    fake: FakeHost,
    /// What every API call fails with.
    outage: Arc<Mutex<Option<Code>>>,
    /// What the host is to the holder of the attachment, and whether that one is connected.
    other_holder: Arc<Mutex<Option<(BootRole, bool)>>>,
}

impl FakeCluster {
    fn attachment(&self, name: &str) -> Result<Option<Attachment>, Status> {
        if let Some(code) = *self.outage.lock() {
            return Err(Status::new(code, "outage"));
        }
        let state = self.fake.state();
        let volume = &state.volume;
        let is_named = [&volume.uid, &volume.display_name].iter().any(|own| name == format!("volumes/{own}"));
        let other_holder = *self.other_holder.lock();
        let attachment = volume.host_nqns.first().map(|nqn| Attachment {
            nqn: nqn.clone(),
            keys: volume.keyed_host_nqns.contains(nqn).then(|| keys_of(nqn)),
            connected: other_holder.map_or(!state.controllers.is_empty(), |(_, is_connected)| is_connected),
            holder: other_holder.map(|(role, _)| AttachmentHolder {
                host_name: "web1".to_owned(),
                address: "10.0.0.9".to_owned(),
                caller_role: role.into(),
            }),
            volume: Some(volume.clone()),
            ..Attachment::default()
        });
        Ok(if is_named { attachment } else { None })
    }

    fn change(&self, change: impl FnOnce(&mut Volume)) -> Result<(), Status> {
        let killed = |error: std::io::Error| Status::unavailable(error.to_string());
        self.fake.apply_effect(|state| change(&mut state.volume)).map_err(killed)?;
        // The response may be lost.
        self.fake.apply_effect(|_| ()).map_err(killed)
    }
}

impl Cluster for FakeCluster {
    async fn attach(&self, _: &Path, request: AttachVolumeRequest) -> Result<AttachVolumeResponse, Status> {
        let already_existed = self.attachment(&request.name)?.is_some();
        if !already_existed {
            self.change(|volume| {
                volume.host_nqns = vec![Uuid::new_v4().to_string()];
                if request.authenticate || volume.spec().required_security.is_some() {
                    volume.keyed_host_nqns.clone_from(&volume.host_nqns);
                }
            })?;
        }
        Ok(AttachVolumeResponse { attachment: self.attachment(&request.name)?, already_existed })
    }

    async fn get(&self, _: &Path, request: GetAttachmentRequest) -> Result<GetAttachmentResponse, Status> {
        let attachment = self.attachment(&request.name)?.ok_or_else(|| Status::not_found("not attached"))?;
        Ok(GetAttachmentResponse { attachment: Some(attachment), ..GetAttachmentResponse::default() })
    }

    async fn detach(&self, _: &Path, _: DetachVolumeRequest) -> Result<(), Status> {
        self.change(|volume| volume.host_nqns.clear())
    }

    async fn record_format(&self, _: &Path, request: RecordFormatRequest) -> Result<(), Status> {
        self.change(|volume| {
            volume.filesystem = request.filesystem;
            volume.formatting = !request.done;
        })
    }

    async fn discover(&self, _: &Record, portals: BTreeSet<SocketAddr>) -> BTreeSet<SocketAddr> {
        let current = crate::paths::addresses(&self.fake.state().volume);
        if current.is_disjoint(&portals) { BTreeSet::new() } else { current }
    }
}

/// A host with a credential, and a blank volume `db` that is attached nowhere.
struct Fixture {
    root: TempDir,
    fake: FakeHost,
    attacher: Attacher<FakeHost, FakeCluster>,
    /// Attaches with `--mount` and `--mkfs`.
    request: AttachRequest,
}

impl Fixture {
    fn new() -> Self {
        // The store syncs every file, which is slow on a disk.
        let root = tempfile::tempdir_in("/dev/shm").expect("create temp directory");
        fs::create_dir_all(root.path().join("run/systemd/system")).expect("create directory");
        let fake = FakeHost::new(ID);
        fake.state().volume.display_name = "db".to_owned();
        fake.state().volume.used_bytes = Some(0);
        fake.state().volume.host_nqns.clear();
        let credential = Credential {
            addresses: Vec::new(),
            ca_certificate: String::new(),
            certificate: String::new(),
            key: String::new(),
        };
        let api = root.path().join("web1.json");
        fs::write(&api, serde_json::to_vec(&credential).expect("serialize")).expect("write credential");
        let request = AttachRequest {
            volume: "db".to_owned(),
            endpoint: Endpoint::Chosen(api),
            host_nqn: "nqn.2026-01.com.example:web1".to_owned(),
            host_name: "web1".to_owned(),
            program: "/usr/bin/ashlar".into(),
            is_shared: false,
            is_read_only: false,
            is_for_guest: false,
            lifetime: Lifetime::UntilDetached,
            mount: Some(root.path().join("data")),
            mount_flags: Vec::new(),
            mkfs: Mkfs::Any,
        };
        let cluster =
            FakeCluster { fake: fake.clone(), outage: Arc::default(), other_holder: Arc::default() };
        let attacher = Attacher::new(fake.clone(), cluster, root.path().to_owned());
        Self { root, fake, attacher, request }
    }

    async fn attached() -> Self {
        let fixture = Self::new();
        fixture.attach().await.expect("attach volume");
        fixture
    }

    async fn attach(&self) -> Result<(), Status> {
        self.attacher.attach(&self.request).await.map(drop)
    }

    fn detach_request(&self) -> DetachRequest {
        DetachRequest {
            volume: self.request.volume.clone(),
            endpoint: Endpoint::Default("/nonexistent".into()),
            host_nqn: self.request.host_nqn.clone(),
            is_forced: false,
        }
    }

    async fn detach(&self) -> Result<Detached, Status> {
        self.attacher.detach(&self.detach_request()).await
    }

    async fn reconcile(&self) -> String {
        Vec::from_iter(self.attacher.reconcile().await.expect("reconcile")).join("\n")
    }

    fn set_outage(&self, code: Option<Code>) {
        *self.attacher.cluster.outage.lock() = code;
    }

    /// The fake host does not run mount units, so this makes the attacher mount by itself.
    fn stop_systemd(&self) {
        fs::remove_dir(self.root.path().join("run/systemd/system")).expect("remove directory");
    }

    fn set_other_holder(&self, holder: Option<(BootRole, bool)>) {
        *self.attacher.cluster.other_holder.lock() = holder;
    }

    async fn problems(&self) -> String {
        self.attacher.statuses(Some("db")).await.expect("get status")[0].problems.join("\n")
    }

    fn reboot(&self) {
        let mut state = self.fake.state();
        state.controllers.clear();
        state.mounts.clear();
    }

    fn connected(&self) -> Vec<String> {
        addresses(&self.fake.state()).iter().map(SocketAddr::to_string).collect()
    }

    /// Returns the files and links below a directory of the root.
    fn files(&self, directory: &str) -> Vec<PathBuf> {
        let mut open = vec![self.root.path().join(directory)];
        let mut files = Vec::new();
        while let Some(path) = open.pop() {
            match fs::read_dir(&path) {
                Ok(entries) => open.extend(entries.map(|entry| entry.expect("read directory").path())),
                Err(_) if path.symlink_metadata().is_ok() => files.push(path),
                Err(_) => {}
            }
        }
        files
    }

    fn text(&self, directory: &str) -> String {
        self.files(directory).iter().map(|file| fs::read_to_string(file).expect("read file")).collect()
    }

    fn assert_detached(&self) {
        assert_eq!(
            [self.files("etc"), self.files("var/lib/ashlar-attach/volumes")].concat(),
            Vec::<PathBuf>::new()
        );
        let state = self.fake.state();
        assert!(state.controllers.is_empty() && state.mounts.is_empty() && state.volume.host_nqns.is_empty());
    }
}

#[tokio::test]
async fn interrupted_commands_are_completed_by_repeating_them() {
    for effects in 0.. {
        let fixture = Fixture::new();
        fixture.fake.state().effects_left = Some(effects);
        // Failed connections are retried after a delay, which this test need not wait for.
        let attached = tokio::time::timeout(Duration::from_millis(200), fixture.attach()).await;
        fixture.fake.state().effects_left = None;
        fixture.attach().await.expect("repeat attach");
        assert_eq!(fixture.connected().len(), 2);
        assert_eq!(fixture.fake.state().mounts.len(), 1, "after {effects} effects");
        assert!(!fixture.fake.state().volume.formatting);
        assert_eq!(fixture.files("etc").len(), 8, "a rule, three units, two links and two drop-ins");

        fixture.fake.state().effects_left = Some(effects);
        let detached = fixture.detach().await;
        fixture.fake.state().effects_left = None;
        fixture.detach().await.expect("repeat detach");
        fixture.assert_detached();
        if matches!(attached, Ok(Ok(()))) && detached.is_ok() {
            assert!(effects > 15, "{effects}");
            break;
        }
    }
}

#[tokio::test]
async fn failed_attach_protects_only_a_directory_without_files() {
    let fixture = Fixture::new();
    let directory = fixture.root.path().join("data");
    fixture.set_outage(Some(Code::PermissionDenied));
    let status = fixture.attach().await.expect_err("the cluster refuses");
    assert!(status.message().contains("stays write protected"), "{status}");
    assert!(fixture.fake.state().mount_points.contains(&directory));

    fs::create_dir_all(directory.join("files")).expect("create directory");
    let status = fixture.attach().await.expect_err("the cluster refuses");
    assert!(!status.message().contains("write protected"), "{status}");
}

#[tokio::test]
async fn attachment_until_reboot_is_given_up_after_a_reboot_or_a_revocation() {
    let mut fixture = Fixture::new();
    fixture.request.lifetime = Lifetime::UntilReboot;
    fixture.request.mount = None;
    fixture.request.mkfs = Mkfs::Never;
    let reboot = || {
        fixture.reboot();
        fs::remove_dir_all(fixture.root.path().join("run/ashlar-attach")).expect("clear /run");
    };
    fixture.attach().await.expect("attach volume");
    reboot();
    fixture.attach().await.expect("attach again before the service runs");
    assert_eq!(fixture.reconcile().await, "");
    assert_eq!(fixture.connected().len(), 2);

    reboot();
    fixture.set_outage(Some(Code::Unavailable));
    assert!(fixture.reconcile().await.contains("failed to end its attachment"));
    assert!(fixture.connected().is_empty());
    fixture.set_outage(None);
    assert_eq!(fixture.reconcile().await, "");
    assert!(fixture.connected().is_empty() && fixture.fake.state().volume.host_nqns.is_empty());
    assert!(fixture.files("var").is_empty());

    fixture.attach().await.expect("attach volume");
    fixture.fake.state().volume.host_nqns.clear();
    assert!(fixture.reconcile().await.contains("taken from this host"));
    assert_eq!(fixture.reconcile().await, "");
    assert!(fixture.connected().is_empty() && fixture.files("var").is_empty());
}

#[tokio::test]
async fn expired_attachment_keeps_its_access_while_the_device_is_in_use() {
    let mut fixture = Fixture::new();
    fixture.request.lifetime = Lifetime::UntilReboot;
    fixture.attach().await.expect("attach volume");
    fixture.fake.state().users.push("held by dm-0".to_owned());
    fixture.attacher.store.mark_expired(ID).expect("expire attachment");
    assert!(fixture.reconcile().await.contains("in use"));
    assert_eq!(fixture.connected().len(), 2);
    assert_eq!(fixture.fake.state().volume.host_nqns.len(), 1);

    fixture.fake.state().users.clear();
    assert_eq!(fixture.reconcile().await, "");
    assert!(fixture.connected().is_empty() && fixture.fake.state().volume.host_nqns.is_empty());
}

#[tokio::test]
async fn units_and_rules_name_the_volume_by_id_and_no_boot_target_wants_the_mount() {
    let fixture = Fixture::attached().await;
    assert!(fixture.text("etc/systemd").contains(&format!("What=/dev/disk/by-id/nvme-uuid.{ID}\n")));
    assert!(fixture.text("etc/udev").contains(&format!(r#"=="uuid.{ID}", SYMLINK+="ashlar/db""#)));
    let wanted =
        fixture.files("etc").into_iter().filter(|file| file.to_string_lossy().contains(".target.wants"));
    assert!(
        wanted.eq([fixture
            .root
            .path()
            .join("etc/systemd/system/multi-user.target.wants/ashlar-attach.service")])
    );
}

#[tokio::test]
async fn controllers_are_hidden_from_users_whenever_one_exists() {
    for effects in 0.. {
        let fixture = Fixture::new();
        fixture.fake.state().effects_left = Some(effects);
        let attached = tokio::time::timeout(Duration::from_millis(200), fixture.attach()).await;
        assert!(fixture.connected().is_empty() || fixture.fake.state().are_controllers_hidden, "{effects}");
        if matches!(attached, Ok(Ok(()))) {
            // As after a reboot.
            fixture.fake.state().effects_left = None;
            fixture.fake.state().controllers.clear();
            fixture.fake.state().are_controllers_hidden = false;
            fixture.reconcile().await;
            assert!(!fixture.connected().is_empty() && fixture.fake.state().are_controllers_hidden);
            break;
        }
    }
}

#[tokio::test]
async fn disk_of_a_guest_is_hidden_whenever_the_service_could_connect_it() {
    for effects in 0.. {
        let mut fixture = Fixture::new();
        let is_hidden = |fixture: &Fixture| fixture.text("etc/udev").contains("ashlar-guest/");
        fixture.request.is_for_guest = true;
        fixture.request.mount = None;
        fixture.request.mkfs = Mkfs::Never;
        fixture.fake.state().effects_left = Some(effects);
        // Failed connections are retried after a delay, which this test need not wait for.
        let attached = tokio::time::timeout(Duration::from_millis(200), fixture.attach()).await;
        fixture.fake.state().effects_left = None;
        fixture.reconcile().await;
        assert!(fixture.connected().is_empty() || is_hidden(&fixture), "after {effects} effects");
        if matches!(attached, Ok(Ok(()))) {
            fixture.request.is_for_guest = false;
            fixture.attach().await.expect("attach again, as to replace the credential");
            assert!(is_hidden(&fixture));
            fixture.detach().await.expect("detach volume");
            fixture.assert_detached();
            break;
        }
    }
}

#[tokio::test]
async fn lvm_filter_is_added_once_and_never_replaces_that_of_the_host() {
    let mut fixture = Fixture::new();
    fixture.request.is_for_guest = true;
    let path = fixture.root.path().join("etc/lvm/lvmlocal.conf");
    fs::create_dir_all(fixture.root.path().join("etc/lvm")).expect("create directory");
    let warnings =
        async || fixture.attacher.attach(&fixture.request).await.expect("attach").warnings.concat();

    let own = "devices { filter=[\"r|sdb|\"] }\n";
    fs::write(&path, own).expect("write configuration");
    assert!(warnings().await.contains("already sets a filter"));
    assert_eq!(fixture.text("etc/lvm"), own);

    let own = "devices {\n# filter = []\nglobal_filter = [\"r|sdb|\"]\n}";
    fs::write(&path, own).expect("write configuration");
    for _ in 0..2 {
        assert_eq!(warnings().await, "");
        let text = fixture.text("etc/lvm");
        assert!(text.starts_with(own) && text.matches("r|^/dev/ashlar-guest/|").count() == 1, "{text}");
    }

    let main = path.with_file_name("lvm.conf");
    fs::write(&main, "devices {\nglobal_filter = [\"a|.*|\"]\n}").expect("write configuration");
    assert_eq!(warnings().await, "");
    fs::write(&main, "devices {\nfilter = [\"a|.*|\"]\n}").expect("write configuration");
    assert!(warnings().await.contains("accepts every name"));
}

#[tokio::test]
async fn only_a_shutdown_disconnects_and_the_volume_stays_attached() {
    let fixture = Fixture::attached().await;
    let report = |problem: &str| panic!("{problem}");
    let attached = fixture.fake.state().clone();
    fixture.attacher.shut_down(&report).await.expect("stop the unit by hand");
    assert_eq!(*fixture.fake.state(), attached);

    fixture.fake.state().system_state = "stopping";
    fixture.attacher.shut_down(&report).await.expect("shut down");
    assert!(fixture.connected().is_empty() && fixture.fake.state().mounts.is_empty());
    assert_eq!(fixture.reconcile().await, "");
    assert_eq!(fixture.connected().len(), 2);
}

#[tokio::test]
async fn shutdown_waits_for_writeback_that_makes_progress() {
    let fixture = Fixture::attached().await;
    fixture.fake.state().system_state = "stopping";
    fixture.fake.state().dirty_sectors = 3;
    fixture.attacher.shut_down(&|problem: &str| panic!("{problem}")).await.expect("shut down");
    assert_eq!(fixture.fake.state().dirty_sectors, 0);
    assert!(fixture.connected().is_empty());
}

#[tokio::test]
async fn shutdown_writes_back_even_if_it_cannot_list_the_controllers() {
    let fixture = Fixture::attached().await;
    fixture.fake.state().system_state = "stopping";
    fixture.fake.state().dirty_sectors = 1;
    fixture.fake.state().is_sysfs_unreadable = true;
    let failure = fixture.attacher.shut_down(&|_: &str| ()).await.expect_err("no controllers");
    assert!(failure.message().contains("list NVMe controllers"), "{failure}");
    assert_eq!(fixture.fake.state().dirty_sectors, 0);
}

#[tokio::test]
async fn attach_fails_until_the_link_leads_to_the_device() {
    let fixture = Fixture::new();
    fixture.fake.state().is_link_stale = true;
    let refusal = fixture.attach().await.expect_err("stale link");
    assert!(refusal.message().contains("/dev/ashlar/db does not lead to"), "{refusal}");
    fixture.fake.state().is_link_stale = false;
    fixture.attach().await.expect("repeat attach");
}

#[tokio::test]
async fn attachment_outlasts_a_reboot_only_once_its_disk_has_been_examined() {
    let fixture = Fixture::new();
    let lifetime = || fixture.attacher.store.records().expect("read records")[0].lifetime;
    let fail_to_attach = async || {
        fixture.fake.state().is_link_stale = true;
        fixture.attach().await.expect_err("the link is stale");
        fixture.fake.state().is_link_stale = false;
    };
    fail_to_attach().await;
    assert_eq!(lifetime(), Lifetime::UntilReboot);
    fixture.attach().await.expect("attach volume");
    assert_eq!(lifetime(), Lifetime::UntilDetached);
    fail_to_attach().await;
    assert_eq!(lifetime(), Lifetime::UntilDetached);
}

#[tokio::test]
async fn only_a_blank_volume_is_formatted_and_only_on_request() {
    let mut fixture = Fixture::new();
    fixture.request.mkfs = Mkfs::Never;
    assert!(fixture.attach().await.expect_err("no file system").message().contains("--mkfs"));
    assert_eq!(fixture.fake.state().content, None);

    fixture.request.mkfs = Mkfs::Any;
    fixture.fake.state().volume.used_bytes = Some(4 << 20);
    assert!(fixture.attach().await.expect_err("data in the middle").message().contains("4 MiB"));
    fixture.fake.state().volume.used_bytes = Some(0);
    for content in [UNKNOWN, "gpt", "crypto_LUKS"] {
        let content = Some((content.to_owned(), FormatProgress::Finished));
        fixture.fake.state().content.clone_from(&content);
        assert_eq!(fixture.attach().await.expect_err("not blank").code(), Code::FailedPrecondition);
        assert_eq!(fixture.fake.state().content, content);
    }

    // An administrator has created a file system after an interrupted attempt.
    fixture.fake.state().volume.filesystem = "xfs".to_owned();
    fixture.fake.state().volume.formatting = true;
    fixture.fake.state().content = Some(("xfs".to_owned(), FormatProgress::Finished));
    fixture.fake.state().has_files = true;
    fixture.attach().await.expect("mount the existing file system");
    assert!(fixture.text("etc/systemd").contains("nouuid"), "a clone of it must be mountable too");
}

#[tokio::test]
async fn unusable_requests_are_refused_before_the_grant() {
    let mut fixture = Fixture::new();
    fixture.request.is_shared = true;
    assert_eq!(fixture.attach().await.expect_err("shared mount").code(), Code::InvalidArgument);
    fixture.request.is_shared = false;
    fs::create_dir_all(fixture.root.path().join("data/files")).expect("create directory");
    assert!(fixture.attach().await.expect_err("hides files").message().contains("not empty"));
    fixture.assert_detached();
}

#[tokio::test]
async fn authenticates_if_the_kernel_can() {
    let with_support = Fixture::attached().await;
    assert_eq!(with_support.fake.state().volume.keyed_host_nqns.len(), 1);

    let fixture = Fixture::new();
    fixture.fake.state().missing_option = Some("dhchap_secret");
    fixture.attach().await.expect("attach without keys");
    assert!(fixture.fake.state().volume.keyed_host_nqns.is_empty());
    fixture.detach().await.expect("detach volume");
    fixture.fake.state().volume.spec_mut().required_security =
        Some(RequiredSecurity { authentication: true, tls: false });
    assert!(fixture.attach().await.expect_err("no support").message().contains("CONFIG_NVME_HOST_AUTH"));
    fixture.assert_detached();
}

#[tokio::test]
async fn detach_refuses_a_device_in_use_and_changes_nothing() {
    let fixture = Fixture::attached().await;
    let idle = fixture.fake.state().clone();
    let mut uses = [idle.clone(), idle.clone(), idle.clone()];
    uses[0].users.push("held by dm-0".to_owned());
    uses[1].mounts.push(Mount { mount_point: "/elsewhere".into(), ..idle.mounts[0].clone() });
    uses[2].is_mounted_elsewhere = true;
    for used in uses {
        for is_forced in [false, true] {
            *fixture.fake.state() = used.clone();
            let request = DetachRequest { is_forced, ..fixture.detach_request() };
            let refusal = fixture.attacher.detach(&request).await.expect_err("device is in use");
            assert!(refusal.message().contains("in use"), "{refusal}");
            assert_eq!(*fixture.fake.state(), used);
            assert_eq!(fixture.files("etc").len(), 8);
        }
    }
}

#[tokio::test]
async fn unwritten_data_is_discarded_only_by_force() {
    let fixture = Fixture::attached().await;
    fixture.fake.state().is_unreachable = true;
    fixture.set_outage(Some(Code::Unavailable));
    assert_eq!(fixture.detach().await.expect_err("cannot flush").code(), Code::Unavailable);
    assert_eq!(fixture.connected().len(), 2);
    let forced = DetachRequest { is_forced: true, ..fixture.detach_request() };
    assert!(matches!(fixture.attacher.detach(&forced).await, Ok(Detached::OnlyOnHost(_))));
    fixture.fake.state().volume.host_nqns.clear();
    fixture.assert_detached();
}

#[tokio::test]
async fn volume_stays_disconnected_while_the_cluster_cannot_be_told() {
    let fixture = Fixture::attached().await;
    fixture.set_outage(Some(Code::Unavailable));
    assert!(fixture.detach().await.expect_err("no API").message().contains("still reserves"));
    fixture.reconcile().await;
    assert!(fixture.connected().is_empty());
    fixture.set_outage(None);
    assert_eq!(fixture.detach().await.ok(), Some(Detached::Completely));
    fixture.assert_detached();
}

#[tokio::test]
async fn paths_and_link_follow_the_volume() {
    let fixture = Fixture::attached().await;
    fixture.fake.state().volume.addresses[1] = "10.0.0.3:4420".to_owned();
    fixture.fake.state().volume.display_name = "orders".to_owned();
    assert_eq!(fixture.reconcile().await, "");
    assert_eq!(fixture.connected(), ["10.0.0.1:4420", "10.0.0.3:4420"]);
    let rules = fixture.text("etc/udev");
    assert!(rules.contains("ashlar/orders") && !rules.contains("ashlar/db"), "{rules}");
}

#[tokio::test]
async fn namesakes_in_two_projects_are_told_apart() {
    let fixture = Fixture::attached().await;
    fixture.fake.state().volume.project = "shop".to_owned();
    fixture.reconcile().await;
    let store = &fixture.attacher.store;
    let own = store.load(ID).expect("load record").expect("record exists");
    let other = Record { volume: Uuid::from_u128(1), project: "blog".to_owned(), has_link: false, ..own };
    store.save(&other).expect("save record");
    let find = |name, project| store.find(name, project).expect("read records").map(|record| record.volume);
    assert_eq!(find("db", None), Some(ID));
    assert_eq!(find("db", Some("blog")), Some(other.volume));
    assert_eq!(find("blog/db", Some("shop")), Some(other.volume));
    assert_eq!(find("db", Some("wiki")), None);
}

#[tokio::test]
async fn name_of_another_attached_volume_is_not_taken_until_that_gives_it_up() {
    let fixture = Fixture::attached().await;
    let store = &fixture.attacher.store;
    let own = store.load(ID).expect("load record").expect("record exists");
    let other = Record { volume: Uuid::from_u128(1), name: "orders".to_owned(), is_detaching: true, ..own };
    store.save(&other).expect("save record");
    fixture.fake.state().volume.display_name = "orders".to_owned();
    fixture.reconcile().await;
    assert_eq!(fixture.text("etc/udev"), "");
    store.remove(other.volume).expect("remove record");
    fixture.reconcile().await;
    assert!(fixture.text("etc/udev").contains("ashlar/orders"));
}

#[tokio::test]
async fn host_boots_and_follows_paths_with_an_expired_credential() {
    let fixture = Fixture::attached().await;
    fixture.set_outage(Some(Code::Unauthenticated));
    for moved in [["10.0.0.1:4420", "10.0.0.3:4420"], ["10.0.0.3:4420", "10.0.0.4:4420"]] {
        fixture.fake.state().volume.addresses = moved.map(str::to_owned).into();
        fixture.reboot();
        assert!(fixture.reconcile().await.contains("without the API"));
        assert_eq!(fixture.connected(), moved);
    }
    fixture.fake.state().volume.addresses.pop();
    fixture.reconcile().await;
    assert_eq!(fixture.connected().len(), 2, "a discovery log must not cost a live path");
}

#[tokio::test]
async fn host_does_not_take_a_revoked_volume_back_until_it_is_attached_again() {
    let fixture = Fixture::attached().await;
    fixture.fake.state().volume.host_nqns.clear();
    fixture.reboot();
    assert!(fixture.reconcile().await.contains("taken from this host"));
    assert!(fixture.connected().is_empty() && fixture.fake.state().volume.host_nqns.is_empty());
    fixture.stop_systemd();
    fixture.attach().await.expect("attach again");
    assert_eq!(fixture.fake.state().mounts.len(), 1);
}

#[tokio::test]
async fn attach_after_a_revocation_keeps_the_mount() {
    let mut fixture = Fixture::attached().await;
    let units = fixture.text("etc/systemd");
    fixture.stop_systemd();
    fixture.fake.state().volume.host_nqns.clear();
    fixture.request.mount = None;
    fixture.request.mkfs = Mkfs::Never;
    fixture.attach().await.expect("attach again");
    assert_eq!(fixture.fake.state().mounts.len(), 1);
    assert_eq!(fixture.text("etc/systemd"), units);

    fixture.fake.state().volume.host_nqns.clear();
    fixture.request.is_shared = true;
    fixture.attach().await.expect("attach as a shared volume");
    assert!(fixture.fake.state().mounts.is_empty(), "two hosts must not mount it");
}

#[tokio::test]
async fn attachment_of_a_machine_with_the_same_nqn_is_left_alone() {
    let twin = vec!["attachment of the twin".to_owned()];
    let new = Fixture::new();
    new.fake.state().volume.host_nqns.clone_from(&twin);
    assert!(new.attach().await.expect_err("attached elsewhere").message().contains("this NQN"));

    let revoked = Fixture::attached().await;
    revoked.fake.state().volume.host_nqns.clone_from(&twin);
    revoked.reboot();
    revoked.reconcile().await;
    assert!(revoked.connected().is_empty());
    revoked.detach().await.expect("remove the record");
    assert_eq!(revoked.fake.state().volume.host_nqns, twin);
}

#[tokio::test]
async fn copy_of_a_machine_is_told_who_holds_the_volume_and_cannot_detach_it_there() {
    for holder in [(BootRole::OtherMachine, false), (BootRole::Successor, true), (BootRole::Fenced, false)] {
        let fixture = Fixture::attached().await;
        fixture.reboot();
        fixture.fake.state().is_unreachable = true;
        fixture.set_other_holder(Some(holder));
        let refusal = fixture.attach().await.expect_err("held by another system").message().to_owned();
        for text in [refusal, fixture.reconcile().await, fixture.problems().await] {
            assert!(
                text.contains("web1 at 10.0.0.9") && text.contains("`ashlar volume revoke db web1`"),
                "{text}"
            );
        }
        assert_eq!(fixture.detach().await.ok(), Some(Detached::LeftToHolder));
        assert!(fixture.detach().await.is_err(), "a second detach must not free the volume either");
        assert_eq!(fixture.fake.state().volume.host_nqns.len(), 1);
        assert!(fixture.files("etc").is_empty());
    }
}

#[tokio::test]
async fn new_boot_waits_for_its_takeover_to_attach_or_detach() {
    let fixture = Fixture::attached().await;
    let reboot = || {
        fixture.reboot();
        fixture.set_other_holder(Some((BootRole::Successor, false)));
    };
    let after_attempt = async |holder| {
        while fixture.connected().is_empty() {
            tokio::task::yield_now().await;
        }
        fixture.set_other_holder(holder);
    };
    reboot();
    assert!(fixture.problems().await.contains("previous boot"));
    tokio::join!(fixture.attach(), after_attempt(None)).0.expect("attach after the takeover");

    reboot();
    let (detached, ()) = tokio::join!(fixture.detach(), after_attempt(Some((BootRole::Successor, true))));
    assert_eq!(detached.ok(), Some(Detached::LeftToHolder), "the holder has reconnected");
}

#[tokio::test]
async fn forced_detach_leaves_an_attachment_that_this_boot_has_not_taken_over() {
    let fixture = Fixture::attached().await;
    fixture.reboot();
    fixture.set_other_holder(Some((BootRole::Successor, false)));
    let forced = DetachRequest { is_forced: true, ..fixture.detach_request() };
    let detached = fixture.attacher.detach(&forced).await;
    assert!(matches!(detached, Ok(Detached::OnlyOnHost(_))), "{detached:?}");
    assert_eq!(fixture.fake.state().volume.host_nqns.len(), 1);
}

#[tokio::test]
async fn volume_is_attached_again_with_the_credential_that_it_had() {
    let mut fixture = Fixture::attached().await;
    let stored = fixture.attacher.store.load(ID).expect("load record").expect("record exists").api;
    fixture.detach().await.expect("detach volume");
    fs::remove_file(fixture.root.path().join("web1.json")).expect("remove the original");
    fixture.request.endpoint = Endpoint::Default("/nonexistent".into());
    assert_eq!(fixture.attacher.has_credential(None).ok(), Some(true));
    assert_eq!(fixture.attacher.attach(&fixture.request).await.expect("attach again").record.api, stored);
}

#[tokio::test]
async fn status_reports_missing_paths_and_mounts_and_an_unknown_health() {
    let fixture = Fixture::attached().await;
    assert_eq!(fixture.problems().await, "");
    fixture.fake.state().controllers.remove(0);
    fixture.fake.state().mounts.clear();
    fixture.set_outage(Some(Code::Unauthenticated));
    let problems = fixture.problems().await;
    for expected in ["not connected to 10.0.0.1:4420;", "not mounted at", "failed to query the cluster"] {
        assert!(problems.contains(expected), "{problems}");
    }
}

/// Records outlive the program that wrote them, so their format must not change by accident.
#[test]
fn golden_record_round_trips() {
    let text = include_str!("golden/record.json");
    let record: Record = serde_json::from_str(text).expect("decode record");
    assert_eq!(serde_json::to_string_pretty(&record).expect("encode record"), text.trim_end());
}
