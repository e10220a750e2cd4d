apiVersion: v2
name: holdfast
description: A fault-tolerant distributed POSIX file system, and its volumes for pods.
type: application
version: 0.6.0
appVersion: "0.6.0"
kubeVersion: ">=1.31.0-0"
