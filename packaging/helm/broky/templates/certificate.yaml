{{- with .Values.tls.issuerRef }}
{{- $name := include "broky.name" $ }}
# All nodes share this certificate. The wildcard covers the pods that scaling adds.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "broky.labels" $ | nindent 4 }}
spec:
  secretName: {{ include "broky.tlsSecret" $ }}
  issuerRef: {{- toYaml . | nindent 4 }}
  usages: [digital signature, key encipherment, server auth, client auth]
  dnsNames:
    - {{ include "broky.host" $ }}
    - {{ $name }}.{{ $.Release.Namespace }}.svc
    - {{ $name }}.{{ $.Release.Namespace }}
    - {{ $name }}
    - "*.{{ include "broky.nodesHost" $ }}"
    # For `kubectl port-forward`.
    - localhost
  ipAddresses: [127.0.0.1]
{{- end }}
