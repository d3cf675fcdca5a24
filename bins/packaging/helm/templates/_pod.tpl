{{/* The template of the pods. Any change of it restarts them, one at a time. */}}
{{- define "raftkv.pod" -}}
{{- $name := include "raftkv.name" . }}
{{- $host := printf "$(POD_NAME).%s" (include "raftkv.domain" .) }}
{{- $clients := include "raftkv.scheme" .Values.tls.clients }}
{{- $peers := include "raftkv.scheme" .Values.tls.peers -}}
metadata:
  labels:
    {{- include "raftkv.selector" . | nindent 4 }}
    {{- with merge dict (.Values.podLabels | default dict) (.Values.commonLabels | default dict) }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  annotations:
    {{- merge (deepCopy (.Values.podAnnotations | default dict)) (dict "prometheus.io/scrape" "true" "prometheus.io/port" "2381") | toYaml | nindent 4 }}
spec:
  {{- include "raftkv.podSettings" . | nindent 2 }}
  {{- with .Values.topologySpreadConstraints }}
  topologySpreadConstraints:
    {{- range . }}
    - {{ merge (deepCopy .) (ternary dict (dict "labelSelector" (dict "matchLabels" (include "raftkv.selector" $ | fromYaml))) (hasKey . "labelSelector")) | toJson }}
    {{- end }}
  {{- end }}
  {{- if .Values.affinity }}
  affinity: {{ toJson .Values.affinity }}
  {{- else }}
  affinity:
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels: {{- include "raftkv.selector" . | nindent 16 }}
  {{- end }}
  containers:
    - name: raftkv
      {{- include "raftkv.containerSettings" . | nindent 6 }}
      env:
        - name: POD_NAME
          valueFrom: {fieldRef: {fieldPath: metadata.name}}
        # Kubernetes copies this label from the node: from 1.35 on, or with the feature gate PodTopologyLabelsAdmission.
        - name: RAFTKV_ZONE
          valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
        {{- with .Values.leaderPriority }}
        {{- $priorities := list }}
        {{- range $zone, $priority := . }}
        {{- $priorities = append $priorities (printf "%s=%d" $zone (int $priority)) }}
        {{- end }}
        - {name: RAFTKV_LEADER_PRIORITY, value: {{ join "," $priorities | quote }}}
        {{- end }}
        # A pod reads these at its start, so changing them restarts nothing.
        {{- range list "restore" "recover" "abandon" }}
        - name: RAFTKV_{{ upper . }}
          valueFrom: {configMapKeyRef: {name: {{ $name }}-members, key: {{ . }}, optional: true}}
        {{- end }}
        {{- if .Values.backups.enabled }}
        # Not a flag, which an image of 0.2.0 would refuse.
        - {name: RAFTKV_GUARD_BACKUPS, value: "true"}
        {{- end }}
        {{- range .Values.extraEnv }}
        - {{ toJson . }}
        {{- end }}
      {{- with .Values.extraEnvFrom }}
      envFrom: {{ toJson . }}
      {{- end }}
      args:
        - serve
        - --name=$(POD_NAME)
        - --data-dir=/var/lib/raftkv/data
        - --self-healing
        - --initial-cluster-file=/etc/raftkv/members/initial-cluster
        - --listen-client-urls={{ $clients }}://0.0.0.0:2379
        - --advertise-client-urls={{ $clients }}://{{ $host }}:2379
        - --listen-peer-urls={{ $peers }}://0.0.0.0:2380
        - --initial-advertise-peer-urls={{ $peers }}://{{ $host }}:2380
        - --listen-metrics-urls=http://0.0.0.0:2381
        {{- if .Values.tls.clients.secretName }}
        - --cert-file=/etc/raftkv/clients/tls.crt
        - --key-file=/etc/raftkv/clients/tls.key
        {{- if .Values.tls.clients.requireCertificates }}
        - --trusted-ca-file=/etc/raftkv/clients/ca.crt
        - --client-cert-auth
        {{- end }}
        {{- end }}
        {{- if .Values.tls.peers.secretName }}
        - --peer-cert-file=/etc/raftkv/peers/tls.crt
        - --peer-key-file=/etc/raftkv/peers/tls.key
        - --peer-trusted-ca-file=/etc/raftkv/peers/ca.crt
        - --peer-client-cert-auth
        {{- end }}
        {{- if .Values.backups.enabled }}
        - --backup-dir=/var/backups/raftkv
        - --backup-interval={{ .Values.backups.interval }}
        - --backup-keep={{ .Values.backups.keep }}
        {{- end }}
        {{- if (.Values.rootPassword).secretName }}
        - --root-password-file=/etc/raftkv/root/password
        {{- end }}
        {{- range .Values.extraArgs }}
        - {{ . | quote }}
        {{- end }}
      ports:
        - {name: clients, containerPort: 2379}
        - {name: peers, containerPort: 2380}
        - {name: metrics, containerPort: 2381}
      # A member may wait long for the others, and a restart would not help.
      startupProbe:
        httpGet: {port: metrics, path: "/livez?exclude=serializable_read"}
        periodSeconds: 2
        failureThreshold: 1800
      livenessProbe:
        httpGet: {port: metrics, path: "/livez?exclude=serializable_read"}
        timeoutSeconds: 10
        failureThreshold: 6
      readinessProbe:
        httpGet: {port: metrics, path: /readyz}
        periodSeconds: 5
        timeoutSeconds: 5
        failureThreshold: 2
      resources: {{ toJson .Values.resources }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/raftkv}
        - {name: members, mountPath: /etc/raftkv/members, readOnly: true}
        {{- range $side, $tls := .Values.tls }}
        {{- if $tls.secretName }}
        - {name: {{ $side }}, mountPath: /etc/raftkv/{{ $side }}, readOnly: true}
        {{- end }}
        {{- end }}
        {{- if .Values.backups.enabled }}
        - {name: backups, mountPath: /var/backups/raftkv}
        {{- end }}
        {{- if (.Values.rootPassword).secretName }}
        - {name: root-password, mountPath: /etc/raftkv/root, readOnly: true}
        {{- end }}
        {{- range .Values.extraVolumeMounts }}
        - {{ toJson . }}
        {{- end }}
  volumes:
    - name: members
      configMap: {name: {{ $name }}-members}
    {{- range $side, $tls := .Values.tls }}
    {{- if $tls.secretName }}
    - name: {{ $side }}
      secret: {secretName: {{ $tls.secretName | quote }}}
    {{- end }}
    {{- end }}
    {{- if and .Values.backups.enabled .Values.backups.existingClaim }}
    - name: backups
      persistentVolumeClaim: {claimName: {{ .Values.backups.existingClaim | quote }}}
    {{- end }}
    {{- with (.Values.rootPassword).secretName }}
    - name: root-password
      secret:
        secretName: {{ . | quote }}
        items: [{key: {{ $.Values.rootPassword.key | default "password" | quote }}, path: password}]
    {{- end }}
    {{- range .Values.extraVolumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
