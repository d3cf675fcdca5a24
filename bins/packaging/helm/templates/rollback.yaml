{{- $name := include "raftkv.name" . }}
# A rollback applies stored manifests, so the checks in the templates do not run. Helm first runs this job of the revision that it
# goes back to. The job compares that revision with the ConfigMap in force.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-rollback
  labels: {{- include "raftkv.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      # The services and the disruption budget must not take it for a member. A sidecar would keep it from ending.
      labels: {{ merge (dict "app.kubernetes.io/name" "raftkv-rollback" "sidecar.istio.io/inject" "false") (.Values.commonLabels | default dict) | toJson }}
    spec:
      restartPolicy: Never
      {{- include "raftkv.podSettings" . | nindent 6 }}
      containers:
        - name: check
          {{- include "raftkv.containerSettings" . | nindent 10 }}
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {cpu: 100m, memory: 64Mi}
          env:
            - {name: TO_REPLICAS, value: {{ .Values.replicaCount | quote }}}
            - {name: TO_PEER_TLS_STEP, value: {{ include "raftkv.peerTlsStep" . | quote }}}
            - {name: TO_RECOVERY, value: {{ include "raftkv.recovery" . | quote }}}
            - {name: TO_POD_HASH, value: {{ include "raftkv.pod" . | sha256sum | quote }}}
            {{- range list "initial-cluster" "peer-tls-step" "recovery" "pod-hash" }}
            - name: {{ upper . | replace "-" "_" }}
              valueFrom: {configMapKeyRef: {name: {{ $name }}-members, key: {{ . }}, optional: true}}
            {{- end }}
          command:
            - sh
            - -c
            - {{ .Files.Get "check-rollback.sh" | quote }}
