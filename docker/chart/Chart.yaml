apiVersion: v2
name: understudy
description: A replicated, transactional key-value database that fails over automatically
type: application
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.27.0-0"
keywords: [database, key-value, etcd]
