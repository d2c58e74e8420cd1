# Minimal permissions for the controller's sidecars. The node plugin does not use the Kubernetes API.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ashlar-csi-node
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" (list . "node") | nindent 4 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ashlar-csi-controller
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" (list . "controller") | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ashlar-csi-controller
  labels: {{- include "ashlar.labels" (list . "controller") | nindent 4 }}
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
  {{- if include "ashlar.hasSnapshots" . }}
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotclasses]
    verbs: [get, list, watch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents]
    verbs: [get, list, watch, update, patch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents/status]
    verbs: [update, patch]
  {{- end }}
  {{- if include "ashlar.hasGroupSnapshots" . }}
  - apiGroups: [groupsnapshot.storage.k8s.io]
    resources: [volumegroupsnapshotclasses]
    verbs: [get, list, watch]
  - apiGroups: [groupsnapshot.storage.k8s.io]
    resources: [volumegroupsnapshotcontents]
    verbs: [get, list, watch, update, patch]
  - apiGroups: [groupsnapshot.storage.k8s.io]
    resources: [volumegroupsnapshotcontents/status]
    verbs: [update, patch]
  {{- end }}
  {{- if .Values.snapshotMetadata.enabled }}
  # The metadata sidecar authenticates and authorizes backup applications.
  - apiGroups: [cbt.storage.k8s.io]
    resources: [snapshotmetadataservices]
    verbs: [get]
  - apiGroups: [authentication.k8s.io]
    resources: [tokenreviews]
    verbs: [create]
  - apiGroups: [authorization.k8s.io]
    resources: [subjectaccessreviews]
    verbs: [create]
  {{- end }}
  {{- if .Values.controller.healthMonitor }}
  - apiGroups: ['']
    resources: [events, pods]
    verbs: [get, list, watch]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ashlar-csi-controller
  labels: {{- include "ashlar.labels" (list . "controller") | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ashlar-csi-controller }
subjects:
  - { kind: ServiceAccount, name: ashlar-csi-controller, namespace: {{ .Release.Namespace }} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: ashlar-csi-controller
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" (list . "controller") | nindent 4 }}
rules:
  # Leader election.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, create, update]
  {{- if .Values.topology }}
  # Capacity tracking, including looking up the owner of the capacity objects.
  - apiGroups: [storage.k8s.io]
    resources: [csistoragecapacities]
    verbs: [get, list, watch, create, update, delete]
  - apiGroups: ['']
    resources: [pods]
    verbs: [get]
  - apiGroups: [apps]
    resources: [replicasets]
    verbs: [get]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: ashlar-csi-controller
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" (list . "controller") | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: ashlar-csi-controller }
subjects:
  - { kind: ServiceAccount, name: ashlar-csi-controller, namespace: {{ .Release.Namespace }} }
