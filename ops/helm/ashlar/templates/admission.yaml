{{- /* Limits of the service accounts that RBAC cannot express. See docs/design/decisions/0084-chart-privileges.md. */}}

{{- /*
The start of a policy for the requests of one service account, up to its resource rules, and the policy's binding.
Argument: (list . "component" "service account")
*/}}
{{- define "ashlar.accountPolicy" -}}
{{- $root := first . -}}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ last . }}
  labels: {{- include "ashlar.labels" (initial .) | nindent 4 }}
spec:
  policyName: {{ last . }}
  validationActions: [Deny]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ last . }}
  labels: {{- include "ashlar.labels" (initial .) | nindent 4 }}
spec:
  matchConditions:
    - name: account
      expression: request.userInfo.username == 'system:serviceaccount:{{ $root.Release.Namespace }}:{{ last . }}'
{{- end }}

{{ include "ashlar.accountPolicy" (list . "controller" "ashlar-csi-controller") }}
  matchConstraints:
    resourceRules:
      - { apiGroups: [''], apiVersions: [v1], operations: [CREATE, UPDATE, DELETE], resources: [persistentvolumes] }
      - apiGroups: [storage.k8s.io]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [volumeattachments, volumeattachments/status]
  variables:
    - { name: spec, expression: "dyn(request.operation == 'DELETE' ? oldObject : object).spec" }
  validations:
    # A hostPath volume would give access to a node.
    - expression: variables.spec.?csi.?driver.orValue(variables.spec.?attacher.orValue('')) == 'csi.ashlar.io'
      message: the Ashlar controller may only change the volumes and attachments of csi.ashlar.io
    # A kubelet may read the Secrets that its volumes name, in any namespace.
    - expression: >-
        request.operation != 'CREATE' || variables.spec.?csi.orValue({}).all(field, !field.endsWith('SecretRef'))
      message: Ashlar volumes use no Secrets; remove the secret parameters from the StorageClass

{{- if .Values.fencing.enabled }}
---
{{ include "ashlar.accountPolicy" (list . "fencing" "ashlar-fencing") }}
  matchConstraints:
    resourceRules:
      - { apiGroups: [''], apiVersions: [v1], operations: [UPDATE], resources: [nodes] }
  variables:
    # Each check compares in both directions, to find added and removed entries.
    - { name: pairs, expression: '[[dyn(object), dyn(oldObject)], [dyn(oldObject), dyn(object)]]' }
  validations:
    # A label could make any node a storage node.
    - expression: >-
        variables.pairs.all(pair,
          pair[0].metadata.all(key, key in ['annotations', 'managedFields'] ||
            key in pair[1].metadata && pair[0].metadata[key] == pair[1].metadata[key]) &&
          pair[0].metadata.?annotations.orValue({}).all(key, key == 'ashlar.io/fenced' ||
            pair[0].metadata.annotations[?key] == pair[1].metadata.?annotations[?key]) &&
          pair[0].spec.all(key, key == 'taints' || key in pair[1].spec && pair[0].spec[key] == pair[1].spec[key]) &&
          pair[0].spec.?taints.orValue([]).all(taint, taint in pair[1].spec.?taints.orValue([]) ||
            taint.key == 'node.kubernetes.io/out-of-service' && taint.?value.orValue('') == 'ashlar'))
      message: Ashlar's fencing may only change its own annotation and taint
{{- end }}

{{- if include "ashlar.hasStorage" . }}
---
{{ include "ashlar.accountPolicy" (list . "storage-node" "ashlar-storage") }}
  matchConstraints:
    namespaceSelector:
      matchLabels: { kubernetes.io/metadata.name: {{ .Release.Namespace | quote }} }
    resourceRules:
      - { apiGroups: [''], apiVersions: [v1], operations: [CREATE], resources: [configmaps, secrets] }
      - { apiGroups: [''], apiVersions: [v1], operations: [CREATE, DELETE], resources: [pods] }
      - { apiGroups: [policy], apiVersions: [v1], operations: [CREATE, DELETE], resources: [poddisruptionbudgets] }
  variables:
    - { name: kind, expression: request.kind.kind }
    - { name: object, expression: "dyn(request.operation == 'DELETE' ? oldObject : object)" }
    - { name: isNewPod, expression: "variables.kind == 'Pod' && request.operation == 'CREATE'" }
    - { name: pod, expression: variables.object.spec }
  validations:
    - expression: variables.kind != 'ConfigMap' || variables.object.metadata.name == 'ashlar-cluster'
      message: Ashlar's storage pods may only create the ConfigMap ashlar-cluster
    # Other Secrets could request the token of a service account, or forge a revision of the Helm release.
    - expression: >-
        variables.kind != 'Secret' || variables.object.type == 'Opaque' &&
        variables.object.metadata.name in {{ include "ashlar.credentialSecrets" . }}
      message: Ashlar's storage pods may only create the Secrets with Ashlar's credentials
    - expression: >-
        variables.kind in ['ConfigMap', 'Secret'] ||
        variables.object.metadata.?labels[?'app.kubernetes.io/component'].orValue('') == 'drain-guard'
      message: Ashlar's storage pods may only create and delete drain guards
    - expression: >-
        !variables.isNewPod || [{{ toJson .Values.storage.nodeSelector }}].all(labels,
          labels.all(key, variables.pod.?nodeSelector[?key] == labels[?key]))
      message: a drain guard must select the storage nodes
    # The image is not checked, because admission webhooks may redirect it to a mirror.
    - expression: >-
        !variables.isNewPod ||
        variables.pod.serviceAccountName == 'default' &&
        !variables.pod.exists(field, field in ['hostIPC', 'hostNetwork', 'hostPID', 'initContainers', 'resourceClaims', 'volumes']) &&
        variables.pod.securityContext.?runAsNonRoot.orValue(false) &&
        variables.pod.securityContext.?seccompProfile.?type.orValue('') == 'RuntimeDefault' &&
        !variables.pod.securityContext.exists(field, field in ['appArmorProfile', 'sysctls']) &&
        !variables.pod.securityContext.?seLinuxOptions.?type.hasValue() &&
        variables.pod.containers.all(container,
          !container.exists(field, field in ['lifecycle', 'ports'] || field.endsWith('Probe')) &&
          container.?securityContext.?allowPrivilegeEscalation == optional.of(false) &&
          container.securityContext.?runAsNonRoot.orValue(true) &&
          container.securityContext.?capabilities.?drop == optional.of(['ALL']) &&
          !has(container.securityContext.capabilities.add) &&
          container.securityContext.all(field, field in [
            'allowPrivilegeEscalation', 'capabilities', 'readOnlyRootFilesystem', 'runAsGroup', 'runAsNonRoot', 'runAsUser']))
      message: >-
        a drain guard must have no privileges, volumes or service account; exclude its pods from admission webhooks that
        add those, or set storage.drainGuard to false
{{- end }}
