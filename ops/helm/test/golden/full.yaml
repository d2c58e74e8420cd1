---
# Source: ashlar/templates/console.yaml
# Has no permissions: the console does not use the Kubernetes API.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ashlar-console
  namespace: ashlar
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: console
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0

---
# Source: ashlar/templates/fencing.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ashlar-fencing
  namespace: ashlar
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: fencing
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
---
# Source: ashlar/templates/rbac.yaml
# Minimal permissions for the controller's sidecars. The node plugin does not use the Kubernetes API.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ashlar-csi-node
  namespace: ashlar
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
---
# Source: ashlar/templates/rbac.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ashlar-csi-controller
  namespace: ashlar
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: controller
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
---
# Source: ashlar/templates/storage.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ashlar-storage
  namespace: ashlar
  annotations:
    eks.amazonaws.com/role-arn: arn:aws:iam::1:role/backup
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: storage-node
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
---
# Source: ashlar/templates/storageclasses.yaml
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: "scratch"
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: storage
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
  annotations:
    storageclass.kubernetes.io/is-default-class: "true"
provisioner: csi.ashlar.io
allowVolumeExpansion: true
reclaimPolicy: Delete
volumeBindingMode: Immediate
mountOptions:
  - noatime
  - discard
parameters:
  blockSize: "512"
  csi.storage.k8s.io/fstype: xfs
  nr-io-queues: "8"
  read_ahead_kb: "1048576"
  replicas: "1"
---
# Source: ashlar/templates/storageclasses.yaml
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: "precious"
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: storage
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
  annotations:
    storageclass.kubernetes.io/is-default-class: "false"
provisioner: csi.ashlar.io
allowVolumeExpansion: true
reclaimPolicy: Retain
volumeBindingMode: WaitForFirstConsumer
parameters:
  failureDomain: zone
  replicas: "3"
---
# Source: ashlar/templates/storageclasses.yaml
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: "1"
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: storage
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
  annotations:
    storageclass.kubernetes.io/is-default-class: "false"
provisioner: csi.ashlar.io
allowVolumeExpansion: true
reclaimPolicy: Delete
volumeBindingMode: WaitForFirstConsumer

---
# Source: ashlar/templates/fencing.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ashlar-fencing
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: fencing
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
rules:
  - apiGroups: ['']
    resources: [nodes]
    verbs: [list, patch]
  - apiGroups: ['']
    resources: [events]
    verbs: [create]
---
# Source: ashlar/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ashlar-csi-controller
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: controller
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
rules:
  # The provisioner creates and deletes PersistentVolumes; the attacher and resizer patch them.
  - apiGroups: ['']
    resources: [persistentvolumes]
    verbs: [get, list, watch, create, patch, delete]
  # The provisioner updates a claim to trigger rescheduling when capacity is insufficient.
  - apiGroups: ['']
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch, update]
  - apiGroups: ['']
    resources: [persistentvolumeclaims/status]
    verbs: [patch]
  - apiGroups: ['']
    resources: [events]
    verbs: [create, patch]
  - apiGroups: ['']
    resources: [nodes]
    verbs: [get, list, watch]
  - apiGroups: [storage.k8s.io]
    resources: [csinodes, storageclasses, volumeattributesclasses]
    verbs: [get, list, watch]
  - apiGroups: [storage.k8s.io]
    resources: [volumeattachments]
    verbs: [get, list, watch, patch]
  - apiGroups: [storage.k8s.io]
    resources: [volumeattachments/status]
    verbs: [patch]
  # The provisioner sets a finalizer on a snapshot while it restores it.
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots]
    verbs: [get, list, watch, update]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotclasses]
    verbs: [get, list, watch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents]
    verbs: [get, list, watch, update, patch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents/status]
    verbs: [update, patch]
  - apiGroups: [groupsnapshot.storage.k8s.io]
    resources: [volumegroupsnapshotclasses]
    verbs: [get, list, watch]
  - apiGroups: [groupsnapshot.storage.k8s.io]
    resources: [volumegroupsnapshotcontents]
    verbs: [get, list, watch, update, patch]
  - apiGroups: [groupsnapshot.storage.k8s.io]
    resources: [volumegroupsnapshotcontents/status]
    verbs: [update, patch]
  # The metadata sidecar authenticates and authorizes backup applications.
  - apiGroups: [cbt.storage.k8s.io]
    resources: [snapshotmetadataservices]
    verbs: [get]
  - apiGroups: [authentication.k8s.io]
    resources: [tokenreviews]
    verbs: [create]
  - apiGroups: [authorization.k8s.io]
    resources: [subjectaccessreviews]
    verbs: [create]
  - apiGroups: ['']
    resources: [events, pods]
    verbs: [get, list, watch]
---
# Source: ashlar/templates/storage.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ashlar-storage
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: storage-node
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
rules:
  # A cluster is created only after all labeled nodes have reported.
  - apiGroups: ['']
    resources: [nodes]
    verbs: [list]
  # The events of a node say why its drain waits.
  - apiGroups: ['']
    resources: [events]
    verbs: [create]
---
# Source: ashlar/templates/fencing.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ashlar-fencing
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: fencing
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ashlar-fencing }
subjects:
  - { kind: ServiceAccount, name: ashlar-fencing, namespace: ashlar }

---
# Source: ashlar/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ashlar-csi-controller
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: controller
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ashlar-csi-controller }
subjects:
  - { kind: ServiceAccount, name: ashlar-csi-controller, namespace: ashlar }
---
# Source: ashlar/templates/storage.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ashlar-storage
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: storage-node
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ashlar-storage }
subjects:
  - { kind: ServiceAccount, name: ashlar-storage, namespace: ashlar }
---
# Source: ashlar/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: ashlar-csi-controller
  namespace: ashlar
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: controller
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
rules:
  # Leader election.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, create, update]
  # Capacity tracking, including looking up the owner of the capacity objects.
  - apiGroups: [storage.k8s.io]
    resources: [csistoragecapacities]
    verbs: [get, list, watch, create, update, delete]
  - apiGroups: ['']
    resources: [pods]
    verbs: [get]
  - apiGroups: [apps]
    resources: [replicasets]
    verbs: [get]
---
# Source: ashlar/templates/storage.yaml
# The pods create the ConfigMap and the Secrets, so that they outlive the release.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: ashlar-storage
  namespace: ashlar
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: storage-node
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
rules:
  # RBAC cannot restrict `create` by name, so the admission policy of the same name does.
  - apiGroups: ['']
    resources: [configmaps, secrets]
    verbs: [create]
  - apiGroups: ['']
    resources: [configmaps]
    resourceNames: [ashlar-cluster]
    verbs: [get, update]
  - apiGroups: ['']
    resources: [secrets]
    resourceNames: ["ashlar-admin","controller-credential","node-credential","ashlar-metrics","ashlar-console"]
    verbs: [get, update]
  # The drain guards. The admission policy allows no other pods.
  - apiGroups: ['']
    resources: [podtemplates]
    resourceNames: [ashlar-drain-guard]
    verbs: [get]
  - apiGroups: ['']
    resources: [pods]
    verbs: [list, create, delete]
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [list, create, delete]
---
# Source: ashlar/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: ashlar-csi-controller
  namespace: ashlar
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: controller
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: ashlar-csi-controller }
subjects:
  - { kind: ServiceAccount, name: ashlar-csi-controller, namespace: ashlar }

---
# Source: ashlar/templates/storage.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: ashlar-storage
  namespace: ashlar
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: storage-node
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: ashlar-storage }
subjects:
  - { kind: ServiceAccount, name: ashlar-storage, namespace: ashlar }

---
# Source: ashlar/templates/console.yaml
apiVersion: v1
kind: Service
metadata:
  name: ashlar-console
  namespace: ashlar
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: console
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: console
  ports: [{ name: https, port: 443, targetPort: https, appProtocol: https }]
---
# Source: ashlar/templates/snapshotmetadata.yaml
apiVersion: v1
kind: Service
metadata:
  name: ashlar-snapshot-metadata
  namespace: ashlar
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: controller
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
spec:
  selector:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: controller
  ports: [{ name: metadata, port: 443, targetPort: metadata }]
---
# Source: ashlar/templates/storage.yaml
# Lets the nodes find each other after all of their addresses have changed.
apiVersion: v1
kind: Service
metadata:
  name: ashlar-storage
  namespace: ashlar
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: storage-node
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: storage-node
  ports: [{ name: cluster, port: 4421 }]
---
# Source: ashlar/templates/node.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ashlar-csi-node
  namespace: ashlar
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: ashlar
      app.kubernetes.io/component: node
  updateStrategy:
    # A restart delays mounts and unmounts but does not affect running pods.
    rollingUpdate: { maxUnavailable: 10% }
  template:
    metadata:
      labels:
        app.kubernetes.io/name: ashlar
        app.kubernetes.io/component: node
    spec:
      serviceAccountName: ashlar-csi-node
      # The node plugin does not use the Kubernetes API.
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      # The kernel's NVMe/TCP connections use the host network.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # The plugin runs as root and owns the CSI socket, so the sidecars must run as root too.
      securityContext:
        runAsUser: 0
        seccompProfile: { type: RuntimeDefault }
      imagePullSecrets:
        - name: registry
      nodeSelector:
        storage: "true"
      initContainers:
        - name: load-nvme-tcp
          image: registry.example/ashlar:0.6.0@sha256:0000000000000000000000000000000000000000000000000000000000000000
          # Only some read-only mounts need the first two.
          command: [sh, -c, 'modprobe -qa loop dm-snapshot; test -d /sys/module/nvme_tcp || modprobe nvme-tcp']
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext: { privileged: true }
          resources:
            requests:
              cpu: 10m
              memory: 32Mi
          volumeMounts: [{ name: modules, mountPath: /lib/modules, readOnly: true }]
      containers:
        - name: ashlar-csi
          image: registry.example/ashlar:0.6.0@sha256:0000000000000000000000000000000000000000000000000000000000000000
          command: [ashlar-csi]
          args: ['--endpoint=unix:///csi/csi.sock', --api=/etc/ashlar/csi.json, --node=$(NODE_NAME), '--topology=topology.kubernetes.io/region=$(REGION)', '--topology=topology.kubernetes.io/zone=$(ZONE)']
          env:
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - name: REGION
              valueFrom: { fieldRef: { fieldPath: 'metadata.labels[''topology.kubernetes.io/region'']' } }
            - name: ZONE
              valueFrom: { fieldRef: { fieldPath: 'metadata.labels[''topology.kubernetes.io/zone'']' } }
          readinessProbe:
            httpGet: { path: /healthz, port: 19822, host: 127.0.0.1 }
            # Give the plugin time to create its socket.
            initialDelaySeconds: 5
            periodSeconds: 30
            timeoutSeconds: 10
          livenessProbe:
            exec:
              command:
                - bash
                - -c
                - |
                  exec 3<> /dev/tcp/127.0.0.1/19822
                  printf 'GET /healthz HTTP/1.0\r\n\r\n' >&3
                  grep -E '^ok|responded but is not ready' <&3
            periodSeconds: 60
            timeoutSeconds: 40
          # Required to connect, format and mount volumes.
          securityContext: { privileged: true }
          resources:
            requests:
              cpu: 10m
              memory: 32Mi
          volumeMounts:
            - { name: socket, mountPath: /csi }
            - { name: credential, mountPath: /etc/ashlar, readOnly: true }
            # Propagate mounts to the kubelet and to pods.
            - { name: kubelet, mountPath: /var/snap/kubelet, mountPropagation: Bidirectional }
            - { name: dev, mountPath: /dev }
            - { name: sys, mountPath: /sys }
        - name: csi-node-driver-registrar
          image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.18.0@sha256:b7fefd08651f00ac4df1a196ed4c621c2451fbb899297fe9fad9e36c667af0c0
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path=/var/snap/kubelet/plugins/csi.ashlar.io/csi.sock
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            requests:
              cpu: 10m
              memory: 32Mi
          volumeMounts:
            - { name: socket, mountPath: /csi }
            - { name: registration, mountPath: /registration }
        - name: livenessprobe
          image: registry.k8s.io/sig-storage/livenessprobe:v2.19.0@sha256:06da0d5b8908072f2e4522692aee8dc119fba7247a9658497e1153992cd777e9
          args: [--csi-address=/csi/csi.sock, '--http-endpoint=127.0.0.1:19822', --probe-timeout=30s]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            requests:
              cpu: 10m
              memory: 32Mi
          volumeMounts: [{ name: socket, mountPath: /csi }]
      volumes:
        - name: socket
          hostPath: { path: /var/snap/kubelet/plugins/csi.ashlar.io, type: DirectoryOrCreate }
        - name: registration
          hostPath: { path: /var/snap/kubelet/plugins_registry, type: Directory }
        - name: kubelet
          hostPath: { path: /var/snap/kubelet, type: Directory }
        - name: dev
          hostPath: { path: /dev }
        - name: sys
          hostPath: { path: /sys }
        - name: modules
          hostPath: { path: /lib/modules }
        - name: credential
          secret: { secretName: node-credential }

---
# Source: ashlar/templates/storage.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ashlar-storage
  namespace: ashlar
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: storage-node
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: ashlar
      app.kubernetes.io/component: storage-node
  updateStrategy:
    # A new pod becomes ready once all replicas are in sync.
    rollingUpdate: { maxUnavailable: 1 }
  # Give hosts time to reconnect to a restarted node before the next one stops.
  minReadySeconds: 10
  template:
    metadata:
      labels:
        app.kubernetes.io/name: ashlar
        app.kubernetes.io/component: storage-node
      annotations: { kubectl.kubernetes.io/default-container: ashlard }
    spec:
      serviceAccountName: ashlar-storage
      priorityClassName: system-node-critical
      # Hosts and other storage nodes need an address that outlives the pod.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # Covers the switchover of all volumes and the draining of I/O.
      terminationGracePeriodSeconds: 60
      securityContext: { runAsUser: 0, runAsGroup: 0 }
      imagePullSecrets:
        - name: registry
      nodeSelector:
        disks: nvme
        node-restriction.kubernetes.io/ashlar-storage: "true"
      # The labels alone select the nodes: the bootstrap waits for every labeled node, and eviction would lose replicas.
      tolerations: [{ operator: Exists }]
      containers:
        - name: ashlard
          image: registry.example/ashlar:0.6.0@sha256:0000000000000000000000000000000000000000000000000000000000000000
          command:
            - bash
            - -euc
            - |
              case $NODE_NAME in
                'node-1.example') devices=(/dev/disk/by-path/pci-0000:01:00.0-nvme-1) ;;
                'witness') devices=() ;;
                *) devices=(/dev/nvme1n1 /dev/nvme2n1) ;;
              esac
              IFS=' /' read -r _ _ _ address _ <<< "$(ip -oneline address show up to 2001:db8::/64)"
              [ "$address" ] || { echo "node $NODE_NAME has no address in storage.network, 2001:db8::/64" >&2; exit 1; }
              [[ $address != *:* ]] || address="[$address]"
              [[ $NODE_IP != *:* ]] || NODE_IP="[$NODE_IP]"
              # Ashlar's node names are limited to 63 characters.
              [ ${#NODE_NAME} -le 63 ] || NODE_NAME=${NODE_NAME::54}-$(sha256sum <<< "$NODE_NAME" | head -c 8)
              mkdir -p /etc/ashlar
              cat > /etc/ashlar/ashlard.toml << END
              cores = { count = 4, pin = false, threads = 2 }
              metrics = { listen = "$NODE_IP:9420", token_file = "/run/metrics/token" }
              portal = [{ listen = "$address:4420" }]
              encryption = { keyring = "/run/keyring/keyring" }
              [cluster]
              name = "$NODE_NAME"
              listen = "$address:4421"
              seeds = ["storage.example:4421","[2001:db8::1]:4421"]
              topology.region = "$REGION"
              topology.zone = "$ZONE"
              END
              # ashlard restores a lost state directory from the configured devices. It never formats them.
              if [ ${#devices[@]} != 0 ]; then
                echo '[[pool]]'
                echo 'name = "default"'
                printf '[[device]]\npath = "%s"\npool = "default"\n' "${devices[@]}"
              fi >> /etc/ashlar/ashlard.toml
              rm -f /run/ashlar/status
              # This file keeps ashlard stopped, for `ashlard control recover`.
              trap exit TERM
              while [ -e /run/ashlar/pause ]; do sleep 1; done
              # The bootstrap does not consider a node blank if ashlard could not examine all of its devices.
              for device in "${devices[@]}"; do
                if timeout 10 head -c 4096 "$device" > /dev/null; then echo "$device"; fi
              done > /run/ashlar/readable-devices
              exec ashlard "$@"
            - ashlard
          args: ["--accept-missing-devices"]
          env:
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - name: NODE_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            - name: REGION
              valueFrom: { fieldRef: { fieldPath: 'metadata.labels[''topology.kubernetes.io/region'']' } }
            - name: ZONE
              valueFrom: { fieldRef: { fieldPath: 'metadata.labels[''topology.kubernetes.io/zone'']' } }
          ports: [{ name: metrics, containerPort: 9420 }]
          # Recovery after a power failure can take seconds per TiB in use.
          startupProbe:
            httpGet: { path: /healthz, port: 9420 }
            periodSeconds: 2
            failureThreshold: 1800
          # Restart if a data core or a thread that failover depends on is unresponsive for a minute.
          livenessProbe:
            httpGet: { path: /healthz, port: 9420 }
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          # Required to open block devices, use io_uring and lock memory.
          securityContext: { privileged: true }
          resources:
            limits:
              memory: 4Gi
            requests:
              cpu: "4"
              memory: 512Mi
          volumeMounts:
            - { name: state, mountPath: /var/lib/ashlar }
            - { name: status, mountPath: /run/ashlar }
            - { name: dev, mountPath: /dev }
            - { name: keyring, mountPath: /run/keyring, readOnly: true }
            - { name: metrics, mountPath: /run/metrics, readOnly: true }
        - name: bootstrap
          image: registry.example/ashlar:0.6.0@sha256:0000000000000000000000000000000000000000000000000000000000000000
          command:
            - bash
            - -euc
            - |
              case $NODE_NAME in
                'node-1.example') devices=(/dev/disk/by-path/pci-0000:01:00.0-nvme-1) ;;
                'witness') devices=() ;;
                *) devices=(/dev/nvme1n1 /dev/nvme2n1) ;;
              esac
              exec ashlar-csi bootstrap "$@" "${devices[@]}"
            - bootstrap
          args:
            - --node=$(NODE_NAME)
            - --label=disks=nvme
            - --label=node-restriction.kubernetes.io/ashlar-storage=true
            - --pool=default
            - --non-atomic-writes
            - --namespace=ashlar
            - --admin-secret=ashlar-admin
            - --controller-secret=controller-credential
            - --node-secret=node-credential
            - --metrics-secret=ashlar-metrics
            - --console-secret=ashlar-console
            - --project=kubernetes
            - --status-file=/run/ashlar/status
            - --timeout=30s
          env:
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
          # The output becomes the message of the pod's event.
          readinessProbe:
            exec: { command: [sh, -c, 'cat /run/ashlar/status && grep -qx ready /run/ashlar/status'] }
            periodSeconds: 5
            timeoutSeconds: 10
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          resources: { requests: { cpu: 10m, memory: 32Mi } }
          volumeMounts:
            - { name: state, mountPath: /var/lib/ashlar, readOnly: true }
            - { name: status, mountPath: /run/ashlar }
      volumes:
        - name: state
          hostPath: { path: /srv/ashlar, type: DirectoryOrCreate }
        - name: status
          emptyDir: { medium: Memory }
        - name: dev
          hostPath: { path: /dev }
        - name: keyring
          secret: { secretName: master-keys, optional: true, defaultMode: 256 }
        # The leader's pod creates it. Until then, the nodes refuse every scrape.
        - name: metrics
          secret: { secretName: ashlar-metrics, optional: true, defaultMode: 256 }
---
# Source: ashlar/templates/console.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ashlar-console
  namespace: ashlar
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: console
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
spec:
  # A logout that waits for a quorum is in the memory of one pod.
  replicas: 1
  strategy: { type: Recreate }
  selector:
    matchLabels:
      app.kubernetes.io/name: ashlar
      app.kubernetes.io/component: console
  template:
    metadata:
      labels:
        app.kubernetes.io/name: ashlar
        app.kubernetes.io/component: console
    spec:
      serviceAccountName: ashlar-console
      automountServiceAccountToken: false
      priorityClassName: system-cluster-critical
      imagePullSecrets:
        - name: registry
      # All containers run as the same user, because only its owner can use the CSI socket.
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      nodeSelector:
        node-role.kubernetes.io/control-plane: ""
      tolerations:
        - effect: NoSchedule
          key: node-role.kubernetes.io/control-plane
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: ashlar
              app.kubernetes.io/component: console
      containers:
        - name: console
          image: registry.example/ashlar:0.6.0@sha256:0000000000000000000000000000000000000000000000000000000000000000
          command: [ashlar, console]
          args:
            - --api=/etc/ashlar/console.json
            - "--listen=[::]:4480"
            - "--url=https://ashlar.example"
            - --tls-certificate=/run/tls/tls.crt
            - --tls-key=/run/tls/tls.key
          ports: [{ name: https, containerPort: 4480 }]
          # The probe does not depend on the Ashlar cluster, because the console is needed most during an outage.
          readinessProbe:
            httpGet: { path: /healthz, port: https, scheme: HTTPS }
            timeoutSeconds: 10
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            requests:
              cpu: 10m
              memory: 64Mi
          volumeMounts:
            - { name: credential, mountPath: /etc/ashlar, readOnly: true }
            - { name: tls, mountPath: /run/tls, readOnly: true }
      volumes:
        - name: credential
          secret: { secretName: ashlar-console }
        - name: tls
          secret: { secretName: console-certificate }
---
# Source: ashlar/templates/controller.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ashlar-csi-controller
  namespace: ashlar
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: controller
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
spec:
  replicas: 3
  selector:
    matchLabels:
      app.kubernetes.io/name: ashlar
      app.kubernetes.io/component: controller
  template:
    metadata:
      labels:
        app.kubernetes.io/name: ashlar
        app.kubernetes.io/component: controller
    spec:
      serviceAccountName: ashlar-csi-controller
      priorityClassName: system-cluster-critical
      imagePullSecrets:
        - name: registry
      # All containers run as the same user, because only its owner can use the CSI socket.
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      nodeSelector:
        node-role.kubernetes.io/control-plane: ""
      tolerations:
        - effect: NoSchedule
          key: node-role.kubernetes.io/control-plane
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: ashlar
              app.kubernetes.io/component: controller
      containers:
        - name: ashlar-csi
          image: registry.example/ashlar:0.6.0@sha256:0000000000000000000000000000000000000000000000000000000000000000
          command: [ashlar-csi]
          args: ['--endpoint=unix:///csi/csi.sock', --api=/etc/ashlar/csi.json, --preferred-topology]
          readinessProbe:
            httpGet: { path: /healthz, port: 9808 }
            # Give the plugin time to create its socket.
            initialDelaySeconds: 5
            periodSeconds: 30
            timeoutSeconds: 10
          livenessProbe:
            exec:
              command:
                - bash
                - -c
                - |
                  exec 3<> /dev/tcp/127.0.0.1/9808
                  printf 'GET /healthz HTTP/1.0\r\n\r\n' >&3
                  grep -E '^ok|responded but is not ready' <&3
            periodSeconds: 60
            timeoutSeconds: 40
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            limits:
              memory: 128Mi
            requests:
              cpu: 10m
              memory: 32Mi
          volumeMounts:
            - { name: socket, mountPath: /csi }
            - { name: credential, mountPath: /etc/ashlar, readOnly: true }
        - name: csi-provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0@sha256:a4b0b1a37605b7b04a293e136edf7006ec1786a8eb3f4e5a945f81d667dcc371
          args:
            - --csi-address=/csi/csi.sock
            - --http-endpoint=:8080
            - --leader-election
            - --timeout=60s
            # Cap the backoff so that provisioning resumes soon after an outage.
            - --retry-interval-max=30s
            - --default-fstype=ext4
            # Pass the claim's name and namespace, which become volume labels.
            - --extra-create-metadata
            - --feature-gates=VolumeAttributesClass=true
            - --enable-capacity
            # Make this Deployment the owner of the CSIStorageCapacity objects.
            - --capacity-ownerref-level=2
            # With immediate binding there is no pod yet, so pass no topology preference.
            - --immediate-topology=false
          env:
            - name: NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
          ports: [{ name: provisioner, containerPort: 8080 }]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            limits:
              memory: 128Mi
            requests:
              cpu: 10m
              memory: 32Mi
          volumeMounts: [{ name: socket, mountPath: /csi }]
        - name: csi-attacher
          image: registry.k8s.io/sig-storage/csi-attacher:v4.13.0@sha256:d1a26170efed45491074ca4545c81844eee2b9043fb885ac01fb4aed6f8b72d2
          args:
            - --csi-address=/csi/csi.sock
            - --http-endpoint=:8081
            - --leader-election
            - --timeout=60s
            - --retry-interval-max=30s
          ports: [{ name: attacher, containerPort: 8081 }]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            limits:
              memory: 128Mi
            requests:
              cpu: 10m
              memory: 32Mi
          volumeMounts: [{ name: socket, mountPath: /csi }]
        - name: csi-resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v2.2.1@sha256:ea1d25e23479000c7e8eeb92d827df66258df4e482ca054c5e7ce3fc0f5c41a5
          args:
            - --csi-address=/csi/csi.sock
            - --http-endpoint=:8082
            - --leader-election
            - --timeout=60s
            - --retry-interval-max=30s
            # Expansion is online, so the resizer does not need to watch pods.
            - --handle-volume-inuse-error=false
            - --feature-gates=VolumeAttributesClass=true
          ports: [{ name: resizer, containerPort: 8082 }]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            limits:
              memory: 128Mi
            requests:
              cpu: 10m
              memory: 32Mi
          volumeMounts: [{ name: socket, mountPath: /csi }]
        - name: csi-snapshotter
          image: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0@sha256:42af0929bcd60a43499825c078a60ff0534e08af8fbeb283aa391be40feb9f3e
          args:
            - --csi-address=/csi/csi.sock
            - --http-endpoint=:8083
            - --leader-election
            - --timeout=60s
            - --retry-interval-max=30s
            # If this is enabled without its CRDs, the sidecar takes no snapshots at all.
            - --feature-gates=CSIVolumeGroupSnapshot=true
          ports: [{ name: snapshotter, containerPort: 8083 }]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            limits:
              memory: 128Mi
            requests:
              cpu: 10m
              memory: 32Mi
          volumeMounts: [{ name: socket, mountPath: /csi }]
        - name: csi-snapshot-metadata
          image: registry.k8s.io/sig-storage/csi-snapshot-metadata:v1.1.0
          args:
            - --csi-address=/csi/csi.sock
            - --http-endpoint=:8084
            - --port=50051
            - --tls-cert=/etc/tls/tls.crt
            - --tls-key=/etc/tls/tls.key
          ports: [{ name: metadata, containerPort: 50051 }]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            limits:
              memory: 128Mi
            requests:
              cpu: 10m
              memory: 32Mi
          volumeMounts:
            - { name: socket, mountPath: /csi }
            - { name: metadata-tls, mountPath: /etc/tls, readOnly: true }
        - name: csi-health-monitor
          image: registry.k8s.io/sig-storage/csi-external-health-monitor-controller:v0.18.0@sha256:430c1f2267152ce6e4547ebbad225a2b399d03e5894f2f39ba233a38e4750a47
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=60s]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            limits:
              memory: 128Mi
            requests:
              cpu: 10m
              memory: 32Mi
          volumeMounts: [{ name: socket, mountPath: /csi }]
        - name: livenessprobe
          image: registry.k8s.io/sig-storage/livenessprobe:v2.19.0@sha256:06da0d5b8908072f2e4522692aee8dc119fba7247a9658497e1153992cd777e9
          args: [--csi-address=/csi/csi.sock, '--http-endpoint=:9808', --probe-timeout=30s]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            limits:
              memory: 128Mi
            requests:
              cpu: 10m
              memory: 32Mi
          volumeMounts: [{ name: socket, mountPath: /csi }]
      volumes:
        - name: socket
          emptyDir: {}
        - name: credential
          secret: { secretName: controller-credential }
        - name: metadata-tls
          secret: { secretName: metadata-certificate }

---
# Source: ashlar/templates/fencing.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ashlar-fencing
  namespace: ashlar
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: fencing
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
spec:
  # One may be on the node that fails.
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: ashlar
      app.kubernetes.io/component: fencing
  template:
    metadata:
      labels:
        app.kubernetes.io/name: ashlar
        app.kubernetes.io/component: fencing
    spec:
      serviceAccountName: ashlar-fencing
      priorityClassName: system-cluster-critical
      imagePullSecrets:
        - name: registry
      # All containers run as the same user, because only its owner can use the CSI socket.
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      nodeSelector:
        node-role.kubernetes.io/control-plane: ""
      tolerations:
        - effect: NoSchedule
          key: node-role.kubernetes.io/control-plane
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: ashlar
              app.kubernetes.io/component: fencing
      containers:
        - name: fencing
          image: registry.example/ashlar:0.6.0@sha256:0000000000000000000000000000000000000000000000000000000000000000
          command: [ashlar-csi, fencing]
          args:
            - --after=5m
            - --namespace=ashlar
            - --api=/etc/ashlar/csi.json
            - --timeout=30s
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            limits:
              memory: 128Mi
            requests:
              cpu: 10m
              memory: 32Mi
          volumeMounts: [{ name: credential, mountPath: /etc/ashlar, readOnly: true }]
      volumes:
        - name: credential
          secret: { secretName: controller-credential }
---
# Source: ashlar/templates/csidriver.yaml
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.ashlar.io
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: driver
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
spec:
  # Attaching grants a node access to the volume; detaching fences the node.
  attachRequired: true
  podInfoOnMount: false
  fsGroupPolicy: File
  # Each volume is a file system of its own, so a mount option can label it, instead of a walk over all of its files.
  seLinuxMount: true
  # Without topology keys, the provisioner deletes its own CSIStorageCapacity objects, which delays scheduling.
  storageCapacity: true
  volumeLifecycleModes: [Persistent]

---
# Source: ashlar/templates/monitoring.yaml
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: ashlar-storage
  namespace: ashlar
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: monitoring
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
    release: kube-prometheus-stack
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: ashlar
      app.kubernetes.io/component: storage-node
  podMetricsEndpoints:
    - port: metrics
      authorization:
        credentials: { name: ashlar-metrics, key: token }
      relabelings:
        - { action: replace, targetLabel: job, replacement: ashlar }
        - { action: replace, targetLabel: cluster, replacement: "1" }
        # A node keeps its series when its pod is replaced.
        - { action: labeldrop, regex: pod }
---
# Source: ashlar/templates/monitoring.yaml
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: ashlar-csi-controller
  namespace: ashlar
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: monitoring
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
    release: kube-prometheus-stack
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: ashlar
      app.kubernetes.io/component: controller
  podMetricsEndpoints:
    - port: provisioner
    - port: attacher
    - port: resizer
    - port: snapshotter
---
# Source: ashlar/templates/drain-guard.yaml
# The storage pods create two idle pods per storage node from this template. They make an unsafe `kubectl drain` wait.
apiVersion: v1
kind: PodTemplate
metadata:
  name: ashlar-drain-guard
  namespace: ashlar
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: drain-guard
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
template:
  metadata:
    labels:
      app.kubernetes.io/name: ashlar
      app.kubernetes.io/component: drain-guard
    annotations: { ashlar.io/image: "registry.example/ashlar:0.6.0@sha256:0000000000000000000000000000000000000000000000000000000000000000" }
  spec:
    automountServiceAccountToken: false
    # A kubelet refuses a pod whose selector does not match, even if the pod names its node.
    nodeSelector:
      disks: nvme
      node-restriction.kubernetes.io/ashlar-storage: "true"
    # Nothing but a drain may evict these pods.
    priorityClassName: system-node-critical
    tolerations: [{ operator: Exists }]
    # The deletion must not wait for the kubelet, which may be down.
    terminationGracePeriodSeconds: 0
    securityContext: { runAsNonRoot: true, seccompProfile: { type: RuntimeDefault } }
    imagePullSecrets:
      - name: registry
    containers:
      - name: idle
        image: registry.example/ashlar:0.6.0@sha256:0000000000000000000000000000000000000000000000000000000000000000
        command: [sleep, infinity]
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: { drop: [ALL] }
        resources: { requests: { cpu: 1m, memory: 4Mi } }

---
# Source: ashlar/templates/monitoring.yaml
# Rules and dashboards depend on the `job` and `cluster` labels.
apiVersion: monitoring.coreos.com/v1alpha1
kind: ScrapeConfig
metadata:
  name: ashlar
  namespace: ashlar
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: monitoring
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
    release: kube-prometheus-stack
spec:
  jobName: ashlar
  staticConfigs:
    - targets:
        - 192.0.2.1:9420
        - '[2001:db8::1]:9420'
      labels: { cluster: "1" }
---
# Source: ashlar/templates/snapshotmetadata.yaml
apiVersion: cbt.storage.k8s.io/v1beta1
kind: SnapshotMetadataService
metadata:
  # Backup applications look this object up by the driver's name.
  name: csi.ashlar.io
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: controller
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
spec:
  address: ashlar-snapshot-metadata.ashlar.svc:443
  audience: ashlar-snapshot-metadata.ashlar.svc
  caCert: UEVN

---
# Source: ashlar/templates/admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: ashlar-csi-controller
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: controller
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
spec:
  matchConditions:
    - name: account
      expression: request.userInfo.username == 'system:serviceaccount:ashlar:ashlar-csi-controller'
  matchConstraints:
    resourceRules:
      - { apiGroups: [''], apiVersions: [v1], operations: [CREATE, UPDATE, DELETE], resources: [persistentvolumes] }
      - apiGroups: [storage.k8s.io]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [volumeattachments, volumeattachments/status]
  variables:
    - { name: spec, expression: "dyn(request.operation == 'DELETE' ? oldObject : object).spec" }
  validations:
    # A hostPath volume would give access to a node.
    - expression: variables.spec.?csi.?driver.orValue(variables.spec.?attacher.orValue('')) == 'csi.ashlar.io'
      message: the Ashlar controller may only change the volumes and attachments of csi.ashlar.io
    # A kubelet may read the Secrets that its volumes name, in any namespace.
    - expression: >-
        request.operation != 'CREATE' || variables.spec.?csi.orValue({}).all(field, !field.endsWith('SecretRef'))
      message: Ashlar volumes use no Secrets; remove the secret parameters from the StorageClass
---
# Source: ashlar/templates/admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: ashlar-fencing
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: fencing
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
spec:
  matchConditions:
    - name: account
      expression: request.userInfo.username == 'system:serviceaccount:ashlar:ashlar-fencing'
  matchConstraints:
    resourceRules:
      - { apiGroups: [''], apiVersions: [v1], operations: [UPDATE], resources: [nodes] }
  variables:
    # Each check compares in both directions, to find added and removed entries.
    - { name: pairs, expression: '[[dyn(object), dyn(oldObject)], [dyn(oldObject), dyn(object)]]' }
  validations:
    # A label could make any node a storage node.
    - expression: >-
        variables.pairs.all(pair,
          pair[0].metadata.all(key, key in ['annotations', 'managedFields'] ||
            key in pair[1].metadata && pair[0].metadata[key] == pair[1].metadata[key]) &&
          pair[0].metadata.?annotations.orValue({}).all(key, key == 'ashlar.io/fenced' ||
            pair[0].metadata.annotations[?key] == pair[1].metadata.?annotations[?key]) &&
          pair[0].spec.all(key, key == 'taints' || key in pair[1].spec && pair[0].spec[key] == pair[1].spec[key]) &&
          pair[0].spec.?taints.orValue([]).all(taint, taint in pair[1].spec.?taints.orValue([]) ||
            taint.key == 'node.kubernetes.io/out-of-service' && taint.?value.orValue('') == 'ashlar'))
      message: Ashlar's fencing may only change its own annotation and taint
---
# Source: ashlar/templates/admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: ashlar-storage
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: storage-node
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
spec:
  matchConditions:
    - name: account
      expression: request.userInfo.username == 'system:serviceaccount:ashlar:ashlar-storage'
  matchConstraints:
    namespaceSelector:
      matchLabels: { kubernetes.io/metadata.name: "ashlar" }
    resourceRules:
      - { apiGroups: [''], apiVersions: [v1], operations: [CREATE], resources: [configmaps, secrets] }
      - { apiGroups: [''], apiVersions: [v1], operations: [CREATE, DELETE], resources: [pods] }
      - { apiGroups: [policy], apiVersions: [v1], operations: [CREATE, DELETE], resources: [poddisruptionbudgets] }
  variables:
    - { name: kind, expression: request.kind.kind }
    - { name: object, expression: "dyn(request.operation == 'DELETE' ? oldObject : object)" }
    - { name: isNewPod, expression: "variables.kind == 'Pod' && request.operation == 'CREATE'" }
    - { name: pod, expression: variables.object.spec }
  validations:
    - expression: variables.kind != 'ConfigMap' || variables.object.metadata.name == 'ashlar-cluster'
      message: Ashlar's storage pods may only create the ConfigMap ashlar-cluster
    # Other Secrets could request the token of a service account, or forge a revision of the Helm release.
    - expression: >-
        variables.kind != 'Secret' || variables.object.type == 'Opaque' &&
        variables.object.metadata.name in ["ashlar-admin","controller-credential","node-credential","ashlar-metrics","ashlar-console"]
      message: Ashlar's storage pods may only create the Secrets with Ashlar's credentials
    - expression: >-
        variables.kind in ['ConfigMap', 'Secret'] ||
        variables.object.metadata.?labels[?'app.kubernetes.io/component'].orValue('') == 'drain-guard'
      message: Ashlar's storage pods may only create and delete drain guards
    - expression: >-
        !variables.isNewPod || [{"disks":"nvme","node-restriction.kubernetes.io/ashlar-storage":"true"}].all(labels,
          labels.all(key, variables.pod.?nodeSelector[?key] == labels[?key]))
      message: a drain guard must select the storage nodes
    # The image is not checked, because admission webhooks may redirect it to a mirror.
    - expression: >-
        !variables.isNewPod ||
        variables.pod.serviceAccountName == 'default' &&
        !variables.pod.exists(field, field in ['hostIPC', 'hostNetwork', 'hostPID', 'initContainers', 'resourceClaims', 'volumes']) &&
        variables.pod.securityContext.?runAsNonRoot.orValue(false) &&
        variables.pod.securityContext.?seccompProfile.?type.orValue('') == 'RuntimeDefault' &&
        !variables.pod.securityContext.exists(field, field in ['appArmorProfile', 'sysctls']) &&
        !variables.pod.securityContext.?seLinuxOptions.?type.hasValue() &&
        variables.pod.containers.all(container,
          !container.exists(field, field in ['lifecycle', 'ports'] || field.endsWith('Probe')) &&
          container.?securityContext.?allowPrivilegeEscalation == optional.of(false) &&
          container.securityContext.?runAsNonRoot.orValue(true) &&
          container.securityContext.?capabilities.?drop == optional.of(['ALL']) &&
          !has(container.securityContext.capabilities.add) &&
          container.securityContext.all(field, field in [
            'allowPrivilegeEscalation', 'capabilities', 'readOnlyRootFilesystem', 'runAsGroup', 'runAsNonRoot', 'runAsUser']))
      message: >-
        a drain guard must have no privileges, volumes or service account; exclude its pods from admission webhooks that
        add those, or set storage.drainGuard to false

---
# Source: ashlar/templates/uninstall.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: ashlar-uninstall
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: uninstall
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
spec:
  paramKind: { apiVersion: storage.k8s.io/v1, kind: VolumeAttachment }
  matchConstraints:
    objectSelector:
      matchLabels:
        app.kubernetes.io/name: ashlar
        app.kubernetes.io/component: uninstall
    resourceRules:
      - { apiGroups: [''], apiVersions: [v1], operations: [CREATE], resources: [configmaps] }
  validations:
    - expression: params.spec.attacher != 'csi.ashlar.io'
      # Helm marks the release as uninstalling even if a hook fails.
      messageExpression: >-
        'cannot uninstall Ashlar while volume ' + params.spec.source.?persistentVolumeName.orValue(params.metadata.name) +
        ' is attached to node ' + params.spec.nodeName + '; stop the pods that use volumes and try again, or keep the ' +
        'release with `helm rollback ashlar 1 --namespace ashlar`'
---
# Source: ashlar/templates/admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: ashlar-csi-controller
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: controller
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
spec:
  policyName: ashlar-csi-controller
  validationActions: [Deny]
---
# Source: ashlar/templates/admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: ashlar-fencing
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: fencing
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
spec:
  policyName: ashlar-fencing
  validationActions: [Deny]
---
# Source: ashlar/templates/admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: ashlar-storage
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: storage-node
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
spec:
  policyName: ashlar-storage
  validationActions: [Deny]
---
# Source: ashlar/templates/uninstall.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: ashlar-uninstall
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: uninstall
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
spec:
  policyName: ashlar-uninstall
  # The policy is evaluated for each attachment.
  paramRef: { selector: {}, parameterNotFoundAction: Allow }
  validationActions: [Deny]

---
# Source: ashlar/templates/snapshotclasses.yaml
apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshotClass
metadata:
  name: "hourly"
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: storage
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
  annotations:
    groupsnapshot.storage.kubernetes.io/is-default-class: "true"
driver: csi.ashlar.io
deletionPolicy: Delete
---
# Source: ashlar/templates/snapshotclasses.yaml
apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshotClass
metadata:
  name: "backup"
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: storage
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
    velero.io/csi-volumesnapshot-class: "true"
  annotations:
    groupsnapshot.storage.kubernetes.io/is-default-class: "false"
driver: csi.ashlar.io
deletionPolicy: Retain
---
# Source: ashlar/templates/snapshotclasses.yaml
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: "hourly"
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: storage
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
  annotations:
    snapshot.storage.kubernetes.io/is-default-class: "true"
driver: csi.ashlar.io
deletionPolicy: Delete
---
# Source: ashlar/templates/snapshotclasses.yaml
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: "backup"
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: storage
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
    velero.io/csi-volumesnapshot-class: "true"
  annotations:
    snapshot.storage.kubernetes.io/is-default-class: "false"
driver: csi.ashlar.io
deletionPolicy: Retain
---
# Source: ashlar/templates/uninstall.yaml
# Helm creates this before an uninstall, and stops if the policy below refuses it.
apiVersion: v1
kind: ConfigMap
metadata:
  name: ashlar-uninstall
  namespace: ashlar
  labels:
    app.kubernetes.io/name: ashlar
    app.kubernetes.io/component: uninstall
    app.kubernetes.io/instance: ashlar
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/version: "0.6.0"
    helm.sh/chart: ashlar-0.6.0
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
