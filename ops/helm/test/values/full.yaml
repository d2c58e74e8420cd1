# Enables the optional resources and overrides most defaults.
image: registry.example/ashlar:0.6.0@sha256:0000000000000000000000000000000000000000000000000000000000000000
imagePullSecrets: [registry]
storage:
  devices: [/dev/nvme1n1, /dev/nvme2n1]
  nodeDevices: { node-1.example: ['/dev/disk/by-path/pci-0000:01:00.0-nvme-1'], witness: [] }
  nodeSelector: { disks: nvme }
  network: 2001:db8::/64
  seeds: ['storage.example:4421', '[2001:db8::1]:4421']
  nonAtomicWrites: true
  cores: 4
  threads: 2
  stateDirectory: /srv/ashlar
  keyringSecret: master-keys
  serviceAccountAnnotations: { eks.amazonaws.com/role-arn: 'arn:aws:iam::1:role/backup' }
  extraArgs: [--accept-missing-devices]
  resources: { limits: { memory: 4Gi } }
controller:
  replicas: 3
  secret: controller-credential
  healthMonitor: true
  resources: { limits: { memory: 128Mi } }
  nodeSelector: { node-role.kubernetes.io/control-plane: '' }
  tolerations: [{ key: node-role.kubernetes.io/control-plane, effect: NoSchedule }]
node:
  secret: node-credential
  kubeletDirectory: /var/snap/kubelet
  healthPort: 19822
  resources: {}
  nodeSelector: { storage: 'true' }
  tolerations: []
fencing: { enabled: true, after: 5m }
console: { enabled: true, urls: ['https://ashlar.example'], tlsSecret: console-certificate, listenAddress: '[::]' }
topology: [region, zone]
storageClasses:
  - name: scratch
    default: true
    volumeBindingMode: Immediate
    mountOptions: [noatime, discard]
    parameters: { replicas: 1, blockSize: 512, nr-io-queues: 8, read_ahead_kb: 1048576, csi.storage.k8s.io/fstype: xfs }
  - name: precious
    reclaimPolicy: Retain
    parameters: { replicas: 3, failureDomain: zone }
  - name: '1'
snapshotClasses:
  - { name: hourly, default: true }
  - { name: backup, deletionPolicy: Retain, labels: { velero.io/csi-volumesnapshot-class: 'true' } }
snapshotMetadata: { enabled: true, secret: metadata-certificate, caCertificate: PEM }
monitoring:
  labels: { release: kube-prometheus-stack }
  rules: true
  runbooks: https://wiki.example/ashlar/
  dashboards: true
  dashboardLabels: { grafana_dashboard: 'yes' }
  storagePods: true
  storageNodes: ['192.0.2.1:9420', '[2001:db8::1]:9420']
  cluster: '1'
  sidecars: true
