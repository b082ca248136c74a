apiVersion: v2
name: web
description: "A web application behind an Ingress, with a migration hook and a test"
type: application
version: 1.0.0
appVersion: "1"
kubeVersion: ">=1.23.0-0"
