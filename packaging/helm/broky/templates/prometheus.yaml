{{- if .Values.prometheus.enabled }}
{{- $name := include "broky.name" . }}
{{- /* The rules and the dashboard tell clusters apart by the label `job`. */}}
{{- $job := printf "broky/%s/%s" .Release.Namespace $name }}
{{- $labels := merge (include "broky.labels" . | fromYaml) .Values.prometheus.labels }}
{{- /* Prometheus selects by its labels, so they override commonLabels. */}}
{{- range $key, $value := .Values.prometheus.labels }}
{{- if hasKey ($.Values.commonLabels | default dict) $key }}
{{- $_ := set $labels $key $value }}
{{- end }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "broky.nodeSelector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: admin
      {{- with include "broky.tlsSecret" . }}
      scheme: https
      tlsConfig:
        serverName: {{ include "broky.host" $ }}
        ca:
          secret: {name: {{ quote . }}, key: ca.crt}
      {{- end }}
      relabelings:
        - action: replace
          targetLabel: job
          replacement: {{ $job }}
        # The default is the pod's address, which changes with each restart.
        - action: replace
          sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
          replacement: ${1}.{{ include "broky.nodesHost" . }}:7402
---
{{- /* alerts.yml is a link to the rules in packaging/prometheus. Each release limits them to its own job. */}}
{{- $groups := (.Files.Get "alerts.yml" | fromYaml).groups | required "the chart's alerts.yml must be a symbolic link to the rules" }}
{{- range $groups }}
{{- range .rules }}
{{- $_ := set . "expr" (printf `(%s) and on (job) label_replace(vector(1), "job", %q, "", "")` .expr $job) }}
{{- $_ := set .labels "namespace" $.Release.Namespace }}
{{- end }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  groups: {{- toYaml $groups | nindent 4 }}
{{- end }}
