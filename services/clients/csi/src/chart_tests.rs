//! Parses what the Helm chart renders for the values of its schema. `ops/scripts/check-helm` keeps the file current.

use std::collections::HashMap;

use ashlar_csi::v1::volume_capability::MountVolume;
use clap::Parser as _;
use serde_json::Value;

use crate::parameters::VolumeParameters;
use crate::{Arguments, access};

fn rendered(section: &str) -> Value {
    let text = include_str!("../../../../ops/helm/test/golden/plugin.json");
    serde_json::from_str::<Value>(text).expect("parse golden file")[section].take()
}

#[test]
fn storage_class_parameters_of_the_chart_are_accepted() {
    let parameters: HashMap<String, Vec<String>> =
        serde_json::from_value(rendered("parameters")).expect("read parameters");
    for (key, values) in parameters {
        for value in values {
            // The provisioner passes the file system in the volume capability.
            let outcome = if key == "csi.storage.k8s.io/fstype" {
                access::filesystem(&MountVolume { fs_type: value, ..MountVolume::default() }).map(drop)
            } else {
                VolumeParameters::parse(&HashMap::from([(key.clone(), value)])).map(drop)
            };
            assert!(outcome.is_ok(), "{outcome:?}");
        }
    }
}

#[test]
fn command_lines_of_the_chart_are_accepted() {
    let commands: Vec<String> = serde_json::from_value(rendered("commands")).expect("read commands");
    for mut command in commands {
        // In a pod, the controllers get these from the environment.
        if command.contains("--namespace") {
            command += " --kubernetes-host=api --kubernetes-port=443";
        }
        let outcome = Arguments::try_parse_from(command.split(' '));
        assert!(outcome.is_ok(), "{command}: {outcome:?}");
    }
}
