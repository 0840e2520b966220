{{- /*
Two Jobs make scaling down safe. Before the change, one moves all copies away from the nodes that will go. After the change, the
other one removes these nodes from the cluster.

An upgrade runs them only when it lowers the number of nodes, so any other upgrade works on a cluster that does not answer. The
ConfigMap still has the old number after a `kubectl scale`. A rollback runs the hooks that were rendered for its target revision,
when the later numbers were unknown. So it always runs them.
*/}}
{{- $name := include "broky.name" . }}
{{- $tls := include "broky.tlsSecret" . }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 }}
{{- $configured := lookup "v1" "ConfigMap" .Release.Namespace $name | dig "data" "nodes" 0 }}
{{- $isShrinking := gt (max $running $configured) (int64 .Values.nodes) }}
{{- $staying := list }}
{{- range until (int .Values.nodes) }}
{{- $staying = append $staying (printf "%s-%d" $name .) }}
{{- end }}
{{- range $command, $phase := dict "drain" "pre" "forget" "post" }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ $command }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "broky.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $phase }}-rollback{{ if $isShrinking }},{{ $phase }}-upgrade{{ end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  template:
    metadata:
      labels:
        {{- include "broky.releaseSelector" $ | nindent 8 }}
        app.kubernetes.io/component: {{ $command }}
        {{- with include "broky.podLabels" $ }}
        {{- nindent 8 . }}
        {{- end }}
      {{- with $.Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "broky.pod" $ | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: {{ $command }}
          {{- include "broky.container" $ | nindent 10 }}
          args: [{{ $command }}, --except, {{ join "," $staying | quote }}, --admin, "{{ include "broky.host" $ }}:7402"]
          resources:
            requests: {cpu: 50m}
            limits: {cpu: 1, memory: 128Mi}
          {{- if $tls }}
          # The certificate of the nodes has the rights of an admin.
          env:
            - {name: BROKY_TLS, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: {{ quote $tls }}}
          {{- else if include "broky.needsAdminToken" $ }}
          # The first upgrade that makes the Secret runs the drain before that. The former nodes need no token.
          env:
            - name: BROKY_ADMIN_TOKEN
              valueFrom:
                secretKeyRef: {name: {{ $name }}-admin, key: token, optional: true}
          {{- end }}
{{- end }}
