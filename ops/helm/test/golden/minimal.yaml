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
# Source: ashlar/templates/storageclasses.yaml
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: "ashlar"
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
parameters:
  csi.storage.k8s.io/fstype: ext4
  replicas: "2"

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
      tolerations:
        - effect: NoExecute
          operator: Exists
      initContainers:
        - name: load-nvme-tcp
          image: registry.example/ashlar:0.6.0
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
          image: registry.example/ashlar:0.6.0
          command: [ashlar-csi]
          args: ['--endpoint=unix:///csi/csi.sock', --api=/etc/ashlar/csi.json, --node=$(NODE_NAME)]
          env:
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
          readinessProbe:
            httpGet: { path: /healthz, port: 9822, host: 127.0.0.1 }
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
                  exec 3<> /dev/tcp/127.0.0.1/9822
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
            - { name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional }
            - { name: dev, mountPath: /dev }
            - { name: sys, mountPath: /sys }
        - name: csi-node-driver-registrar
          image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.18.0@sha256:b7fefd08651f00ac4df1a196ed4c621c2451fbb899297fe9fad9e36c667af0c0
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path=/var/lib/kubelet/plugins/csi.ashlar.io/csi.sock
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
          args: [--csi-address=/csi/csi.sock, '--http-endpoint=127.0.0.1:9822', --probe-timeout=30s]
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
          hostPath: { path: /var/lib/kubelet/plugins/csi.ashlar.io, type: DirectoryOrCreate }
        - name: registration
          hostPath: { path: /var/lib/kubelet/plugins_registry, type: Directory }
        - name: kubelet
          hostPath: { path: /var/lib/kubelet, type: Directory }
        - name: dev
          hostPath: { path: /dev }
        - name: sys
          hostPath: { path: /sys }
        - name: modules
          hostPath: { path: /lib/modules }
        - name: credential
          secret: { secretName: ashlar-csi-node }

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
  replicas: 2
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
      # All containers run as the same user, because only its owner can use the CSI socket.
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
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
          image: registry.example/ashlar:0.6.0
          command: [ashlar-csi]
          args: ['--endpoint=unix:///csi/csi.sock', --api=/etc/ashlar/csi.json]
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
            - --feature-gates=VolumeAttributesClass=false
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
            - --feature-gates=VolumeAttributesClass=false
          ports: [{ name: resizer, containerPort: 8082 }]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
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
            requests:
              cpu: 10m
              memory: 32Mi
          volumeMounts: [{ name: socket, mountPath: /csi }]
      volumes:
        - name: socket
          emptyDir: {}
        - name: credential
          secret: { secretName: ashlar-csi-controller }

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
  storageCapacity: false
  volumeLifecycleModes: [Persistent]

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
