{{/*
`helm upgrade --reuse-values` uses the values.yaml of the installed chart. So each template must work without the values that an
earlier chart lacks, and the schema must not require them.
*/}}

{{/* The name of the StatefulSet and of the Service for clients. The other objects add a suffix to it. */}}
{{- define "broky.name" -}}
{{- $name := contains "broky" .Release.Name | ternary .Release.Name (printf "%s-broky" .Release.Name) -}}
{{- if gt (len $name) 52 -}}
{{- fail (printf "the name %s has more than the 52 characters that a StatefulSet allows: shorten the release name" $name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{/* The host name of the Service for clients. */}}
{{- define "broky.host" -}}
{{ include "broky.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* The host name of the headless Service. Each pod has the name POD.THIS. */}}
{{- define "broky.nodesHost" -}}
{{ include "broky.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* The names that a node accepts in the header Host: each form that DNS resolves in a pod, and the user's names. */}}
{{- define "broky.allowedHosts" -}}
{{- $name := include "broky.name" . -}}
{{- $hosts := list -}}
{{- range list $name (print $name "-nodes") (print $name "-join") (print "$(BROKY_NAME)." $name "-nodes") -}}
{{- $short := print . "." $.Release.Namespace -}}
{{- $full := print $short ".svc." (trimSuffix "." $.Values.clusterDomain) -}}
{{- $hosts = concat $hosts (list . $short (print $short ".svc") $full) -}}
{{- end -}}
{{- range .Values.env.BROKY_ALLOW_HOST | default "" | toString | splitList "," -}}
{{- $hosts = append $hosts (trim .) -}}
{{- end -}}
{{ $hosts | compact | uniq | join "," }}
{{- end -}}

{{/* Selects the nodes and the pods of the hooks. */}}
{{- define "broky.releaseSelector" -}}
app.kubernetes.io/name: broky
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "broky.nodeSelector" -}}
{{ include "broky.releaseSelector" . }}
app.kubernetes.io/component: node
{{- end -}}

{{- define "broky.labels" -}}
{{ include "broky.releaseSelector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- with .Values.commonLabels }}
{{ include "broky.userLabels" . }}
{{- end }}
{{- end -}}

{{/* The user's labels for the pods of nodes and hooks. */}}
{{- define "broky.podLabels" -}}
{{- with mergeOverwrite (dict) (.Values.commonLabels | default dict) (.Values.podLabels | default dict) -}}
{{ include "broky.userLabels" . }}
{{- end -}}
{{- end -}}

{{/* Prints a map of labels. Selectors and Helm depend on the chart's own labels, so the map must not replace them. */}}
{{- define "broky.userLabels" -}}
{{- range keys . -}}
{{- if regexMatch `^(app\.kubernetes\.io/(name|instance|component|managed-by)|helm\.sh/chart)$` . -}}
{{- fail (printf "commonLabels and podLabels must not have %s, because the chart sets it" .) -}}
{{- end -}}
{{- end -}}
{{ toYaml . }}
{{- end -}}

{{/* The name of the Secret with the certificate. Empty without TLS. */}}
{{- define "broky.tlsSecret" -}}
{{- if and .Values.tls.secret .Values.tls.issuerRef -}}
{{- fail "set only one of tls.secret and tls.issuerRef" -}}
{{- else if .Values.tls.issuerRef -}}
{{ include "broky.name" . }}-tls
{{- else -}}
{{ .Values.tls.secret }}
{{- end -}}
{{- end -}}

{{/*
The memory for messages, by the node's own rule for a container. The chart passes it on, because a sandboxed runtime can hide the
cgroup, and the volume must fit.
*/}}
{{- define "broky.memory" -}}
{{- $mebibytes := include "broky.mebibytes" .Values.resources.limits.memory -}}
{{ sub $mebibytes (max 80 (div $mebibytes 8)) }}MiB
{{- end -}}

{{/* A size in the forms of `--memory`, as whole MiB. The node itself rejects other forms. */}}
{{- define "broky.mebibytes" -}}
{{- $text := kindIs "float64" . | ternary (int64 .) . | toString | trim | lower -}}
{{- $unit := get (dict "k" 1024 "m" 1048576 "g" 1073741824) (regexFind "[kmg]" $text) | default 1 -}}
{{ div (mul (regexFind "^[0-9]+" $text | atoi) $unit) 1048576 }}
{{- end -}}

{{/* Not empty when a node takes this value of a variable as "on". */}}
{{- define "broky.isOn" -}}
{{- if has (toString . | trim | lower) (list "1" "true" "t" "yes" "y" "on") }}true{{ end -}}
{{- end -}}

{{/*
Not empty when the nodes have volumes. Without `volume.enabled`, a new StatefulSet gets them. An existing one stays as it is,
because Kubernetes rejects a change of its volumes.
*/}}
{{- define "broky.hasVolumes" -}}
{{- if kindIs "bool" .Values.volume.enabled -}}
{{ if .Values.volume.enabled }}true{{ end }}
{{- else -}}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "broky.name" .) -}}
{{ if or (empty $installed) ($installed.spec).volumeClaimTemplates }}true{{ end }}
{{- end -}}
{{- end -}}

{{/* The most that a node would write at a stop, in MiB. */}}
{{- define "broky.savedMebibytes" -}}
{{ include "broky.mebibytes" (.Values.env.BROKY_MEMORY | default (include "broky.memory" .)) }}
{{- end -}}

{{/* Describes a volume that cannot hold the saved file and the control log's 16 MiB. Otherwise empty. */}}
{{- define "broky.smallVolume" -}}
{{- $needed := add (include "broky.savedMebibytes" .) 16 -}}
{{- if and (include "broky.hasVolumes" .) (lt (include "broky.mebibytes" .Values.volume.size | atoi) $needed) -}}
volume.size is {{ .Values.volume.size }}, but saving everything needs {{ $needed }}Mi: raise it, or lower env.BROKY_MEMORY
{{- end -}}
{{- end -}}

{{/* Not empty when the nodes save at a stop. By default, they do so on a volume of any size. */}}
{{- define "broky.saves" -}}
{{- if hasKey .Values.env "BROKY_SAVE_ON_STOP" -}}
{{ include "broky.isOn" .Values.env.BROKY_SAVE_ON_STOP }}
{{- else if include "broky.hasVolumes" . -}}
true
{{- end -}}
{{- end -}}

{{/* Fails when `env` asks for saving, and the nodes have no volume. */}}
{{- define "broky.checkSaving" -}}
{{- if and (include "broky.saves" .) (not (include "broky.hasVolumes" .)) -}}
{{- fail "env.BROKY_SAVE_ON_STOP needs volume.enabled" -}}
{{- end -}}
{{- end -}}

{{/* The time for a stop. A node that saves gets at least 10 s, and the time to write its memory at 50 MiB/s. */}}
{{- define "broky.graceSeconds" -}}
{{- if include "broky.saves" . -}}
{{ max (.Values.terminationGracePeriodSeconds | default 30) (add 10 (div (include "broky.savedMebibytes" .) 50)) }}
{{- else -}}
{{ .Values.terminationGracePeriodSeconds | default 30 | int }}
{{- end -}}
{{- end -}}

{{/* OpenShift assigns ids from a range of the namespace, and rejects a pod that asks for others. */}}
{{- define "broky.podSecurityContext" -}}
{{- $context := dict "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault") -}}
{{- if not .Values.openshift -}}
{{- $context = merge $context (dict "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532) -}}
{{- end -}}
{{- range $field, $value := .Values.podSecurityContext -}}
{{- $_ := set $context $field $value -}}
{{- end -}}
{{ toYaml $context }}
{{- end -}}

{{/* The fields that the pods of nodes and hooks share. */}}
{{- define "broky.pod" -}}
# Kubernetes' variables for a Service named broky would begin with BROKY_, like the settings.
enableServiceLinks: false
automountServiceAccountToken: false
securityContext: {{- include "broky.podSecurityContext" . | nindent 2 }}
{{- with .Values.serviceAccountName }}
serviceAccountName: {{ quote . }}
{{- end }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end -}}

{{/* The fields that the containers of nodes and hooks share. */}}
{{- define "broky.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end -}}

{{/* Not empty when the admin port needs an identity, and the nodes have no certificate that could serve as one. */}}
{{- define "broky.needsAdminToken" -}}
{{- if and .Values.access.secret (not (include "broky.tlsSecret" .)) }}true{{ end -}}
{{- end -}}

{{/* The variables of a node that the chart sets. `env` must not replace them. */}}
{{- define "broky.wiring" -}}
{{- /* [::] also accepts IPv4. It is not the default, because a kernel without IPv6 cannot listen on it. */ -}}
{{- $any := empty .Values.ipv6 | ternary "0.0.0.0" "[::]" -}}
- name: BROKY_NAME
  valueFrom:
    fieldRef:
      fieldPath: metadata.name
- name: BROKY_LISTEN
  value: "{{ $any }}:7400"
- name: BROKY_PEER_LISTEN
  value: "{{ $any }}:7401"
- name: BROKY_ADMIN_LISTEN
  value: "{{ $any }}:7402"
- name: BROKY_ADVERTISE
  value: $(BROKY_NAME).{{ include "broky.nodesHost" . }}
- name: BROKY_JOIN
  value: {{ include "broky.name" . }}-join.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:7401,{{ include "broky.nodesHost" . }}:7401
- name: BROKY_EXPECT
  valueFrom:
    configMapKeyRef:
      name: {{ include "broky.name" . }}
      key: nodes
{{- if include "broky.tlsSecret" . }}
- name: BROKY_TLS
  value: /tls
{{- else }}
- name: BROKY_INSECURE
  value: "true"
{{- end }}
{{- if .Values.access.secret }}
- name: BROKY_ACCESS
  value: /access/access.toml
{{- end }}
{{- if include "broky.needsAdminToken" . }}
- name: BROKY_ADMIN_TOKEN
  valueFrom:
    secretKeyRef: {name: {{ include "broky.name" . }}-admin, key: token}
{{- end }}
- name: BROKY_DATA_DIR
  value: {{ include "broky.hasVolumes" . | empty | ternary "none" "/data" }}
{{- end -}}

{{/* All variables of a node. */}}
{{- define "broky.env" -}}
{{- range include "broky.wiring" . | fromYamlArray -}}
{{- if hasKey $.Values.env .name -}}
{{- fail (printf "env must not have %s, because the chart sets it" .name) -}}
{{- end -}}
{{- end -}}
{{ include "broky.wiring" . }}
- name: BROKY_ALLOW_HOST
  value: {{ include "broky.allowedHosts" . | quote }}
{{- if not (hasKey .Values.env "BROKY_CLUSTER") }}
# A pod can get the former address of another release's pod. The name keeps the two clusters apart.
- name: BROKY_CLUSTER
  value: {{ printf "%s/%s" .Release.Namespace (include "broky.name" .) | quote }}
{{- end }}
{{- if not (hasKey .Values.env "BROKY_MEMORY") }}
{{- if lt (include "broky.mebibytes" .Values.resources.limits.memory | atoi) 256 }}
{{- fail (printf "resources.limits.memory is %s, but a node needs at least 256Mi" .Values.resources.limits.memory) }}
{{- end }}
- name: BROKY_MEMORY
  value: {{ include "broky.memory" . }}
{{- end }}
{{- if not (hasKey .Values.env "BROKY_ZONE") }}
# Kubernetes can copy this label from the host to the pod. Without the label, the variable is empty.
- name: BROKY_ZONE
  valueFrom:
    fieldRef:
      fieldPath: metadata.labels['topology.kubernetes.io/zone']
{{- end }}
{{- range $name, $value := omit .Values.env "BROKY_ALLOW_HOST" }}
- name: {{ $name }}
  {{- /* Helm reads numbers as floats, and would print 1048576 with an exponent. */}}
  value: {{ kindIs "float64" $value | ternary (int64 $value) $value | quote }}
{{- end }}
{{- end -}}
