apiVersion: v2
name: walpost
description: Relays a transactional outbox from Postgres to Kafka by reading the write-ahead log
type: application
# The chart has the same version as walpost.
version: 0.9.0
appVersion: "0.9.0"
# The chart uses PodDisruptionBudget.unhealthyPodEvictionPolicy and matchLabelKeys, which need this version.
kubeVersion: ">=1.27.0-0"
keywords: [outbox, postgres, kafka, cdc]
