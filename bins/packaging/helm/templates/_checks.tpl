{{/* Refuses values that cannot work, and upgrades that would cost the majority. rollback.yaml does the latter for a rollback. */}}
{{- define "raftkv.checks" -}}
{{- $name := include "raftkv.name" . }}
{{- $replicas := int .Values.replicaCount }}

{{- if and .Release.IsInstall (regexMatch "^[0-9]" $name) (semverCompare "<1.36.0-0" .Capabilities.KubeVersion.Version) }}
{{- fail "the name of the release must begin with a letter, as that of a Service must before Kubernetes 1.36" }}
{{- end }}

{{- $pods := list }}
{{- range until $replicas }}
{{- $pods = append $pods (printf "%s-%d" $name .) }}
{{- end }}
{{- range $value := list "restore" "recover" }}
{{- with get $.Values $value }}
{{- if not (has (splitList ":" . | first) $pods) }}
{{- fail (printf "%s must begin with the name of a pod: %s" $value (join ", " $pods)) }}
{{- end }}
{{- end }}
{{- end }}
{{- if and .Values.backups.enabled (not (regexMatch "^[0-9.]" .Values.backups.interval)) }}
{{- fail "backups.interval must be a duration, such as 1h" }}
{{- end }}
{{- if and .Values.restore .Values.recover }}
{{- fail "set only one of restore and recover" }}
{{- end }}
{{- if and (or .Values.restore .Values.recover (.Values.rootPassword).secretName) (regexMatch "^v?0\\.[12]\\." .Values.image.tag) }}
{{- fail "restore, recover and rootPassword need an image of 0.3.0 or later" }}
{{- end }}
{{- if and .Values.tls.peers.prepareOnly (not .Values.tls.peers.secretName) }}
{{- fail "tls.peers.prepareOnly needs tls.peers.secretName" }}
{{- end }}

{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $running := int .spec.replicas }}
{{- $majority := add1 (div $running 2) }}
{{- if lt $replicas $majority }}
{{- fail (printf "%d of %d members are no majority, so they could not remove the others; scale to %d first" $replicas $running $majority) }}
{{- end }}

{{- /* The pods may be behind their template. Without pods, the template counts. */}}
{{- $specs := dict }}
{{- range until $running }}
{{- with lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $name .) }}
{{- $_ := set $specs .metadata.name .spec }}
{{- end }}
{{- end }}
{{- $step := include "raftkv.peerTlsStep" $ }}
{{- range $owner, $spec := $specs | default (dict $name .spec.template.spec) }}
{{- $containers := toJson $spec.containers }}
{{- if and (gt $running 1) (eq $step "2") (not (contains "--peer-cert-file" $containers)) }}
{{- fail (printf "%s has no certificate for peers yet; upgrade with tls.peers.prepareOnly=true first, and wait until all pods have restarted" $owner) }}
{{- end }}
{{- if and (gt $running 1) (eq $step "0") (contains "--listen-peer-urls=https" $containers) (not (contains "--listen-peer-urls" (join " " $.Values.extraArgs))) }}
{{- fail (printf "%s still uses TLS for peers; keep the secret, upgrade with tls.peers.prepareOnly=true first, and wait until all pods have restarted" $owner) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
