{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "broky.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "broky.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "broky.nodeSelector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # The nodes and the hooks may use all ports.
    - from:
        - podSelector:
            matchLabels: {{- include "broky.releaseSelector" . | nindent 14 }}
    {{- /* An empty list gets no rule, because an empty `from` would admit every source. */}}
    {{- with .Values.networkPolicy.clients }}
    - ports: [{port: 7400}]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
    {{- with .Values.networkPolicy.admins }}
    - ports: [{port: 7402}]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
{{- end }}
