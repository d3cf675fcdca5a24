apiVersion: v1
kind: Service
metadata:
  name: {{ include "raftkv.name" . }}
  labels: {{- include "raftkv.labels" . | nindent 4 }}
spec:
  selector: {{- include "raftkv.selector" . | nindent 4 }}
  ports:
    - {name: clients, port: 2379, targetPort: clients}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "raftkv.name" . }}-peers
  labels: {{- include "raftkv.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Members must find each other to become ready.
  publishNotReadyAddresses: true
  selector: {{- include "raftkv.selector" . | nindent 4 }}
  ports:
    - {name: clients, port: 2379, targetPort: clients}
    - {name: peers, port: 2380, targetPort: peers}
