{{- if include "broky.needsAdminToken" . }}
{{- $name := printf "%s-admin" (include "broky.name" .) }}
# With users and without TLS, the hooks and `kubectl exec` open the admin port with this token. An upgrade keeps it.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "broky.labels" . | nindent 4 }}
data:
  token: {{ lookup "v1" "Secret" .Release.Namespace $name | dig "data" "token" (randAlphaNum 43 | b64enc) | quote }}
{{- end }}
