apiVersion: v2
name: operator
description: "An operator: a CRD, RBAC, and two pods with leader election through a Lease"
type: application
version: 1.0.0
appVersion: "1"
kubeVersion: ">=1.23.0-0"
