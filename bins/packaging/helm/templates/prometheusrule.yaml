{{- if .Values.metrics.prometheusRule }}
{{- $name := include "raftkv.name" . }}
{{- $pods := printf "{namespace=%q,pod=~\"%s-[0-9]+\"}" .Release.Namespace $name }}
{{- $cluster := printf "%s/%s" .Release.Namespace $name }}
{{- $pod := printf "%s/{{ $labels.pod }}" .Release.Namespace }}
{{- $replicas := int .Values.replicaCount }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{- include "raftkv.metricsLabels" . | nindent 4 }}
spec:
  groups:
    - name: {{ $name }}
      rules:
        - alert: RaftkvNoMajority
          expr: (sum(etcd_server_has_leader{{ $pods }}) or vector(0)) < {{ add1 (div $replicas 2) }}
          for: 2m
          labels: {severity: critical, namespace: {{ .Release.Namespace | quote }}}
          annotations: {summary: "No majority of {{ $cluster }} has a leader. See the logs of its pods."}
        - alert: RaftkvMemberMissing
          expr: (sum(etcd_server_has_leader{{ $pods }} * (1 - etcd_server_is_learner{{ $pods }})) or vector(0)) < {{ $replicas }}
          for: 10m
          labels: {severity: warning, namespace: {{ .Release.Namespace | quote }}}
          annotations: {summary: "A member of {{ $cluster }} is down, has no leader or does not vote."}
        - alert: RaftkvFrequentElections
          expr: increase(etcd_server_leader_changes_seen_total{{ $pods }}[15m]) > {{ add $replicas 2 }}
          for: 5m
          labels: {severity: warning}
          annotations: {summary: "{{ $pod }} has seen many leaders. Run raftkv why."}
        - alert: RaftkvSlowDisk
          expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{{ $pods }}[5m])) > 0.5
          for: 10m
          labels: {severity: warning}
          annotations: {summary: "Some fsyncs of {{ $pod }} take more than half a second."}
        - alert: RaftkvLowSpace
          expr: etcd_mvcc_db_total_size_in_bytes{{ $pods }} / etcd_server_quota_backend_bytes{{ $pods }} > 0.8
          for: 5m
          labels: {severity: warning}
          annotations: {summary: "{{ $pod }} will soon have no space for writes. Compact, or enlarge its volume."}
        - alert: RaftkvDamagedValues
          expr: raftkv_damaged_values{{ $pods }} > 0
          for: 10m
          labels: {severity: warning}
          annotations: {summary: "{{ $pod }} has damaged values that it cannot repair yet. Check its disk, and start all members."}
        - alert: RaftkvLostValues
          expr: raftkv_lost_values{{ $pods }} > 0
          labels: {severity: critical}
          annotations: {summary: "{{ $pod }} has values of which no copy is left. Its log names their keys."}
        - alert: RaftkvConcern
          expr: raftkv_concerns{{ $pods }} > 0
          for: 15m
          labels: {severity: warning}
          annotations: {summary: "{{ $pod }} has a concern of the kind {{ "{{ $labels.kind }}" }}. Run raftkv status."}
        {{- if .Values.backups.enabled }}
        - alert: RaftkvBackupsFail
          expr: increase(raftkv_backup_failures_total{{ $pods }}[10m]) > 0
          for: 15m
          labels: {severity: warning}
          annotations: {summary: "{{ $pod }} cannot save backups. Its log says why."}
        {{- end }}
{{- end }}
