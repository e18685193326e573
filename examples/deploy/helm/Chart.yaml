apiVersion: v2
name: kvorum
description: A Raft-replicated, sharded, strictly serializable key-value store
version: 0.1.0
appVersion: 0.1.0
home: https://github.com/kvorum/kvorum/blob/main/docs/guides/helm.md
