//! Measures backups of an incompressible volume with two replicas, against rclone on the same MinIO.

use std::fs::{self, File};
use std::process::Command;

use ashlar_tests::cluster::{Cluster, device};
use ashlar_tests::command::{ashlar, succeed};
use ashlar_tests::minio::{CREDENTIALS, Minio, URL, conda_program};
use ashlar_tests::statistics::median;
use ashlar_tests::testbed::json;

use crate::Settings;
use crate::fixture::{Cores, Deployment, form, timed};

const VOLUME_BYTES: u64 = 1 << 30;

/// Number of incremental backups before the second restore.
const INCREMENTALS: usize = 100;

/// Number of 4 KiB writes before each of them. Together they replace about half of the volume.
const SMALL_CHANGE: u64 = 1_300;

/// Number of writes for the measurement of the upload size: a little more than 64 MiB.
const LARGE_CHANGE: u64 = 18_000;

/// Writes per second.
const RATE: u64 = 5_000;

struct Bench {
    cluster: Cluster,
    minio: Minio,
    backups: usize,
}

/// The size of an incremental backup.
struct BackupBytes {
    changed: f64,
    uploaded: f64,
}

/// The time that each program takes to transfer the whole volume.
struct Transfer {
    ashlar_s: f64,
    rclone_s: f64,
}

impl Bench {
    fn command(&self, line: &str) -> Command {
        let mut command = self.cluster.command(&Vec::from_iter(line.split(' ')));
        command.envs(CREDENTIALS).current_dir(self.cluster.nodes[0].directory());
        command
    }

    fn seconds(&self, line: &str) -> f64 {
        timed(|| succeed(&mut self.command(line))).as_secs_f64()
    }

    fn rclone_seconds(&self, from: &str, to: &str) -> f64 {
        let mut command = conda_program("rclone");
        command.args([
            "copyto",
            "--no-check-dest",
            "--s3-env-auth",
            "--s3-provider",
            "Minio",
            "--s3-endpoint",
        ]);
        command.arg(self.minio.endpoint()).args([from, to]).envs(CREDENTIALS);
        timed(|| succeed(command.current_dir(self.cluster.nodes[0].directory()))).as_secs_f64()
    }

    fn restore_seconds(&self, backup: &str) -> f64 {
        let seconds = self.seconds(&format!("backup restore db@{backup} copy"));
        self.seconds("volume delete copy --yes --purge");
        seconds
    }

    /// Changes about `count` random blocks and makes a backup.
    fn change_and_back_up(&mut self, count: u64) -> BackupBytes {
        self.backups += 1;
        let options = format!("--order random --size 4k --rate {RATE} --time {}ms", count * 1000 / RATE);
        let written =
            json(&mut self.command(&format!("io verify --volume db --phase write {options} --yes -o json")));
        let created = json(&mut self.command(&format!("backup create db@b{} -o json", self.backups)));
        let number = |value: &serde_json::Value| value.as_f64().expect("value is a number");
        BackupBytes {
            changed: number(&written["write"]["bytes"]),
            uploaded: number(&created["backups"][0]["stored_bytes"]),
        }
    }

    /// Returns by how many MiB the memory of all nodes grows at most during `operation`.
    fn memory_growth<T>(&self, operation: impl FnOnce() -> T) -> f64 {
        let read = |field: &str| -> f64 {
            let kib = self.cluster.nodes.iter().map(|node| {
                let status = fs::read_to_string(format!("/proc/{}/status", node.pid())).expect("read status");
                let value = status.lines().find_map(|line| line.strip_prefix(field)?.strip_suffix("kB"));
                value.and_then(|value| value.trim().parse::<f64>().ok()).expect("status has the field")
            });
            kib.sum::<f64>() / 1024.0
        };
        for node in &self.cluster.nodes {
            fs::write(format!("/proc/{}/clear_refs", node.pid()), "5").expect("reset peak memory");
        }
        let before = read("VmRSS:");
        operation();
        read("VmHWM:") - before
    }

    /// Prints the throughput of full backups and restores, and leaves the backup `full`.
    fn compare_with_rclone(&self, rounds: usize) {
        let object = format!(":s3:{}-rclone/image", URL.trim_start_matches("s3://"));
        let mut backups = Vec::new();
        let mut restores = Vec::new();
        for round in 0..rounds {
            if round > 0 {
                self.seconds("backup delete db@full --yes");
            }
            let upload = self.rclone_seconds("image", &object);
            let backup = self.seconds("backup create db@full");
            let download = self.rclone_seconds(&object, "download");
            // A restore is durable when it ends.
            let copy = File::open(self.cluster.nodes[0].directory().join("download")).expect("open download");
            let download = download + timed(|| copy.sync_all().expect("flush download")).as_secs_f64();
            backups.push(Transfer { ashlar_s: backup, rclone_s: upload });
            restores.push(Transfer { ashlar_s: self.restore_seconds("full"), rclone_s: download });
        }
        let mib = (VOLUME_BYTES >> 20) as f64;
        for (name, transfers) in [("full backup", backups), ("restore", restores)] {
            let rate = mib / median(&transfers, |transfer| transfer.ashlar_s);
            let rclone_rate = mib / median(&transfers, |transfer| transfer.rclone_s);
            let ratio = median(&transfers, |transfer| transfer.rclone_s / transfer.ashlar_s);
            println!("| {name}; rclone; ratio | {rate:.0} MiB/s; {rclone_rate:.0} MiB/s; {ratio:.2} |");
        }
    }
}

pub(crate) fn run(settings: Settings) {
    let Deployment { cluster, .. } = form(Cores::One, "false", |directory| {
        let device = device(directory).display().to_string();
        succeed(ashlar().args(["device", "format", "--create", "6g", &device]));
        device
    });
    let mut bench = Bench { cluster, minio: Minio::start(), backups: 0 };
    let mut image = File::create(bench.cluster.nodes[0].directory().join("image")).expect("create image");
    let mut noise = std::io::Read::take(File::open("/dev/urandom").expect("open /dev/urandom"), VOLUME_BYTES);
    std::io::copy(&mut noise, &mut image).and_then(|_| image.sync_all()).expect("write image");
    bench.seconds(&format!("backup target add s3 {URL} --endpoint {}", bench.minio.endpoint()));
    let import = bench.seconds("volume import db image --block-size 4096 --allow-any-host");
    println!(
        "| measurement | result |\n|---|---|\n| import | {:.0} MiB/s |",
        (VOLUME_BYTES >> 20) as f64 / import
    );
    let backup = bench.memory_growth(|| bench.seconds("backup create db@full"));
    let restore = bench.memory_growth(|| bench.restore_seconds("full"));
    println!(
        "| added memory of all nodes: first backup; restore after it | {backup:.0} MiB; {restore:.0} MiB |"
    );
    bench.seconds("backup delete db@full --yes");
    bench.compare_with_rclone(settings.rounds);

    let mut sizes = Vec::from_iter((0..INCREMENTALS).map(|_| bench.change_and_back_up(SMALL_CHANGE)));
    let newest = format!("b{}", bench.backups);
    let ratios = Vec::from_iter(
        (0..settings.rounds).map(|_| bench.restore_seconds(&newest) / bench.restore_seconds("full")),
    );
    let merged = bench.memory_growth(|| bench.restore_seconds(&newest));
    println!("| added memory of all nodes: restore after {INCREMENTALS} backups | {merged:.0} MiB |");
    let percent = sizes.iter().map(|size| size.changed).sum::<f64>() * 100.0 / VOLUME_BYTES as f64;
    let ratio = median(&ratios, |ratio| *ratio);
    println!(
        "| restore time after {INCREMENTALS} backups with changes of {percent:.0}% ÷ after one | {ratio:.2} |"
    );

    let BackupBytes { changed, uploaded } = bench.change_and_back_up(LARGE_CHANGE);
    let mib = changed as u64 >> 20;
    let ratio = uploaded / changed;
    println!("| uploaded ÷ changed bytes, {mib} MiB of random 4 KiB writes | {ratio:.2} |");
    sizes.push(BackupBytes { changed, uploaded });
    while sizes.last().is_some_and(|size| size.uploaded < VOLUME_BYTES as f64 / 2.0) {
        sizes.push(bench.change_and_back_up(LARGE_CHANGE));
    }
    let changed: f64 = sizes.iter().map(|size| size.changed).sum();
    let uploaded: f64 = sizes.iter().map(|size| size.uploaded).sum();
    println!("| the same, up to and including the next full backup | {:.2} |", uploaded / changed);
    let longest = format!("b{}", bench.backups - 1);
    let full = format!("b{}", bench.backups);
    let ratios = Vec::from_iter(
        (0..settings.rounds).map(|_| bench.restore_seconds(&longest) / bench.restore_seconds(&full)),
    );
    println!(
        "| restore time of the longest chain ÷ of a full backup | {:.2} |",
        median(&ratios, |ratio| *ratio)
    );
}
