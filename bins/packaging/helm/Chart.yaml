apiVersion: v2
name: raftkv
description: A replicated key-value store with etcd's API
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.27.0-0"
keywords: [etcd, raft, key-value]
