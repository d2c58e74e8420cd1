{{- /* See docs/design/decisions/0059-node-fencing.md. */}}
{{- if .Values.fencing.enabled }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ashlar-fencing
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" (list . "fencing") | nindent 4 }}
spec:
  # One may be on the node that fails.
  replicas: 2
  selector:
    matchLabels: {{- include "ashlar.selector" "fencing" | nindent 6 }}
  template:
    metadata:
      labels: {{- include "ashlar.selector" "fencing" | nindent 8 }}
    spec:
      serviceAccountName: ashlar-fencing
      {{- include "ashlar.controllerPod" (list . "fencing") | nindent 6 }}
      containers:
        - name: fencing
          image: {{ include "ashlar.image" . }}
          command: [ashlar-csi, fencing]
          args:
            - --after={{ .Values.fencing.after }}
            - --namespace={{ .Release.Namespace }}
            - --api=/etc/ashlar/csi.json
            - --timeout=30s
          securityContext: {{- include "ashlar.restrictedSecurityContext" . | nindent 12 }}
          resources: {{- toYaml .Values.controller.resources | nindent 12 }}
          volumeMounts: [{ name: credential, mountPath: /etc/ashlar, readOnly: true }]
      volumes:
        - name: credential
          secret: { secretName: {{ .Values.controller.secret }} }
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ashlar-fencing
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" (list . "fencing") | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ashlar-fencing
  labels: {{- include "ashlar.labels" (list . "fencing") | nindent 4 }}
rules:
  - apiGroups: ['']
    resources: [nodes]
    verbs: [list, patch]
  - apiGroups: ['']
    resources: [events]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ashlar-fencing
  labels: {{- include "ashlar.labels" (list . "fencing") | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ashlar-fencing }
subjects:
  - { kind: ServiceAccount, name: ashlar-fencing, namespace: {{ .Release.Namespace }} }
{{- end }}
