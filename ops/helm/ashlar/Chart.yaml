apiVersion: v2
name: ashlar
description: Storage nodes, CSI plugin, StorageClasses, alerts and dashboards for Ashlar block storage
type: application
# Both must match the version in Cargo.toml.
version: 0.6.0
appVersion: 0.6.0
kubeVersion: '>= 1.30.0-0'
