{{- /* Older versions of Kubernetes do not copy a node's topology labels to its pods. */ -}}
{{- if and (without .Values.topology "node") (semverCompare "< 1.35.0-0" .Capabilities.KubeVersion.Version) }}
{{- fail (printf "topology requires Kubernetes 1.35 or newer, not %s; unset it" .Capabilities.KubeVersion.Version) }}
{{- end -}}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.ashlar.io
  labels: {{- include "ashlar.labels" (list . "driver") | nindent 4 }}
spec:
  # Attaching grants a node access to the volume; detaching fences the node.
  attachRequired: true
  podInfoOnMount: false
  fsGroupPolicy: File
  # Each volume is a file system of its own, so a mount option can label it, instead of a walk over all of its files.
  seLinuxMount: true
  # Without topology keys, the provisioner deletes its own CSIStorageCapacity objects, which delays scheduling.
  storageCapacity: {{ not (empty .Values.topology) }}
  volumeLifecycleModes: [Persistent]
