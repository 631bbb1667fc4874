apiVersion: v2
name: amends
description: A gRPC saga coordinator on PostgreSQL
version: 0.14.0
appVersion: "0.14.0"
kubeVersion: ">=1.27.0-0"  # gRPC probes
