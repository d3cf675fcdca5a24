{{- $name := include "raftkv.name" . }}
{{- include "raftkv.checks" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "raftkv.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicaCount }}
  serviceName: {{ $name }}-peers
  # No member is ready without a majority, so they must not wait for each other.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "raftkv.selector" . | nindent 6 }}
  template: {{- include "raftkv.pod" . | nindent 4 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {{- include "raftkv.claim" .Values.storage | nindent 8 }}
    {{- if and .Values.backups.enabled (not .Values.backups.existingClaim) }}
    - metadata: {name: backups}
      spec: {{- include "raftkv.claim" .Values.backups | nindent 8 }}
    {{- end }}
