//! Encryption at rest, on real devices and state files. The simulator covers its interplay with faults.

use std::collections::BTreeSet;
use std::error::Error;
use std::fs::{self, File, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use aes::Aes256;
use aes::cipher::KeyInit as _;
use ashlar_tests::cluster::{Cluster, NAMES, configuration, device};
use ashlar_tests::command::{ashlar, succeed, wait_until};
use ashlar_tests::guest::{Guest, Kernel};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::digest::{SHA256, digest};
use rustix::fs::{Advice, SeekFrom, fadvise, seek};
use serde_json::Value;
use tempfile::TempDir;
use xts_mode::{Xts128, get_tweak_default};

use super::images::{MIB, command_in, expect_error};
use super::notifications::Server;

/// What hosts write to encrypted volumes, and to others. Both are long enough to survive compression.
const SECRET: &[u8; 32] = b"q8Wz-secret-marker-Xv3Lk9PfT2mRd";
const PUBLIC: &[u8; 32] = b"h4Jc-public-marker-Bn7Gy5SuE1aKo";

/// A cluster whose nodes each have a keyring file. Commands run in a directory that has the operator's copy.
struct Site {
    cluster: Cluster,
    portals: Vec<SocketAddr>,
    directory: TempDir,
}

impl Site {
    fn start(count: usize) -> Self {
        let ports = free_ports(2 * count).expect("reserve ports");
        let node = |index: usize| {
            let node = Node::start(&[ports[index]], |directory| {
                let text = configuration(directory, NAMES[index], ports[index], ports[count + index]);
                format!(
                    "{text}[encryption]\nkeyring = {:?}\n[log]\nlevel = \"debug\"\n",
                    directory.join("keyring")
                )
            });
            node.expect("start process")
        };
        let cluster = Cluster::form((0..count).map(node).collect());
        Self {
            cluster,
            portals: ports[..count].to_vec(),
            directory: tempfile::tempdir().expect("create directory"),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn command(&self, line: &str) -> Command {
        command_in(&self.cluster, 0, self.directory.path(), line)
    }

    fn run(&self, line: &str) -> String {
        succeed(&mut self.command(line))
    }

    /// Replaces the keyring of a node.
    fn install(&self, node: usize, name: &str) {
        let directory = self.cluster.nodes[node].directory();
        let new = directory.join("new");
        fs::copy(self.path(name), &new).expect("install keyring");
        fs::rename(new, directory.join("keyring")).expect("install keyring");
    }

    /// Returns a command that needs no cluster.
    fn offline(&self, line: &str) -> Command {
        let mut command = ashlar();
        command.args(line.split(' ')).current_dir(self.directory.path());
        command
    }

    /// Adds a key to a file, and returns its ID.
    fn generate(&self, file: &str) -> String {
        succeed(&mut self.offline(&format!("key generate {file}"))).trim().to_owned()
    }

    /// Adds a key to all keyrings, and returns its ID.
    fn add_key(&self) -> String {
        let id = self.generate("keyring");
        for node in 0..self.cluster.nodes.len() {
            self.install(node, "keyring");
        }
        id
    }

    fn rotate(&self) {
        self.run(&format!("key activate {} --timeout 3m", self.add_key()));
    }

    /// Writes 64 KiB of a marker, and returns them.
    fn write(&self, volume: &str, offset: usize, marker: &[u8; 32]) -> Vec<u8> {
        let data = marker.repeat(2048);
        fs::write(self.path("input"), &data).expect("write file");
        self.cluster.wait_until_healthy(volume);
        self.run(&format!("io write --yes --volume {volume} --from input --offset {offset}"));
        data
    }

    fn wait_for_output(&self, line: &str, text: &str) {
        wait_until(&format!("`{line}` prints {text}"), || {
            let output = self.command(line).output().expect("run command");
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).contains(text)
        });
    }

    fn master_keys(&self) -> Vec<Vec<u8>> {
        let text = fs::read_to_string(self.path("keyring")).expect("read keyring");
        Vec::from_iter(
            text.lines().flat_map(|line| STANDARD.decode(line.rsplit(':').next().unwrap_or_default())),
        )
    }

    /// Unwraps the key of a volume as `docs/reference/on-disk-format.md` describes, without OpenSSL.
    fn data_key(&self, volume: &str, block_size: usize) -> Vec<u8> {
        let backup = format!("{volume}.backup");
        self.run(&format!("cluster backup {backup}"));
        let rows = fs::read_to_string(self.path(&backup)).expect("read backup");
        let mut records = rows.lines().filter_map(|row| {
            let (_, value) = row.split_once('\t')?;
            serde_json::from_str::<Value>(value).ok()
        });
        let record = records
            .find(|record| record["name"] == volume && record["encryption"].is_object())
            .expect("find volume");
        let data_key = &record["encryption"]["data_key"];
        let id = data_key["master_key"].as_str().expect("master_key");
        let wrapped = data_key["ciphertext"].as_str().expect("ciphertext");
        let id_of =
            |key: &Vec<u8>| hex(&digest(&SHA256, &[b"ashlar-key-1", &key[..]].concat()).as_ref()[..8]);
        let master = self.master_keys().into_iter().find(|key| id_of(key) == id).expect("find master key");
        let mut wrapped = STANDARD.decode(wrapped).expect("decode Base64");
        let (nonce, body) = wrapped.split_first_chunk_mut().expect("key has a nonce");
        let context = Aad::from(format!("ashlar data key 1 aes-256-xts {block_size}"));
        let master = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &master).expect("key has 32 bytes"));
        master
            .open_in_place(Nonce::assume_unique_for_key(*nonce), context, body)
            .expect("unwrap key")
            .to_vec()
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the contents of a file without its holes.
pub(super) fn allocated(path: &Path) -> Vec<u8> {
    let file = File::open(path).expect("open file");
    let mut contents = Vec::new();
    let mut end = 0;
    // Preallocated blocks count as data once readahead has cached them.
    fadvise(&file, 0, None, Advice::Random).expect("disable readahead");
    while let Ok(start) = seek(&file, SeekFrom::Data(end)) {
        end = seek(&file, SeekFrom::Hole(start)).expect("find hole");
        let mut data = vec![0; (end - start) as usize];
        file.read_exact_at(&mut data, start).expect("read file");
        contents.append(&mut data);
    }
    contents
}

/// Returns the files below `directory` that contain any of `patterns`. Omits keyrings, and the test's own input.
fn search(directory: &Path, patterns: &[Vec<u8>]) -> BTreeSet<String> {
    let escaped =
        patterns.iter().map(|bytes| String::from_iter(bytes.iter().map(|byte| format!("\\x{byte:02x}"))));
    let mut grep = Command::new("grep");
    grep.env("LC_ALL", "C").args(["-rlaP", "--exclude=keyring", "--exclude=input", "--devices=skip"]);
    let output = grep.arg(Vec::from_iter(escaped).join("|")).arg(directory).output().expect("run grep");
    assert!(output.status.code() < Some(2), "{output:?}");
    String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect()
}

/// Returns the forms in which a key could leak. A search by lines needs a part without a newline.
fn encodings(key: &[u8]) -> [Vec<u8>; 4] {
    let raw = key.split(|byte| *byte == b'\n').max_by_key(|part| part.len()).unwrap_or_default().to_vec();
    let list = format!("{:?}", &key[..8]).trim_matches(['[', ']']).to_owned();
    [raw, hex(&key[..16]).into(), STANDARD.encode(&key[..15]).into(), list.into()]
}

#[test]
fn nothing_at_rest_has_a_written_marker_or_a_key() {
    let mut site = Site::start(3);
    site.rotate();
    let backup_key = "5e0f".repeat(16);
    fs::create_dir(site.path("backups")).expect("set up target");
    fs::write(site.path("input"), &backup_key).expect("set up target");
    site.run(&format!("backup target add local {} --key-file input", site.path("backups").display()));
    site.run("key set --encrypt-by-default true");
    site.run("volume create db --size 8m --allow-any-host");
    site.run("volume create open --size 8m --encrypted=false --allow-any-host");
    site.write("open", 0, PUBLIC);
    site.write("db", 0, SECRET);
    site.cluster.snapshot("first", &["db"]);
    site.write("db", 8192, SECRET);
    site.run("volume clone db@first copy --allow-any-host");
    site.write("copy", MIB, SECRET);
    site.run("backup create db@monday");
    site.run("backup restore db@monday restored --allow-any-host");
    site.run("volume set db --replicas 3");
    site.rotate();
    for node in &mut site.cluster.nodes {
        node.crash().expect("kill node");
    }
    for node in &mut site.cluster.nodes {
        node.restart().expect("start node");
    }
    wait_until("the volume is rebuilt", || site.cluster.replica_nodes("db").len() == 3);
    let contents = [SECRET.repeat(2048 + 256), vec![0; 8 * MIB - (72 << 10)]].concat();
    assert!(site.cluster.read("db") == contents);
    assert!(site.cluster.read("restored") == contents);
    site.run("backup verify db@monday");
    site.run("support-bundle bundle.tar.gz");
    succeed(Command::new("tar").args(["-xzf", "bundle.tar.gz"]).current_dir(site.directory.path()));

    let data_keys = ["db", "restored"].map(|volume| site.data_key(volume, 4096));
    assert!(data_keys[0] != data_keys[1]);
    assert!(data_keys[0] == site.data_key("copy", 4096));
    let keys = site.master_keys().into_iter().chain(data_keys);
    let secrets =
        Vec::from_iter(keys.flat_map(|key| encodings(&key)).chain([SECRET.to_vec(), backup_key.into()]));
    for node in &mut site.cluster.nodes {
        node.stop().expect("stop node");
    }
    // Searching the holes would take minutes.
    for device in site.cluster.nodes.iter().map(|node| device(node.directory())) {
        fs::write(&device, allocated(&device)).expect("compact device");
    }
    let directories = site.cluster.nodes.iter().map(Node::directory).chain([site.directory.path()]);
    let found = |patterns: &[Vec<u8>]| {
        Vec::from_iter(directories.clone().flat_map(|directory| search(directory, patterns)))
    };
    assert_eq!(found(&secrets), [""; 0]);
    let public = found(&[PUBLIC.to_vec()]);
    assert!(public.len() == 2 && public.iter().all(|path| path.ends_with("/device")), "{public:?}");
}

#[test]
fn first_master_key_wraps_the_secrets_of_existing_backup_targets() {
    let site = Site::start(1);
    fs::create_dir(site.path("backups")).expect("set up target");
    fs::write(site.path("input"), "5e0f".repeat(16)).expect("set up target");
    site.run(&format!("backup target add local {} --key-file input", site.path("backups").display()));
    site.rotate();
    wait_until("the key wraps the target's secrets", || {
        let listed: Value = serde_json::from_str(&site.run("key list -o json")).expect("parse JSON");
        listed["keys"][0]["target_count"] == 1
    });
}

#[test]
fn secrets_of_receivers_follow_the_master_key() {
    let site = Site::start(1);
    let webhook = Server::webhook();
    site.run(&format!("notification add before --webhook http://{}/before", webhook.address));
    site.rotate();
    site.run(&format!("notification add after --webhook http://{}/after", webhook.address));
    site.rotate();
    wait_until("the new key wraps both secrets", || {
        let listed: Value = serde_json::from_str(&site.run("key list -o json")).expect("parse JSON");
        listed["keys"][0]["target_count"] == 2
    });
    // This is an incident, and leaves the node only the current key, in its memory.
    fs::remove_file(site.cluster.nodes[0].directory().join("keyring")).expect("remove keyring");
    for path in ["POST /before ", "POST /after "] {
        webhook.wait_for(&[path, "MasterKeyMissing"]);
    }
}

#[test]
fn independent_implementation_decrypts_blocks_of_both_sizes() {
    let mut site = Site::start(1);
    site.rotate();
    let volumes = [(4096, 5 * MIB), (512, 3 * MIB + 1536)].map(|(size, offset)| {
        let name = format!("v{size}");
        site.run(&format!(
            "volume create {name} --size 8m --replicas 1 --block-size {size} --encrypted --allow-any-host"
        ));
        let data = site.write(&name, offset, SECRET);
        let contents = [vec![0; offset], data.clone(), vec![0; 8 * MIB - offset - data.len()]].concat();
        assert!(site.cluster.read(&name) == contents, "holes must read as zeroes");
        (size, offset, contents, site.data_key(&name, size))
    });
    site.cluster.nodes[0].stop().expect("stop node");
    let device = device(site.cluster.nodes[0].directory());
    let stored = allocated(&device);
    for (size, offset, contents, key) in volumes {
        let first = Aes256::new_from_slice(&key[..32]).expect("key has 64 bytes");
        let second = Aes256::new_from_slice(&key[32..]).expect("key has 64 bytes");
        let xts = Xts128::new(first, second);
        for block in (offset / size..).take(9) {
            let tweak = get_tweak_default(block as u128);
            let mut head = SECRET[..16].to_vec();
            xts.encrypt_sector(&mut head, tweak);
            let mut sector =
                stored.chunks(size).find(|sector| sector.starts_with(&head)).expect("find block").to_vec();
            xts.decrypt_sector(&mut sector, tweak);
            assert!(sector == SECRET.repeat(size / 32), "block {block} of {size} bytes");
        }
        let salvage =
            format!("device salvage {} --volume v{size} --image v{size}.raw --keyring", device.display());
        expect_error(&mut site.offline(&format!("{salvage} /dev/null/keyring")), 1, "pass --keyring");
        succeed(&mut site.offline(&format!("{salvage} keyring")));
        assert!(fs::read(site.path(&format!("v{size}.raw"))).expect("read image") == contents);
    }
}

#[test]
fn wrong_key_locks_a_volume_whose_backup_restores_without_it() {
    let mut site = Site::start(1);
    let create = "volume create db --size 4m --replicas 1 --encrypted --allow-any-host";
    expect_error(&mut site.command(create), 5, "ashlar key generate");
    let other = site.generate("other");
    site.wait_for_output(&format!("key activate {other} --timeout 1s"), "node a: failed to read");
    site.rotate();
    site.run(create);
    let contents = [site.write("db", 0, SECRET), vec![0; 4 * MIB - (64 << 10)]].concat();
    expect_error(&mut site.command("volume clone db copy --encrypted=false"), 2, "is encrypted");
    fs::write(site.path("backup.key"), "3c".repeat(32)).expect("write key");
    let add = |name: &str| {
        fs::create_dir_all(site.path(name)).expect("create directory");
        format!("backup target add {name} {}", site.path(name).display())
    };
    let open = add("open");
    let safe = add("safe") + " --key-file backup.key";
    site.run(&open);
    expect_error(&mut site.command("backup create db@monday"), 2, "backup target open is not");
    assert!(!site.run("snapshot list").contains("backup:"));
    site.run("backup target remove open");
    site.run(&safe);
    site.run("backup create db@monday");

    site.install(0, "other");
    site.wait_for_output("cluster check", "is only in memory");
    assert!(site.cluster.read("db") == contents);
    site.cluster.nodes[0].crash_and_restart().expect("restart node");
    site.wait_for_output("cluster check", "VolumeLocked");
    assert_eq!(site.cluster.volume("db")["health"], "VOLUME_HEALTH_UNAVAILABLE");
    expect_error(&mut site.command("volume export db db.raw"), 5, "the volume is locked");

    site.run(&format!("key activate {other} --no-wait"));
    site.run(&format!("{safe} --replace"));
    site.run("backup restore db@monday restored --allow-any-host");
    assert!(site.cluster.read("restored") == contents);
    assert!(site.cluster.volume("restored")["master_key_id"] == other);
    expect_error(&mut site.offline("key generate backup.key"), 2, "line 1");

    let both = ["keyring", "other"].map(|name| fs::read(site.path(name)).expect("read keyring")).concat();
    fs::write(site.path("both"), both).expect("write keyring");
    site.install(0, "both");
    assert!(site.cluster.read("db") == contents);
    site.run(&format!("key activate {other}"));

    fs::set_permissions(site.path("both"), Permissions::from_mode(0o644)).expect("change mode");
    let checked = site.offline("key check both").output().expect("run command");
    assert_eq!(String::from_utf8_lossy(&checked.stdout).lines().nth(1), Some(other.as_str()));
    assert!(String::from_utf8_lossy(&checked.stderr).contains("all users can read"));
    site.run("cluster backup cluster.backup");
    site.run("key set --encrypt-by-default true");
    site.run("cluster restore cluster.backup --leave-current --force-new-cluster");
    wait_until("encryption by default is on again", || {
        let keys: serde_json::Value =
            serde_json::from_str(&site.run("key list -o json")).expect("parse JSON");
        keys["encrypt_by_default"] == true
    });
}

#[test]
fn drain_reports_that_only_its_node_has_a_key() {
    let mut site = Site::start(3);
    site.rotate();
    site.run("volume create db --size 4m --replicas 2 --encrypted --allow-any-host");
    site.cluster.wait_until_healthy("db");
    site.generate("other");
    let primary = site.cluster.primary("db");
    for index in (0..3).filter(|index| *index != primary) {
        site.install(index, "other");
        site.cluster.nodes[index].crash_and_restart().expect("restart node");
    }
    site.wait_for_output("volume list", "yes");
    wait_until("the drain is accepted", || {
        let output = site.command(&format!("node drain {} --no-wait", NAMES[primary])).output();
        output.expect("run command").status.success()
    });
    site.wait_for_output("operation list -o json", "the other nodes of volume db lack its master key");
}

#[test]
fn devices_and_keyring_recover_a_cluster_during_a_rotation() {
    let mut site = Site::start(2);
    site.rotate();
    site.run("volume create old --size 4m --encrypted --allow-any-host");
    let data = site.write("old", 0, SECRET);
    // Without the old key, the rotation stays half done.
    let new = site.generate("new");
    for index in 0..2 {
        site.install(index, "new");
        site.cluster.nodes[index].crash_and_restart().expect("restart node");
    }
    site.wait_for_output(&format!("key activate {new} --timeout 1s"), "is still in use, but missing on a, b");
    site.run("volume create new --size 4m --encrypted --allow-any-host");
    site.write("new", 0, SECRET);
    for node in &mut site.cluster.nodes {
        node.crash().expect("kill node");
        fs::remove_dir_all(node.directory().join("state")).expect("remove state directory");
    }
    let both = ["keyring", "new"].map(|name| fs::read(site.path(name)).expect("read keyring")).concat();
    fs::write(site.path("both"), both).expect("write keyring");
    for index in 0..2 {
        site.install(index, "both");
        site.cluster.nodes[index].restart().expect("start node");
    }
    site.run("cluster recover");
    site.cluster.join(1, &[]);
    site.run("cluster wait --for recovered");
    for volume in ["old", "new"] {
        assert!(site.cluster.read(volume).starts_with(&data));
        wait_until("the rotation has continued", || site.cluster.volume(volume)["master_key_id"] == new);
    }
}

#[test]
#[ignore = "make test-long: make test has an unencrypted failover under a Linux host"]
fn linux_host_verifies_data_through_a_rotation_and_a_failover() -> Result<(), Box<dyn Error>> {
    let mut site = Site::start(3);
    site.rotate();
    site.run("volume create db --size 64m --replicas 3 --block-size 512 --encrypted --allow-any-host");
    site.cluster.wait_until_healthy("db");
    let ports = Vec::from_iter(site.portals.iter().map(|portal| portal.port().to_string()));
    let guest = Guest::builder(Kernel::V6_12, "cluster-encryption")
        .variable("PORTS", ports.join(" "))
        .variable("NQN", site.cluster.volume("db")["subsystem_nqn"].as_str().expect("volume has an NQN"))
        .script(include_str!("../linux_host/lib.sh"))
        .script(include_str!("../volumes/lib.sh"))
        .script(include_str!("encrypted_volumes.sh"))
        .start()?;
    let report = guest.finish(Duration::from_mins(10), |args| {
        match args {
            ["rotate"] => site.rotate(),
            ["fail", "over"] => {
                // The restarted node has only the newest key.
                let keys = fs::read_to_string(site.path("keyring")).expect("read keyring");
                fs::write(site.path("newest"), keys.lines().last().unwrap_or_default())
                    .expect("write keyring");
                let primary = site.cluster.primary("db");
                site.install(primary, "newest");
                site.cluster.nodes[primary].crash().expect("kill node");
                wait_until("the volume has failed over", || site.cluster.primary("db") != primary);
                site.cluster.nodes[primary].restart().expect("start node");
                site.cluster.wait_until_healthy("db");
                site.run(&format!("volume move db {} --force", NAMES[primary]));
            }
            other => panic!("unexpected {other:?}"),
        }
        "done".to_owned()
    })?;
    assert!(report.passed("disconnects"), "{:?}", report.checks);
    Ok(())
}
