{{- /* The storage nodes. See docs/design/decisions/0041-kubernetes-bootstrap.md. */}}
{{- if include "ashlar.hasStorage" . }}
{{- $secrets := include "ashlar.credentialSecrets" . | fromJsonArray }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ashlar-storage
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" (list . "storage-node") | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "ashlar.selector" "storage-node" | nindent 6 }}
  updateStrategy:
    # A new pod becomes ready once all replicas are in sync.
    rollingUpdate: { maxUnavailable: 1 }
  # Give hosts time to reconnect to a restarted node before the next one stops.
  minReadySeconds: 10
  template:
    metadata:
      labels: {{- include "ashlar.selector" "storage-node" | nindent 8 }}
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
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ . }}
        {{- end }}
      {{- end }}
      nodeSelector: {{- toYaml .Values.storage.nodeSelector | nindent 8 }}
      # The labels alone select the nodes: the bootstrap waits for every labeled node, and eviction would lose replicas.
      tolerations: [{ operator: Exists }]
      containers:
        - name: ashlard
          image: {{ include "ashlar.image" . }}
          command:
            - bash
            - -euc
            - |
              {{- include "ashlar.selectDevices" .Values.storage | nindent 14 }}
              {{- if .Values.storage.fallbackNetwork }}
              # A link that is down may have lost its address. ashlard starts without it, and serves it once it is back.
              current_or_last_address() {
                local found file=/var/lib/ashlar/address-${1/\//-}
                IFS=' /' read -r _ _ _ found _ <<< "$(ip -oneline address show to "$1")"
                if [ "$found" ]; then tee "$file" <<< "$found"; else cat "$file" 2> /dev/null; fi || true
              }
              {{- end }}
              {{- with .Values.storage.network }}
              {{- if $.Values.storage.fallbackNetwork }}
              address=$(current_or_last_address {{ . }})
              {{- else }}
              IFS=' /' read -r _ _ _ address _ <<< "$(ip -oneline address show up to {{ . }})"
              {{- end }}
              [ "$address" ] || { echo "node $NODE_NAME has no address in storage.network, {{ . }}" >&2; exit 1; }
              {{- else }}
              address=$NODE_IP
              {{- end }}
              [[ $address != *:* ]] || address="[$address]"
              {{- with .Values.storage.fallbackNetwork }}
              fallback=$(current_or_last_address {{ . }})
              [[ $fallback != *:* ]] || fallback="[$fallback]"
              listen="\"$address:4421\""
              if [ "$fallback" ] && [ "$fallback" != "$address" ]; then
                listen+=", \"$fallback:4421\""
              else
                echo "node $NODE_NAME has no second address in storage.fallbackNetwork, {{ . }}" >&2
              fi
              {{- end }}
              [[ $NODE_IP != *:* ]] || NODE_IP="[$NODE_IP]"
              # Ashlar's node names are limited to 63 characters.
              [ ${#NODE_NAME} -le 63 ] || NODE_NAME=${NODE_NAME::54}-$(sha256sum <<< "$NODE_NAME" | head -c 8)
              mkdir -p /etc/ashlar
              cat > /etc/ashlar/ashlard.toml << END
              cores = { count = {{ .Values.storage.cores }}, pin = false{{ with .Values.storage.threads }}, threads = {{ . }}{{ end }} }
              metrics = { listen = "$NODE_IP:9420", token_file = "/run/metrics/token" }
              portal = [{ listen = "$address:4420" }]
              encryption = { keyring = "/run/keyring/keyring" }
              [cluster]
              name = "$NODE_NAME"
              {{- if .Values.storage.fallbackNetwork }}
              listen = [$listen]
              {{- else }}
              listen = "$address:4421"
              {{- end }}
              {{- /* The Service has only the nodes' primary addresses. */}}
              {{- $service := list (printf "ashlar-storage.%s.svc:4421" .Release.Namespace) }}
              seeds = {{ .Values.storage.seeds | default (empty .Values.storage.network | ternary $service list) | toJson }}
              {{- range without .Values.topology "node" }}
              topology.{{ . }} = "${{ upper . }}"
              {{- end }}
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
          args: {{ toJson .Values.storage.extraArgs }}
          env:
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - name: NODE_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            {{- range without .Values.topology "node" }}
            - name: {{ upper . }}
              valueFrom: { fieldRef: { fieldPath: 'metadata.labels[''topology.kubernetes.io/{{ . }}'']' } }
            {{- end }}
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
          {{- $cpu := dict "requests" (dict "cpu" (toString .Values.storage.cores)) }}
          resources: {{- mergeOverwrite $cpu (.Values.storage.resources | default dict) | toYaml | nindent 12 }}
          volumeMounts:
            - { name: state, mountPath: /var/lib/ashlar }
            - { name: status, mountPath: /run/ashlar }
            - { name: dev, mountPath: /dev }
            - { name: keyring, mountPath: /run/keyring, readOnly: true }
            - { name: metrics, mountPath: /run/metrics, readOnly: true }
        - name: bootstrap
          image: {{ include "ashlar.image" . }}
          command:
            - bash
            - -euc
            - |
              {{- include "ashlar.selectDevices" .Values.storage | nindent 14 }}
              exec ashlar-csi bootstrap "$@" "${devices[@]}"
            - bootstrap
          args:
            - --node=$(NODE_NAME)
            {{- range $key, $value := .Values.storage.nodeSelector }}
            - --label={{ $key }}={{ $value }}
            {{- end }}
            - --pool=default
            {{- if .Values.storage.nonAtomicWrites }}
            - --non-atomic-writes
            {{- end }}
            - --namespace={{ .Release.Namespace }}
            - --admin-secret={{ index $secrets 0 }}
            - --controller-secret={{ index $secrets 1 }}
            - --node-secret={{ index $secrets 2 }}
            - --metrics-secret={{ index $secrets 3 }}
            {{- if .Values.console.enabled }}
            - --console-secret={{ index $secrets 4 }}
            {{- end }}
            - --project={{ .Values.storage.project | default "kubernetes" }}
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
          securityContext: {{- include "ashlar.restrictedSecurityContext" . | nindent 12 }}
            seccompProfile: { type: RuntimeDefault }
          resources: { requests: { cpu: 10m, memory: 32Mi } }
          volumeMounts:
            - { name: state, mountPath: /var/lib/ashlar, readOnly: true }
            - { name: status, mountPath: /run/ashlar }
      volumes:
        - name: state
          hostPath: { path: {{ .Values.storage.stateDirectory }}, type: DirectoryOrCreate }
        - name: status
          emptyDir: { medium: Memory }
        - name: dev
          hostPath: { path: /dev }
        - name: keyring
          secret: { secretName: {{ .Values.storage.keyringSecret }}, optional: true, defaultMode: 256 }
        # The leader's pod creates it. Until then, the nodes refuse every scrape.
        - name: metrics
          secret: { secretName: {{ index $secrets 3 }}, optional: true, defaultMode: 256 }
---
# Lets the nodes find each other after all of their addresses have changed.
apiVersion: v1
kind: Service
metadata:
  name: ashlar-storage
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" (list . "storage-node") | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "ashlar.selector" "storage-node" | nindent 4 }}
  ports: [{ name: cluster, port: 4421 }]
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ashlar-storage
  namespace: {{ .Release.Namespace }}
  {{- with .Values.storage.serviceAccountAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
  labels: {{- include "ashlar.labels" (list . "storage-node") | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ashlar-storage
  labels: {{- include "ashlar.labels" (list . "storage-node") | nindent 4 }}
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
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ashlar-storage
  labels: {{- include "ashlar.labels" (list . "storage-node") | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ashlar-storage }
subjects:
  - { kind: ServiceAccount, name: ashlar-storage, namespace: {{ .Release.Namespace }} }
---
# The pods create the ConfigMap and the Secrets, so that they outlive the release.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: ashlar-storage
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" (list . "storage-node") | nindent 4 }}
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
    resourceNames: {{ toJson $secrets }}
    verbs: [get, update]
  # The drain guards. The admission policy allows no other pods.
  - apiGroups: ['']
    resources: [podtemplates]
    resourceNames: [ashlar-drain-guard]
    verbs: [get]
  - apiGroups: ['']
    resources: [pods]
    verbs: [list{{ if .Values.storage.drainGuard }}, create, delete{{ end }}]
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [list{{ if .Values.storage.drainGuard }}, create, delete{{ end }}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: ashlar-storage
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" (list . "storage-node") | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: ashlar-storage }
subjects:
  - { kind: ServiceAccount, name: ashlar-storage, namespace: {{ .Release.Namespace }} }
{{- end }}
