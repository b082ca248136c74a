apiVersion: v2
name: database
description: "A database: a StatefulSet with claims, a password that outlives upgrades, a budget and a policy"
type: application
version: 1.0.0
appVersion: "1"
kubeVersion: ">=1.23.0-0"
