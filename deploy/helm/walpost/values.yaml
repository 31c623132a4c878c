# What can be set. `helm install` refuses anything else (values.schema.json).

# For `condition: walpost.enabled` in a parent chart. This chart itself ignores it.
enabled: true

# Objects are named RELEASE-walpost, or RELEASE-ALIAS in a subchart. An installation of chart 0.1.0 keeps the name RELEASE.
nameOverride: ""
fullnameOverride: ""

image:
  # Required. There is no public image: push the image to a registry of yours.
  repository: ""
  # Empty: the chart's appVersion.
  tag: ""
  # `sha256:...`. It takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# One relays, the others are standbys that take over within seconds.
replicas: 2

# 0: each pod relays all shards of the outbox, if it has any. N: each of N shards gets a Deployment with `replicas` pods.
# The outbox must not have more shards than this (`walpost setup --shards N`), or the others are not relayed.
shards: 0

# As in a Deployment. Empty: a rolling update that removes an old pod only after a new one is ready.
strategy: {}

# `[run, --setup]` also makes what is missing in the database, if the role may.
args: [run]

# The file walpost.toml, without secrets; `walpost config template` lists all settings. The chart itself sets
# http.listen and shutdown.timeout.
config: |
  [kafka]
  brokers = "kafka:9092"

# A Secret of the same namespace. Each key is mounted as a file, and walpost gets its path: the variable's name with
# _FILE.
secret:
  # Empty: none.
  name: walpost
  files:
    WALPOST_DATABASE_URL: database-url
    # WALPOST_KAFKA_SASL_PASSWORD: kafka-password

# Further variables, volumes and mounts, such as the certificate of an authority; as in a pod.
env: []
envFrom: []
volumes: []
volumeMounts: []
# With `restartPolicy: Always`, an entry is a sidecar, such as a database proxy (Kubernetes 1.29 and later).
initContainers: []

# Of the probes, the metrics and the status page. An address of IPv6 goes in brackets.
http:
  address: "0.0.0.0"
  port: 9464
  # A Secret with the token that the metrics and the status require. The PodMonitor sends it. Probes need none.
  token:
    secretName: ""
    key: token
  # A Secret with the keys tls.crt and tls.key. The probes and the PodMonitor then use HTTPS.
  tls:
    secretName: ""
    # For the PodMonitor: a name in the certificate, and the key of the Secret that holds the CA certificate.
    serverName: ""
    caKey: ca.crt

# How long SIGTERM may take to deliver what was read; the pod is killed 20 s later.
shutdownTimeoutSeconds: 25

# Memory is bounded by the window and librdkafka's queue, not by the size of a transaction.
resources:
  requests:
    cpu: 100m
    memory: 128Mi
  limits:
    memory: 512Mi

# Empty: the namespace's default account. Its token is not mounted: walpost does not talk to Kubernetes.
serviceAccountName: ""
serviceAccount:
  create: false
  # It takes precedence over serviceAccountName. If both are empty, a created account is named like the other objects.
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
# Empty: prefer different zones and nodes. An entry without a labelSelector selects the pods of its Deployment.
topologySpreadConstraints: []

podDisruptionBudget:
  enabled: true

# For the Prometheus operator.
podMonitor:
  enabled: false
  interval: 15s
  # Labels by which your Prometheus chooses its monitors.
  labels: {}
  # As in a PodMonitor. Empty: derived from http.tls.
  tlsConfig: {}

# The alert rules, for the Prometheus operator. They cover every relay that Prometheus scrapes, so enable them only once.
prometheusRule:
  enabled: false
  labels: {}
  # The address at which people can open the runbook: a relay's /runbook, or your copy of docs/alerts.md. Empty: a pod's address.
  runbookUrl: ""

# The dashboard, as a ConfigMap for Grafana's sidecar.
dashboard:
  enabled: false
  # Empty: grafana_dashboard: "1".
  labels: {}

networkPolicy:
  enabled: false
  # Who may reach the probes, metrics and status; empty: everybody. As `from` in a NetworkPolicy.
  from: []
  # Where walpost may connect to: Postgres, Kafka and DNS; empty: anywhere. As `egress` in a NetworkPolicy.
  egress: []
