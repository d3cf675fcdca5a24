{{- $name := include "raftkv.name" . }}
{{- $members := list }}
{{- range until (int .Values.replicaCount) }}
{{- $url := printf "%s://%s-%d.%s:2380" (include "raftkv.scheme" $.Values.tls.peers) $name . (include "raftkv.domain" $) }}
{{- $members = append $members (printf "%s-%d=%s" $name . $url) }}
{{- end }}
# Members read this file while they run, so scaling restarts none of them.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-members
  labels: {{- include "raftkv.labels" . | nindent 4 }}
data:
  initial-cluster: {{ join "," $members | quote }}
  {{- with .Values.restore }}
  restore: {{ . | quote }}
  {{- end }}
  {{- with .Values.recover }}
  recover: {{ . | quote }}
  {{- end }}
  {{- with .Values.backups.abandon }}
  abandon: {{ join "," . | quote }}
  {{- end }}
  # For the check before a rollback.
  peer-tls-step: {{ include "raftkv.peerTlsStep" . | quote }}
  recovery: {{ include "raftkv.recovery" . | quote }}
  pod-hash: {{ include "raftkv.pod" . | sha256sum | quote }}
