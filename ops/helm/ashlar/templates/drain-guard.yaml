{{- /* See docs/design/decisions/0058-drain-guard.md. */}}
{{- if and (include "ashlar.hasStorage" .) .Values.storage.drainGuard }}
# The storage pods create two idle pods per storage node from this template. They make an unsafe `kubectl drain` wait.
apiVersion: v1
kind: PodTemplate
metadata:
  name: ashlar-drain-guard
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" (list . "drain-guard") | nindent 4 }}
template:
  metadata:
    labels: {{- include "ashlar.selector" "drain-guard" | nindent 6 }}
    annotations: { ashlar.io/image: {{ include "ashlar.image" . | quote }} }
  spec:
    automountServiceAccountToken: false
    # A kubelet refuses a pod whose selector does not match, even if the pod names its node.
    nodeSelector: {{- toYaml .Values.storage.nodeSelector | nindent 6 }}
    # Nothing but a drain may evict these pods.
    priorityClassName: system-node-critical
    tolerations: [{ operator: Exists }]
    # The deletion must not wait for the kubelet, which may be down.
    terminationGracePeriodSeconds: 0
    securityContext: { runAsNonRoot: true, seccompProfile: { type: RuntimeDefault } }
    {{- with .Values.imagePullSecrets }}
    imagePullSecrets:
      {{- range . }}
      - name: {{ . }}
      {{- end }}
    {{- end }}
    containers:
      - name: idle
        image: {{ include "ashlar.image" . }}
        command: [sleep, infinity]
        securityContext: {{- include "ashlar.restrictedSecurityContext" . | nindent 10 }}
        resources: { requests: { cpu: 1m, memory: 4Mi } }
{{- end }}
