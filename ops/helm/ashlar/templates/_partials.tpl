{{- /* Labels for all objects. Argument: (list . "component") */}}
{{- define "ashlar.labels" -}}
{{- $root := first . -}}
{{ include "ashlar.selector" (last .) }}
app.kubernetes.io/instance: {{ $root.Release.Name }}
app.kubernetes.io/managed-by: {{ $root.Release.Service }}
app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
helm.sh/chart: {{ $root.Chart.Name }}-{{ $root.Chart.Version }}
{{- end }}

{{- /* Pod selector labels, which must not change between chart versions. Argument: "component" */}}
{{- define "ashlar.selector" -}}
app.kubernetes.io/name: ashlar
app.kubernetes.io/component: {{ . }}
{{- end }}

{{- define "ashlar.image" -}}
{{ required "image is required: set it to your Ashlar image, such as registry.example/ashlar:0.6.0" .Values.image }}
{{- end }}

{{- /* Not empty if the cluster has the CRDs for snapshots, or for group snapshots. Argument: the root context */}}
{{- define "ashlar.hasSnapshots" -}}
{{ if .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" }}true{{ end }}
{{- end }}
{{- define "ashlar.hasGroupSnapshots" -}}
{{ if .Capabilities.APIVersions.Has "groupsnapshot.storage.k8s.io/v1" }}true{{ end }}
{{- end }}

{{- /* Not empty if the chart runs the storage nodes. Argument: the root context */}}
{{- define "ashlar.hasStorage" -}}
{{ if or .Values.storage.devices .Values.storage.nodeDevices }}true{{ end }}
{{- end }}

{{- /* The names of the Secrets that the storage pods maintain, as a JSON list. Argument: the root context */}}
{{- define "ashlar.credentialSecrets" -}}
{{- $secrets := list "ashlar-admin" .Values.controller.secret .Values.node.secret "ashlar-metrics" }}
{{- .Values.console.enabled | ternary (append $secrets .Values.console.secret) $secrets | toJson }}
{{- end }}

{{- /* Labels as arguments of `kubectl label`. Argument: a map */}}
{{- define "ashlar.labelArguments" -}}
{{ range $key, $value := . }} {{ $key }}={{ $value }}{{ end }}
{{- end }}

{{- /* Not empty if a node has all labels of a selector. Argument: (list $node $selector) */}}
{{- define "ashlar.isSelected" -}}
{{- $labels := (first .).metadata.labels | default dict }}
{{- $isSelected := true }}
{{- range $key, $value := last . }}
{{- $isSelected = and $isSelected (hasKey $labels $key) (eq (get $labels $key) $value) }}
{{- end }}
{{- if $isSelected }}true{{ end }}
{{- end }}

{{- /* Shell code that sets the array `devices` for the node $NODE_NAME. Argument: .Values.storage */}}
{{- define "ashlar.selectDevices" -}}
case $NODE_NAME in
  {{- range $node, $devices := .nodeDevices }}
  {{ squote $node }}) devices=({{ join " " $devices }}) ;;
  {{- end }}
  {{- if .devices }}
  *) devices=({{ join " " .devices }}) ;;
  {{- else }}
  *) echo "node $NODE_NAME is not in storage.nodeDevices; add it, with [] if it has no devices" >&2; exit 1 ;;
  {{- end }}
esac
{{- end }}

{{- /* The placement and user of pods that follow the `controller` values. Argument: (list . "component") */}}
{{- define "ashlar.controllerPod" -}}
{{- $values := (first .).Values -}}
priorityClassName: system-cluster-critical
{{- with $values.imagePullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . }}
  {{- end }}
{{- end }}
# All containers run as the same user, because only its owner can use the CSI socket.
securityContext:
  runAsNonRoot: true
  {{- with $values.controller.user }}
  runAsUser: {{ int64 . }}
  runAsGroup: {{ int64 . }}
  fsGroup: {{ int64 . }}
  {{- end }}
  seccompProfile: { type: RuntimeDefault }
{{- $storageNodes := empty (include "ashlar.hasStorage" (first .)) | ternary dict $values.storage.nodeSelector }}
{{- with $values.controller.nodeSelector | default $storageNodes }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $values.controller.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels: {{- include "ashlar.selector" (last .) | nindent 8 }}
{{- end }}

{{- /* Restricted security context for all containers that need no privileges */}}
{{- define "ashlar.restrictedSecurityContext" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: { drop: [ALL] }
{{- end }}

{{- /*
Probes for ashlar-csi, served by the livenessprobe sidecar. Argument: (dict "host" "port").
Readiness requires that the plugin can reach the Ashlar cluster. Liveness only requires that the plugin responds,
because restarting it would not fix a cluster outage.
*/}}
{{- define "ashlar.probes" -}}
readinessProbe:
  httpGet: { path: /healthz, port: {{ .port }}{{ with .host }}, host: {{ . }}{{ end }} }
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
        exec 3<> /dev/tcp/127.0.0.1/{{ .port }}
        printf 'GET /healthz HTTP/1.0\r\n\r\n' >&3
        grep -E '^ok|responded but is not ready' <&3
  periodSeconds: 60
  timeoutSeconds: 40
{{- end }}
