# Required. The Ashlar image (see ops/container), such as registry.example/ashlar:0.6.0.
image: ''
# Names of image pull Secrets in the release's namespace.
imagePullSecrets: []

# Storage nodes. They run only if `devices` or `nodeDevices` is set; otherwise the plugin uses an external cluster.
storage:
  # Paths of the block devices on every storage node, such as [/dev/nvme1n1]. Those that appear blank are formatted.
  devices: []
  # Replaces `devices` on the named nodes, such as { node-1: [/dev/disk/by-id/nvme-EXAMPLE] }. If `devices` is empty,
  # every storage node must be named, with [] if it has no devices.
  nodeDevices: {}
  # Labels of the storage nodes. Taints are ignored. One label must have the prefix node-restriction.kubernetes.io/,
  # which a kubelet cannot set, because a storage node gets the master keys and an administrator's credential.
  nodeSelector: { node-restriction.kubernetes.io/ashlar-storage: 'true' }
  # Project for the volumes of claims, to which the plugin's credentials are limited. It is created if necessary.
  # With an external cluster, the credentials determine the project.
  project: kubernetes
  # Subnet for NVMe/TCP, replication and the API, such as 192.0.2.0/24. Each storage node uses its first address in it,
  # which all plugin pods must be able to reach. By default, a node uses its primary address.
  network: ''
  # Subnet that replication and Raft use while the first network fails, such as that of the primary addresses.
  fallbackNetwork: ''
  # Where nodes look for each other after all of their addresses have changed, such as [storage.example:4421]. Without
  # `network`, the default is the chart's headless Service.
  seeds: []
  # Make `kubectl drain` wait while stopping the node would cost a volume or the quorum.
  drainGuard: true
  # Always log an overwrite even if a device reports power-fail atomic 4 KiB writes.
  nonAtomicWrites: false
  # Number of data cores. They are not pinned to CPUs.
  cores: 2
  # Fixed number of threads that run the cores, at most `cores`. With 0, the number follows the load.
  threads: 0
  # Directory on each node for its metadata and control plane state. Do not change it after the installation.
  stateDirectory: /var/lib/ashlar
  # Secret that holds the master keys of encrypted volumes under the key `keyring`. It need not exist, and the chart
  # never creates it.
  keyringSecret: ashlar-keyring
  # Annotations of the service account, such as the role for backups in S3: { eks.amazonaws.com/role-arn: ARN }.
  serviceAccountAnnotations: {}
  # Additional options for ashlard, such as [--accept-missing-devices].
  extraArgs: []
  # Resources for ashlard. The CPU request defaults to `cores`. Do not set a CPU limit: a throttled data core disconnects
  # its hosts. A memory limit must leave 1 GiB for each backup target, because exceeding it kills the whole container.
  resources: { requests: { memory: 512Mi } }

# Kubernetes CSI sidecar images, pinned by digest. The digests were cross-checked against several public lists; verify
# them against the registry with `docker buildx imagetools inspect IMAGE:TAG`.
sidecars:
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0@sha256:a4b0b1a37605b7b04a293e136edf7006ec1786a8eb3f4e5a945f81d667dcc371
  attacher: registry.k8s.io/sig-storage/csi-attacher:v4.13.0@sha256:d1a26170efed45491074ca4545c81844eee2b9043fb885ac01fb4aed6f8b72d2
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.2.1@sha256:ea1d25e23479000c7e8eeb92d827df66258df4e482ca054c5e7ce3fc0f5c41a5
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0@sha256:42af0929bcd60a43499825c078a60ff0534e08af8fbeb283aa391be40feb9f3e
  healthMonitor: registry.k8s.io/sig-storage/csi-external-health-monitor-controller:v0.18.0@sha256:430c1f2267152ce6e4547ebbad225a2b399d03e5894f2f39ba233a38e4750a47
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.18.0@sha256:b7fefd08651f00ac4df1a196ed4c621c2451fbb899297fe9fad9e36c667af0c0
  livenessProbe: registry.k8s.io/sig-storage/livenessprobe:v2.19.0@sha256:06da0d5b8908072f2e4522692aee8dc119fba7247a9658497e1153992cd777e9
  # Not pinned: add the digest when you enable `snapshotMetadata`.
  snapshotMetadata: registry.k8s.io/sig-storage/csi-snapshot-metadata:v1.1.0

# The controller plugin provisions and attaches volumes. Its sidecars use leader election.
controller:
  replicas: 2
  # Secret that holds a csi-controller credential under the key csi.json. The storage pods create it, if any run.
  secret: ashlar-csi-controller
  # Report degraded volumes as events on their claims. This alpha sidecar watches all pods.
  healthMonitor: false
  # User and group ID of all containers. Set it to null where the platform assigns one, as OpenShift does.
  user: 65532
  # Resources for each container.
  resources: { requests: { cpu: 10m, memory: 32Mi } }
  # A node that runs a controller pod can reach the volumes of all claims, so select trusted nodes by a label with the
  # prefix node-restriction.kubernetes.io/. The default is the chart's storage nodes, or any node if there are none.
  nodeSelector: {}
  tolerations: []

# The node plugin mounts volumes. It must run on every node that uses them.
node:
  # Secret that holds a csi-node credential under the key csi.json. The storage pods create it, if any run.
  secret: ashlar-csi-node
  # The kubelet's --root-dir.
  kubeletDirectory: /var/lib/kubelet
  # Port for health probes. Must be free on 127.0.0.1 on every node.
  healthPort: 9822
  # Allow replicated volumes on nodes without native NVMe multipath. Such nodes cannot fail over.
  allowSinglePath: false
  # The measures that keep pods from using the volumes of their neighbors. See docs/how-to/kubernetes-operations.md.
  isolation:
    # Admit an attachment only from its node's addresses.
    addresses: true
    # Use DH-HMAC-CHAP on nodes whose kernel supports it.
    authentication: true
    # Reject traffic that a node forwards to port 4420, or to another port of a portal.
    firewall: true
    # Let only root read the attributes of NVMe-oF controllers.
    sysfs: true
  resources: { requests: { cpu: 10m, memory: 32Mi } }
  nodeSelector: {}
  # Never evict the plugin, because it must unmount the volumes of evicted pods. It does not start on nodes with a
  # NoSchedule taint, such as control plane nodes; add a toleration if pods on such nodes use volumes.
  tolerations: [{ operator: Exists, effect: NoExecute }]

# Let the pods of a dead node restart elsewhere: revoke its access to its volumes, then mark it out of service. See
# docs/how-to/kubernetes-operations.md. The pods that do this follow the `controller` values.
fencing:
  enabled: false
  # How long Kubernetes must have reported the node as unreachable.
  after: 1m

# The web console. Users log in with `ashlar console login URL` and their own credentials. Its pod follows the
# `controller` values. Enabling or disabling it restarts the storage pods, one at a time.
console:
  enabled: false
  # The URLs that users open, such as that of your Ingress, which must connect to the Service with HTTPS. The default is
  # for `kubectl port-forward service/ashlar-console 4480:443`.
  urls: ['https://localhost:4480']
  # TLS Secret with a certificate for those URLs. By default, the pod logs the fingerprint of a self-signed one.
  tlsSecret: ''
  # Secret that holds a console credential under the key console.json. The storage pods create it, if any run.
  secret: ashlar-console
  serviceType: ClusterIP
  # Use '[::]' if pods have IPv6 addresses.
  listenAddress: 0.0.0.0
  resources: { requests: { cpu: 10m, memory: 64Mi } }

# Topology keys for placing a volume near its first pod: any of region, zone and node. The first two require
# Kubernetes 1.35 or newer, the topology.kubernetes.io/* labels on every Kubernetes node, and matching labels on external
# storage nodes. Classes with `locality: strict` need node, which requires node names of at most 63 characters.
# Also enables storage capacity tracking.
topology: []

# StorageClasses to create. See docs/reference/csi.md for `parameters`. Optional keys and their defaults:
#   default: false (true makes this the cluster's default class)
#   reclaimPolicy: Delete
#   volumeBindingMode: WaitForFirstConsumer
#   mountOptions: []
# The parameters of an existing StorageClass are immutable; add a new class instead.
storageClasses:
  - name: ashlar
    parameters: { replicas: 2, csi.storage.k8s.io/fstype: ext4 }

# Each entry becomes a VolumeSnapshotClass and a VolumeGroupSnapshotClass, if the cluster has the CRD for that kind.
# Optional keys and their defaults:
#   default: false (true makes this the default class for Ashlar volumes)
#   deletionPolicy: Delete
#   labels: {} (some backup applications select a class by label)
snapshotClasses:
  - name: ashlar
    default: true

# Changed block tracking for backup applications. Requires the snapshot CRDs and the SnapshotMetadataService CRD.
snapshotMetadata:
  enabled: false
  # TLS Secret with a certificate for ashlar-snapshot-metadata.NAMESPACE.svc.
  secret: ashlar-snapshot-metadata
  # The PEM certificate of the CA that issued it.
  caCertificate: ''

# Prometheus Operator and Grafana integration. See docs/how-to/monitoring.md.
monitoring:
  # Labels that your Prometheus selects resources by, such as { release: kube-prometheus-stack }.
  labels: {}
  # Install the alerts, and the recording rules that alerts and dashboards need.
  rules: false
  # Base URL of a copy of docs/runbooks for links in alerts, such as https://wiki.example/ashlar/.
  runbooks: ''
  # Install one ConfigMap per dashboard, labeled for Grafana's sidecar.
  dashboards: false
  dashboardLabels: { grafana_dashboard: '1' }
  # Discover and scrape the chart's storage pods.
  storagePods: false
  # Addresses of external storage nodes to scrape (`[metrics] listen`), such as [192.0.2.1:9420].
  storageNodes: []
  # The `cluster` label of both.
  cluster: main
  # Scrape the controller's sidecars for the latency and errors of CSI operations.
  sidecars: false
