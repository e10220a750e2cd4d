apiVersion: v2
name: holdfast
description: A fault-tolerant distributed POSIX file system, and its volumes for pods.
type: application
version: 0.5.0
appVersion: "0.5.0"
kubeVersion: ">=1.31.0-0"
