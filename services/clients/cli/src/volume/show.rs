//! `ashlar volume show`: the tables of volumes, replicas and scrubs.

use ashlar_client::api::ApiArgs;
use ashlar_client::describe;
use ashlar_client::display::{age, describe_population, health_name, percent};
use ashlar_client::exit::Outcome;
use ashlar_client::naming::named_volumes;
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_client::requests::all_volumes;
use ashlar_client::units::format_bytes;
use ashlar_proto::v1::{Replica, ScrubStage, Volume};
use clap::Args;
use serde_json::json;

use super::{details, integrity, latency, reservation};
use crate::backup::damage;
use crate::health::render_conditions;
use crate::this_host;
use crate::watch::WatchArgs;

/// The settings that need no note, because the tables or the details show them.
const SHOWN_ELSEWHERE: [&str; 6] =
    ["replica_count", "failure_domain", "pinned_node", "locality", "block_size", "write_through"];

/// Options of `ashlar volume show`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ShowArgs {
    /// Volume name or ID. Defaults to a summary of all volumes
    #[arg(value_name = "VOLUME")]
    name: Option<String>,
    #[command(flatten)]
    watch: WatchArgs,
    #[command(flatten)]
    node: ApiArgs,
}

pub(super) fn run(args: &ShowArgs, format: Format) -> Outcome {
    args.watch.show(|| show(args, format))
}

fn show(args: &ShowArgs, format: Format) -> Outcome<String> {
    if this_host::is_host(&args.node)? {
        return this_host::show(args.name.as_deref(), format);
    }
    let (volumes, snapshots) = match &args.name {
        Some(name) => {
            let (volume, snapshots) = details::fetch(&args.node, name)?;
            (vec![volume], snapshots)
        }
        None if format == Format::Table => (args.node.call("listing volumes", named_volumes)?, None),
        None => (args.node.call("listing volumes", all_volumes)?, None),
    };
    if format == Format::Structured {
        let volumes = volumes.iter().map(output::message).collect::<Outcome<Vec<_>>>()?;
        let snapshots = snapshots.map(|all| all.iter().map(output::message).collect::<Outcome<Vec<_>>>());
        return output::document(&json!({ "volumes": volumes, "snapshots": snapshots.transpose()? }));
    }
    let details = match volumes.first() {
        Some(volume) if args.name.is_some() => {
            details::render(volume, snapshots.as_deref(), &latency::summary(&args.node, volume))
        }
        _ => String::new(),
    };
    Ok(tables(&volumes, &details))
}

/// Renders the volume, replica and scrub tables, with `details` after the first.
fn tables(all: &[Volume], details: &str) -> String {
    let mut volumes = table(&[
        Column::Text("volume"),
        Column::Text("health"),
        Column::Number("size"),
        Column::Number("corrupted"),
        Column::Number("repaired"),
        Column::Number("failed reads"),
        Column::Text("failure domain"),
    ]);
    let mut scrubs = table(&[
        Column::Text("volume"),
        Column::Text("scrub"),
        Column::Number("done"),
        Column::Number("verified"),
        Column::Number("bad"),
        Column::Number("divergent"),
        Column::Number("lost"),
        Column::Number("unread"),
        Column::Number("last scrub"),
    ]);
    for volume in all {
        let blocks = volume.blocks.unwrap_or_default();
        volumes.add_row([
            volume.display_name.clone(),
            health_name(volume.health()).to_owned(),
            format_bytes(volume.size_bytes),
            blocks.corrupted.to_string(),
            blocks.repaired.to_string(),
            blocks.lost.to_string(),
            volume.spec().failure_domain.clone(),
        ]);
        // Scrub status is not available for every volume.
        if volume.scrub.is_some() {
            scrubs.add_row(scrub_row(volume));
        }
    }
    let notes = notes(all);
    let all_replicas =
        all.iter().flat_map(|volume| volume.replicas.iter().map(move |replica| (volume, replica)));
    let volumes = render_table(&volumes);
    let replicas = replica_table(all_replicas);
    let scrubs = render_table(&scrubs);
    let registrants = reservation::render(all);
    let lost = integrity::render_lost_ranges(all);
    let unrestored = String::from_iter(all.iter().filter_map(|volume| {
        Some(format!("\n{}: {}", volume.display_name, damage::render(volume.unrestored.as_ref()?)))
    }));
    format!("{volumes}{notes}{details}{lost}{unrestored}{registrants}\n{replicas}\n{scrubs}")
}

/// Renders the lines below the volume table, grouped by topic.
fn notes(all: &[Volume]) -> String {
    let mut text = String::new();
    for volume in all {
        if !volume.primary_node.is_empty() {
            text += &format!("{}: primary is {}\n", volume.display_name, volume.primary_node);
        }
        text += &render_conditions(&volume.conditions);
    }
    text.extend(all.iter().filter_map(describe_population));
    for volume in all {
        if let Some(gap) = describe::policy::gap(volume) {
            text += &format!("{}: {gap}\n", volume.display_name);
        }
    }
    for volume in all {
        if let Some(origin) = describe::volume::origin(volume) {
            text += &format!("{}: {origin}\n", volume.display_name);
        }
    }
    for volume in all.iter().filter(|volume| volume.encrypted) {
        text += &format!("{}: encrypted under master key {}\n", volume.display_name, volume.master_key_id);
    }
    text.extend(all.iter().filter_map(integrity::describe_scrub));
    for volume in all {
        for setting in describe::spec::settings(volume.spec()) {
            if setting.is_notable && !SHOWN_ELSEWHERE.contains(&setting.field) {
                text += &format!("{}: {}\n", volume.display_name, setting.text);
            }
        }
    }
    text
}

/// Renders a table with one row per replica.
pub(crate) fn replica_table<'a>(all: impl IntoIterator<Item = (&'a Volume, &'a Replica)>) -> String {
    let mut replicas = table(&[
        Column::Text("volume"),
        Column::Text("pool"),
        Column::Text("state"),
        Column::Number("done"),
        Column::Number("rate"),
        Column::Number("ETA"),
    ]);
    for (volume, replica) in all {
        replicas.add_row(replica_row(&volume.display_name, replica));
    }
    render_table(&replicas)
}

fn scrub_row(volume: &Volume) -> [String; 9] {
    let scrub = volume.scrub.unwrap_or_default();
    let (stage, done) = match scrub.stage() {
        ScrubStage::Unspecified => ("?", String::new()),
        ScrubStage::Running => ("running", percent(scrub.done_bytes, volume.size_bytes)),
        ScrubStage::Interrupted => ("interrupted", percent(scrub.done_bytes, volume.size_bytes)),
        ScrubStage::Waiting => ("waiting", String::new()),
    };
    [
        volume.display_name.clone(),
        stage.to_owned(),
        done,
        format_bytes(scrub.verified_bytes),
        scrub.bad_blocks.to_string(),
        scrub.divergent_blocks.to_string(),
        scrub.lost_blocks.to_string(),
        scrub.unread_blocks.to_string(),
        age(scrub.end_time),
    ]
}

fn replica_row(volume: &str, replica: &Replica) -> [String; 6] {
    let state = describe::volume::replica_state(replica);
    let [done, rate, eta] = match replica.resync {
        Some(resync) => [
            percent(resync.done_bytes, resync.total_bytes),
            format!("{}/s", format_bytes(resync.bytes_per_second)),
            resync.remaining.map_or_else(String::new, |eta| format!("{} s", eta.seconds)),
        ],
        None => Default::default(),
    };
    [volume.to_owned(), replica.pool.clone(), state, done, rate, eta]
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::{BlockCounts, Resync, Scrub, VolumeHealth};

    use super::*;
    use crate::width_checks::{assert_fits_with_names, long_name};

    #[test]
    fn long_names_fit_a_terminal() {
        let [volume, node, pool] = ["db", "a", "fast"].map(long_name);
        let reason = "the replica node has been unreachable for longer than the timeout".to_owned();
        let replica =
            Replica { pool: format!("{node}/{pool}"), segments_offline: 1, reason, ..Replica::default() };
        let long_volume = Volume {
            display_name: volume.clone(),
            replicas: vec![replica],
            scrub: Some(Scrub::default()),
            reason: format!("the last in-sync replica is on {node}, which is unreachable"),
            ..Volume::default()
        };
        assert_fits_with_names(&tables(&[long_volume], ""), &[&volume, &node]);
    }

    #[test]
    fn tables_show_resync_offline_and_scrub_status() {
        let replica = |pool: &str, offline, resync: bool, reason: &str| Replica {
            pool: pool.to_owned(),
            segments_offline: offline,
            segments_resyncing: u64::from(resync),
            resync: resync.then_some(Resync {
                done_bytes: 50,
                total_bytes: 200,
                bytes_per_second: 2048,
                remaining: Some(prost_types::Duration { seconds: 7, nanos: 0 }),
            }),
            reason: reason.to_owned(),
            ..Replica::default()
        };
        let volume = Volume {
            display_name: "db".to_owned(),
            health: VolumeHealth::Resyncing.into(),
            size_bytes: 1 << 30,
            blocks: Some(BlockCounts { corrupted: 3, ..BlockCounts::default() }),
            replicas: vec![
                replica("a", 0, false, ""),
                replica("b", 0, true, ""),
                replica("c", 1, false, "timeout"),
            ],
            scrub: Some(Scrub {
                stage: ScrubStage::Running.into(),
                done_bytes: 1 << 28,
                verified_bytes: 5 << 20,
                bad_blocks: 17,
                end_time: Some(prost_types::Timestamp { seconds: 1000, nanos: 0 }),
                ..Scrub::default()
            }),
            ..Volume::default()
        };
        let text = tables(&[volume], "");
        let of_replicas = ["resyncing", "1 GiB", "in sync", "25.0 %", "2 KiB/s", "7 s", "offline: timeout"];
        let of_scrub = ["running", "5 MiB", "17", " d ago"];
        for expected in of_replicas.into_iter().chain(of_scrub) {
            assert!(text.contains(expected), "{expected} in {text}");
        }
    }
}
