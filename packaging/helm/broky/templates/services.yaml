# Leads to a ready node. Clients get the names of all nodes from it.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "broky.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "broky.labels" . | nindent 4 }}
  {{- with .Values.serviceAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  selector: {{- include "broky.nodeSelector" . | nindent 4 }}
  ports:
    - {name: clients, port: 7400, targetPort: clients}
    - {name: admin, port: 7402, targetPort: admin}
    {{- /* With --reuse-values, `mqtt` or its port can be missing. A NetworkPolicy sees only the target port. */}}
    {{- if (.Values.mqtt).enabled }}
    - {name: mqtt, port: {{ .Values.mqtt.port | default 1883 }}, targetPort: clients}
    {{- end }}
---
# Gives each pod a name. Nodes must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "broky.name" . }}-nodes
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "broky.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "broky.nodeSelector" . | nindent 4 }}
  ports:
    - {name: clients, port: 7400, targetPort: clients}
    - {name: peers, port: 7401, targetPort: peers}
    - {name: admin, port: 7402, targetPort: admin}
---
# A starting node finds the others at this fixed address. DNS caches the addresses of pods, and during a quick rollout all of them
# can be out of date.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "broky.name" . }}-join
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "broky.labels" . | nindent 4 }}
spec:
  publishNotReadyAddresses: true
  selector: {{- include "broky.nodeSelector" . | nindent 4 }}
  ports:
    - {name: peers, port: 7401, targetPort: peers}
