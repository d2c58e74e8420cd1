{{- $kubelet := .Values.node.kubeletDirectory }}
{{- $health := printf "127.0.0.1:%v" .Values.node.healthPort }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ashlar-csi-node
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" (list . "node") | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "ashlar.selector" "node" | nindent 6 }}
  updateStrategy:
    # A restart delays mounts and unmounts but does not affect running pods.
    rollingUpdate: { maxUnavailable: 10% }
  template:
    metadata:
      labels: {{- include "ashlar.selector" "node" | nindent 8 }}
    spec:
      serviceAccountName: ashlar-csi-node
      # The node plugin does not use the Kubernetes API.
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      # The kernel's NVMe/TCP connections use the host network.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # The plugin runs as root and owns the CSI socket, so the sidecars must run as root too.
      securityContext:
        runAsUser: 0
        seccompProfile: { type: RuntimeDefault }
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ . }}
        {{- end }}
      {{- end }}
      {{- with .Values.node.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.node.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      initContainers:
        - name: load-nvme-tcp
          image: {{ include "ashlar.image" . }}
          # Only some read-only mounts need the first two.
          command: [sh, -c, 'modprobe -qa loop dm-snapshot; test -d /sys/module/nvme_tcp || modprobe nvme-tcp']
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext: { privileged: true }
          resources: {{- toYaml .Values.node.resources | nindent 12 }}
          volumeMounts: [{ name: modules, mountPath: /lib/modules, readOnly: true }]
      containers:
        - name: ashlar-csi
          image: {{ include "ashlar.image" . }}
          command: [ashlar-csi]
          args: ['--endpoint=unix:///csi/csi.sock', --api=/etc/ashlar/csi.json, --node=$(NODE_NAME){{ if has "node" .Values.topology }}, '--topology=csi.ashlar.io/node=$(NODE_NAME)'{{ end }}{{ if .Values.node.allowSinglePath }}, --allow-single-path{{ end }}{{ range $measure, $isUsed := .Values.node.isolation }}{{ if not $isUsed }}, --without-isolation={{ $measure }}{{ end }}{{ end }}{{ range without .Values.topology "node" }}, '--topology=topology.kubernetes.io/{{ . }}=$({{ upper . }})'{{ end }}]
          env:
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            {{- range without .Values.topology "node" }}
            - name: {{ upper . }}
              valueFrom: { fieldRef: { fieldPath: 'metadata.labels[''topology.kubernetes.io/{{ . }}'']' } }
            {{- end }}
          {{- include "ashlar.probes" (dict "host" "127.0.0.1" "port" .Values.node.healthPort) | nindent 10 }}
          # Required to connect, format and mount volumes.
          securityContext: { privileged: true }
          resources: {{- toYaml .Values.node.resources | nindent 12 }}
          volumeMounts:
            - { name: socket, mountPath: /csi }
            - { name: credential, mountPath: /etc/ashlar, readOnly: true }
            # Propagate mounts to the kubelet and to pods.
            - { name: kubelet, mountPath: {{ $kubelet }}, mountPropagation: Bidirectional }
            - { name: dev, mountPath: /dev }
            - { name: sys, mountPath: /sys }
        - name: csi-node-driver-registrar
          image: {{ .Values.sidecars.registrar }}
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path={{ $kubelet }}/plugins/csi.ashlar.io/csi.sock
          securityContext: {{- include "ashlar.restrictedSecurityContext" . | nindent 12 }}
          resources: {{- toYaml .Values.node.resources | nindent 12 }}
          volumeMounts:
            - { name: socket, mountPath: /csi }
            - { name: registration, mountPath: /registration }
        - name: livenessprobe
          image: {{ .Values.sidecars.livenessProbe }}
          args: [--csi-address=/csi/csi.sock, '--http-endpoint={{ $health }}', --probe-timeout=30s]
          securityContext: {{- include "ashlar.restrictedSecurityContext" . | nindent 12 }}
          resources: {{- toYaml .Values.node.resources | nindent 12 }}
          volumeMounts: [{ name: socket, mountPath: /csi }]
      volumes:
        - name: socket
          hostPath: { path: {{ $kubelet }}/plugins/csi.ashlar.io, type: DirectoryOrCreate }
        - name: registration
          hostPath: { path: {{ $kubelet }}/plugins_registry, type: Directory }
        - name: kubelet
          hostPath: { path: {{ $kubelet }}, type: Directory }
        - name: dev
          hostPath: { path: /dev }
        - name: sys
          hostPath: { path: /sys }
        - name: modules
          hostPath: { path: /lib/modules }
        - name: credential
          secret: { secretName: {{ .Values.node.secret }} }
