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
  # Without topology keys, the provisioner deletes its own CSIStorageCapacity objects, which delays scheduling.
  storageCapacity: {{ not (empty .Values.topology) }}
  volumeLifecycleModes: [Persistent]
