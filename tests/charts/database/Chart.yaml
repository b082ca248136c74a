apiVersion: v2
name: database
description: "A database: a StatefulSet with claims, a password that survives upgrades, a PodDisruptionBudget and a NetworkPolicy"
type: application
version: 1.0.0
appVersion: "1"
kubeVersion: ">=1.23.0-0"
