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
  # Let the scheduler use the capacity that the provisioner reports.
  storageCapacity: true
  volumeLifecycleModes: [Persistent]
