//! `ashlar volume list`: one row per volume.

use ashlar_client::describe::volume::{activity, claim, hosts, replica_counts};
use ashlar_client::display::health_name;
use ashlar_client::exit::Outcome;
use ashlar_client::naming::Naming;
use ashlar_client::output::{Column, Format, NONE, render_table, table, yes_or_no};
use ashlar_client::requests::all_volumes_with_usage;
use ashlar_client::units::format_bytes;
use ashlar_proto::v1::{ListVolumesResponse, Volume};

use crate::this_host;
use crate::watch::ListArgs;

/// Runs `ashlar volume list`.
pub(super) fn run(args: &ListArgs, format: Format) -> Outcome {
    let action = "listing volumes";
    args.watch.show(|| {
        if this_host::is_host(&args.node)? {
            return this_host::list(format);
        }
        let (volumes, naming) = args.node.call(action, async |channel| {
            Ok((all_volumes_with_usage(channel.clone()).await?, Naming::fetch(channel).await))
        })?;
        let response = ListVolumesResponse { volumes, ..Default::default() };
        format.render(&response, |all| render(&all.volumes, &naming))
    })
}

fn render(volumes: &[Volume], naming: &Naming) -> String {
    let has_projects = volumes.iter().any(|volume| !naming.is_implied(&volume.project));
    let has_claims = volumes.iter().any(|volume| claim(volume).is_some());
    let has_encryption = volumes.iter().any(|volume| volume.encrypted);
    let mut columns = vec![
        Column::Text("volume"),
        Column::Number("size"),
        Column::Number("used"),
        Column::Text("health"),
        Column::Number("replicas"),
        Column::Text("primary"),
    ];
    if has_encryption {
        columns.push(Column::Text("encrypted"));
    }
    if has_claims {
        columns.push(Column::Text("claim"));
    }
    columns.push(Column::Text("hosts"));
    if has_projects {
        columns.insert(0, Column::Text("project"));
    }
    let mut rows = table(&columns);
    for volume in volumes {
        let mut cells = vec![
            volume.display_name.clone(),
            format_bytes(volume.size_bytes),
            volume.used_bytes.map_or_else(|| "?".to_owned(), format_bytes),
            match activity(volume) {
                Some(activity) => format!("{} ({activity})", health_name(volume.health())),
                None => health_name(volume.health()).to_owned(),
            },
            replica_counts(volume),
            or_none(volume.primary_node.clone()),
        ];
        if has_encryption {
            cells.push(yes_or_no(volume.encrypted).to_owned());
        }
        if has_claims {
            cells.push(or_none(claim(volume).unwrap_or_default()));
        }
        cells.push(or_none(hosts(volume).join(", ")));
        if has_projects {
            cells.insert(0, volume.project.clone());
        }
        rows.add_row(cells);
    }
    render_table(&rows)
}

fn or_none(cell: String) -> String {
    if cell.is_empty() { NONE.to_owned() } else { cell }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::VolumeHealth;
    use ashlar_proto::v1::VolumeSpec;
    use ashlar_proto::{PVC_NAME_LABEL, PVC_NAMESPACE_LABEL};

    use super::*;
    use crate::width_checks::{assert_fits_with_names, long_name};

    fn render(volumes: &[Volume]) -> String {
        super::render(volumes, &Naming::default())
    }

    #[test]
    fn long_names_fit_a_terminal() {
        let [volume, node] = ["db", "a"].map(long_name);
        let long_volume = Volume {
            display_name: volume.clone(),
            size_bytes: 1 << 30,
            subsystem_nqn: "nqn".to_owned(),
            primary_node: node.clone(),
            ..Volume::default()
        };
        assert_fits_with_names(&render(&[long_volume]), &[&volume, &node, "1 GiB"]);
    }

    #[test]
    fn each_volume_has_a_line() {
        let volume = |name: &str, node: &str| Volume {
            display_name: name.to_owned(),
            size_bytes: 1 << 30,
            health: VolumeHealth::Degraded.into(),
            subsystem_nqn: "nqn".to_owned(),
            primary_node: node.to_owned(),
            spec: Some(VolumeSpec { replica_count: 2, ..VolumeSpec::default() }),
            in_sync_replica_count: 1,
            used_bytes: (name == "db").then_some(12 << 20),
            ..Volume::default()
        };
        let text = render(&[volume("db", "b"), volume("log", "node-c")]);
        assert_eq!(text.lines().count(), 3, "{text}");
        for expected in ["db", "1 GiB", "12 MiB", " ? ", "degraded", " 1/2 ", "node-c"] {
            assert!(text.contains(expected), "{expected} in {text}");
        }
    }

    #[test]
    fn claim_column_appears_only_if_a_volume_has_a_claim() {
        let labels = [(PVC_NAMESPACE_LABEL, "shop"), (PVC_NAME_LABEL, "data")];
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let claimed =
            Volume { spec: Some(VolumeSpec { labels, ..VolumeSpec::default() }), ..Volume::default() };
        assert!(render(&[Volume::default(), claimed]).contains("shop/data"));
        assert!(!render(&[Volume::default()]).to_lowercase().contains("claim"));
    }
}
