{{- if .Values.metrics.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "raftkv.name" . }}
  labels: {{- include "raftkv.metricsLabels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "raftkv.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
{{- end }}
