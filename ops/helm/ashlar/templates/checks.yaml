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
  "label itself and get the master keys; add one or, instead of --reuse-values, pass --reset-then-reuse-values") }}
{{- end }}

{{- /* An upgrade from 0.4 deletes the DaemonSet first. This was its default selector. */}}
{{- $previous := dig "spec" "template" "spec" "nodeSelector" (dict "ashlar.io/storage" "true") $running }}
{{- $nodes := (lookup "v1" "Node" "" "").items }}
{{- $selected := list }}
{{- $dropped := list }}
{{- range $nodes }}
{{- if include "ashlar.isSelected" (list . $selector) }}
{{- $selected = append $selected . }}
{{- else if include "ashlar.isSelected" (list . $previous) }}
{{- $dropped = append $dropped .metadata.name }}
{{- end }}
{{- end }}
{{- $label := print "`kubectl label nodes NAME..." (include "ashlar.labelArguments" $selector) "`" }}
{{- if and .Release.IsUpgrade $dropped }}
{{- fail (print "these nodes have the labels of the previous release (" (include "ashlar.labelArguments" $previous | trim)
  "), but not those of storage.nodeSelector: " (join ", " $dropped) "; run " $label " for those that you have set up as "
  "storage nodes, and remove the previous labels from any other, which may have labeled itself") }}
{{- end }}
{{- if and .Release.IsUpgrade $nodes (not $running) (not $selected) }}
{{- fail (print "no node has the labels of storage.nodeSelector; run " $label " for the storage nodes") }}
{{- end }}

{{- /* The chart of version 0.4 did not set the annotation. */}}
{{- if and $running (not (dig "metadata" "annotations" "ashlar.io/feature-level" "" $running)) }}
{{- fail (print "the storage nodes run version 0.4, and a rolling upgrade from it is not supported; stop the pods that "
  "use volumes, run `kubectl --namespace " .Release.Namespace " delete daemonset ashlar-storage --cascade=foreground`, "
  "repeat this upgrade without --wait, and finalize it as described in docs/how-to/kubernetes.md") }}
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
