{{- /* See docs/design/decisions/0084-chart-privileges.md. */ -}}
# Helm creates this before an uninstall, and stops if the policy below refuses it.
apiVersion: v1
kind: ConfigMap
metadata:
  name: ashlar-uninstall
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" (list . "uninstall") | nindent 4 }}
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: ashlar-uninstall
  labels: {{- include "ashlar.labels" (list . "uninstall") | nindent 4 }}
spec:
  paramKind: { apiVersion: storage.k8s.io/v1, kind: VolumeAttachment }
  matchConstraints:
    objectSelector:
      matchLabels: {{- include "ashlar.selector" "uninstall" | nindent 8 }}
    resourceRules:
      - { apiGroups: [''], apiVersions: [v1], operations: [CREATE], resources: [configmaps] }
  validations:
    - expression: params.spec.attacher != 'csi.ashlar.io'
      # Helm marks the release as uninstalling even if a hook fails.
      messageExpression: >-
        'cannot uninstall Ashlar while volume ' + params.spec.source.?persistentVolumeName.orValue(params.metadata.name) +
        ' is attached to node ' + params.spec.nodeName + '; stop the pods that use volumes and try again, or keep the ' +
        'release with `helm rollback {{ .Release.Name }} {{ .Release.Revision }} --namespace {{ .Release.Namespace }}`'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: ashlar-uninstall
  labels: {{- include "ashlar.labels" (list . "uninstall") | nindent 4 }}
spec:
  policyName: ashlar-uninstall
  # The policy is evaluated for each attachment.
  paramRef: { selector: {}, parameterNotFoundAction: Allow }
  validationActions: [Deny]
