{{- range .Values.storageClasses }}
{{- if eq (toString (.parameters).locality) "strict" }}
{{- if or (not (has "node" $.Values.topology)) (eq (toString .volumeBindingMode) "Immediate") }}
{{- fail (print "StorageClass " .name " has locality strict, which needs the node of its first pod; "
  "add node to topology, and keep volumeBindingMode WaitForFirstConsumer") }}
{{- end }}
{{- end }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .name | quote }}
  labels: {{- include "ashlar.labels" (list $ "storage") | nindent 4 }}
  annotations:
    storageclass.kubernetes.io/is-default-class: {{ .default | default false | quote }}
provisioner: csi.ashlar.io
allowVolumeExpansion: true
reclaimPolicy: {{ .reclaimPolicy | default "Delete" }}
volumeBindingMode: {{ .volumeBindingMode | default "WaitForFirstConsumer" }}
{{- with .mountOptions }}
mountOptions: {{- toYaml . | nindent 2 }}
{{- end }}
{{- $parameters := dict }}
{{- range $key, $value := .parameters }}
{{- /* Helm reads numbers as floats, and would print large ones with an exponent. */}}
{{- $_ := set $parameters $key (kindIs "float64" $value | ternary (int64 $value) $value | toString) }}
{{- end }}
{{- with $parameters }}
parameters: {{- toYaml . | nindent 2 }}
{{- end }}
{{- /* Kubernetes would refuse the change only after Helm has applied the rest of the upgrade. */}}
{{- $existing := lookup "storage.k8s.io/v1" "StorageClass" "" .name }}
{{- if and $existing (ne (toJson ($existing.parameters | default dict)) (toJson $parameters)) }}
{{- fail (print "the parameters of StorageClass " .name " cannot be changed from " (toJson $existing.parameters) " to "
  (toJson $parameters) "; use another name, or first run `kubectl delete storageclass " .name "`, which keeps its volumes") }}
{{- end }}
{{- end }}
