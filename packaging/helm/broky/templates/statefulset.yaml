{{- $name := include "broky.name" . }}
{{- include "broky.checkSaving" . }}
{{- $tls := include "broky.tlsSecret" . }}
{{- $hasVolumes := include "broky.hasVolumes" . }}
{{- $scheme := empty $tls | ternary "HTTP" "HTTPS" }}
# The number of nodes is not in the pod template, so that scaling restarts no pod. A node reads it at its start, as --expect.
# A new cluster thus needs all nodes, and added pods can never found a second cluster among themselves.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "broky.labels" . | nindent 4 }}
data:
  nodes: {{ int .Values.nodes | quote }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "broky.labels" . | nindent 4 }}
spec:
  replicas: {{ int .Values.nodes }}
  serviceName: {{ $name }}-nodes
  # No node is ready before the nodes have met, so they must start together. A rollout still takes one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "broky.nodeSelector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "broky.nodeSelector" . | nindent 8 }}
        {{- with include "broky.podLabels" $ }}
        {{- nindent 8 . }}
        {{- end }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "broky.pod" . | nindent 6 }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      terminationGracePeriodSeconds: {{ include "broky.graceSeconds" . }}
      topologySpreadConstraints:
        {{- range .Values.topologySpreadConstraints }}
        - {{ toYaml . | indent 10 | trim }}
          {{- if not (hasKey . "labelSelector") }}
          labelSelector:
            matchLabels: {{- include "broky.nodeSelector" $ | nindent 14 }}
          {{- end }}
        {{- else }}
        {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
        - topologyKey: {{ . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "broky.nodeSelector" $ | nindent 14 }}
        {{- end }}
        {{- end }}
      containers:
        - name: broky
          {{- include "broky.container" . | nindent 10 }}
          args: [serve]
          env: {{- include "broky.env" . | nindent 12 }}
          ports:
            - {name: clients, containerPort: 7400}
            - {name: peers, containerPort: 7401}
            - {name: admin, containerPort: 7402}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          # A restarted node is ready when the next node may stop. A rollout waits for this probe, so its period is short.
          readinessProbe:
            httpGet: {path: /readyz, port: admin, scheme: {{ $scheme }}}
            periodSeconds: 1
            timeoutSeconds: 3
          # A node that hangs may not save its messages, so only a minute without an answer causes a restart.
          livenessProbe:
            httpGet: {path: /healthz, port: admin, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          {{- if or $tls .Values.access.secret $hasVolumes }}
          # Without subPath, Kubernetes updates the files of a changed Secret, and the node reloads them.
          volumeMounts:
            {{- if $tls }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
            {{- if .Values.access.secret }}
            - {name: access, mountPath: /access, readOnly: true}
            {{- end }}
            {{- if $hasVolumes }}
            - {name: data, mountPath: /data}
            {{- end }}
          {{- end }}
      {{- if or $tls .Values.access.secret }}
      volumes:
        {{- with $tls }}
        - name: tls
          secret: {secretName: {{ quote . }}}
        {{- end }}
        {{- with .Values.access.secret }}
        - name: access
          secret: {secretName: {{ quote . }}}
        {{- end }}
      {{- end }}
  {{- if $hasVolumes }}
  # Without pods, the volumes have the only copies. A pod that was removed and forgotten joins again with its old volume.
  persistentVolumeClaimRetentionPolicy:
    whenScaled: Retain
    whenDeleted: Retain
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.volume.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.volume.size }}
  {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "broky.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "broky.nodeSelector" . | nindent 6 }}
