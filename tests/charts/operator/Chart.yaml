apiVersion: v2
name: operator
description: "An operator: a kind of its own, roles, and two pods that elect their leader by a Lease"
type: application
version: 1.0.0
appVersion: "1"
kubeVersion: ">=1.23.0-0"
