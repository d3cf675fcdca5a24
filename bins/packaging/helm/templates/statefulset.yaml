{{- $name := include "raftkv.name" . }}
{{- $host := printf "$(POD_NAME).%s" (include "raftkv.domain" .) }}
{{- $clients := include "raftkv.scheme" .Values.tls.clients }}
{{- $peers := include "raftkv.scheme" .Values.tls.peers }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $majority := add1 (div (int .spec.replicas) 2) }}
{{- if lt (int $.Values.replicaCount) $majority }}
{{- fail (printf "%d of %d members are no majority, so they could not remove the others; scale to %d first" (int $.Values.replicaCount) (int .spec.replicas) $majority) }}
{{- end }}
{{- end }}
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
  template:
    metadata:
      labels: {{- include "raftkv.selector" . | nindent 8 }}
      annotations:
        {{- merge (deepCopy .Values.podAnnotations) (dict "prometheus.io/scrape" "true" "prometheus.io/port" "2381") | toYaml | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      # The variables of a service named etcd would be read as flags.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . | quote }}
      {{- end }}
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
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
                  matchLabels: {{- include "raftkv.selector" . | nindent 20 }}
      {{- end }}
      containers:
        - name: raftkv
          image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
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
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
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
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {{- include "raftkv.claim" .Values.storage | nindent 8 }}
    {{- if and .Values.backups.enabled (not .Values.backups.existingClaim) }}
    - metadata: {name: backups}
      spec: {{- include "raftkv.claim" .Values.backups | nindent 8 }}
    {{- end }}
