apiVersion: v2
name: walpost
description: Relays a transactional outbox from Postgres to Kafka by reading the write-ahead log
type: application
# Both are walpost's own version.
version: 0.2.0
appVersion: "0.2.0"
# PodDisruptionBudget.unhealthyPodEvictionPolicy and matchLabelKeys.
kubeVersion: ">=1.27.0-0"
keywords: [outbox, postgres, kafka, cdc]
