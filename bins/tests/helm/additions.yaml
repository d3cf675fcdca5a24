rootPassword: {secretName: login, key: secret}
networkPolicy:
  enabled: true
  clientsFrom: [{podSelector: {matchLabels: {role: client}}}]
extraEnv: [{name: ETCD_LOG_FORMAT, value: json}]
extraEnvFrom: [{configMapRef: {name: settings, optional: true}}]
extraVolumes: [{name: imports, persistentVolumeClaim: {claimName: imports}}]
extraVolumeMounts: [{name: imports, mountPath: /imports}]
commonLabels: {team: storage}
podLabels: {tier: data}
topologySpreadConstraints: [{maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: DoNotSchedule}]
podSecurityContext: {runAsNonRoot: true}
securityContext: {runAsUser: 1234}
