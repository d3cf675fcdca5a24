{{/* `helm upgrade --reuse-values` keeps the defaults of the old chart, so a value that 0.2.0 lacks may be missing. */}}

{{- define "raftkv.name" -}}
{{ ternary .Release.Name (printf "%s-raftkv" .Release.Name) (contains "raftkv" .Release.Name) | replace "." "-" | trunc 52 | trimSuffix "-" }}
{{- end }}

{{- define "raftkv.selector" -}}
app.kubernetes.io/name: raftkv
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "raftkv.labels" -}}
{{ include "raftkv.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- with .Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* The DNS name of a pod is its name, a dot, and this. */}}
{{- define "raftkv.domain" -}}
{{ include "raftkv.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Takes .Values.tls.clients or .Values.tls.peers. */}}
{{- define "raftkv.scheme" -}}
{{ if and .secretName (not .prepareOnly) }}https{{ else }}http{{ end }}
{{- end }}

{{/* 0: no certificates for peers. 1: certificates, but plain URLs. 2: TLS. Members that are two steps apart cannot talk. */}}
{{- define "raftkv.peerTlsStep" -}}
{{ with .Values.tls.peers }}{{ if not .secretName }}0{{ else if .prepareOnly }}1{{ else }}2{{ end }}{{ end }}
{{- end }}

{{/* Not empty if these values make a member recover. */}}
{{- define "raftkv.recovery" -}}
{{ .Values.recover | default "" }}{{ regexFind "-force-new-cluster[^ ]*" (join " " .Values.extraArgs) }}
{{- end }}

{{/* The labels of the objects for the Prometheus operator. */}}
{{- define "raftkv.metricsLabels" -}}
{{ merge (include "raftkv.labels" . | fromYaml) (.Values.metrics.labels | default dict) | toYaml }}
{{- end }}

{{/* What all pods of the chart have in common. */}}
{{- define "raftkv.podSettings" -}}
automountServiceAccountToken: false
# The variables of a service named etcd would be read as flags.
enableServiceLinks: false
{{- with .Values.podSecurityContext }}
securityContext: {{ toJson . }}
{{- else }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ . | quote }}
{{- end }}
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- end }}

{{- define "raftkv.containerSettings" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- with .Values.securityContext }}
securityContext: {{ toJson . }}
{{- else }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}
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
