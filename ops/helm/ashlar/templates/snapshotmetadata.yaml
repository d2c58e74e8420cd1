{{- if .Values.snapshotMetadata.enabled }}
{{- if not (include "ashlar.hasSnapshots" .) }}
{{- fail "snapshotMetadata requires the VolumeSnapshot CRDs; install them first" }}
{{- end }}
{{- $missing := "snapshotMetadata.caCertificate is required: set it to the PEM certificate of the issuing CA" -}}
apiVersion: v1
kind: Service
metadata:
  name: ashlar-snapshot-metadata
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" (list . "controller") | nindent 4 }}
spec:
  selector: {{- include "ashlar.selector" "controller" | nindent 4 }}
  ports: [{ name: metadata, port: 443, targetPort: metadata }]
---
apiVersion: cbt.storage.k8s.io/v1beta1
kind: SnapshotMetadataService
metadata:
  # Backup applications look this object up by the driver's name.
  name: csi.ashlar.io
  labels: {{- include "ashlar.labels" (list . "controller") | nindent 4 }}
spec:
  address: ashlar-snapshot-metadata.{{ .Release.Namespace }}.svc:443
  audience: ashlar-snapshot-metadata.{{ .Release.Namespace }}.svc
  caCert: {{ required $missing .Values.snapshotMetadata.caCertificate | b64enc }}
{{- end }}
