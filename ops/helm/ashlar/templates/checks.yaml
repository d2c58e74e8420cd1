{{- /* Refuses values and upgrades that would stop or expose the storage nodes. `helm template` finds no objects. */}}
{{- $running := lookup "apps/v1" "DaemonSet" .Release.Namespace "ashlar-storage" }}
{{- if include "ashlar.hasStorage" . }}
{{- $selector := .Values.storage.nodeSelector }}

{{- $secrets := include "ashlar.credentialSecrets" . | fromJsonArray }}
{{- if ne (uniq $secrets | len) (len $secrets) }}
{{- fail "controller.secret, node.secret and console.secret must differ from each other and from ashlar-admin" }}
{{- end }}

{{- $isProtected := false }}
{{- range keys $selector }}
{{- $isProtected = or $isProtected (regexMatch "^([^/]+\\.)?node-restriction\\.kubernetes\\.io/" .) }}
{{- end }}
{{- if not $isProtected }}
{{- fail (print "storage.nodeSelector needs a label with the prefix node-restriction.kubernetes.io/, or any node could "
  "label itself and get the master keys; add one") }}
{{- end }}

{{- $previous := dig "spec" "template" "spec" "nodeSelector" $selector $running }}
{{- $selected := list }}
{{- $dropped := list }}
{{- range (lookup "v1" "Node" "" "").items }}
{{- if include "ashlar.isSelected" (list . $selector) }}
{{- $selected = append $selected . }}
{{- else if include "ashlar.isSelected" (list . $previous) }}
{{- $dropped = append $dropped .metadata.name }}
{{- end }}
{{- end }}
{{- if $dropped }}
{{- fail (print "this upgrade would stop storage nodes that lack the labels of the new storage.nodeSelector: "
  (join ", " $dropped) "; run `kubectl label nodes NAME..." (include "ashlar.labelArguments" $selector) "` for those "
  "that are to stay, and remove the current labels ("
  (include "ashlar.labelArguments" $previous | trim) ") from the others") }}
{{- end }}

{{- /* Kubernetes sets the taints with this prefix itself, while a node is cordoned or has a problem. */}}
{{- $tainted := dict }}
{{- range $node := $selected }}
{{- range $node.spec.taints }}
{{- if and (ne .effect "PreferNoSchedule") (not (hasPrefix "node.kubernetes.io/" .key)) }}
{{- $_ := set $tainted $node.metadata.name .key }}
{{- end }}
{{- end }}
{{- end }}
{{- if and $selected (eq (len $tainted) (len $selected)) (not .Values.controller.nodeSelector) (not .Values.controller.tolerations) }}
{{- fail (print "the controller pods run on the storage nodes, but all of those are tainted ("
  (values $tainted | uniq | sortAlpha | join ", ") "); set controller.tolerations or controller.nodeSelector") }}
{{- end }}

{{- else if and .Release.IsUpgrade $running }}
{{- fail (print "this upgrade would stop all storage nodes, because neither storage.devices nor storage.nodeDevices "
  "is set; pass the release's values with --values or, to stop the nodes, first delete DaemonSet ashlar-storage") }}
{{- end }}
