{{- if .Values.console.enabled }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ashlar-console
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" (list . "console") | nindent 4 }}
spec:
  # A logout that waits for a quorum is in the memory of one pod.
  replicas: 1
  strategy: { type: Recreate }
  selector:
    matchLabels: {{- include "ashlar.selector" "console" | nindent 6 }}
  template:
    metadata:
      labels: {{- include "ashlar.selector" "console" | nindent 8 }}
    spec:
      serviceAccountName: ashlar-console
      automountServiceAccountToken: false
      {{- include "ashlar.controllerPod" (list . "console") | nindent 6 }}
      containers:
        - name: console
          image: {{ include "ashlar.image" . }}
          command: [ashlar, console]
          args:
            - --api=/etc/ashlar/console.json
            - {{ print "--listen=" .Values.console.listenAddress ":4480" | quote }}
            {{- range .Values.console.urls }}
            - {{ print "--url=" . | quote }}
            {{- end }}
            {{- if .Values.console.tlsSecret }}
            - --tls-certificate=/run/tls/tls.crt
            - --tls-key=/run/tls/tls.key
            {{- end }}
          ports: [{ name: https, containerPort: 4480 }]
          # The probe does not depend on the Ashlar cluster, because the console is needed most during an outage.
          readinessProbe:
            httpGet: { path: /healthz, port: https, scheme: HTTPS }
            timeoutSeconds: 10
          securityContext: {{- include "ashlar.restrictedSecurityContext" . | nindent 12 }}
          resources: {{- toYaml .Values.console.resources | nindent 12 }}
          volumeMounts:
            - { name: credential, mountPath: /etc/ashlar, readOnly: true }
            {{- if .Values.console.tlsSecret }}
            - { name: tls, mountPath: /run/tls, readOnly: true }
            {{- end }}
      volumes:
        - name: credential
          secret: { secretName: {{ .Values.console.secret }} }
        {{- with .Values.console.tlsSecret }}
        - name: tls
          secret: { secretName: {{ . }} }
        {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: ashlar-console
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" (list . "console") | nindent 4 }}
spec:
  type: {{ .Values.console.serviceType }}
  selector: {{- include "ashlar.selector" "console" | nindent 4 }}
  ports: [{ name: https, port: 443, targetPort: https, appProtocol: https }]
---
# Has no permissions: the console does not use the Kubernetes API.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ashlar-console
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" (list . "console") | nindent 4 }}
{{- end }}
