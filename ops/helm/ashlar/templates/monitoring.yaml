{{- with .Values.monitoring }}
{{- if .rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: ashlar
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "ashlar.labels" (list $ "monitoring") | nindent 4 }}
    {{- with .labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  groups:
    {{- range list "rules" "alerts" }}
    {{- $text := $.Files.Get (printf "files/ashlar.%s.yml" .) }}
    {{- $text = replace "runbook_url: " (printf "runbook_url: %s" $.Values.monitoring.runbooks) $text }}
    {{- toYaml (fromYaml $text).groups | nindent 4 }}
    {{- end }}
{{- end }}
{{- if .storageNodes }}
---
# Rules and dashboards depend on the `job` and `cluster` labels.
apiVersion: monitoring.coreos.com/v1alpha1
kind: ScrapeConfig
metadata:
  name: ashlar
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "ashlar.labels" (list $ "monitoring") | nindent 4 }}
    {{- with .labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  jobName: ashlar
  staticConfigs:
    - targets: {{- toYaml .storageNodes | nindent 8 }}
      labels: { cluster: {{ .cluster | quote }} }
{{- end }}
{{- if .storagePods }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: ashlar-storage
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "ashlar.labels" (list $ "monitoring") | nindent 4 }}
    {{- with .labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "ashlar.selector" "storage-node" | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      authorization:
        credentials: { name: ashlar-metrics, key: token }
      relabelings:
        - { action: replace, targetLabel: job, replacement: ashlar }
        - { action: replace, targetLabel: cluster, replacement: {{ .cluster | quote }} }
        # A node keeps its series when its pod is replaced.
        - { action: labeldrop, regex: pod }
{{- end }}
{{- if .sidecars }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: ashlar-csi-controller
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "ashlar.labels" (list $ "monitoring") | nindent 4 }}
    {{- with .labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "ashlar.selector" "controller" | nindent 6 }}
  podMetricsEndpoints:
    - port: provisioner
    - port: attacher
    - port: resizer
    {{- if include "ashlar.hasSnapshots" $ }}
    - port: snapshotter
    {{- end }}
{{- end }}
{{- if .dashboards }}
{{- range $path, $text := $.Files.Glob "files/dashboards/*.json" }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ base $path | trimSuffix ".json" }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "ashlar.labels" (list $ "monitoring") | nindent 4 }}
    {{- toYaml $.Values.monitoring.dashboardLabels | nindent 4 }}
data:
  {{ base $path }}: {{ toString $text | quote }}
{{- end }}
{{- end }}
{{- end }}
