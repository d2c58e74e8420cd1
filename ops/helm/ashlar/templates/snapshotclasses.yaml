{{- $kinds := dict "snapshot" "VolumeSnapshotClass" "groupsnapshot" "VolumeGroupSnapshotClass" }}
{{- range $group, $kind := $kinds }}
{{- $apiVersion := printf "%s.storage.k8s.io/v1" $group }}
{{- if $.Capabilities.APIVersions.Has $apiVersion }}
{{- range $.Values.snapshotClasses }}
---
apiVersion: {{ $apiVersion }}
kind: {{ $kind }}
metadata:
  name: {{ .name | quote }}
  labels: {{- include "ashlar.labels" (list $ "storage") | nindent 4 }}
    {{- with .labels }}{{ toYaml . | nindent 4 }}{{ end }}
  annotations:
    {{ $group }}.storage.kubernetes.io/is-default-class: {{ .default | default false | quote }}
driver: csi.ashlar.io
deletionPolicy: {{ .deletionPolicy | default "Delete" }}
{{- end }}
{{- end }}
{{- end }}
