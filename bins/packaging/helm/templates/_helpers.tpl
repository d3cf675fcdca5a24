{{- define "raftkv.name" -}}
{{ ternary .Release.Name (printf "%s-raftkv" .Release.Name) (contains "raftkv" .Release.Name) | trunc 52 | trimSuffix "-" }}
{{- end }}

{{- define "raftkv.selector" -}}
app.kubernetes.io/name: raftkv
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "raftkv.labels" -}}
{{ include "raftkv.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* The DNS name of a pod is its name, a dot, and this. */}}
{{- define "raftkv.domain" -}}
{{ include "raftkv.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Takes .Values.tls.clients or .Values.tls.peers. */}}
{{- define "raftkv.scheme" -}}
{{ if .secretName }}https{{ else }}http{{ end }}
{{- end }}

{{/* Takes .Values.storage or .Values.backups. */}}
{{- define "raftkv.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .className }}
storageClassName: {{ . | quote }}
{{- end }}
resources:
  requests:
    storage: {{ .size | quote }}
{{- end }}
