# The values of the walpost chart. Helm rejects any value that is not listed here (values.schema.json).

# A parent chart can use this value as `condition: walpost.enabled`. This chart ignores it.
enabled: true

# Objects are named RELEASE-walpost, or RELEASE-ALIAS in a subchart.
nameOverride: ""
fullnameOverride: ""

image:
  # This value is required. There is no public image, so build one and push it to your registry.
  repository: ""
  # The default is the chart's appVersion.
  tag: ""
  # A digest such as `sha256:...` takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# One replica is the leader. The others are standbys, which take over within seconds.
replicas: 2

# With 0, each pod relays all shards of the outbox. With N, each of N shards gets its own Deployment with `replicas`
# pods. If the outbox has more than N shards (`walpost setup --shards`), the additional shards are not relayed.
shards: 0

# The Deployment's update strategy. By default, an old pod is removed only after a new one is ready.
strategy: {}

# With `[run, --setup]`, the relay also creates missing database objects, if its role has the privileges.
args: [run]

# The content of walpost.toml, without secrets. `walpost config template` lists all settings. The chart sets http.listen
# and shutdown.timeout itself.
config: |
  [kafka]
  brokers = "kafka:9092"

# A Secret in the release's namespace. `files` maps environment variables to keys of the Secret. Each key is mounted as
# a file, and its path is passed in the variable with the suffix _FILE.
secret:
  # Set this to an empty string to use no Secret.
  name: walpost
  files:
    WALPOST_DATABASE_URL: database-url
    # WALPOST_KAFKA_SASL_PASSWORD: kafka-password

# Additional environment variables, volumes and mounts, for example for a CA certificate. They have the same format as
# in a pod specification.
env: []
envFrom: []
volumes: []
volumeMounts: []
# An entry with `restartPolicy: Always` is a sidecar, such as a database proxy (Kubernetes 1.29 and later).
initContainers: []

# The admin server, which serves the probes, the metrics and the status page. Put an IPv6 address in brackets.
http:
  address: "0.0.0.0"
  port: 9464
  # A Secret with the token that protects the metrics and the status. The PodMonitor sends this token, and the probes do
  # not need it.
  token:
    secretName: ""
    key: token
  # A Secret with the keys tls.crt and tls.key. The probes and the PodMonitor then use HTTPS.
  tls:
    secretName: ""
    # The PodMonitor needs a host name from the certificate, and the Secret's key for the CA certificate.
    serverName: ""
    caKey: ca.crt

# The time that a terminating pod has to deliver the rows that it has read. It is killed 20 seconds after that.
shutdownTimeoutSeconds: 25

# Memory use is bounded by the window and librdkafka's queue, regardless of the size of a transaction.
resources:
  requests:
    cpu: 100m
    memory: 128Mi
  limits:
    memory: 512Mi

# The default is the namespace's default service account. The account's token is not mounted, because walpost does not
# use the Kubernetes API.
serviceAccountName: ""
serviceAccount:
  create: false
  # This name takes precedence over serviceAccountName. If both are empty, a created account has the same name as the
  # other objects.
  name: ""
  annotations: {}

# On OpenShift, which assigns its own ids, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  seccompProfile:
    type: RuntimeDefault

podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
affinity: {}
# If this is empty, pods prefer different nodes, and also different zones if the nodes have zone labels. The preference
# for zones is added to `affinity`. An entry without a labelSelector selects the pods of its own Deployment.
topologySpreadConstraints: []

podDisruptionBudget:
  enabled: true

# A PodMonitor for the Prometheus operator.
podMonitor:
  enabled: false
  interval: 15s
  # The labels by which your Prometheus selects its monitors.
  labels: {}
  # The labels of the pods (see podLabels) that Prometheus adds to every metric and alert, such as [team].
  podTargetLabels: []
  # The tlsConfig of the PodMonitor's endpoint. By default, it is derived from http.tls.
  tlsConfig: {}

# The alert rules for the Prometheus operator. They cover every relay that Prometheus scrapes, so enable them in only
# one release.
prometheusRule:
  enabled: false
  labels: {}
  # The URL of the runbook, which is a relay's /runbook or your copy of docs/alerts.md. By default, alerts link to a
  # pod's address.
  runbookUrl: ""

# The dashboard, as a ConfigMap for Grafana's sidecar.
dashboard:
  enabled: false
  # The default is the label grafana_dashboard: "1".
  labels: {}

networkPolicy:
  enabled: false
  # The clients that may reach the admin server, in the format of `from` in a NetworkPolicy. If the list is empty, all
  # clients are allowed.
  from: []
  # The destinations that walpost may connect to, in the format of `egress` in a NetworkPolicy. Include Postgres, Kafka
  # and DNS. If the list is empty, all destinations are allowed.
  egress: []
